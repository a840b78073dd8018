"""The runner resumes where it stopped and keeps the files of failed cases."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path

import pytest

from reliability import runner
from reliability.__main__ import DOCUMENT, parse
from reliability.harness import Harness, Violation
from reliability.journal import Journal
from reliability.registry import HARNESSES
from reliability.report import BEGIN, END, update_document
from reliability.runner import remaining_cases, run_case
from tests.support.prerequisites import LOOP_MOUNTS, NAMESPACES
from tests.support.skips import require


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
    cases=4,
    run=an_odd_case_fails,
    sample=(),
)


@pytest.fixture
def journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Journal:
    monkeypatch.setattr(runner, "HARNESS_BY_NAME", {FAKE.name: FAKE})
    journal = Journal(FAKE, tmp_path / "results")
    for case in remaining_cases(FAKE, journal):
        journal.add(run_case(FAKE.name, case, tmp_path))
    return journal


def test_failed_case_keeps_its_files_and_is_run_again(journal: Journal, tmp_path: Path) -> None:
    again = Journal(FAKE, tmp_path / "results")
    assert again.results == journal.results
    assert again.passed_cases == {0, 2}
    assert remaining_cases(FAKE, again) == [1, 3]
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
    assert remaining_cases(FAKE, journal) == [0, 1, 2, 3]
    assert Journal(FAKE, tmp_path / "results").results == {}


def test_a_full_run_writes_its_results_to_the_document(journal: Journal) -> None:
    written = update_document(f"before\n{BEGIN}\nold\n{END}\nafter\n", {FAKE: journal})
    assert "| 1 | `fake` | all are even | 4 numbers | 2 |" in written.splitlines()
    assert "old" not in written
    assert written.startswith("before\n")
    assert written.endswith("after\n")
    assert journal.counts() == {"even": 2, "sum": 2}


def test_a_partial_run_leaves_its_row_unchanged(journal: Journal) -> None:
    written = update_document(f"{BEGIN}\n{END}", {FAKE: journal})
    del journal.results[2]
    assert update_document(written, {FAKE: journal}) == written
    journal.clear()
    assert update_document(written, {FAKE: journal}) == written


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--case", "3"], "--case requires exactly one harness name"),
        (["rejoins", "--case", "300"], "rejoins has the cases 0 to 299"),
        (["rejoin"], "unknown harness rejoin; choose from: histories, "),
    ],
)
def test_invalid_arguments_are_reported(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        parse(arguments)
    assert message in capsys.readouterr().err


def test_the_document_has_a_row_for_each_harness_and_no_other(tmp_path: Path) -> None:
    text = DOCUMENT.read_text()
    nothing_run_here = {harness: Journal(harness, tmp_path) for harness in HARNESSES}
    assert update_document(text, nothing_run_here) == text


def sample() -> list[object]:
    """Return the sample cases, grouping those that share loop devices or namespaces.

    The groups run sequentially, because one case uses six loop devices and a container may have
    eight.
    """
    groups = {LOOP_MOUNTS: "loop devices", NAMESPACES: "network"}
    return [
        pytest.param(
            harness,
            case,
            id=f"{harness.name}-{case}",
            marks=[
                pytest.mark.xdist_group(groups[need]) for need in harness.needs if need in groups
            ],
        )
        for harness in HARNESSES
        for case in harness.sample
    ]


@pytest.mark.parametrize(("harness", "case"), sample())
def test_the_sample_cases_of_each_harness_pass(harness: Harness, case: int, tmp_path: Path) -> None:
    require(*harness.needs)
    assert harness.run(case, tmp_path)


@pytest.mark.parametrize("harness", HARNESSES, ids=lambda harness: harness.name)
def test_each_harness_has_a_valid_row_and_valid_samples(harness: Harness) -> None:
    assert 1 <= harness.row <= 17
    assert harness.cases > 0
    assert set(harness.sample) <= set(range(harness.cases))
