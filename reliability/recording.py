"""Clients that append to and read from a cluster, and record requests and responses.

The output is a history for `replog check`. See `replog.history.records`.
"""

from __future__ import annotations

import http.client
import json
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from types import TracebackType
from typing import Literal, Self

import msgspec

from replog.history.records import (
    AppendRecord,
    DiskRecord,
    FaultRecord,
    HistoryRecord,
    NodesRecord,
    ReadRecord,
)
from replog.http.problem_types import PROBLEMS

Outcome = Literal["ok", "pending", "refused", "unknown"]

DEFECT = 500
REFUSALS = frozenset(
    kind.status for name, kind in PROBLEMS.items() if name != "no-answer" and kind.status != DEFECT
)
"""The statuses with which a node refuses a request without storing anything.

The `no-answer` problem is excluded, because these clients never ask a node to forward a request.
"""


@dataclass(frozen=True, slots=True)
class Defect:
    """A response that indicates a bug or a failing disk."""

    node: str
    text: str


class Recording:
    """A thread-safe writer of one history file. Times are seconds since its creation.

    Attributes:
        counts: The number of operations by kind and outcome, and of other counted events.
        unanswered: The appends whose connections closed before a response arrived.
        defects: The responses with status 500 or an undocumented 5xx status.
    """

    def __init__(self, path: Path, nodes: Sequence[str]) -> None:
        self.path = path
        self.nodes = list(nodes)
        self._file = path.open("wb")
        self._lock = threading.Lock()
        self._started_at = time.monotonic()
        self._encode = msgspec.json.Encoder().encode
        self.counts: dict[str, int] = {}
        self.unanswered: list[AppendRecord] = []
        self.defects: list[Defect] = []
        self.write(NodesRecord(self.nodes))

    def now(self) -> float:
        return time.monotonic() - self._started_at

    def write(self, line: HistoryRecord) -> None:
        data = self._encode(line) + b"\n"
        with self._lock:
            self._file.write(data)
            if isinstance(line, AppendRecord | ReadRecord):
                self._count(f"{_kind_of(line)} {line.outcome}")

    def count(self, description: str) -> None:
        """Count an event that has no line in the history."""
        with self._lock:
            self._count(description)

    def _count(self, description: str) -> None:
        self.counts[description] = self.counts.get(description, 0) + 1

    def check_for_defect(
        self, node: str, operation: AppendRecord | ReadRecord, status: int, data: bytes
    ) -> None:
        """Record a response from `node` if it indicates a defect."""
        if status >= DEFECT and status not in REFUSALS:
            description = f"{_kind_of(operation)} of client {operation.client}"
            text = (
                f"{node} answered {status} to the {description} at "
                f"{operation.invoked:.6f}: {data[:500]!r}"
            )
            self.defects.append(Defect(node, text))

    def fault(
        self, description: str, node: str | None = None, *, within_s: float | None = None
    ) -> None:
        """Record a fault that was just applied to `node`, or to all nodes."""
        self.write(FaultRecord(self.now(), description, node, within_s))

    def disk(self, snapshot: str, node: str, messages: Sequence[str]) -> None:
        """Record the messages on a node's disk while no process is writing to it."""
        self.write(DiskRecord(self.now(), snapshot, node, list(messages)))

    def flush(self) -> None:
        """Make all recorded lines readable from the file."""
        with self._lock:
            self._file.flush()

    def close(self) -> None:
        self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()


def _kind_of(operation: AppendRecord | ReadRecord) -> str:
    return "append" if isinstance(operation, AppendRecord) else "read"


