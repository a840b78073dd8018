"""A real Prometheus sees each alert fire and clear, and the dashboard has something to show.

The rules are those of deploy/alerts.yaml, with seconds in place of their minutes and hours.
"""

from __future__ import annotations

import json
import re
import signal
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Self

import pytest
import yaml

from replog import Client, UnreachableError
from replog.testing import HOST, free_ports
from replog.tokens import add_token
from tests.house.source import ROOT
from tests.support.certificates import Authority
from tests.support.cluster import MASTER, S1, S2, Node, ProcessCluster, wait_live
from tests.support.needed import need
from tests.support.needs import ROOT as ROOT_USER
from tests.support.slow_disk import SlowDisk
from tests.support.small_disk import SmallDisk, small_disk
from tests.support.tools import needs
from tests.support.waiting import wait_until

ALERTS = ROOT / "deploy" / "alerts.yaml"
DASHBOARD = ROOT / "deploy" / "dashboard.json"
OPERATIONS = ROOT / "docs/operations/monitoring.md"
RANGE = "5s"
"""Replaces every range in the rules and queries."""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("alerts"),  # all cases share one Prometheus
    needs("prometheus", "openssl"),
]


class Prometheus:
    """Scrapes nodes as docs/operations/monitoring.md says, but twice a second."""

    def __init__(self, directory: Path, jobs: Mapping[str, object]) -> None:
        directory.mkdir()
        [port] = free_ports(1)
        self._api = f"http://{HOST}:{port}/api/v1"
        rules = re.sub(r"for: \w+", "for: 1s", ALERTS.read_text())
        (directory / "alerts.yaml").write_text(re.sub(r"\[\w+", f"[{RANGE}", rules))
        often = {"scrape_interval": "500ms", "evaluation_interval": "500ms"}
        config = directory / "prometheus.yaml"
        config.write_text(yaml.safe_dump({"global": often, **jobs}))
        self.log = directory / "log"
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [
                    "prometheus",
                    f"--config.file={config}",
                    f"--storage.tsdb.path={directory / 'data'}",
                    f"--web.listen-address={HOST}:{port}",
                ],
                stdout=log,
                stderr=log,
            )

    def __enter__(self) -> Self:
        wait_until(self._is_ready, "Prometheus runs", explain=self.log.read_text)
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    def _is_ready(self) -> bool:
        try:
            return bool(self._ask("rules")["groups"])
        except OSError:
            return False

    def _ask(self, path: str, **query: str) -> dict[str, list[dict[str, object]]]:
        with urllib.request.urlopen(f"{self._api}/{path}?{urllib.parse.urlencode(query)}") as told:
            return json.load(told)["data"]

    def finds(self, query: str) -> bool:
        return bool(self._ask("query", query=query)["result"])

    def fires(self, alert: str, of: str | None) -> bool:
        """Return whether an alert is firing.

        Args:
            of: The `instance` or `peer` label, or None for a cluster-wide alert.
        """
        return any(
            labels["alertname"] == alert and of in {labels.get("instance"), labels.get("peer")}
            for one in self._ask("alerts")["alerts"]
            if one["state"] == "firing" and isinstance(labels := one["labels"], dict)
        )


class Stage:
    """Three nodes that require tokens, and a standalone node that uses HTTPS."""

    def __init__(self, directory: Path, disk: SmallDisk) -> None:
        self.disk = disk
        self.tokens = directory / "tokens"
        add_token(str(self.tokens), "nodes", "node")
        self._token = add_token(str(self.tokens), "test", "append")
        guarded = ["--tokens", str(self.tokens)]
        self.cluster = ProcessCluster(
            directory, master_options=guarded, secondary_options={S1: guarded, S2: guarded}
        )
        self.slow_disk = SlowDisk(self.cluster.node[S1], directory / "slow")
        self.authority = Authority(directory)
        self.authority.certify("IP:127.0.0.1", days=10)
        certified = [f"--tls-{name}={directory / name}.pem" for name in ("cert", "key")]
        [port] = free_ports(1)
        self.encrypted = Node(
            "encrypted", directory, port, role="master", options=[*guarded, *certified]
        )

    def instance(self, name: str) -> str:
        return self.cluster.url(name).removeprefix("http://")

    def append(self) -> None:
        url = self.cluster.url(MASTER)
        with Client(url, token=self._token, retry_for=0) as client, suppress(UnreachableError):
            client.append("x", w=1)

    def jobs(self, directory: Path) -> dict[str, object]:
        """Return what docs/operations/monitoring.md tells Prometheus, for these nodes."""
        [told] = re.findall(
            r"^    rule_files:.*\n(?:    .*\n)+", OPERATIONS.read_text(), re.MULTILINE
        )
        config = yaml.safe_load(told)
        [job] = config["scrape_configs"]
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
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    need(ROOT_USER)
    directory = tmp_path_factory.mktemp("watched")
    with small_disk(directory / S2, size="100g") as disk:
        stage = Stage(directory, disk)
        with stage.cluster:
            stage.cluster.start_all()
            stage.encrypted.start()
            try:
                yield stage
            finally:
                stage.encrypted.end(signal.SIGTERM)


