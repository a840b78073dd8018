"""Runs each system as three local nodes that confirm an append once two have fsynced it."""

from __future__ import annotations

import json
import socket
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import ClassVar

import replog
from benchmarks.peers import HOST, BenchmarkError, programs, protocols
from benchmarks.peers.processes import Processes
from benchmarks.peers.programs import Program, Requirement
from replog.testing import free_ports
from tests.support.up import port_for_up

REPLOG = Program(Path(sys.executable), replog.__version__)
CATCH_UP_S = 0.2
"""The time in which a cluster's third node catches up, before the next system is measured."""
_QUERY_TIMEOUT_S = 5.0


class Cluster(ABC):
    """Three nodes of one system. The caller must call `processes.stop`, even if `start` fails.

    Attributes:
        title: The name in the report, with a placeholder for the version.
        is_multiplexed: Whether all clients share one connection.
        bulk_methods: Its keys of `bulk_clients.METHODS`. The first one is an append.
    """

    title: ClassVar[str]
    requirement: ClassVar[Requirement]
    session: ClassVar[Callable[[], protocols.Session]]
    is_multiplexed: ClassVar[bool] = False
    bulk_methods: tuple[str, ...] = ()

    def __init__(self, program: Program, directory: Path, wrapper: Sequence[str] = ()) -> None:
        directory.mkdir(exist_ok=True)
        self.program = program
        self.processes = Processes(directory, wrapper)
        first = port_for_up()
        self._client_ports, self._peer_ports = [first, first + 1, first + 2], free_ports(3)

    @property
    def label(self) -> str:
        return self.title.format(self.program.version)

    @property
    def data_directory(self) -> Path:
        """The directory in which each node has a subdirectory."""
        return self.processes.directory

    @abstractmethod
    def start(self) -> None:
        """Start the nodes, and wait until they accept appends."""

    def leader_port(self) -> int:
        """Return the port of the current leader, so that no append has to be forwarded."""
        return self._client_ports[0]

    @abstractmethod
    def stored(self, port: int) -> int:
        """Return a counter of the leader at `port` that grows by one with each stored append."""

    def settle(self) -> None:  # noqa: B027 - most systems defer nothing
        """Do any work that the system defers after a bulk append, or a replay would pay for it."""

    def disk_bytes(self) -> int:
        """Return the size of one node's log."""
        return sum(path.stat().st_size for path in self._log_files() if path.is_file())

    def _log_files(self) -> Iterable[Path]:
        return (self.processes.directory / str(self.leader_port())).rglob("*")


class Replog(Cluster):
    """The cluster that `make up` starts. With failover, `w` defaults to a majority."""

    title = "replog {}"
    session = protocols.ReplogSession
    bulk_methods = ("replog-producer", "replog-append-many", "replog-read")

    @property
    def data_directory(self) -> Path:
        return self.processes.directory / "replog-data"

    def start(self) -> None:
        command = ("-m", "replog", "up", "--failover", "new", "--port", self._client_ports[0])
        self.processes.start(self.program.path, *command)
        self.processes.wait_until(self._is_ready, "a master")

    def _is_ready(self) -> bool:
        for port in self._client_ports:
            _http_json(port, "GET", "/readyz")
        return bool(self.leader_port())

    def leader_port(self) -> int:
        for port in self._client_ports:
            if _http_json(port, "GET", "/health")["role"] == "master":
                return port
        raise BenchmarkError("no node is the master")

    def stored(self, port: int) -> int:
        return _http_json(port, "GET", "/health")["last_id"]

    def _log_files(self) -> Iterable[Path]:
        return self.data_directory.glob("master/**/*")


