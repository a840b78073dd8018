"""The survey runs its commands, checks their results and writes its table. Speed is not tested."""

from __future__ import annotations

import sys
from dataclasses import replace

import pytest

from benchmarks import nodes
from benchmarks.survey import __main__ as survey
from benchmarks.survey.features import FEATURES
from tests.support.launching import ROOT
from tests.support.tools import needs

pytestmark = [
    needs("jq"),
    needs("curl"),
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"),
]

SMALLEST = ("--events", "100", "--rounds", "1")
READ_ALL = next(feature for feature in FEATURES if feature.name == "Read all")


@pytest.fixture(autouse=True)
def _nodes_are_forked(monkeypatch):
    monkeypatch.setattr(nodes, "IS_COLD_START", False)


def table_rows(text):
    return [line.strip("| ").split(" | ") for line in text.splitlines() if line.startswith("|")][2:]


def test_table_replaces_only_its_own_part_of_the_manual(monkeypatch, tmp_path):
    original = survey.PAGE.read_text()
    page = tmp_path / "benchmarks.md"
    page.write_text(original)
    monkeypatch.setattr(survey, "PAGE", page)
    monkeypatch.setattr(survey, "FEATURES", [READ_ALL])

    survey.main([*SMALLEST, "--write"])

    begin, end = survey.MARKERS
    before, _, rest = page.read_text().partition(begin)
    report, _, after = rest.partition(end)
    assert (before, after) == (original.partition(begin)[0], original.partition(end)[2])
    [[name, interface, _, results, client_ms, node_ms, baseline, _, ratio]] = table_rows(report)
    assert (name, interface, results, baseline) == ("Read all", "curl", "100", "`cp`")
    assert min(map(float, (client_ms, node_ms, ratio))) > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "problem"),
    [("api 'logs?limit=99'", "gave 99 results instead of 100"), ("api nothing", "exited with 22")],
)
def test_wrong_result_or_failed_command_ends_the_survey(monkeypatch, command, problem):
    broken = replace(READ_ALL, task=replace(READ_ALL.task, command=command))
    monkeypatch.setattr(survey, "FEATURES", [broken])

    with pytest.raises(SystemExit, match=problem):
        survey.main(SMALLEST)


@pytest.mark.parametrize(
    "arguments",
    [
        ["--only", "no such feature"],
        ["--against", "0.0.1"],
        ["--events", "99"],
        ["--write", "--only", "Read"],
    ],
)
def test_bad_option_is_refused_before_anything_runs(arguments):
    with pytest.raises(SystemExit, match="2"):
        survey.main(arguments)


@pytest.mark.slow
def test_every_feature_gives_its_results_in_a_pair_of_checkouts(capsys):
    survey.main([*SMALLEST, "--against", str(ROOT)])

    rows = table_rows(capsys.readouterr().out)
    assert [row[:2] for row in rows] == [[item.name, item.interface] for item in FEATURES]
    assert all(row[6] == str(ROOT) for row in rows)
