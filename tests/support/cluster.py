"""A master and its secondaries as real `replog serve` processes on free loopback ports.

`ProcessCluster.close` kills every node that is still running.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import signal
import ssl
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Protocol, Self

import httpx2

from replog.testing import free_ports
from tests.support.certificates import Authority
from tests.support.launching import REPLOG, SOURCE, Process, launch
from tests.support.signals import send_signal
from tests.support.waiting import DEADLINE_S, scaled, wait_until

MASTER = "master"
S1 = "secondary-1"
S2 = "secondary-2"

PROBE_TIMEOUT_S = 5.0
"""How long one poll waits for a node, which may be paused or partitioned."""

UNUSED_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
"""Shared because creating a TLS context takes longer than a request."""


class Cluster(Protocol):
    """The interface that scenarios need from a cluster of processes or containers."""

    nodes: tuple[str, ...]
    """The names of the nodes, with the master first."""

    def url(self, node: str) -> str: ...

    def request(
        self,
        node: str,
        method: str,
        path: str,
        body: str | None = None,
        *,
        timeout_s: float = DEADLINE_S,
    ) -> httpx2.Response:
        """Make one request to `node`, with the cluster's token and CA."""

    def start(self, node: str) -> None:
        """Start a stopped node, without waiting for it to become ready."""

    def stop(self, node: str) -> None:
        """Send SIGTERM to a node and wait for it to exit."""

    def kill(self, node: str) -> None:
        """Send SIGKILL to a node and wait for it to exit."""

    def directories(self) -> AbstractContextManager[Mapping[str, Path]]:
        """Yield each node's data directory, or a copy of it."""

    def explain(self) -> str:
        """Return the last log lines of each node, for the message of a failed wait."""


def resident_bytes(status: str) -> int:
    """Return the resident memory from the text of /proc/PID/status."""
    [kib] = [line.split()[1] for line in status.splitlines() if line.startswith("VmRSS:")]
    return 1024 * int(kib)


COMMAND_TIMEOUT_S = scaled(60)


def replog(
    *arguments: str | Path,
    stdin: str = "",
    settings: Mapping[str, str] | None = None,
    timeout_s: float = COMMAND_TIMEOUT_S,
    source: Path = SOURCE,
) -> subprocess.CompletedProcess[str]:
    """Run one `replog` command through `launch`, and wait for it to exit."""
    words = list(map(str, arguments))
    with TemporaryDirectory() as directory:
        stdin_path, output, errors = (
            Path(directory) / name for name in ("given", "output", "errors")
        )
        stdin_path.write_text(stdin)
        process = launch(
            words,
            clean_environment(settings),
            output,
            errors=errors,
            stdin=stdin_path,
            source=source,
        )
        try:
            status = process.wait(timeout_s)
        finally:
            process.kill()
        return subprocess.CompletedProcess(words, status, output.read_text(), errors.read_text())


def clean_environment(settings: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return this process's environment without the REPLOG_* variables, plus `settings`."""
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith("REPLOG_")
    }
    return {**inherited, "PYTHONPATH": str(SOURCE), "PYTHONUNBUFFERED": "1", **(settings or {})}


class Node:
    """One `replog serve`, which may be started many times on one port and data directory.

    Attributes:
        host: The address that the node listens on.
        program: The module that runs instead of `replog`. See `launch`.
        source: The source of the release that runs. See `launch`.
        settings: Extra environment variables for the process.
    """

    def __init__(
        self,
        name: str,
        directory: Path,
        port: int,
        *,
        role: str,
        options: Sequence[str] = (),
        cold_start: bool = False,
        authority: Authority | None = None,
    ) -> None:
        self.name = name
        self.cold_start = cold_start
        self.port = port
        self.role = role
        self.options = tuple(options)
        self.data = directory / name
        self.log_path = directory / f"{name}.log"
        self.process: Process | None = None
        self.host = "127.0.0.1"
        self.program = REPLOG
        self.source = SOURCE
        self.settings: dict[str, str] = {}
        self.scheme = "http" if authority is None else "https"
        if authority is not None:
            self.options += tuple(authority.options)
            self.settings["SSL_CERT_FILE"] = str(authority.file)

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.host}:{self.port}"

    def start(self, *extra_options: str) -> None:
        assert self.process is None or self.process.poll() is not None, f"{self.name} is running"
        arguments = ["serve", "--role", self.role]
        arguments += ["--host", self.host, "--port", str(self.port), "--data-dir", str(self.data)]
        arguments += [*self.options, *extra_options]
        self.process = launch(
            arguments,
            clean_environment(self.settings),
            self.log_path,
            cold_start=self.cold_start,
            program=self.program,
            source=self.source,
        )

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def send(self, number: signal.Signals) -> None:
        assert self.process is not None
        send_signal(self.process, number)

    def wait_for_exit(self, deadline_s: float = DEADLINE_S) -> int:
        """Wait for the process to exit, and return its exit status."""
        assert self.process is not None
        try:
            return self.process.wait(deadline_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"{self.name} did not exit\n{self.output()[-4000:]}") from None

    def end(self, number: signal.Signals) -> int:
        self.send(number)
        return self.wait_for_exit()

    def output(self) -> str:
        """Return the node's stdout and stderr, across all of its runs."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def memory_bytes(self) -> int:
        """Return the resident memory. Uses /proc if it exists, because Linux may have no `ps`."""
        status = Path(f"/proc/{self.pid}/status")
        if status.exists():
            return resident_bytes(status.read_text())
        command = ["ps", "-o", "rss=", "-p", str(self.pid)]
        return 1024 * int(
            subprocess.run(command, capture_output=True, text=True, check=True).stdout
        )

    def copy_data(self, target: Path) -> None:
        """Copy the running node's directory. The node is paused, so that no file disappears."""
        self.send(signal.SIGSTOP)
        try:
            shutil.copytree(self.data, target)
        finally:
            self.send(signal.SIGCONT)

    def segment_files(self) -> list[Path]:
        return sorted((self.data / "segments").glob("*"))


