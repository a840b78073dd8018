"""The mutation tool: which mutants it makes, and what it reports for a small project."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from reliability.mutation.__main__ import main
from reliability.mutation.plan import PACKAGES, Plan, Scope

ROOT = Path(__file__).parents[2]

MODULE = """
def may_vote(epoch, known, store):
    store.store_log_id(epoch)
    if epoch < 0:
        log_refusal(epoch)
    return epoch > known and known >= 0
"""

TEST = """
from unittest.mock import Mock
from voting import may_vote

def test_vote():
    assert may_vote(2, 1, Mock())
    assert {assertion}
"""

RUN = """
import pytest
from pathlib import Path
from reliability.mutation.mutants import mutants_of
from reliability.mutation.runner import Runner

mutants = list(mutants_of("voting"))
runner = Runner(mutants, mutants, sources=[Path("voting.py")], results=Path(), cpu_s_max=60)
raise SystemExit(pytest.main(["-qq", "-s", "test_voting.py"], [runner]))
"""


def run(directory: Path, assertion: str) -> subprocess.CompletedProcess[str]:
    (directory / "voting.py").write_text(MODULE)
    (directory / "test_voting.py").write_text(TEST.format(assertion=assertion))
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-B", "-c", RUN]
    return subprocess.run(
        command, check=False, cwd=directory, env=environment, capture_output=True, text=True
    )


def outcomes(directory: Path, assertion: str) -> dict[str, str]:
    lines = (line.split("\t") for line in run(directory, assertion).stdout.strip().splitlines())
    return {name.removeprefix("may_vote: "): outcome for outcome, _, name, _ in lines}


def test_mutant_counts_as_killed_only_while_a_test_fails(tmp_path: Path) -> None:
    assert outcomes(tmp_path, "not may_vote(1, 1, Mock())") == {
        "remove store.store_log_id(epoch)": "survived",
        "drop epoch > known": "killed",
        "drop known >= 0": "survived",
        "epoch > known -> epoch >= known": "killed",
        "known >= 0 -> known > 0": "survived",
    }
    assert set(outcomes(tmp_path, "may_vote(3, 1, Mock())").values()) == {"survived"}


def test_run_stops_if_a_test_fails_without_a_mutant(tmp_path: Path) -> None:
    done = run(tmp_path, "may_vote(1, 1, Mock())")
    assert done.returncode != 0
    assert "test_vote fails without a mutant" in done.stdout


@pytest.mark.parametrize("key", ["only", "without"])
def test_run_stops_if_a_scope_names_a_missing_function(key, monkeypatch) -> None:
    plan = Plan(tests=(), modules={"json": Scope(**{key: ("load*", "renamed")})})
    monkeypatch.setattr(Plan, "of_package", lambda _: plan)
    monkeypatch.setattr(sys, "argv", ["mutation", "core"])
    with pytest.raises(SystemExit, match=r"do not exist: renamed in json$"):
        main()


@pytest.mark.parametrize("package", PACKAGES)
def test_plan_names_only_functions_and_mutants_that_exist(package: str) -> None:
    plan = Plan.of_package(package)
    assert list(plan.unmatched_patterns()) == []
    names = [mutant.name for mutant in plan.mutants()]
    assert len(set(names)) == len(names)
    assert plan.accepted().keys() <= set(names)
