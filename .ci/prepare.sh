# shellcheck shell=bash
# Installs what a fresh Debian 12 lacks, and defines the functions that run and time the steps.
# `.ci/run` and `.ci/daily` source this file. The array `extra_packages` may name further packages.

# With this set, each of hundreds of test processes would recompile its imports.
unset PYTHONDONTWRITEBYTECODE

# Installs a package of conda-forge in a directory of the checkout.
install_from_conda() {
  micromamba create -q -y -p "$PWD/$1" --override-channels -c conda-forge "$2"
}

# Debian's Python and Node.js are too old.
if ! PYTHON=$(sh requirements/setup.sh --find); then
  install_from_conda .venv-python python=3.15
  PYTHON=$PWD/.venv-python/bin/python3
fi
export PYTHON
if ! node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)' 2>/dev/null; then
  install_from_conda .venv-node nodejs=26
  PATH=$PWD/.venv-node/bin:$PATH
fi

missing=()
command -v make >/dev/null || missing+=(make)
command -v git >/dev/null || missing+=(git)
command -v curl >/dev/null || missing+=(curl)
command -v jq >/dev/null || missing+=(jq)
command -v lsof >/dev/null || missing+=(lsof)
command -v strace >/dev/null || missing+=(strace)
command -v bridge >/dev/null || missing+=(iproute2)
command -v openssl >/dev/null || missing+=(openssl)
command -v systemd-analyze >/dev/null || missing+=(systemd)
command -v rclone >/dev/null || missing+=(rclone)
command -v haproxy >/dev/null || missing+=(haproxy)
command -v nginx >/dev/null || missing+=(nginx)
command -v caddy >/dev/null || missing+=(caddy)
command -v promtool >/dev/null || missing+=(prometheus)
command -v prometheus-alertmanager >/dev/null || missing+=(prometheus-alertmanager)
compgen -G '/usr/lib/syslog-ng/*/libhttp.so' >/dev/null || missing+=(syslog-ng-core syslog-ng-mod-http)
command -v faketime >/dev/null || missing+=(faketime)
command -v mkfs.ext4 >/dev/null || missing+=(e2fsprogs)
command -v nats-server >/dev/null || missing+=(nats-server)
command -v go >/dev/null || missing+=(golang-go)
[[ -d /usr/share/gocode/src/golang.org/x/mod ]] || missing+=(golang-golang-x-mod-dev)
[[ -d /usr/share/gocode/src/gopkg.in/validator.v2 ]] || missing+=(golang-gopkg-validator.v2-dev)
compgen -G "/usr/lib/postgresql/*/bin/initdb" >/dev/null || missing+=(postgresql)
command -v mariadb-install-db >/dev/null || missing+=(mariadb-server-core mariadb-client-core)
php -m 2>/dev/null | grep -x pdo_mysql >/dev/null || missing+=(php-cli php-mysql)
command -v chromium >/dev/null || missing+=(chromium)
command -v firefox-esr >/dev/null || missing+=(firefox-esr)
command -v gccgo >/dev/null || missing+=(gccgo)
command -v java >/dev/null || missing+=(openjdk-17-jre-headless)
command -v ps >/dev/null || missing+=(procps)
for package in python3 "${extra_packages[@]}"; do
  dpkg-query --status "$package" 2>/dev/null | grep -x 'Status: install ok installed' >/dev/null || missing+=("$package")
done
if ((${#missing[@]})) && [[ $(id -u) == 0 ]] && command -v apt-get >/dev/null; then
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}"
fi

# The S3 server for the tests of backups. Debian has none, so they are skipped without micromamba.
if ! command -v weed >/dev/null && command -v micromamba >/dev/null; then
  if [[ -x .venv-seaweedfs/bin/weed ]] || install_from_conda .venv-seaweedfs seaweedfs=4.18; then
    PATH=$PATH:$PWD/.venv-seaweedfs/bin
  else
    echo "warning: SeaweedFS is not available, so backups were not tested against an S3 server"
  fi
fi

# In CI, a test fails instead of being skipped if Docker, root or a required tool is missing.
export REPLOG_REQUIRE_DOCKER=1 REPLOG_REQUIRE_FAULTS=1 REPLOG_REQUIRE_TOOLS=1
# The JUnit reports, one for each run of pytest.
export REPORTS=${REPORTS:-build/reports}

# Runs a command, and records how long it took.
step() {
  local name=$1 start=$SECONDS status=0
  shift
  echo "== $name"
  "$@" || status=$?
  printf '%5d s  %s (exit status %d)\n' $((SECONDS - start)) "$name" $status | tee -a "$REPORTS/durations.txt"
  return $status
}

declare -A job_of_step

# Starts a step in its own process group, which `finish` can stop.
start_step() {
  set -m
  step "$1, in the background" "${@:2}" </dev/null >"$REPORTS/$1.txt" 2>&1 &
  job_of_step[$1]=$!
  set +m
}

# Prints the output of a background step, and returns its exit status.
wait_for_step() {
  local status=0
  wait "${job_of_step[$1]}" || status=$?
  cat "$REPORTS/$1.txt"
  return $status
}

finish() {
  for job in $(jobs -pr); do kill -- "-$job" || true; done
  echo "== durations on $(nproc) cores of$(sed -n '/^model name/{s/.*://p;q}' /proc/cpuinfo)"
  cat "$REPORTS/durations.txt"
  printf '%5d s  in total\n' $SECONDS
}

mkdir -p "$REPORTS"
printf '%5d s  system packages\n' $SECONDS >"$REPORTS/durations.txt"
trap finish EXIT

# Most modules of the libraries are never imported, so compiling them all would waste time.
export PIP_COMPILE=0
