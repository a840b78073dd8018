"""Run the tests of `make test` against each mutant. An interrupted run resumes.

A first pass records which mutants each test can notice. Each mutant then gets a forked process,
which runs only those tests and stops at the first failure. Delete the results after a code change.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import shelve
import signal
import sys
import time
import tomllib
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from reliability.mutation.mutants import Mutant, install_probes, mutants_of

CORE = (
    "raft leader.leader leader.membership_changes leader.reads leader.held_responses "
    "follower.follower follower.handshake follower.reads retention"
)
NODE = "startup.bootstrap executor disk.disk_worker links"
MODULES = (
    *(f"replog.core.{name}" for name in CORE.split()),
    *(f"replog.node.{name}" for name in NODE.split()),
)
TESTS = {"core": ("tests/simulator", "tests/core"), "node": ("tests/node",)}
EQUIVALENT = Path(__file__).with_name("equivalent.toml")
TEST_CPU_S_MAX = 30
"""A test that computes for longer is in an endless loop, which counts as a failure."""
SURVIVED, UNDECIDED = "survived", "undecided"

Coverage = dict[pytest.Item, tuple[float, set[str]]]


class Runner:
    """A pytest plugin that replaces the loop over the tests.

    Attributes:
        results: For each mutant, the test that killed it, `SURVIVED` or `UNDECIDED`.
    """

    def __init__(self, every: list[Mutant], tried: list[Mutant], path: Path, cpu_s: float) -> None:
        self._every, self._tried, self._path, self._cpu_s_max = every, tried, path, cpu_s
        self.results: dict[str, str] = json.loads(path.read_text()) if path.exists() else {}

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        assert not session.testsfailed, "the tests cannot be collected"
        with shelve.open(f"{self._path}.coverage") as shelf:
            new = [item for item in session.items if item.nodeid not in shelf]
        assert _fork(partial(self._record_coverage, new)) == 0, "a test fails without a mutant"
        with shelve.open(f"{self._path}.coverage") as shelf:
            coverage = {item: shelf[item.nodeid] for item in session.items}
        for mutant in sorted(self._tried, key=lambda one: one.name in self.results):
            if self.results.get(mutant.name, UNDECIDED) in {SURVIVED, UNDECIDED}:
                result = self.results[mutant.name] = self._run(
                    mutant, self._order(mutant, coverage)
                )
                self._path.write_text(json.dumps(self.results, indent=0))
                print(f"{result}: {mutant.name}", flush=True)
        return True

    def _record_coverage(self, items: list[pytest.Item]) -> int:
        """Store the CPU time of each test, and the names of the mutants that it triggers."""
        met = install_probes(self._every)
        with shelve.open(f"{self._path}.coverage") as shelf:
            for item in items:
                met.clear()
                started_s = time.process_time()
                if not _passes(item):
                    print(item.nodeid, file=sys.stderr)
                    return 1
                names = {mutant.name for mutant in self._every if mutant.trigger in met}
                shelf[item.nodeid] = time.process_time() - started_s, names
        return 0

    def _order(self, mutant: Mutant, coverage: Coverage) -> list[pytest.Item]:
        """Return the tests that trigger a mutant, by their cost for each expected kill."""
        kills = Counter[str]()
        for name, test in self.results.items():
            kills[test] += 30 if name.startswith(f"{'.'.join(mutant.path)}:") else 3
        costs = {
            item: cpu_s / (1 + kills[item.nodeid] + 30 * ("about_elections" in item.nodeid))
            for item, (cpu_s, names) in coverage.items()
            if mutant.name in names
        }
        return sorted(costs, key=costs.get)

    def _run(self, mutant: Mutant, items: list[pytest.Item]) -> str:
        index = multiprocessing.RawValue("i", -1)

        def run_tests() -> int:
            mutant.apply()
            for index.value, item in enumerate(items):
                if time.process_time() > self._cpu_s_max:
                    return 2
                if not _passes(item):
                    return 1
            return 0

        status = _fork(run_tests) if items else 0
        assert status == 0 or index.value >= 0, f"{mutant.name} cannot be applied"
        return {0: SURVIVED, 2: UNDECIDED}.get(status) or items[index.value].nodeid


def _passes(item: pytest.Item) -> bool:
    signal.setitimer(signal.ITIMER_PROF, TEST_CPU_S_MAX)
    item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
    return not item.session.testsfailed


def _fork(function: Callable[[], int]) -> int:
    """Run a function in a silent child process, and return its result as an exit status."""

    def run() -> None:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        os._exit(function())

    process = multiprocessing.get_context("fork").Process(target=run)
    process.start()
    process.join()
    return process.exitcode


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m reliability.mutation")
    parser.add_argument("text", nargs="?", default="", help="a part of a mutant's module or name")
    parser.add_argument("--safety", action="store_true", help='only functions with "Safety:"')
    parser.add_argument("--seconds", type=float, default=600, help="the CPU time for each mutant")
    parser.add_argument("--results", type=Path, default=Path("build/mutation.json"))
    arguments = parser.parse_args()
    equivalent = tomllib.loads(EQUIVALENT.read_text())
    every = [mutant for module in MODULES for mutant in mutants_of(module)]
    mutants = [
        mutant
        for mutant in every
        if arguments.text in f"{mutant.module} {mutant.name}"
        and (mutant.has_safety_comment or not arguments.safety)
    ]
    mutants.sort(key=lambda mutant: not mutant.has_safety_comment)
    tried = [mutant for mutant in mutants if mutant.name not in equivalent]
    arguments.results.parent.mkdir(parents=True, exist_ok=True)
    runner = Runner(every, tried, arguments.results, arguments.seconds)
    options = ("-qq", "-s", "--tb=no", "-p", "no:cacheprovider", "-p", "no:hypothesispytest")
    packages = sorted({mutant.module.split(".")[1] for mutant in tried})
    paths = [path for package in packages for path in TESTS[package]]
    if pytest.main([*options, "-m", "not slow", *paths], [runner]):
        return 2
    results = Counter(runner.results.get(mutant.name, UNDECIDED) for mutant in tried)
    remaining = results[SURVIVED] + results[UNDECIDED]
    print(
        f"{len(mutants)} mutants: {len(tried) - remaining} killed, {len(mutants) - len(tried)} "
        f"equivalent, {results[SURVIVED]} survived, {results[UNDECIDED]} undecided"
    )
    return 1 if remaining else 0


if __name__ == "__main__":
    sys.exit(main())
