"""Runs tests against mutants, each mutant in a forked process that stops at the first failure.

What is stored about a test is keyed by its *version*: a hash of its id, its file, the helpers in
the test directories and the mutated package. After a change, the affected tests therefore run
again, and old kills only decide which test runs first.
"""

from __future__ import annotations

import hashlib
import multiprocessing
import os
import shelve
import signal
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

import pytest

from reliability.mutation.mutants import Mutant
from reliability.mutation.probes import install_probes

ENDLESS_LOOP_FACTOR, ENDLESS_LOOP_S_MIN = 20, 3
"""A test fails if it takes this many times its usual CPU time, plus this many seconds."""
TEST_OVERHEAD_S = 0.005
"""Roughly what a test costs in a new process on top of its recorded CPU time."""
KILL_CHANCE_INITIAL, PRIOR_RUNS = 0.1, 2
"""The assumed chance that an untried test kills, and how many runs that estimate is worth."""


@dataclass(frozen=True, slots=True)
class Coverage:
    """One run of a test without a mutant."""

    cpu_s: float
    reached_mutants: frozenset[str]


@dataclass(slots=True)
class Result:
    """What is known about one mutant.

    Attributes:
        killer: The id of the test that last failed, possibly in an older version.
    """

    killer: str = ""
    killer_version: str = ""
    passed_versions: set[str] = field(default_factory=set)


@dataclass(frozen=True, slots=True)
class Candidate:
    """A test that may kill a mutant."""

    item: pytest.Item
    version: str
    coverage: Coverage