class RecordingClient:
    """A single-threaded client that records each operation when it ends.

    Attributes:
        was_connected: Whether the last operation connected to a node.
        last_response: The status, body and headers of the last response, or None if it was
            incomplete.
    """

    def __init__(self, recording: Recording, number: int, *, timeout_s: float = 10.0) -> None:
        self.recording = recording
        self.number = number
        self._timeout_s = timeout_s
        self._connections: dict[str, http.client.HTTPConnection] = {}
        self.was_connected = False
        self._is_unanswered = False
        self.last_response: tuple[int, bytes, Mapping[str, str]] | None = None

    def append(
        self,
        messages: Sequence[str],
        *,
        w: int,
        key: str | None = None,
        timeout: float | None = None,
        give_up_s: float | None = None,
    ) -> AppendRecord:
        """Send an append to the master, and return its history record.

        Args:
            timeout: The seconds after which the master responds with "pending".
            give_up_s: The seconds after which the client disconnects, overriding `timeout_s`.
        """
        recording = self.recording
        post = Post.of(messages, w=w, key=key, timeout=timeout)
        line = AppendRecord(self.number, recording.now(), "unknown", list(messages), w, key=key)
        response = self._call(
            recording.nodes[0], "POST", post.path, post.body, post.headers, give_up_s=give_up_s
        )
        if response is not None:
            status, data, headers = response
            record_response(recording, line, status, data, headers)
        else:
            line.given_up = recording.now()
            if self._is_unanswered:
                recording.unanswered.append(line)
        recording.write(line)
        return line

    def read(self, node: str, *, first: int = 1, limit: int | None = None) -> ReadRecord:
        """Read from `node`, starting at id `first`, and return the history record."""
        recording = self.recording
        query = f"?from={first}" + ("" if limit is None else f"&limit={limit}")
        invoked = recording.now()
        response = self._call(node, "GET", f"/logs{query}", None, {})
        line = ReadRecord(
            self.number, invoked, node, "unknown", first=first, is_whole=limit is None
        )
        if response is not None:
            status, data, headers = response
            line.returned = recording.now()
            line.outcome = "ok" if status == 200 else "refused"
            recording.check_for_defect(node, line, status, data)
            line.has_master = "log-master" not in headers
            if status == 200:
                entries = json.loads(data)
                ids = [entry["id"] for entry in entries]
                line.messages = [entry["message"] for entry in entries]
                line.is_whole = limit is None or len(ids) < limit
                if ids != list(range(first, first + len(ids))):
                    line.ids = ids
        else:
            line.given_up = recording.now()
        recording.write(line)
        return line

    def _call(
        self,
        node: str,
        method: str,
        path: str,
        body: str | None,
        headers: Mapping[str, str],
        *,
        give_up_s: float | None = None,
    ) -> tuple[int, bytes, Mapping[str, str]] | None:
        """Return the status, body and headers of a complete response, or None."""
        self.last_response = None
        connection = self._connections.get(node)
        if connection is None:
            host = node.removeprefix("http://")
            connection = http.client.HTTPConnection(host, timeout=self._timeout_s)
            self._connections[node] = connection
        self.was_connected = self._is_unanswered = False
        try:
            if connection.sock is None:
                connection.connect()
            self.was_connected = self._is_unanswered = True
            connection.sock.settimeout(self._timeout_s if give_up_s is None else give_up_s)
            connection.request(method, path, body, dict(headers))
            response = connection.getresponse()
            data = response.read()
        except (OSError, http.client.HTTPException) as error:
            if isinstance(error, TimeoutError):
                self._is_unanswered = False
                self.recording.count(
                    "response timeouts" if give_up_s is None else "clients that disconnected"
                )
            connection.close()
            return None
        self.last_response = response.status, data, {k.lower(): v for k, v in response.getheaders()}
        return self.last_response

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()


@dataclass(frozen=True, slots=True)
class Post:
    """The HTTP request for an append."""

    path: str
    body: str
    headers: Mapping[str, str]

    @classmethod
    def of(cls, messages: Sequence[str], *, w: int, key: str | None, timeout: float | None) -> Self:
        query = f"?w={w}" + ("" if timeout is None else f"&timeout={timeout}")
        each = [{"message": message} for message in messages]
        headers = {"content-type": "application/json"}
        if key is not None:
            headers["idempotency-key"] = json.dumps(key)
        return cls(f"/logs{query}", json.dumps(each[0] if len(each) == 1 else each), headers)


