#!/bin/sh
# audit.sh [OPTIONS]   checks the pinned runtime packages for known vulnerabilities (osv.dev)
#
# Findings are only warnings, because a new advisory must not block an unrelated change.
# With REPLOG_REQUIRE_AUDIT=1, a finding or an incomplete check is a failure.
# OPTIONS are passed to pip-audit.
cd "$(dirname "$0")/.." || exit
venv=.venv-audit
[ -x $venv/bin/pip-audit ] || {
  "${PYTHON:-python3}" -m venv $venv \
    && timeout 120 $venv/bin/pip install --quiet --disable-pip-version-check --retries 1 pip-audit==2.10.1
} >/dev/null 2>&1
found=$(timeout 120 $venv/bin/pip-audit --vulnerability-service osv --timeout 5 --progress-spinner off \
  --disable-pip --requirement requirements/runtime.txt --requirement requirements/drivers.txt \
  "$@" 2>&1)
case $? in
  0) echo "no known vulnerability in requirements/runtime.txt or drivers.txt" ;;
  *) case $found in
       *"Found "*" known vulnerabilit"*) printf 'warning: %s\n' "$found" ;;
       *) echo "warning: could not check for known vulnerabilities: $(echo "$found" | tail -n 1 | cut -c 1-200)" ;;
     esac
     [ -z "${REPLOG_REQUIRE_AUDIT:-}" ] || exit 1 ;;
esac
