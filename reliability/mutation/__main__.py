"""Run the tests of `make test` against each mutant. An interrupted run resumes.

The tests are collected once. Each mutant gets a forked process, which stops at the first failure,
and starts with the tests that have killed similar mutants.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import time
import tomllib
from collections import Counter
from functools import cache
from multiprocessing import get_context
from pathlib import Path

import pytest

from reliability.mutation.mutants import Mutant, mutants_of

CORE = (
    "raft leader.leader leader.membership_changes leader.reads leader.held_responses "
    "follower.follower follower.handshake follower.reads retention"
)
NODE = "bootstrap executor disk_worker links"
MODULES = (
    *(f"replog.core.{name}" for name in CORE.split()),
    *(f"replog.node.{name}" for name in NODE.split()),
)
TESTS = ("tests/simulator", "tests/core", "tests/node")
EQUIVALENT = Path(__file__).with_name("equivalent.toml")
TEST_CPU_S_MAX = 30
"""A test that computes for longer is in an endless loop, which counts as a failure."""
SURVIVED, UNDECIDED = "survived", "undecided"


class Runner:
    """A pytest plugin that replaces the loop over the tests.

    Attributes:
        results: For each mutant, the test that killed it, `SURVIVED` or `UNDECIDED`.
    """

    def __init__(self, mutants: list[Mutant], path: Path, cpu_s_max: float) -> None:
        self._mutants, self._path, self._cpu_s_max = mutants, path, cpu_s_max
        self.results: dict[str, str] = json.loads(path.read_text()) if path.exists() else {}

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        assert not session.testsfailed, "the tests cannot be collected"
        items = {item.nodeid: item for item in session.items}
        passes_unchanged = cache(lambda test: self._run(None, [items[test]]) == SURVIVED)
        for mutant in sorted(self._mutants, key=lambda one: one.name in self.results):
            if self.results.get(mutant.name) in items:
                continue
            result = self._run(mutant, self._ordered(mutant, session.items))
            assert result not in items or passes_unchanged(result), f"{result} always fails"
            self.results[mutant.name] = result
            self._path.write_text(json.dumps(self.results, indent=0))
            print(f"{result}: {mutant.name}", flush=True)
        return True

    def _ordered(self, mutant: Mutant, items: list[pytest.Item]) -> list[pytest.Item]:
        scores = Counter[str]()
        for name, test in self.results.items():
            scores[test] += 1000 if name.startswith(f"{'.'.join(mutant.path)}:") else 1
        _, package, *_, module = mutant.module.split(".")

        def rank(item: pytest.Item) -> tuple[bool, int, bool]:
            is_far = item.nodeid.startswith("tests/node") != (package == "node")
            is_own = f"test_{module}.py" in item.nodeid or "about_elections" in item.nodeid
            return is_far, -scores[item.nodeid], not is_own

        return sorted(items, key=rank)

    def _run(self, mutant: Mutant | None, items: list[pytest.Item]) -> str:
        context = get_context("fork")
        index = context.RawValue("i", -1)

        def run_tests() -> None:
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            if mutant is not None:
                mutant.apply()
            for index.value, item in enumerate(items):
                if time.process_time() > self._cpu_s_max:
                    os._exit(2)
                signal.setitimer(signal.ITIMER_PROF, TEST_CPU_S_MAX)
                item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
                if item.session.testsfailed:
                    os._exit(1)
            os._exit(0)

        process = context.Process(target=run_tests)
        process.start()
        process.join()
        assert index.value >= 0, f"{mutant.name} cannot be applied"
        return {0: SURVIVED, 2: UNDECIDED}.get(process.exitcode, items[index.value].nodeid)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m reliability.mutation")
    parser.add_argument("text", nargs="?", default="", help="a part of a mutant's module or name")
    parser.add_argument("--safety", action="store_true", help='only functions with "Safety:"')
    parser.add_argument("--seconds", type=float, default=600, help="the CPU time for each mutant")
    parser.add_argument("--results", type=Path, default=Path("build/mutation.json"))
    arguments = parser.parse_args()
    equivalent = tomllib.loads(EQUIVALENT.read_text())
    mutants = [
        mutant
        for module in MODULES
        for mutant in mutants_of(module)
        if arguments.text in f"{module} {mutant.name}"
        and (mutant.has_safety_comment or not arguments.safety)
    ]
    mutants.sort(key=lambda mutant: not mutant.has_safety_comment)
    tried = [mutant for mutant in mutants if mutant.name not in equivalent]
    arguments.results.parent.mkdir(parents=True, exist_ok=True)
    runner = Runner(tried, arguments.results, arguments.seconds)
    options = ("-qq", "-s", "--tb=no", "-p", "no:cacheprovider", "-p", "no:hypothesispytest")
    pytest.main([*options, "-m", "not slow", *TESTS], [runner])
    results = Counter(runner.results.get(mutant.name, UNDECIDED) for mutant in tried)
    remaining = results[SURVIVED] + results[UNDECIDED]
    print(
        f"{len(mutants)} mutants: {len(tried) - remaining} killed, {len(mutants) - len(tried)} "
        f"equivalent, {results[SURVIVED]} survived, {results[UNDECIDED]} undecided"
    )
    return 1 if remaining else 0


if __name__ == "__main__":
    sys.exit(main())