def record_response(
    recording: Recording, line: AppendRecord, status: int, data: bytes, headers: Mapping[str, str]
) -> None:
    """Fill in `line` from the response to an append (docs/reference/http.md)."""
    outcomes: dict[int, Outcome] = {200: "ok", 202: "pending", 500: "unknown"}
    line.returned = recording.now()
    line.outcome = outcomes.get(status, "refused")
    if line.outcome in {"ok", "pending"}:
        response = json.loads(data)
        line.first_id = int(response["log"]["id"] if "log" in response else response["first"])
    recording.count(f"responses with status {status}")
    recording.check_for_defect(recording.nodes[0], line, status, data)
    if "idempotency-replayed" in headers:
        recording.count("replayed responses")


def summarize(line: AppendRecord) -> str:
    """Format an append for display, shortening long messages."""
    messages = [message[:40] for message in line.messages]
    return str(msgspec.structs.replace(line, messages=messages))


ClientLoop = Callable[[RecordingClient, Random, threading.Event], None]
"""A function that runs one client until the event is set."""


class Clients:
    """Clients on threads that append and read at random until they are stopped.

    Args:
        clients: The number of clients that append and read at random.
        client_loops: One function for each additional client.
        concerns: The write concerns from which each append draws one.
        timeouts: The timeouts from which each append draws one. None means no timeout.
        reads: The fraction of operations that read from a random node.
        padding_max: The maximum number of random padding bytes per message.
        pause_s: The pause after each operation. It is at least 50 ms after a failure.
    """

    def __init__(
        self,
        recording: Recording,
        *,
        seed: int,
        clients: int = 8,
        client_loops: Sequence[ClientLoop] = (),
        concerns: Sequence[int] = (1, 2, 3),
        timeouts: Sequence[float | None] = (None,),
        reads: float = 0.2,
        padding_max: int = 0,
        pause_s: float = 0.0,
        timeout_s: float = 10.0,
    ) -> None:
        self.recording = recording
        self._seed = seed
        self._concerns = tuple(concerns)
        self._timeouts = tuple(timeouts)
        self._reads = reads
        self._padding_max = padding_max
        self._pause_s = pause_s
        self._timeout_s = timeout_s
        self._stopping = threading.Event()
        self.error: Exception | None = None
        self._threads = [
            threading.Thread(target=self._run, args=(number, client_loop), name=f"client {number}")
            for number, client_loop in enumerate(
                [self._append_and_read] * clients + [*client_loops], start=1
            )
        ]

    @property
    def acknowledged(self) -> int:
        """The number of appends in the recording whose outcome is "ok"."""
        return self.recording.counts.get("append ok", 0)

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()
        if self.error is not None:
            if error is None:
                raise self.error
            error.add_note(f"in addition, a client raised {self.error!r}")

    def stop(self) -> None:
        """Start no new operations, and wait until the running ones finish or time out."""
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def _run(self, number: int, client_loop: ClientLoop) -> None:
        random = Random(f"{self._seed} {number}")
        client = RecordingClient(self.recording, number, timeout_s=self._timeout_s)
        try:
            client_loop(client, random, self._stopping)
        except Exception as error:  # noqa: BLE001 - `__exit__` raises it again
            self.error = error
        finally:
            client.close()

    def _append_and_read(
        self, client: RecordingClient, random: Random, stopping: threading.Event
    ) -> None:
        message_count = 0
        next_ids: dict[str, int] = {}
        while not stopping.is_set():
            if random.random() < self._reads:
                node = random.choice(self.recording.nodes)
                first = max(1, next_ids.get(node, 0) - random.randrange(20))
                read = client.read(node, first=first)
                failed = read.outcome != "ok"
                next_ids[node] = first + len(read.messages or ())
            else:
                count = random.choice((1, 1, 1, 5))
                messages = [
                    f"{self._seed}-{client.number}-{message_count + one}" for one in range(count)
                ]
                message_count += count
                if self._padding_max:
                    length = random.randint(0, self._padding_max)
                    messages = [f"{message} {length * 'x'}" for message in messages]
                w, timeout = random.choice(self._concerns), random.choice(self._timeouts)
                append = client.append(messages, w=w, timeout=timeout)
                failed = append.outcome != "ok"
            stopping.wait(max(self._pause_s, 0.05 if failed else 0.0))