class Etcd(Cluster):
    """etcd with its default settings."""

    title = "etcd {}"
    requirement = programs.ETCD
    session = protocols.EtcdSession

    def start(self) -> None:
        members = ",".join(f"n{port}=http://{HOST}:{port}" for port in self._peer_ports)
        for client, peer in zip(self._client_ports, self._peer_ports, strict=True):
            self.processes.start(
                self.program.path,
                f"--name=n{peer}",
                f"--initial-cluster={members}",
                f"--listen-client-urls=http://{HOST}:{client}",
                f"--advertise-client-urls=http://{HOST}:{client}",
                f"--listen-peer-urls=http://{HOST}:{peer}",
                f"--initial-advertise-peer-urls=http://{HOST}:{peer}",
            )
        self.processes.wait_until(self.leader_port, "a leader")

    def leader_port(self) -> int:
        for port in self._client_ports:
            status = _http_json(port, "POST", "/v3/maintenance/status")
            if status.get("leader") == status["header"]["member_id"]:
                return port
        raise BenchmarkError("no member is the leader")

    def stored(self, port: int) -> int:
        return int(_http_json(port, "POST", "/v3/maintenance/status")["header"]["revision"])


class MultiplexedEtcd(Etcd):
    """etcd as the goroutines of one Go program use it, which is its fastest case."""

    title = "etcd {}, one shared connection"
    is_multiplexed = True


class JetStream(Cluster):
    """A file stream with three replicas, on servers that fsync every write."""

    title = "NATS JetStream {}"
    requirement = programs.NATS
    session = protocols.JetStreamSession
    bulk_methods = ("jetstream-async", "jetstream-consumer")

    def start(self) -> None:
        routes = ", ".join(f"nats://{HOST}:{port}" for port in self._peer_ports)
        for client, peer in zip(self._client_ports, self._peer_ports, strict=True):
            (self.processes.directory / f"{client}.conf").write_text(
                f'server_name: n{client}\nlisten: "{HOST}:{client}"\n'
                f'jetstream {{ store_dir: "{client}", sync_interval: always }}\n'
                f'cluster {{ name: bench, listen: "{HOST}:{peer}", routes: [{routes}] }}\n'
            )
            self.processes.start(self.program.path, "--config", f"{client}.conf")
        settings = {"name": "log", "subjects": ["log"], "num_replicas": 3, "storage": "file"}
        if self.program.is_at_least("2.12"):
            settings["allow_atomic"] = True
            self.bulk_methods = ("jetstream-batches", *self.bulk_methods)
        stream = json.dumps(settings).encode()
        self.processes.wait_until(lambda: self._stream_api(b"CREATE", stream), "the stream")
        self.processes.wait_until(self.leader_port, "the stream's leader")

    def leader_port(self) -> int:
        name = self._stream_api(b"INFO")["cluster"].get("leader")
        if not name:
            raise BenchmarkError("the stream has no leader")
        return int(name.removeprefix("n"))

    def stored(self, port: int) -> int:
        return self._stream_api(b"INFO", port=port)["state"]["messages"]

    def _log_files(self) -> Iterable[Path]:
        return self.processes.directory.glob(f"{self.leader_port()}/**/streams/log/**/*")

    def _stream_api(self, action: bytes, body: bytes = b"", *, port: int | None = None) -> dict:
        session = protocols.JetStreamSession(b"$JS.API.STREAM.%b.log" % action)
        session.append(body)
        address = (HOST, port or self._client_ports[0])
        with socket.create_connection(address, _QUERY_TIMEOUT_S) as connection:
            connection.sendall(session.output)
            while data := connection.recv(65_536):
                if session.receive(data):
                    return json.loads(session.response)
        raise BenchmarkError("the server closed a connection")