class NodeProcesses(ABC):
    """The waits and the cleanup of a cluster of `Node`s, however they were configured."""

    node: Mapping[str, Node]
    nodes: tuple[str, ...]
    tls: ssl.SSLContext

    @abstractmethod
    def request(
        self, node: str, method: str, path: str, *, timeout_s: float = DEADLINE_S
    ) -> httpx2.Response:
        """Make one request to `node`, with the cluster's token and CA."""

    def url(self, node: str) -> str:
        return self.node[node].url

    def close(self) -> None:
        for node in self.node.values():
            if node.process is not None:
                with suppress(ProcessLookupError):
                    node.process.send_signal(signal.SIGCONT)
                    node.process.kill()
                node.process.wait()

    def explain(self) -> str:
        return "\n".join(
            f"--- {node.name} ({'up' if node.is_running else 'exited'})\n{node.output()[-2500:]}"
            for node in self.node.values()
        )

    def wait_ready(self, node: str, probe: str = "/readyz") -> None:
        is_ready = partial(responds, f"{self.url(node)}{probe}", tls=self.tls)
        wait_until(is_ready, f"{node} is ready", explain=self.explain)

    def wait_voting(self, *nodes: str) -> None:
        """Wait until these nodes (default: all) know that they vote in a committed membership.

        Until then, secondaries refuse appends, and a membership change is refused or may be undone.
        """
        for node in nodes or self.nodes:
            wait_until(partial(self._is_voter, node), f"{node} votes", explain=self.explain)

    def wait_for_master(self) -> str:
        """Wait until a node accepts appends as the master, and return its name.

        With failover, a stall on a busy machine can cause an election at any time, so tests ask
        instead of assuming `MASTER`. A master that has not yet heard of its successor is ignored.
        """
        return wait_until(self._find_master, "a node is the master", explain=self.explain)

    def _is_voter(self, node: str) -> bool:
        health = self._get_json(node, "/health")
        if health is None or health["voting"] is None:
            return False
        members = self._get_json(node, "/members")
        return (
            members is not None
            and bool(members["committed"])
            and any(row["node_id"] == health["node_id"] and row["vote"] for row in members["nodes"])
        )

    def _find_master(self) -> str | None:
        reports = {
            node: health for node in self.nodes if (health := self._get_json(node, "/health"))
        }
        epoch = max((health["epoch"] or 0 for health in reports.values()), default=0)
        for node, health in reports.items():
            if (health["role"], health["status"], health["epoch"]) == ("master", "ok", epoch):
                return node
        return None

    def _get_json(self, node: str, path: str) -> dict | None:
        """Return the body of the node's response, or None if it is down or does not respond."""
        if not self.node[node].is_running:
            return None
        try:
            response = self.request(node, "GET", path, timeout_s=PROBE_TIMEOUT_S)
        except httpx2.TransportError:
            return None
        return response.raise_for_status().json()


