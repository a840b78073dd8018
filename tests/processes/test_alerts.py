"""A real Prometheus sees each alert fire and clear, and every dashboard query returns data.

The rules come from deploy/alerts.yaml, with their durations shortened to seconds.
"""

from __future__ import annotations

import json
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import yaml

from replog import Client, UnreachableError
from replog.credentials.tokens import add_token
from replog.testing import HOST, free_ports
from tests.project.source import ROOT
from tests.support.certificates import Authority
from tests.support.cluster import MASTER, S1, S2, Node, ProcessCluster, wait_live
from tests.support.prerequisites import MOUNTS
from tests.support.prometheus import RANGE, Prometheus, documented_config
from tests.support.skips import require
from tests.support.slow_disk import SlowDisk
from tests.support.small_disk import SmallDisk, small_disk
from tests.support.tools import needs
from tests.support.waiting import wait_until

DASHBOARD = ROOT / "src/replog/deploy/dashboard.json"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("alerts"),  # all cases share one Prometheus
    needs("prometheus", "openssl"),
]


class MonitoredNodes:
    """Three nodes that require tokens, and a standalone node that uses HTTPS."""

    def __init__(self, directory: Path, disk: SmallDisk) -> None:
        self.disk = disk
        self.tokens = directory / "tokens"
        add_token(str(self.tokens), "nodes", "node")
        self._token = add_token(str(self.tokens), "test", "append")
        token_options = ["--tokens", str(self.tokens)]
        self.cluster = ProcessCluster(
            directory,
            master_options=token_options,
            secondary_options={S1: token_options, S2: token_options},
        )
        self.slow_disk = SlowDisk(self.cluster.node[S1], directory / "slow")
        self.authority = Authority(directory)
        self.authority.certify("IP:127.0.0.1", days=10)
        tls_options = [f"--tls-{name}={directory / name}.pem" for name in ("cert", "key")]
        [port] = free_ports(1)
        self.encrypted = Node(
            "encrypted", directory, port, role="master", options=[*token_options, *tls_options]
        )

    def instance(self, name: str) -> str:
        return self.cluster.url(name).removeprefix("http://")

    def append(self) -> None:
        url = self.cluster.url(MASTER)
        with Client(url, token=self._token, retry_for=0) as client, suppress(UnreachableError):
            client.append("x", w=1)

    def jobs(self, directory: Path) -> dict[str, object]:
        """Return the Prometheus configuration from deploy.md, adapted to these nodes."""
        config = yaml.safe_load(documented_config())
        [job] = config["scrape_configs"] = config["scrape_configs"][:1]  # No backup runs.
        token = directory / "monitor.token"
        token.write_text(add_token(str(self.tokens), "prometheus", "monitor"))
        job["authorization"]["credentials_file"] = str(token)
        job["tls_config"]["ca_file"] = str(self.authority.file)
        plain = [self.instance(name) for name in self.cluster.nodes]
        job["static_configs"] = [
            {"targets": plain, "labels": {"__scheme__": "http"}},
            {"targets": [f"{HOST}:{self.encrypted.port}"], "labels": {"cluster": "another"}},
        ]
        return config


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MonitoredNodes]:
    require(MOUNTS)
    directory = tmp_path_factory.mktemp("watched")
    with small_disk(directory / S2, size="100g") as disk:
        nodes = MonitoredNodes(directory, disk)
        with nodes.cluster:
            nodes.cluster.start_all()
            nodes.encrypted.start()
            try:
                yield nodes
            finally:
                nodes.encrypted.end(signal.SIGTERM)


@pytest.fixture(scope="module")
def prometheus(
    nodes: MonitoredNodes, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Prometheus]:
    directory = tmp_path_factory.mktemp("watching")
    with Prometheus(directory / "prometheus", nodes.jobs(directory)) as prometheus:
        yield prometheus


@pytest.fixture(autouse=True)
def _nodes_are_live(nodes: MonitoredNodes) -> None:
    """The cases share the nodes, and an earlier case may have left one starting or stopped."""
    for name, node in nodes.cluster.node.items():
        if not node.is_running:
            node.start()
        wait_live(nodes.cluster, name)