class Runner:
    """A pytest plugin that replaces the loop over the tests.

    Attributes:
        outcomes: For the name of each selected mutant, "killed", "survived" or "undecided".
    """

    def __init__(
        self,
        mutants: list[Mutant],
        selected: list[Mutant],
        *,
        sources: Iterable[Path],
        results: Path,
        cpu_s_max: float,
    ) -> None:
        """`sources` are the files that every test depends on. `cpu_s_max` applies per mutant."""
        self._mutants, self._selected = mutants, selected
        self._directory, self._cpu_s_max = results, cpu_s_max
        names = "".join(mutant.name for mutant in mutants).encode()
        self._sources_hash = _hash(names, *(path.read_bytes() for path in sorted(sources)))
        self._kills = defaultdict[str, Counter[str]](Counter)
        """For each module and function, how many of its mutants each test id has killed."""
        self._passes = defaultdict[str, Counter[str]](Counter)
        """For each module and function, how many of its mutants each test version has let pass."""
        self.outcomes: dict[str, str] = {}

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            pytest.exit("the tests cannot be collected")
        tests = self._tests_with_coverage(session.items)
        with shelve.open(self._directory / "mutants") as results:
            for mutant in self._mutants:
                result = results.get(mutant.name, Result())
                self._count_runs(mutant, result.killer, result.passed_versions)
            for mutant in self._selected:
                result = results.get(mutant.name, Result())
                reaching = [one for one in tests if mutant.name in one.coverage.reached_mutants]
                outcome = self.outcomes[mutant.name] = self._decide(mutant, result, reaching)
                results[mutant.name] = result
                detail = result.killer if outcome == "killed" else f"{len(reaching)} tests reach it"
                where = f"{mutant.module}:{mutant.original.lineno}"
                print(outcome, where, mutant.name, detail, sep="\t", flush=True)
        return True

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        """End the forked process at a failure, because formatting one takes longer than a test."""
        if call.excinfo and not call.excinfo.errisinstance(pytest.skip.Exception):
            os._exit(1)

    def _tests_with_coverage(self, items: list[pytest.Item]) -> list[Candidate]:
        file_hash = cache(lambda path: _hash(self._sources_hash.encode(), path.read_bytes()))
        versions = {item: _hash(f"{file_hash(item.path)}{item.nodeid}".encode()) for item in items}
        path = self._directory / "coverage"
        with shelve.open(path) as stored:
            new = [item for item in items if versions[item] not in stored]
        index = multiprocessing.RawValue("i", 0)

        def record() -> None:
            reached = install_probes(self._mutants)
            for index.value, item in enumerate(new):
                reached.clear()
                started_s = time.process_time()
                _run_test(item)
                cpu_s = time.process_time() - started_s
                # A failing test ends this process, which would corrupt an open `dbm.ndbm` file.
                with shelve.open(path) as stored:
                    stored[versions[item]] = Coverage(cpu_s, frozenset(reached))

        if new and not _succeeds_in_fork(record):
            pytest.exit(f"{new[index.value].nodeid} fails without a mutant")
        with shelve.open(path) as stored:
            return [Candidate(item, version, stored[version]) for item, version in versions.items()]

    def _decide(self, mutant: Mutant, result: Result, tests: list[Candidate]) -> str:
        """Run the tests that have not met the mutant yet, and update `result`."""
        if any(test.version == result.killer_version for test in tests):
            return "killed"
        tests = [test for test in tests if test.version not in result.passed_versions]
        tests = self._most_promising_first(mutant, result, tests)
        passed = multiprocessing.RawValue("i", -1)

        def run() -> None:
            mutant.apply()
            passed.value = 0
            for test in tests:
                if time.process_time() > self._cpu_s_max and passed.value:
                    break
                limit_s = ENDLESS_LOOP_S_MIN + ENDLESS_LOOP_FACTOR * test.coverage.cpu_s
                signal.setitimer(signal.ITIMER_PROF, limit_s)
                _run_test(test.item)
                passed.value += 1

        if not tests:
            return "survived"
        is_alive = _succeeds_in_fork(run)
        assert passed.value >= 0, f"{mutant.name} cannot be applied"
        passed_versions = {test.version for test in tests[: passed.value]}
        result.passed_versions |= passed_versions
        if is_alive:
            self._count_runs(mutant, "", passed_versions)
            return "survived" if passed.value == len(tests) else "undecided"
        killer = tests[passed.value]
        result.killer, result.killer_version = killer.item.nodeid, killer.version
        self._count_runs(mutant, result.killer, passed_versions)
        return "killed"

    def _most_promising_first(
        self, mutant: Mutant, result: Result, tests: list[Candidate]
    ) -> list[Candidate]:
        """Sort tests by CPU time per expected kill, after the one that killed the mutant before."""
        costs: dict[str, float] = {}
        variants = Counter[str]()
        for test in sorted(tests, key=lambda test: test.coverage.cpu_s):
            test_id, chance = test.item.nodeid, KILL_CHANCE_INITIAL
            for scope in (mutant.module, mutant.function_name):
                kills, passes = self._kills[scope][test_id], self._passes[scope][test.version]
                chance = (kills + PRIOR_RUNS * chance) / (kills + passes + PRIOR_RUNS)
            # The variants of a parametrised test tend to pass or fail together.
            function_id = test_id.partition("[")[0]
            variants[function_id] += 1
            cost = (test.coverage.cpu_s + TEST_OVERHEAD_S) * variants[function_id] / chance
            costs[test_id] = 0 if test_id == result.killer else cost
        return sorted(tests, key=lambda test: costs[test.item.nodeid])

    def _count_runs(self, mutant: Mutant, killer: str, passed_versions: set[str]) -> None:
        for scope in (mutant.module, mutant.function_name):
            self._kills[scope][killer] += 1
            self._passes[scope].update(passed_versions)


def _hash(*parts: bytes) -> str:
    return hashlib.sha256(b"".join(parts)).hexdigest()[:12]


def _run_test(item: pytest.Item) -> None:
    item.ihook.pytest_runtest_protocol(item=item, nextitem=None)


def _succeeds_in_fork(function: Callable[[], None]) -> bool:
    """Run a function in a child process without output, and return whether it returned."""

    def run() -> None:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        function()
        os._exit(0)

    process = multiprocessing.get_context("fork").Process(target=run)
    process.start()
    process.join()
    return process.exitcode == 0