class ProcessCluster(NodeProcesses):
    """A `Cluster` of processes. Nothing runs until it is started.

    Args:
        failover: The nodes elect their master, and the default write concern is a majority.
            `master` then refers to the initial master; use `current_master` instead.
        cold_start: Start new interpreters instead of forking, to measure startup or memory.
        token: The token for `request` and the waits, if the nodes require one.
        authority: The nodes use TLS, with the certificate that it has issued.
    """

    def __init__(
        self,
        directory: Path,
        *,
        secondaries: int = 2,
        master_options: Sequence[str] = (),
        secondary_options: Mapping[str, Sequence[str]] | None = None,
        failover: bool = False,
        cold_start: bool = False,
        token: str | None = None,
        authority: Authority | None = None,
    ) -> None:
        self.token = token
        self.tls = ssl.create_default_context(cafile=authority.file) if authority else UNUSED_TLS
        ports = free_ports(secondaries + 1)
        options = secondary_options or {}
        common_options = ["--failover", "new", "--write-concern", "majority"] if failover else []
        names = [f"secondary-{number}" for number in range(1, secondaries + 1)]
        secondary_nodes = [
            Node(
                name,
                directory,
                port,
                role="secondary",
                options=[*options.get(name, ()), *common_options],
                cold_start=cold_start,
                authority=authority,
            )
            for name, port in zip(names, ports[1:], strict=True)
        ]
        secondary_flags = [word for node in secondary_nodes for word in ("--secondary", node.url)]
        master = Node(
            MASTER,
            directory,
            ports[0],
            role="master",
            options=[*secondary_flags, *master_options, *common_options],
            cold_start=cold_start,
            authority=authority,
        )
        self.node = {node.name: node for node in (master, *secondary_nodes)}
        self.nodes = tuple(self.node)

    @property
    def master(self) -> Node:
        return self.node[MASTER]

    @property
    def urls(self) -> tuple[str, ...]:
        """The URLs of all nodes, with the master first, as `Client` accepts them."""
        return tuple(map(self.url, self.nodes))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    # --- the Cluster interface --------------------------------------------------------------

    def request(
        self,
        node: str,
        method: str,
        path: str,
        body: str | None = None,
        *,
        timeout_s: float = DEADLINE_S,
    ) -> httpx2.Response:
        url = f"{self.url(node)}{path}"
        return call(method, url, body=body, timeout_s=timeout_s, token=self.token, tls=self.tls)

    def start(self, node: str, *, delay_s: float | None = None) -> None:
        self.node[node].start(*([] if delay_s is None else ["--delay", str(delay_s)]))

    def stop(self, node: str) -> None:
        status = self.node[node].end(signal.SIGTERM)
        assert status == 0, f"{node} ended with {status}\n{self.node[node].output()[-4000:]}"

    def kill(self, node: str) -> None:
        self.node[node].end(signal.SIGKILL)

    def empty(self, node: str) -> None:
        assert not self.node[node].is_running
        shutil.rmtree(self.node[node].data)

    def memory_bytes(self, node: str) -> int:
        return self.node[node].memory_bytes()

    @contextmanager
    def directories(self) -> Iterator[Mapping[str, Path]]:
        yield {name: node.data for name, node in self.node.items()}

    # --- conveniences -----------------------------------------------------------------------

    def start_all(self) -> Self:
        """Start every node and wait until each of them is ready."""
        for node in reversed(self.nodes):
            self.start(node)
        for node in self.nodes:
            self.wait_ready(node)
        return self

    def current_master(self) -> str:
        return self.wait_for_master()


def call(
    method: str,
    url: str,
    *,
    body: str | bytes | None = None,
    timeout_s: float = DEADLINE_S,
    token: str | None = None,
    tls: ssl.SSLContext = UNUSED_TLS,
) -> httpx2.Response:
    """Make one request over a new connection, without response compression."""
    headers = {"accept-encoding": "identity"}
    if token is not None:
        headers["authorization"] = f"Bearer {token}"
    if body is not None:
        headers["content-type"] = "application/json"
    with httpx2.Client(timeout=timeout_s, trust_env=False, verify=tls) as client:
        return client.request(method, url, content=body, headers=headers)


def responds(url: str, *, status: int = 200, tls: ssl.SSLContext = UNUSED_TLS) -> bool:
    """Return whether a GET request to `url` gets a response with `status`."""
    try:
        return call("GET", url, timeout_s=PROBE_TIMEOUT_S, tls=tls).status_code == status
    except httpx2.TransportError:
        return False


def verify(cluster: Cluster) -> None:
    """Assert that all nodes have identical segment files, and that `replog verify` passes (P7)."""
    with cluster.directories() as directories:
        logs = {node: _hashes(directory) for node, directory in directories.items()}
        for node, log in logs.items():
            assert log == logs[cluster.nodes[0]], f"P7: the files of {node} differ: {logs}"
        checked = replog("verify", *directories.values())
    assert checked.returncode == 0, f"{checked.stdout}{checked.stderr}"


def _hashes(directory: Path) -> dict[str, str]:
    files = sorted((directory / "segments").iterdir())
    return {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


def wait_live(cluster: Cluster, node: str) -> None:
    """Wait until the node responds to `GET /livez`, regardless of the other nodes."""

    def is_live() -> bool:
        try:
            response = cluster.request(node, "GET", "/livez", timeout_s=PROBE_TIMEOUT_S)
        except httpx2.TransportError:
            return False
        return response.status_code == 200

    wait_until(is_live, f"{node} is live", explain=cluster.explain)
