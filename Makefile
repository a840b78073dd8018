# Needs make, and Python 3.11 or newer with its venv module; nothing else.
.DEFAULT_GOAL := help
SHELL := /bin/sh
MAKEFLAGS += --no-print-directory
unexport PYTHONDONTWRITEBYTECODE # of hundreds of processes each would compile all anew

VENV  := .venv
PY    := $(VENV)/bin/python
RUN   := $(VENV)/set-up
TEST  := $(VENV)/set-up-dev
DOCS  := .venv-docs/set-up
# The pages, and the files that they link to.
SITE_FILES := *.md LICENSE docs examples deploy benchmarks/peers/baseline.py src/replog/notary/verify.py
FAST  := not slow and not processes and not docker
OLDEST = $$(sed -n 's/^\([a-z0-9-]*\)>=\([0-9.]*\).*/\1==\2/p' requirements/*.in)
ARGUMENTS := --write
VERSIONS := 3.11 3.12 3.13 3.14
CALLS := $(addprefix tests/,cli client http transport test_config.py test_tokens.py) # the tests of what calls libraries

help: ## what can be made
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-11s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: $(TEST) ## set up .venv with everything that is needed
	@:

$(RUN): requirements/runtime.txt requirements/setup.sh
	@sh requirements/setup.sh $(VENV)
	@touch $@

$(TEST): requirements/dev.txt requirements/setup.sh
	@sh requirements/setup.sh $(VENV) dev
	@touch $(RUN) $@

up: $(RUN) ## start a master and two secondaries here; Ctrl-C ends them
	@exec $(VENV)/bin/replog up --failover new

test: $(TEST) ## what a change may break: three minutes on two cores
	@echo "collecting 3,200 tests: the first results come within half a minute"
	@$(PY) -m pytest -q -n auto --dist worksteal -m "not slow and not docker"

test-long: $(TEST) ## the rest: a thousand histories, planted bugs, storms, Docker: about seven minutes
	@$(PY) -m pytest -q -n auto --dist loadgroup -m "slow or docker"

test-all: $(TEST) ## both in one run, as CI does
	@$(PY) -m pytest -q -n auto --dist loadgroup

check: $(TEST) ## format, lint, types, import contracts: half a minute
	@$(PY) -m ruff format --check --quiet . || { echo "make format puts this right"; exit 1; }
	@$(PY) -m ruff check --quiet .
	@$(PY) -m mypy
	@$(VENV)/bin/lint-imports --no-logo

format: $(TEST) ## put the format right
	@$(PY) -m ruff format .
	@$(PY) -m ruff check --fix --quiet .

test-fast: $(TEST) ## the fast tests on each of Python 3.11 to 3.14 that is installed
	@for version in $(VERSIONS); do \
	  PYTHON="$$(sh requirements/setup.sh --find $$version)" || { echo "Python $$version: not here, skipped"; continue; }; \
	  export PYTHON; \
	  $(MAKE) VENV=.venv-$$version setup && echo "Python $$version:" \
	  && .venv-$$version/bin/python -m pytest -q -n auto --dist worksteal -m "$(FAST)" || exit 1; \
	done

test-oldest: ## the fast tests that call libraries, on the oldest that requirements/*.in allow
	@$(MAKE) VENV=.venv-oldest setup
	@.venv-oldest/bin/python -m pip install --quiet --disable-pip-version-check $(OLDEST)
	@.venv-oldest/bin/python -m pytest -q -n auto --dist worksteal -m "$(FAST)" $(CALLS)
	@.venv-oldest/bin/python -m pytest -q -n auto -m "not slow" tests/mirror tests/notary tests/processes/test_metrics.py

test-newest: $(TEST) ## the same tests on the newest libraries; the commands' options must not change
	@$(MAKE) VENV=.venv-newest setup
	@.venv-newest/bin/python -m pip install --quiet --disable-pip-version-check \
	  --upgrade --upgrade-strategy eager -r requirements/runtime.in
	@$(PY) -m tests.cli.options >.venv-newest/options-pinned.txt
	@.venv-newest/bin/python -m tests.cli.options >.venv-newest/options-newest.txt
	@diff -u .venv-newest/options-pinned.txt .venv-newest/options-newest.txt
	@.venv-newest/bin/python -m pytest -q -n auto --dist worksteal -m "$(FAST)" $(CALLS)

test-smoke: ## a short check of the Python that PYTHON names, including a real failover
	@PIP_COMPILE=0 sh requirements/setup.sh .venv-smoke
	@.venv-smoke/bin/python -m pip install --quiet --disable-pip-version-check --no-compile \
	  $$(grep -oE '^(pytest|pytest-xdist|hypothesis)==[^ ]+' requirements/dev.txt)
	@.venv-smoke/bin/python -m pytest -q -n auto tests/processes/test_local_cluster_failover.py \
	  tests/cli/test_main.py tests/cli/commands/test_serve.py tests/client/test_clients.py

bench: $(TEST) ## what docs/reference/benchmarks.md reports, measured here
	@$(PY) -m benchmarks

bench-peers: $(TEST) ## this log beside etcd, JetStream, Redis: a quarter of an hour
	@$(PY) -m benchmarks.peers $(ARGUMENTS)

prove: $(TEST) ## what docs/internals/testing.md reports, in full: a day; goes on where it ended
	@$(PY) -m reliability --write $(ROWS)

fuzz: $(TEST) ## grow reliability/corpus by inputs that reach new code, a minute a decoder (Linux)
	@$(PY) -m pip install --quiet --disable-pip-version-check --require-hashes -r requirements/fuzzing.txt
	@$(PY) -m reliability.fuzzing.grow $(DECODERS)

docs: $(DOCS) ## build the manual as a static site with search, in build/site
	@rm -rf build/pages && mkdir -p build/pages
	@tar -cf - --exclude __pycache__ $(SITE_FILES) | tar -xf - -C build/pages
	@.venv-docs/bin/zensical build --clean --strict
	@echo "To read it: python3 -m http.server --bind 127.0.0.1 --directory build/site 8080"

$(DOCS): requirements/docs.txt | $(RUN)
	@$(PY) -m venv .venv-docs
	@.venv-docs/bin/python -m pip install --quiet --disable-pip-version-check --require-hashes -r $<
	@touch $@

lock: ## resolve requirements/*.in anew into the hash-pinned requirements/*.txt
	@sh requirements/lock.sh

clean: ## remove what was set up and cached; replog-data stays
	@rm -rf .venv .venv-* .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis .cache build dist
	@find src tests -name __pycache__ -type d -prune -exec rm -rf {} +

.PHONY: help setup up test test-long test-all check format test-fast test-oldest test-newest test-smoke bench bench-peers prove fuzz docs lock clean
