"""The comparison of counts reports a time only if both systems return the same groups."""

import sys

import pytest

from benchmarks import counts, nodes
from benchmarks.peers import BenchmarkError, programs
from tests.support.tools import REQUIRE_TOOLS

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"), pytest.mark.slow]

ARGUMENTS = ["--entries", "1000", "--rounds", "1"]


@pytest.fixture(autouse=True)
def _quick_nodes_and_postgres(monkeypatch):
    try:
        programs.find(programs.POSTGRES, programs.search_path([]))
    except BenchmarkError:
        assert not REQUIRE_TOOLS, "needs PostgreSQL"
        pytest.skip("needs PostgreSQL (apt-get install postgresql)")
    monkeypatch.setattr(nodes, "IS_COLD_START", False)


def test_both_systems_answer_every_question_alike(capsys):
    counts.main(ARGUMENTS)
    titles = [line.strip("| ").split(" | ")[0] for line in capsys.readouterr().out.splitlines()[2:]]
    firsts = [f"First: {question.title}" for question in counts.QUESTIONS]
    assert titles[: len(firsts)] == firsts
    assert "With sums and splits, new range of times" in titles


def test_different_groups_are_an_error(monkeypatch):
    monkeypatch.setattr(counts, "QUESTIONS", [counts.Question("Wrong", "per=by", "topic")])
    with pytest.raises(SystemExit, match="Wrong: the counts differ"):
        counts.main(ARGUMENTS)
