#!/bin/sh
# Compiles requirements/*.in into hash-pinned *.txt.
# The same files install on Linux and macOS. Set UPGRADE=1 to upgrade the pins.
set -eu
cd "$(dirname "$0")"

# compile VERSION NAME...   compiles each NAME.in with that version of Python
compile() {
  venv=../.venv-lock-$1
  [ -x "$venv/bin/pip-compile" ] || {
    "python$1" -m venv "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check pip-tools==7.7.0
  }
  shift
  for name; do
    CUSTOM_COMPILE_COMMAND="make lock" "$venv/bin/pip-compile" --quiet ${UPGRADE:+--upgrade} \
      --generate-hashes --strip-extras --allow-unsafe --no-emit-index-url \
      --no-emit-trusted-host --no-emit-find-links -o "$name.txt" "$name.in"
  done
}

compile 3.15 runtime drivers dev benchmarks docs
compile 3.14 fuzzing
