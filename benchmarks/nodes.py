"""Starts benchmark nodes as independent processes that do their own imports."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.certificates import Authority
from tests.support.cluster import MASTER, S1, S2, Node, ProcessCluster, responds
from tests.support.waiting import wait_until

IS_COLD_START = True
"""Tests turn this off to start nodes quickly, because they ignore the measured values."""

EXTRA_OPTIONS: tuple[str, ...] = ()
"""Tests raise the election timeout here, so that a stall does not move the master."""

INDEXING_DEADLINE_S = 3600

MASTER_MOVED = "the cluster elected another master: run this again on an idle machine"


def benchmark_cluster(
    directory: Path, *, secondaries: int = 2, authority: Authority | None = None
) -> ProcessCluster:
    """Return an unstarted master and secondaries that will launch as they would from a shell.

    Three nodes have the configuration of `make up`: failover, and `w=majority` by default.

    Test nodes are forked from a preloaded process instead. They would distort the results, because
    they start five times faster and their shared memory is counted once per node.
    """
    # Unlike `new`, `on` also applies to a log that was filled before the master started.
    failover = ("--failover", "on") if secondaries >= 2 else ()
    return ProcessCluster(
        directory,
        secondaries=secondaries,
        master_options=(*failover, *EXTRA_OPTIONS),
        secondary_options=dict.fromkeys((S1, S2), EXTRA_OPTIONS),
        cold_start=IS_COLD_START,
        authority=authority,
    )


@contextmanager
def running_cluster(directory: Path) -> Iterator[ProcessCluster]:
    """Yield three voting nodes, and then check that the master has not moved."""
    with benchmark_cluster(directory) as cluster:
        cluster.start_all().wait_voting()
        yield cluster
        check_master_unchanged(cluster)


@contextmanager
def running_node(directory: Path, *options: str, checkout: Path | None = None) -> Iterator[Node]:
    """Yield a single node that has indexed its topics. It runs `checkout`, if that is given."""
    with benchmark_cluster(directory, secondaries=0) as cluster:
        node = cluster.master
        node.options += options
        if checkout is not None:
            node.cold_start, node.settings["PYTHONPATH"] = True, str(checkout.resolve() / "src")
        cluster.start_all()
        wait_until(
            lambda: responds(f"{node.url}/topics?limit=1"),
            "the node has indexed the topics",
            deadline_s=INDEXING_DEADLINE_S,
            explain=cluster.explain,
        )
        yield node
        cluster.stop(node.name)


@contextmanager
def linked_copy(directory: Path) -> Iterator[Path]:
    """Yield a temporary copy of a stopped single node. Its sealed segments are hard links."""
    sealed = set(sorted((directory / MASTER / "segments").iterdir())[:-1])

    def copy(source: str, target: str) -> None:
        (os.link if Path(source) in sealed else shutil.copy)(source, target)

    with TemporaryDirectory(dir=directory) as temporary:
        shutil.copytree(directory / MASTER, Path(temporary) / MASTER, copy_function=copy)
        yield Path(temporary)


def check_master_unchanged(cluster: ProcessCluster) -> None:
    """Exit if `cluster.master` has become a secondary, which would forward the measured appends."""
    if cluster.current_master() != MASTER:
        raise SystemExit(MASTER_MOVED)
