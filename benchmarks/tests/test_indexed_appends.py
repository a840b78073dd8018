"""The benchmark of appends with the field index runs on a real cluster."""

import pytest

from benchmarks import indexed_appends, nodes


@pytest.mark.slow
def test_appends_are_measured_with_and_without_the_index(monkeypatch, capsys):
    monkeypatch.setattr(nodes, "EXTRA_OPTIONS", ("--election-timeout", "4"))
    indexed_appends.main(["--pairs", "1", "--seconds", "0.5"])
    lines = capsys.readouterr().out.splitlines()[2:]
    rows = [line.strip("| ").split(" | ") for line in lines]
    assert [row[0] for row in rows] == ["None", "On every node"]
    for _, per_second, cpu_us in rows:
        assert float(per_second.replace(",", "")) > 0
        assert float(cpu_us.replace(",", "")) > 0