class Valkey(Cluster):
    """A primary and two replicas that fsync their append-only files on every write."""

    requirement = programs.VALKEY
    session = protocols.ValkeySession
    bulk_methods = ("valkey-pipeline", "valkey-xrange")

    @property
    def label(self) -> str:
        name = "Redis" if self.program.path.resolve().name.startswith("redis") else "Valkey"
        return f"{name} {self.program.version}"

    def start(self) -> None:
        primary = self.leader_port()
        for port in self._client_ports:
            (self.processes.directory / str(port)).mkdir()
            self.processes.start(
                self.program.path,
                *("--bind", HOST, "--port", port, "--dir", port),
                *("--appendonly", "yes", "--appendfsync", "always"),
                # Snapshots and rewrites would compete with the other systems' measurements.
                *("--save", "", "--auto-aof-rewrite-percentage", 0),
                *("--repl-diskless-sync-delay", 0),
                *(("--replicaof", HOST, primary) if port != primary else ()),
            )
        self.processes.wait_until(lambda: self._query(primary, b"WAIT 2 100") == 2, "two replicas")

    def stored(self, port: int) -> int:
        return self._query(port, b"XLEN log")

    def _query(self, port: int, command: bytes) -> int:
        with socket.create_connection((HOST, port), _QUERY_TIMEOUT_S) as connection:
            connection.sendall(command + b"\r\n")
            response = connection.recv(1024)
        if not response.startswith(b":"):
            raise BenchmarkError(f"{command.decode()} returned {response!r}")
        return int(response[1:])


class Postgres(Cluster):
    """A primary whose commits wait until either of two standbys has fsynced them."""

    title = "PostgreSQL {}"
    requirement = programs.POSTGRES
    session = protocols.PostgresSession
    bulk_methods = ("postgres-copy", "postgres-select")

    def start(self) -> None:
        primary, *standbys = self._client_ports
        processes = self.processes
        settings = ("max_connections=600", "synchronous_standby_names=ANY 1 (*)")
        self.start_primary(*settings)
        for port in standbys:
            source = ("-h", HOST, "-p", primary, "-U", "bench")
            processes.run(self._tool("pg_basebackup"), *source, "-D", port, "-RN", "-c", "fast")
            self._start_server(str(port), port, settings)
        in_quorum = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
        processes.wait_until(lambda: self._sql(primary, in_quorum) == "2", "two standbys")
        self._sql(primary, "CREATE TABLE log (id bigserial PRIMARY KEY, message text NOT NULL)")

    def start_primary(self, *settings: str) -> None:
        """Start only the primary, on the data that the directory may already have."""
        port, processes = self.leader_port(), self.processes
        processes.avoid_root()  # PostgreSQL refuses to run as root
        if not (processes.directory / "primary").exists():
            options = ("-U", "bench", "-A", "trust", "-E", "UTF8", "--no-locale", "-N")
            processes.run(self._tool("initdb"), "-D", "primary", *options)
        self._start_server("primary", port, settings)
        processes.wait_until(lambda: self._sql(port, "SELECT 1"), "the primary")

    def _start_server(self, data: str, port: int, settings: Iterable[str]) -> None:
        options = (f"--{setting}" for setting in ("unix_socket_directories=", *settings))
        self.processes.start(self.program.path, "-D", data, "-h", HOST, "-p", port, *options)

    def stored(self, port: int) -> int:
        return int(self._sql(port, "SELECT count(*) FROM log"))

    def settle(self) -> None:
        self._sql(self.leader_port(), "VACUUM ANALYZE log")

    def disk_bytes(self) -> int:
        return int(self._sql(self.leader_port(), "SELECT pg_total_relation_size('log')"))

    def _tool(self, name: str) -> Path:
        return self.program.path.resolve().with_name(name)

    def _sql(self, port: int, statement: str) -> str:
        url = f"postgresql://bench@{HOST}:{port}/postgres"
        return self.processes.run(self._tool("psql"), "-XAt", "-c", statement, url)


PEERS: dict[str, type[Cluster]] = {
    "etcd": Etcd,
    "etcd-multiplexed": MultiplexedEtcd,
    "jetstream": JetStream,
    "valkey": Valkey,
    "postgres": Postgres,
}


def _http_json(port: int, method: str, path: str) -> dict:
    with closing(HTTPConnection(HOST, port, timeout=_QUERY_TIMEOUT_S)) as connection:
        connection.request(method, path, b"{}" if method == "POST" else None)
        response = connection.getresponse()
        body = response.read()
    if response.status != 200:
        raise BenchmarkError(f"{method} {path} returned {response.status}: {body[:300]!r}")
    return json.loads(body)