# --- faults, each undone after its `yield` --------------------------------------------------------

Fault = Callable[[MonitoredNodes], Iterator[tuple[str, str | None]]]
"""Yields each expected alert with its instance or peer."""


def a_node_is_down(nodes: MonitoredNodes) -> Iterator[tuple[str, str | None]]:
    nodes.cluster.kill(S1)
    yield "ReplogNodeDown", nodes.instance(S1)
    yield "ReplogCopyStuck", nodes.cluster.url(S1)
    nodes.cluster.start(S1)


def a_secondary_is_stuck(nodes: MonitoredNodes) -> Iterator[tuple[str, str | None]]:
    nodes.cluster.stop(S1)
    nodes.cluster.start(S1, delay_s=3600)
    # The alert also fires while the node is starting, when it cannot yet handle SIGTERM.
    wait_live(nodes.cluster, S1)
    yield "ReplogCopyStuck", nodes.cluster.url(S1)
    nodes.cluster.stop(S1)
    nodes.cluster.start(S1)


def the_master_is_down(nodes: MonitoredNodes) -> Iterator[tuple[str, str | None]]:
    nodes.cluster.stop(MASTER)
    yield "ReplogNoMaster", None
    nodes.cluster.start(MASTER)


def a_disk_is_nearly_full(nodes: MonitoredNodes) -> Iterator[tuple[str, str | None]]:
    nodes.disk.resize("64m")
    yield "ReplogDiskFills", nodes.instance(S2)
    nodes.disk.resize("100g")


def a_segment_is_corrupt(nodes: MonitoredNodes) -> Iterator[tuple[str, str | None]]:
    nodes.cluster.stop(MASTER)
    nodes.cluster.stop(S2)
    path = nodes.cluster.node[S2].segment_files()[0]
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    nodes.cluster.start(S2)
    yield "ReplogDamage", nodes.instance(S2)
    nodes.cluster.start(MASTER)


def a_disk_is_slow(nodes: MonitoredNodes) -> Iterator[tuple[str, str | None]]:
    nodes.slow_disk.set_sync_duration(0.7)
    yield "ReplogSlowSync", nodes.instance(S1)
    nodes.slow_disk.set_sync_duration(0)


def a_certificate_expires_soon(nodes: MonitoredNodes) -> Iterator[tuple[str, str | None]]:
    yield "ReplogCertificateEnds", f"{HOST}:{nodes.encrypted.port}"
    nodes.authority.certify("IP:127.0.0.1", days=30)
    nodes.encrypted.send(signal.SIGHUP)


@pytest.mark.parametrize(
    "fault",
    [
        a_certificate_expires_soon,
        a_node_is_down,
        a_secondary_is_stuck,
        the_master_is_down,
        a_disk_is_nearly_full,
        a_segment_is_corrupt,
        a_disk_is_slow,
    ],
)
def test_an_alert_fires_and_clears(
    nodes: MonitoredNodes, prometheus: Prometheus, fault: Fault
) -> None:
    nodes.append()
    expected_alerts, fired = fault(nodes), []

    def fires() -> bool:
        nodes.append()
        return prometheus.fires(*fired[-1])

    try:
        for one in expected_alerts:
            fired.append(one)
            wait_until(fires, f"{one} fires", explain=nodes.cluster.explain)
    finally:
        for _ in expected_alerts:
            pass  # exhausting the generator undoes the fault
    wait_live(nodes.cluster, MASTER)
    wait_until(
        lambda: not any(prometheus.fires(*one) for one in fired),
        f"{fired} clear",
        explain=nodes.cluster.explain,
    )


def test_every_query_of_the_dashboard_returns_data(
    nodes: MonitoredNodes, prometheus: Prometheus
) -> None:
    queries = [
        target["expr"]
        .replace("$job", "replog")
        .replace("$cluster", ".*")
        .replace("$__rate_interval", RANGE)
        for panel in json.loads(DASHBOARD.read_text())["panels"]
        for target in panel["targets"]
    ]
    assert queries
    nodes.append()
    for query in queries:
        wait_until(lambda query=query: prometheus.has_results(query), query)  # type: ignore[misc]
