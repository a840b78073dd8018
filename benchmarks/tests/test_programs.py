"""Each benchmark program runs to completion. The tests do not assert on performance."""

from __future__ import annotations

import itertools
import json
from pathlib import Path

import pytest

from benchmarks import __main__ as benchmark
from benchmarks import failover, nodes, versions
from benchmarks.peers import __main__ as comparison
from benchmarks.peers.report import BEGIN, DOCUMENT, END
from tests.support.launching import ROOT
from tests.support.tools import needs

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(autouse=True)
def _nodes_are_forked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "IMPORTS", False)


def measured(directory: Path, capsys: pytest.CaptureFixture[str], *parts: str) -> dict:
    """Return what the benchmark reports of these parts; the others are not measured."""
    row = ["--smoke", "--json", "--directory", str(directory), "--only", *parts]
    benchmark.main(row)
    assert list(directory.iterdir()) == [], "something was left behind"
    report = json.loads(capsys.readouterr().out)
    assert {part for part in benchmark.PARTS if report[part]} == set(parts)
    return report


def test_the_benchmark_of_nodes_runs_through_and_reports_every_figure(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    report = measured(tmp_path, capsys, "appends", "producer", "following", "large")
    assert [line["clients"] for line in report["appends"]["appends"]] == [1, 4]
    for line in report["appends"]["appends"]:
        assert line["per_second"]["median"] > 0
        assert 0 < line["p50_ms"]["median"] <= line["p99_ms"]["median"]
    assert report["producer"]["per_second"]["median"] > 0
    following = report["following"]
    assert (following["followers"], following["followers_wrong"]) == (20, 0)
    assert following["appends_followed_p50_ms"]["median"] > 0
    (large,) = report["large"]
    assert large["entries"] == 2000
    for figure in (
        "read_mb_per_second",
        "read_secondary_mb_per_second",
        "catch_up_mb_per_second",
        "restart_master_s",
        "restart_secondary_s",
    ):
        assert large[figure]["median"] > 0, figure
    for part, when in itertools.product((report["appends"], large), ("before", "after")):
        memory = part[f"memory_mb_{when}"]
        assert set(memory) == {"master", "secondary-1", "secondary-2"}
        assert all(megabytes > 0 for megabytes in memory.values())


def test_history_checker_benchmark_runs_and_reports_its_results(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    judging = measured(tmp_path, capsys, "judging")["judging"]
    assert judging["judged"].startswith("800 appends, 200 reads, 3 disks, "), judging
    assert judging["judged"].endswith(" entries, ok"), judging
    assert judging["cpu_s"]["median"] > 0


def test_the_comparison_runs_without_any_peer_and_writes_its_figures(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    data, documents = tmp_path / "data", tmp_path / "documents"
    for directory in (data, documents):
        directory.mkdir()
    (documents / DOCUMENT).write_text(f"{BEGIN}{END}")
    row = ["--smoke", "--only", "appends", "--peers", "none", "--directory", str(data)]
    comparison.main([*row, "--json", "--write", str(documents)])
    report = json.loads(capsys.readouterr().out)
    assert [one["row"] for one in report["runs"]] == ["appends"]
    of_clients = {
        one["quantity"]["text"]: one["samples"]
        for one in report["sampled"]
        if one["system"] == "replog" and "appends/s" in one["quantity"]["text"]
    }
    assert set(of_clients) == {"1 client, appends/s", "4 clients, appends/s"}
    assert all(samples > [0] for samples in of_clients.values())
    assert "### Single appends" in (documents / DOCUMENT).read_text()
    assert (documents / "benchmarks-peers.svg").read_text().startswith("<svg")
    assert list(data.iterdir()) == [], "something was left behind"


@needs("openssl")
def test_nodes_that_speak_https_take_turns_with_others(capsys: pytest.CaptureFixture[str]) -> None:
    row = ["--clients", "4", "--pairs", "2", "--seconds", "0.05"]
    versions.main([str(ROOT), "--tls", *row])
    line = capsys.readouterr().out.splitlines()[-1]
    assert (line.split()[0], line.count("(")) == ("4", 3), "three ratios with their quartiles"


def test_appends_go_on_when_the_master_is_cut_off(capsys: pytest.CaptureFixture[str]) -> None:
    failover.main(["--by", "PARTITION", "--falls", "1"])
    assert "0 lost, 0 twice" in capsys.readouterr().out
