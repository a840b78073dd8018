"""Clients that append to and read from a cluster, and record requests and responses.

The output is a history for `replog check`. See `replog.tools.history.records`.
"""

from __future__ import annotations

import http.client
import json
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Literal, NamedTuple, Self
from urllib.parse import urlencode

import msgspec

from reliability.credentials import Credentials
from reliability.expectations import Consumer, Topics, Trims
from replog.http.problem_types import PROBLEMS
from replog.tools.history.records import (
    AppendRecord,
    DiskRecord,
    FaultRecord,
    HistoryRecord,
    NodesRecord,
    ReadRecord,
)

Outcome = Literal["ok", "pending", "refused", "unknown"]

DEFECT = 500
REFUSALS = frozenset(
    kind.status for name, kind in PROBLEMS.items() if name != "no-answer" and kind.status != DEFECT
)
"""The statuses with which a node refuses a request without storing anything."""

ACCESS_DENIALS = frozenset({401, 403})
"""These statuses are defects, because the clients' token permits every request."""

FAILOVER_PROBLEMS = (b'"/problems/outcome-unknown"', b'"/problems/no-answer"')
"""The errors with which a correct node says that a change of master hid the outcome."""

DISK_TIMEOUT_DETAIL = b"The disk did not respond in time"
"""Only this text tells a slow disk from a failed one, because both give `outcome-unknown`."""


