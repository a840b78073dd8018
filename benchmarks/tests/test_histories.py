"""The generated history is valid, and benchmark nodes start as independent processes."""

from collections import Counter

import pytest

from benchmarks.histories import generate_history
from benchmarks.nodes import benchmark_cluster
from replog.history.checker import check_history
from replog.history.parser import read_history
from tests.project.source import ROOT


@pytest.mark.parametrize("seed", range(5))
def test_generated_history_violates_no_guarantee(seed):
    verdict = check_history(generate_history(2_000, seed=seed))
    assert verdict.findings == ()
    counts = {name: verdict.counts[name] for name in ("appends", "reads", "disks")}
    assert counts == {"appends": 1_600, "reads": 400, "disks": 3}


def test_generated_history_has_every_outcome_and_reads_by_hash():
    history = read_history(generate_history(2_000))
    assert {append.outcome for append in history.appends} == {"ok", "pending", "refused", "unknown"}
    assert {append.w for append in history.appends} == {1, 2, 3}
    assert {read.node for read in history.reads} == set(history.nodes)
    hashed = Counter(read.sha256 is not None for read in history.reads)
    assert hashed == {True: 20, False: 380}
    assert any(read.first > 1 for read in history.reads)


def test_benchmark_nodes_import_everything_themselves(tmp_path):
    cluster = benchmark_cluster(tmp_path, secondaries=1)
    assert [node.cold_start for node in cluster.node.values()] == [True, True]


def test_every_benchmark_starts_its_nodes_with_benchmark_cluster():
    makers = {
        path.relative_to(ROOT).as_posix()
        for path in (ROOT / "benchmarks").rglob("*.py")
        if path.parent.name != "tests" and "ProcessCluster(" in path.read_text()
    }
    assert makers == {"benchmarks/nodes.py"}
