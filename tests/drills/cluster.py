"""The cluster of a drill, without the programs that use it."""

from __future__ import annotations

import json
import ssl
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import httpx2

import replog
from tests.drills.machines import NODE_NAMES, NODE_SERVICE, Machine, Site
from tests.support.cluster import PROBE_TIMEOUT_S, call, responds
from tests.support.units import read_environment
from tests.support.waiting import wait_until


class DeployedCluster:
    """The cluster of docs/operations/deploy.md, with TLS and tokens. Enter `site` before use.

    Attributes:
        a, b, c, d, e: The machines. `d` and `e` are spares.
        workstation: Has `cluster.secret`, `replog-ca.pem`, `admin.env` and the programs' tokens.
    """

    def __init__(self, directory: Path) -> None:
        self.site = Site(directory)
        self.machines = [self.site.machines[f"{name}.example"] for name in NODE_NAMES]
        self.a, self.b, self.c, self.d, self.e = self.machines
        self.workstation = self.site.machines["workstation"]

    def deploy(self, machines: Sequence[Machine]) -> None:
        """Join the machines in this order, and create the administrator's token."""
        self.workstation.run(f"replog init {' '.join(sorted(one.name for one in machines))}")
        for machine in machines:
            self.workstation.run(
                f"ssh root@{machine.name} replog join {machine.name} <cluster.secret"
            )
        create = "replog tokens create me admin --config /etc/replog/node.toml"
        self.workstation.run(f"ssh root@a.example {create} >admin.env")
        self.wait_caught_up()

    @property
    def nodes(self) -> list[Machine]:
        """The machines whose node is running."""
        return [machine for machine in self.machines if machine.has_node]

    def client(self, *machines: Machine) -> replog.Client:
        """Return the administrator's client for these nodes (default: all that are running)."""
        admin = read_environment(self.workstation.home / "admin.env")
        urls = [machine.url for machine in machines or self.nodes]
        return replog.Client(urls, token=admin["REPLOG_TOKEN"], ca=admin["REPLOG_CA"])

    def _tls(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.workstation.home / "replog-ca.pem")

    def health(self, machine: Machine) -> dict:
        """Return the node's `GET /health`, or {} if it does not serve that yet."""
        token = read_environment(self.workstation.home / "admin.env")["REPLOG_TOKEN"]
        url = f"{machine.url}/health"
        try:
            response = call("GET", url, token=token, tls=self._tls(), timeout_s=PROBE_TIMEOUT_S)
        except httpx2.TransportError:
            return {}
        return json.loads(response.text) if response.status_code == 200 else {}

    def is_ready(self, machine: Machine, probe: str = "/readyz") -> bool:
        return responds(machine.url + probe, tls=self._tls())

    def master(self) -> Machine:
        """Wait until a node accepts appends as the master, and return its machine."""

        def find() -> Machine | None:
            for machine in self.nodes:
                health = self.health(machine)
                if (health.get("role"), health.get("status")) == ("master", "ok"):
                    return machine
            return None

        return wait_until(find, "a node is the master")

    def wait_caught_up(self) -> None:
        """Wait until every running node has caught up and, with failover, votes."""
        for machine in self.nodes:
            is_caught_up = partial(self.is_ready, machine, "/readyz?caught_up=1")
            wait_until(is_caught_up, f"{machine.name} has caught up")

    def explain(self) -> str:
        parts = [f"{machine.name} is {machine.url}" for machine in self.machines]
        for machine in self.machines:
            if (journal := machine.systemd.journal(NODE_SERVICE)).exists():
                state = "running" if machine.has_node else "stopped"
                parts.append(f"--- {machine.name} ({state})\n{journal.read_text()[-2500:]}")
        return "\n".join(parts)
