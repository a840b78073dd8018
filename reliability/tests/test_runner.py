"""The runner resumes where it stopped and keeps the files of failed cases."""

from __future__ import annotations

import dataclasses
import subprocess
from collections.abc import Mapping
from math import inf
from pathlib import Path

import pytest

from reliability import runner
from reliability.__main__ import DOCUMENT, parse
from reliability.harness import NOT_REACHED, Harness, Mode, Violation
from reliability.journal import Journal, Result, current_commit
from reliability.registry import HARNESSES
from reliability.report import update_document
from reliability.runner import run_case
from reliability.schedule import allowance_s, case_order, due_cases


def an_odd_case_fails(case: int, directory: Path) -> Mapping[str, int]:
    (directory / "left").touch()
    if case % 2:
        raise Violation(f"P1: {case} is odd")
    return {"even": 1, "sum": case}


FAKE = Harness(
    name="fake",
    row=1,
    guarantee="all are even",
    method="they are counted",
    unit="numbers",
    cases=5,
    per_case=10,
    run=an_odd_case_fails,
    quick=None,
)


@pytest.fixture
def journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Journal:
    monkeypatch.setattr(runner, "HARNESS_BY_NAME", {FAKE.name: FAKE})
    journal = Journal(FAKE, tmp_path / "results")
    for case in due_cases(FAKE, journal, allowed_s=inf):
        journal.add(run_case(FAKE.name, case, tmp_path))
    return journal


def test_failed_case_keeps_its_files_and_stays_failed(journal: Journal, tmp_path: Path) -> None:
    again = Journal(FAKE, tmp_path / "results")
    assert again.results == journal.results
    assert again.failed_cases == [1, 3]
    assert not list(due_cases(FAKE, again, allowed_s=inf))
    violation = again.results[3].violation
    assert violation is not None
    assert "P1: 3 is odd" in violation
    assert Path(violation.rpartition("files kept in: ")[2], "left").exists()
    assert not list(tmp_path.glob("replog-fake-2-*")), "a passed case leaves no files"


def test_long_failure_message_keeps_its_start_and_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing(_: int, directory: Path) -> dict[str, int]:
        raise Violation(f"{directory.name}: begin {'x' * 65536} end")

    monkeypatch.setattr(
        runner, "HARNESS_BY_NAME", {FAKE.name: dataclasses.replace(FAKE, run=failing)}
    )
    violation = run_case(FAKE.name, 0, tmp_path).violation
    assert violation is not None
    assert "begin xxx" in violation
    assert "xxx end" in violation
    assert len(violation) < 3000


def test_passed_cases_count_until_the_results_are_cleared(journal: Journal, tmp_path: Path) -> None:
    journal.clear()
    assert sorted(due_cases(FAKE, journal, allowed_s=inf)) == [0, 1, 2, 3, 4]
    assert Journal(FAKE, tmp_path / "results").results == {}


def test_document_gets_the_commit_and_the_units_that_ran_in_each_mode(journal: Journal) -> None:
    written = update_document(DOCUMENT.read_text(), "abc123", {FAKE: journal})
    assert "commit `abc123`" in written
    rows = [line for line in written.splitlines() if "`fake`" in line]
    assert rows == ["| `fake` | all are even | numbers | 22 | 10 | - | 2 |"]
    assert update_document(written, "abc123", {FAKE: journal}) == written


def test_document_adds_up_the_results_of_a_family(journal: Journal) -> None:
    journals = {dataclasses.replace(FAKE, name=name, family="fake-*"): journal for name in "ab"}
    written = update_document(DOCUMENT.read_text(), "abc123", journals)
    rows = [line for line in written.splitlines() if "all are even" in line]
    assert rows == ["| `fake-*` | all are even | numbers | 44 | 20 | - | 4 |"]


def test_document_lists_harnesses_and_modes_that_did_not_run(journal: Journal) -> None:
    journal.add(Result(case=4, counts={NOT_REACHED: 1}))
    written = update_document(DOCUMENT.read_text(), "abc123", {FAKE: journal})
    assert (
        "- These harnesses did not run with a fixed master: `fake`."
        in written.partition("## Not tested")[2]
    )
    journal.clear()
    written = update_document(written, "abc123", {FAKE: journal})
    assert [line for line in written.splitlines() if "`fake`" in line] == [
        "- These harnesses did not run: `fake`."
    ]


def test_document_omits_a_mode_that_another_harness_tests(journal: Journal) -> None:
    journal.add(Result(case=4, counts={NOT_REACHED: 1}))
    harness = dataclasses.replace(FAKE, has_counterpart=True)
    written = update_document(DOCUMENT.read_text(), "abc123", {harness: journal})
    assert "`fake`" not in written.partition("## Not tested")[2]


def test_resumed_run_uses_only_the_rest_of_its_time(tmp_path: Path) -> None:
    harness = dataclasses.replace(FAKE, cases=100)

    def run(allowed_s: float) -> list[Mode]:
        journal, modes = Journal(harness, tmp_path), []
        for case in due_cases(harness, journal, allowed_s=allowed_s):
            journal.add(Result(case=case, duration_s=10))
            modes.append(harness.mode_of(case))
        return modes

    assert run(0) == [Mode.FAILOVER, Mode.FIXED]
    assert run(20) == []
    assert run(70) == [*[Mode.FAILOVER] * 4, Mode.FIXED]


def test_case_that_did_not_reach_its_fault_does_not_count_for_its_mode(journal: Journal) -> None:
    harness = dataclasses.replace(FAKE, cases=10)
    journal.add(Result(case=4, counts={NOT_REACHED: 1}))
    assert list(due_cases(harness, journal, allowed_s=0)) == [9]


def test_running_cases_count_towards_the_time(tmp_path: Path) -> None:
    journal = Journal(FAKE, tmp_path)
    cases = due_cases(FAKE, journal, allowed_s=10)
    first, _ = next(cases), next(cases)
    journal.add(Result(case=first, duration_s=5))
    assert list(cases) == []


def test_time_is_divided_by_the_shares_of_the_remaining_harnesses() -> None:
    assert allowance_s([FAKE, dataclasses.replace(FAKE, minutes=3)], left_s=100) == 25


def test_only_unchanged_code_has_a_commit(tmp_path: Path) -> None:
    def commit() -> str | None:
        git = ["git", "-C", tmp_path, "-c", "user.name=a", "-c", "user.email=a@example.com"]
        for command in (["init"], ["add", "."], ["commit", "-m", "a"]):
            subprocess.run([*git, *command], check=True, capture_output=True)
        return current_commit(tmp_path)

    (tmp_path / "code.py").write_text("1")
    first = commit()
    (tmp_path / "page.md").write_text("results")
    assert current_commit(tmp_path) == first
    (tmp_path / "code.py").write_text("2")
    assert current_commit(tmp_path) is None
    assert len({first, commit(), None}) == 3


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--case", "3"], "--case requires exactly one harness name"),
        (["rejoins", "--case", "300"], "rejoins has the cases 0 to 299"),
        (["--minutes", "0"], "--minutes must be a positive number"),
        (["rejoin"], "unknown harness rejoin; choose from: histories, "),
    ],
)
def test_invalid_arguments_are_reported(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        parse(arguments)
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("harness", HARNESSES, ids=lambda harness: harness.name)
def test_run_without_a_limit_has_every_case_once(harness: Harness) -> None:
    assert sorted(case_order(harness)) == list(range(harness.cases))
