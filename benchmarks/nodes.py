"""Starts benchmark nodes as independent processes that do their own imports."""

from __future__ import annotations

from pathlib import Path

from tests.support.cluster import ProcessCluster

IS_COLD_START = True
"""Tests turn this off to start nodes quickly, because they ignore the measured values."""


def benchmark_cluster(
    directory: Path, *, secondaries: int = 2, failover: bool = False
) -> ProcessCluster:
    """Return an unstarted master and secondaries that will launch as they would from a shell.

    Test nodes are forked from a preloaded process instead. They would distort the results, because
    they start five times faster and their shared memory is counted once per node.
    """
    return ProcessCluster(
        directory, secondaries=secondaries, failover=failover, cold_start=IS_COLD_START
    )