class Response(NamedTuple):
    """A complete response. The names of the headers are in lower case."""

    status: int
    body: bytes
    headers: Mapping[str, str]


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
        defects: The responses with status 401, 403 or 500, or an undocumented 5xx status.
        writable_nodes: The nodes to which clients send changes.
        master: The master that last acknowledged an append.
        highest_id: An id that is known to be committed, close to the end of the log.
        resumed_at: When the nodes last resumed after being suspended for a snapshot of their disks.
        topics, consumer, trims: The state of the checks that the history does not cover.
    """

    def __init__(
        self,
        path: Path,
        nodes: Sequence[str],
        *,
        has_failover: bool = False,
        has_small_segments: bool = False,
        has_retention: bool = False,
        credentials: Credentials | None = None,
    ) -> None:
        self.path = path
        self.nodes = list(nodes)
        self.has_failover = has_failover
        self.credentials = credentials or Credentials()
        self.writable_nodes = self.nodes if has_failover else self.nodes[:1]
        self.master = self.nodes[0]
        self.highest_id = 0
        self.resumed_at = 0.0
        self.topics = Topics()
        self.consumer = Consumer()
        self.trims = Trims(
            path.with_name("archive"),
            has_small_segments=has_small_segments,
            has_retention=has_retention,
        )
        self._file = path.open("wb")
        self._lock = threading.Lock()
        self._started_at = time.monotonic()
        self._encode = msgspec.json.Encoder().encode
        self.counts: dict[str, int] = {}
        self.unanswered: list[AppendRecord] = []
        self.defects: list[Defect] = []
        self.write(NodesRecord(self.nodes, failover=has_failover))

    def now(self) -> float:
        return time.monotonic() - self._started_at

    def write(self, line: HistoryRecord) -> None:
        data = self._encode(line) + b"\n"
        with self._lock:
            self._file.write(data)
            if isinstance(line, AppendRecord | ReadRecord):
                self._count(f"{_kind_of(line)} {line.outcome}")
            if isinstance(line, AppendRecord) and line.first_id is not None:
                self.highest_id = max(self.highest_id, line.first_id + len(line.messages) - 1)

    def count(self, description: str) -> None:
        """Count an event that has no line in the history."""
        with self._lock:
            self._count(description)

    def _count(self, description: str) -> None:
        self.counts[description] = self.counts.get(description, 0) + 1

    def check_for_defect(self, node: str, request: str, response: Response) -> None:
        """Record the response from `node` to the described request if it indicates a defect."""
        status, body, _ = response
        is_expected = self.has_failover and any(kind in body for kind in FAILOVER_PROBLEMS)
        is_internal_error = status >= DEFECT and status not in REFUSALS and not is_expected
        if is_internal_error or status in ACCESS_DENIALS:
            text = f"{node} answered {status} to the {request} at {self.now():.6f}: {body[:500]!r}"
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
        last_response: The last response, or None if it was incomplete.
    """

    def __init__(self, recording: Recording, number: int, *, timeout_s: float = 10.0) -> None:
        self.recording = recording
        self.number = number
        self._timeout_s = timeout_s
        self._connections: dict[str, http.client.HTTPConnection] = {}
        self.was_connected = False
        self._is_unanswered = False
        self.last_response: Response | None = None
        self._turn = number

    @property
    def writable_node(self) -> str:
        """The node that gets this client's next change. A failure moves on to another one."""
        nodes = self.recording.writable_nodes
        return nodes[self._turn % len(nodes)]

    def append(
        self,
        messages: Sequence[str],
        *,
        w: int,
        key: str | None = None,
        timeout: float | None = None,
        give_up_s: float | None = None,
        topic: str | None = None,
        expect: str | None = None,
        node: str | None = None,
    ) -> AppendRecord:
        """Send an append, by default to `writable_node`, and return its history record.

        Args:
            timeout: The seconds after which the master responds with "pending".
            give_up_s: The seconds after which the client disconnects, overriding `timeout_s`.
        """
        recording, node = self.recording, node or self.writable_node
        post = Post.of(messages, key=key, w=w, timeout=timeout, topic=topic, expect=expect)
        if topic is not None:
            recording.topics.topic_by_message.update(dict.fromkeys(messages, topic))
        line = AppendRecord(self.number, recording.now(), "unknown", list(messages), w, key=key)
        response = self._call(node, "POST", post.path, post.body, post.headers, give_up_s=give_up_s)
        if response is not None:
            record_response(recording, node, line, response)
            if expect is None:
                recording.count(f"responses with status {response.status}")
        else:
            line.given_up = recording.now()
            if self._is_unanswered:
                recording.unanswered.append(line)
        self._turn += line.outcome != "ok"
        recording.write(line)
        return line

    def read(
        self, node: str, *, first: int = 1, limit: int | None = None, is_linearizable: bool = False
    ) -> ReadRecord:
        """Read from `node`, and return the history record.

        Args:
            first: The first id to read. 1 means the oldest entry that was not trimmed.
        """
        recording = self.recording
        query = f"?from={first}" + ("" if limit is None else f"&limit={limit}")
        query += "&level=master&timeout=1" if is_linearizable else ""
        line = ReadRecord(self.number, recording.now(), node, "unknown", first=first)
        line.is_linearizable = line.is_conditional = is_linearizable
        response = self._call(node, "GET", f"/logs{query}", None, {})
        if response is not None:
            line.returned = recording.now()
            line.outcome = "ok" if response.status == 200 else "refused"
            recording.check_for_defect(node, f"read of client {self.number}", response)
            line.has_master = "log-master" not in response.headers
            if response.status == 410:
                recording.trims.check_start(first + 1, f"a 410 from {node}")
            if response.status == 200:
                log_start = int(response.headers["log-first"])
                recording.trims.check_start(log_start, f"a read of {node}")
                line.first = max(log_start, 1) if first == 1 else first
                entries = json.loads(response.body)
                ids = [entry["id"] for entry in entries]
                line.messages = [entry["message"] for entry in entries]
                line.is_whole = limit is None or len(ids) < limit
                if ids != list(range(line.first, line.first + len(ids))):
                    line.ids = ids
        else:
            line.given_up = recording.now()
        recording.write(line)
        return line

    def request(self, node: str, method: str, path: str, body: object = None) -> Response | None:
        """Make a request that the history does not describe. Return None without a response."""
        text = None if body is None else json.dumps(body)
        response = self._call(node, method, path, text, {"content-type": "application/json"})
        if response is not None:
            self.recording.check_for_defect(node, f"request {method} {path}", response)
        return response

    def request_master(self, method: str, path: str, body: object) -> Response | None:
        """Like `request`, for a change that the master decides."""
        response = self.request(self.writable_node, method, path, body)
        self._turn += response is None or response.status >= 500
        return response

    def _call(
        self,
        node: str,
        method: str,
        path: str,
        body: str | None,
        headers: Mapping[str, str],
        *,
        give_up_s: float | None = None,
    ) -> Response | None:
        """Return the response, or None if it was incomplete."""
        self.last_response = None
        credentials = self.recording.credentials
        connection = self._connections.get(node)
        if connection is None:
            connection = credentials.connection(node, timeout_s=self._timeout_s)
            self._connections[node] = connection
        self.was_connected = self._is_unanswered = False
        try:
            if connection.sock is None:
                connection.connect()
            self.was_connected = self._is_unanswered = True
            connection.sock.settimeout(self._timeout_s if give_up_s is None else give_up_s)
            connection.request(method, path, body, {**headers, **credentials.headers})
            response = connection.getresponse()
            data = response.read()
        except (OSError, http.client.HTTPException) as error:
            if isinstance(error, TimeoutError):
                self._is_unanswered = False
                has_given_up = self.was_connected and give_up_s is not None
                self.recording.count(
                    "clients that disconnected" if has_given_up else "response timeouts"
                )
            connection.close()
            return None
        headers = {name.lower(): value for name, value in response.getheaders()}
        self.last_response = Response(response.status, data, headers)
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
    def of(cls, messages: Sequence[str], *, key: str | None, **parameters: object) -> Self:
        query = urlencode({name: value for name, value in parameters.items() if value is not None})
        each = [{"message": message} for message in messages]
        headers = {"content-type": "application/json"}
        if key is not None:
            headers["idempotency-key"] = json.dumps(key)
        return cls(f"/logs?{query}", json.dumps(each[0] if len(each) == 1 else each), headers)


def record_response(
    recording: Recording, node: str, line: AppendRecord, response: Response
) -> None:
    """Fill in `line` from the response of `node` to an append (docs/reference/http-writing.md)."""
    outcomes: dict[int, Outcome] = {200: "ok", 202: "pending", 500: "unknown", 502: "unknown"}
    line.returned = recording.now()
    line.outcome = outcomes.get(response.status, "refused")
    if line.outcome in {"ok", "pending"}:
        body = json.loads(response.body)
        line.first_id = int(body["log"]["id"] if "log" in body else body["first"])
        recording.master = response.headers.get("log-master", node)
    # If an append times out during a snapshot, a fixed master sees a disk that has not responded.
    spans_snapshot = line.invoked < recording.resumed_at <= line.returned
    if not (spans_snapshot and DISK_TIMEOUT_DETAIL in response.body):
        recording.check_for_defect(node, f"append of client {line.client}", response)
    if "idempotency-replayed" in response.headers:
        recording.count("replayed responses")


def summarize(line: AppendRecord) -> str:
    """Format an append for display, shortening long messages."""
    messages = [message[:40] for message in line.messages]
    return str(msgspec.structs.replace(line, messages=messages))
