"""Fixtures that run the mirror as a process, with real nodes and real NATS servers."""

import signal

import pytest

from tests.support.cluster import ProcessCluster, clean_environment
from tests.support.launching import launch
from tests.support.signals import send_signal
from tests.support.waiting import DEADLINE_S, wait_until
from tests.tools.mirror.nats_servers import NatsServers


class Mirror:
    """One `replog mirror`, which may be killed and started again."""

    def __init__(self, directory, target, url):
        self.target = target
        self.url = url
        self._output = directory / "mirror.log"
        self._process = None

    def start(self, *options, accept=("--accept-late-sync",)):
        assert self._process is None
        arguments = ["mirror", "--to", self.target, "--url", self.url, *accept, *options]
        self._process = launch(arguments, clean_environment(), self._output)

    def send(self, number):
        assert self._process is not None
        send_signal(self._process, number)

    def end(self, number=signal.SIGKILL):
        self.send(number)
        return self.wait()

    def wait(self):
        assert self._process is not None
        status = self._process.wait(DEADLINE_S)
        self._process = None
        return status

    def close(self):
        if self._process is not None:
            self.end()

    def output(self):
        return self._output.read_text() if self._output.exists() else ""

    def wait_for_output(self, text):
        wait_until(lambda: text in self.output(), f"the mirror prints: {text}", explain=self.output)


@pytest.fixture
def cluster(tmp_path):
    """A running cluster of three nodes with failover."""
    with ProcessCluster(tmp_path, failover=True) as started:
        started.start_all()
        started.wait_voting()
        yield started


@pytest.fixture
def server(tmp_path):
    with NatsServers(tmp_path) as started:
        yield started


@pytest.fixture
def servers(tmp_path):
    """Three clustered NATS servers."""
    with NatsServers(tmp_path, count=3) as started:
        yield started


@pytest.fixture
def mirror(tmp_path, cluster, request):
    """A mirror, not yet started, from the first node to the test's NATS servers."""
    name = "servers" if "servers" in request.fixturenames else "server"
    servers = request.getfixturevalue(name)
    process = Mirror(tmp_path, servers.target, cluster.url(cluster.nodes[0]))
    yield process
    process.close()


@pytest.fixture
def other_mirror(tmp_path, cluster, mirror):
    """A second mirror into the same stream, which reads from another node."""
    (tmp_path / "other").mkdir()
    process = Mirror(tmp_path / "other", mirror.target, cluster.url(cluster.nodes[1]))
    yield process
    process.close()