@pytest.fixture(scope="module")
def prometheus(stage: Stage, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Prometheus]:
    directory = tmp_path_factory.mktemp("watching")
    with Prometheus(directory / "prometheus", stage.jobs(directory)) as prometheus:
        yield prometheus


# --- faults, each undone after its `yield` --------------------------------------------------------

Trouble = Callable[[Stage], Iterator[tuple[str, str | None]]]
"""Yields each expected alert with its instance or peer."""


def a_node_is_down(stage: Stage) -> Iterator[tuple[str, str | None]]:
    stage.cluster.kill(S1)
    yield "ReplogNodeDown", stage.instance(S1)
    yield "ReplogCopyStuck", stage.cluster.url(S1)
    stage.cluster.start(S1)


def a_copy_takes_nothing(stage: Stage) -> Iterator[tuple[str, str | None]]:
    wait_live(stage.cluster, S1)
    stage.cluster.stop(S1)
    stage.cluster.start(S1, delay_s=3600)
    yield "ReplogCopyStuck", stage.cluster.url(S1)
    stage.cluster.stop(S1)
    stage.cluster.start(S1)


def the_master_is_down(stage: Stage) -> Iterator[tuple[str, str | None]]:
    stage.cluster.stop(MASTER)
    yield "ReplogNoMaster", None
    stage.cluster.start(MASTER)


def a_disk_is_nearly_full(stage: Stage) -> Iterator[tuple[str, str | None]]:
    stage.disk.resize("64m")
    yield "ReplogDiskFills", stage.instance(S2)
    stage.disk.resize("100g")


def a_bit_rots(stage: Stage) -> Iterator[tuple[str, str | None]]:
    stage.cluster.stop(MASTER)
    stage.cluster.stop(S2)
    path = stage.cluster.node[S2].segment_files()[0]
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    stage.cluster.start(S2)
    yield "ReplogDamage", stage.instance(S2)
    stage.cluster.start(MASTER)


def a_disk_is_slow(stage: Stage) -> Iterator[tuple[str, str | None]]:
    stage.slow_disk.take(0.7)
    yield "ReplogSlowSync", stage.instance(S1)
    stage.slow_disk.take(0)


def a_certificate_ends(stage: Stage) -> Iterator[tuple[str, str | None]]:
    yield "ReplogCertificateEnds", f"{HOST}:{stage.encrypted.port}"
    stage.authority.certify("IP:127.0.0.1", days=30)
    stage.encrypted.send(signal.SIGHUP)


@pytest.mark.parametrize(
    "trouble",
    [
        a_certificate_ends,
        a_node_is_down,
        a_copy_takes_nothing,
        the_master_is_down,
        a_disk_is_nearly_full,
        a_bit_rots,
        a_disk_is_slow,
    ],
)
def test_an_alert_fires_and_clears(stage: Stage, prometheus: Prometheus, trouble: Trouble) -> None:
    stage.append()
    story, fired = trouble(stage), []

    def fires() -> bool:
        stage.append()
        return prometheus.fires(*fired[-1])

    try:
        for one in story:
            fired.append(one)
            wait_until(fires, f"{one} fires", explain=stage.cluster.explain)
    finally:
        for _ in story:
            pass  # exhausting the generator undoes the fault
    wait_live(stage.cluster, MASTER)
    wait_until(
        lambda: not any(prometheus.fires(*one) for one in fired),
        f"{fired} clear",
        explain=stage.cluster.explain,
    )


def test_every_query_of_the_dashboard_returns_data(stage: Stage, prometheus: Prometheus) -> None:
    queries = [
        target["expr"]
        .replace("$job", "replog")
        .replace("$cluster", ".*")
        .replace("$__rate_interval", RANGE)
        for panel in json.loads(DASHBOARD.read_text())["panels"]
        for target in panel["targets"]
    ]
    assert queries
    stage.append()
    for query in queries:
        wait_until(lambda query=query: prometheus.finds(query), query)  # type: ignore[misc]
