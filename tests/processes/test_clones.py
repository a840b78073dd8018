"""Clones of nodes with TLS and tokens, whose originals run this release or the previous one."""

import shutil
import signal

import pytest

from replog.common.exit_codes import ExitCode
from replog.testing import free_ports
from tests.support.cluster import MASTER, S1, S2, Node
from tests.support.joined_cluster import JoinedCluster
from tests.support.launching import ROOT
from tests.support.previous_release import MixedCluster


def assert_unchanged_clone_exits(original, directory, *options):
    """Another port stands for another machine."""
    options = (*original.options, *options, "--advertise-url", original.url)
    clone = Node("clone", directory, *free_ports(1), role=original.role, options=options)
    clone.settings = original.settings
    clone.data.mkdir(parents=True)
    for file in ("node.json", "marks"):
        shutil.copy(original.data / file, clone.data)
    shutil.copytree(original.data / "segments", clone.data / "segments")
    clone.start()
    try:
        assert clone.wait_for_exit() == ExitCode.VERIFICATION_FAILED, clone.output()
    finally:
        if clone.is_running:
            clone.end(signal.SIGKILL)
    assert f"is a copy of the node that is running at {original.url}" in clone.output()


def test_systemd_does_not_restart_a_clone():
    unit = (ROOT / "src/replog/deploy/replog.service").read_text()
    assert f"RestartPreventExitStatus={ExitCode.VERIFICATION_FAILED}" in unit.splitlines()


def test_unchanged_clone_exits_and_its_original_restarts(tmp_path):
    with JoinedCluster(tmp_path) as cluster:
        original = cluster.node["b"]
        assert_unchanged_clone_exits(original, tmp_path, "--config", str(original.config))
        original.end(signal.SIGKILL)
        original.start()
        cluster.wait_healthy()


@pytest.mark.slow
@pytest.mark.parametrize("failover", [True, False])
def test_clone_detects_an_original_of_the_previous_release(tmp_path, failover):
    with MixedCluster(tmp_path, previous=(MASTER, S1, S2), failover=failover) as cluster:
        cluster.start_all()
        if failover:
            cluster.wait_voting()
        with cluster.client() as client:
            client.append("one", w="all")
        for name in (MASTER, S1):
            assert_unchanged_clone_exits(cluster.node[name], tmp_path / f"clone-of-{name}")
