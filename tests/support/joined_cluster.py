"""Three nodes that were set up with `replog init` and `replog join --dir`, as in production."""

from __future__ import annotations

import ssl
import subprocess
from contextlib import chdir
from pathlib import Path
from typing import Self

import httpx2

from replog import Client
from replog.testing import free_ports
from tests.cli.runner import invoke
from tests.support.cluster import Node, NodeProcesses, call, clean_environment, replog, responds
from tests.support.launching import launch
from tests.support.waiting import DEADLINE_S, wait_until


class JoinedNode(Node):
    """A node that runs from the files that `replog join --dir` wrote to `directory`."""

    def __init__(self, name: str, root: Path, port: int) -> None:
        super().__init__(name, root, port, role="secondary")
        self.scheme = "https"
        self.directory = root / name
        self.config = self.directory / "node.toml"
        self.secrets = self.directory / "secrets"
        self.data = self.directory / "data"

    def start(self, *extra_options: str) -> None:
        assert not self.is_running, f"{self.name} is running"
        arguments = ["serve", "--config", str(self.config), *self.options, *extra_options]
        environment = clean_environment(self.settings)
        self.process = launch(arguments, environment, self.log_path, program=self.program)


class JoinedCluster(NodeProcesses):
    """The nodes `a`, `b` and `c`, which run inside the context. `a` creates the log.

    Attributes:
        admin: The environment of an administrator, from `replog tokens create`.
        secret_file: `cluster.secret`.
        tls: A context that trusts only the cluster's CA, and verifies strictly.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.secret_file = directory / "cluster.secret"
        self.ca_file = directory / "replog-ca.pem"
        self.node = {
            name: JoinedNode(name, directory, port)
            for name, port in zip("abc", free_ports(3), strict=True)
        }
        self.admin: dict[str, str] = {}
        with chdir(directory):
            result = invoke("init", *(node.url for node in self.node.values()))
        assert result.exit_code == 0, result.output
        self.tls = ssl.create_default_context(cafile=self.ca_file)
        self.tls.verify_flags |= ssl.VERIFY_X509_STRICT
        for node in self.node.values():
            self.join(node)

    def __enter__(self) -> Self:
        try:
            for node in self.node.values():
                node.start()
            self.admin = self.create_token("me", "admin", "--config", self.node["a"].config)
            self.wait_healthy()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    @property
    def nodes(self) -> tuple[str, ...]:
        return tuple(self.node)

    @property
    def urls(self) -> list[str]:
        return [node.url for node in self.node.values()]

    def join(self, node: JoinedNode, *options: str) -> None:
        secret = self.secret_file.read_text()
        result = invoke("join", node.url, "--dir", node.directory, *options, stdin=secret)
        assert result.exit_code == 0, result.output

    def run(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        """Run a `replog` command as the administrator."""
        return replog(*arguments, settings=self.admin)

    def create_token(self, name: str, roles: str, *options: str | Path) -> dict[str, str]:
        """Return the environment that `replog tokens create` prints."""
        done = self.run("tokens", "create", name, roles, *options)
        assert done.returncode == 0, done.stderr + self.explain()
        return dict(line.split("=", 1) for line in done.stdout.splitlines())

    def request(
        self,
        node: str,
        method: str,
        path: str,
        *,
        token: str = "",
        body: str | None = None,
        timeout_s: float = DEADLINE_S,
    ) -> httpx2.Response:
        """Send a request with `token`, or else with the administrator's."""
        url, token = self.node[node].url + path, token or self.admin["REPLOG_TOKEN"]
        return call(method, url, body=body, timeout_s=timeout_s, token=token, tls=self.tls)

    def client(self) -> Client:
        """Return a client with the administrator's token."""
        admin = self.admin
        return Client(admin["REPLOG_URL"], token=admin["REPLOG_TOKEN"], ca=admin["REPLOG_CA"])

    def current_master(self) -> JoinedNode:
        return self.node[self.wait_for_master()]

    def wait_live(self, node: str) -> None:
        self.wait_ready(node, "/livez")

    def wait_healthy(self) -> None:
        """Wait until every node is a healthy voter, and has caught up."""

        def is_healthy() -> bool:
            probes = (f"{node.url}/readyz?caught_up=1" for node in self.node.values())
            if not all(responds(url, tls=self.tls) for url in probes):
                return False
            members = self.request("a", "GET", "/members").json().get("nodes", ())
            voters = [row for row in members if row["vote"] and row["health"] == "HEALTHY"]
            return len(voters) == len(self.node)

        wait_until(is_healthy, "all nodes are healthy voters", explain=self.explain)
