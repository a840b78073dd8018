#!/bin/sh
# Compiles requirements/*.in into hash-pinned *.txt for Python 3.15.
# The same files install on Linux and macOS. Set UPGRADE=1 to upgrade the pins.
set -eu
cd "$(dirname "$0")"
venv=../.venv-lock
[ -x $venv/bin/pip-compile ] || {
  python3.15 -m venv $venv
  $venv/bin/pip install --quiet --disable-pip-version-check pip-tools==7.7.0
}
for name in runtime drivers dev fuzzing benchmarks docs; do
  CUSTOM_COMPILE_COMMAND="make lock" $venv/bin/pip-compile --quiet ${UPGRADE:+--upgrade} \
    --generate-hashes --strip-extras --allow-unsafe --no-emit-index-url \
    --no-emit-trusted-host --no-emit-find-links -o $name.txt $name.in
done
