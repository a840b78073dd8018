"""The benchmark of `consume_exactly_once` runs on each database."""

import sys

import pytest

from benchmarks import nodes, rebuilds

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]


def test_each_database_gets_a_row(monkeypatch, capsys):
    monkeypatch.setattr(nodes, "IS_COLD_START", False)
    rebuilds.main(["--events", "20", "--rounds", "1", "--batch-sizes", "10"])
    output = capsys.readouterr().out
    for kind in rebuilds.DATABASES:
        assert f"| {kind} | 10 |" in output
