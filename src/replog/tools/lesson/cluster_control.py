"""Controls the lesson's cluster: kills nodes, partitions the network and sends client requests.

Nothing is simulated. The recording contains only what the nodes log or report, and the requests
and responses of the client in this module.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import closing
from typing import Final, Protocol, TypedDict, Unpack

import msgspec

from replog.http.local_client import HOST, encode_request, request
from replog.http.peers.peer_client import NoResponseError, PeerClient
from replog.storage.format.trailers import TRAILER_PREFIX, parse_trailer
from replog.tools.lesson.recording import (
    DISPLAYED_ENTRIES_MAX,
    DisplayedCluster,
    Frame,
    Observation,
    Recording,
)

POLL_INTERVAL_S: Final = 0.04
RESET_POLL_INTERVAL_S: Final = 0.1
REQUEST_TIMEOUT_S: Final = 20.0
SEGMENT_TAIL_BYTES: Final = 256 * 1024
"""How many bytes at the end of a segment file are read to find the epochs of the newest entries."""
INITIAL_MESSAGES: Final = ("salt", "milk", "bread")
"""The messages that are appended to an empty log before the first scene."""


class ProcessController(Protocol):
    """The supervisor of the node processes."""

    def kill(self, url: str) -> None:
        """Kill a node's process, and do not restart it automatically."""

    def restart(self, url: str) -> None:
        """Restart a killed node. Do nothing if it is running."""

    async def block_peers(self, url: str, others: Iterable[str]) -> None:
        """Block a node's connections to `others`, and unblock all the rest.

        Return when the node has done so, or is not running.
        """


class AppendFields(TypedDict, total=False):
    """The optional fields of an append request."""

    w: int
    timeout: float
    key: str


class _ResponseEntry(msgspec.Struct):
    """An entry in a response."""

    id: int
    message: str


class _ClusterNodeStatus(msgspec.Struct):
    """A node in the response of `GET /cluster`."""

    node_id: str | None
    role: str | None
    epoch: int | None
    head: str | None
    committed_id: int | None
    voters: int | None
    delay_s: float | None
    entries: list[_ResponseEntry] | None


class _ClusterStatus(msgspec.Struct):
    nodes: list[_ClusterNodeStatus]


class _SegmentInfo(msgspec.Struct):
    first: int


class _SegmentList(msgspec.Struct):
    segments: list[_SegmentInfo]


class _AppendResponseBody(msgspec.Struct):
    log: _ResponseEntry


class ClusterControl:
    """The operations that scenes perform on the cluster. Nodes are identified by URL.

    Attributes:
        ports: the port of each node, in display order.
    """

    def __init__(self, ports: Mapping[str, int], processes: ProcessController) -> None:
        self.ports = dict(sorted(ports.items(), key=lambda item: item[1]))
        self.recording = Recording(ports)
        self._processes = processes
        self._request_count = 0
        self._tasks: set[asyncio.Task[object]] = set()

    # --- observed state ---------------------------------------------------------------------------

    @property
    def master(self) -> str:
        """The URL of the live master with the highest epoch, or "" if there is none."""
        nodes = self.recording.nodes
        masters = [url for url, node in nodes.items() if node.is_up and node.role == "master"]
        return max(masters, key=self.epoch, default="")

    @property
    def secondaries(self) -> list[str]:
        """The URLs of all nodes except the master."""
        return [url for url in self.ports if url != self.master]

    def name(self, url: str) -> str:
        return self.recording.nodes[url].name

    def epoch(self, url: str) -> int:
        return self.recording.nodes[url].epoch

    def last_id(self, url: str) -> int:
        return max(self.recording.nodes[url].log, default=0)

    def has_committed(self, url: str, id: int) -> bool:
        return self.recording.nodes[url].committed >= id

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float = 30) -> None:
        """Poll until `condition` is true, or raise `TimeoutError`."""
        async with asyncio.timeout(timeout_s):
            while True:
                if condition():
                    return
                await asyncio.sleep(POLL_INTERVAL_S)

    # --- fault injection --------------------------------------------------------------------------

    def start_scene(self) -> DisplayedCluster:
        """Start recording a scene, and return its first picture."""
        return self.recording.start_scene(_now_ms())

    def take_frames(self) -> Iterator[Frame]:
        """Yield the frames that were completed since the previous call."""
        return self.recording.take_frames(_now_ms())

    def _record(self, kind: str, url: str, *, other: str = "", id: int = 0, text: str = "") -> None:
        self.recording.record(Observation(_now_ms(), kind, url, other, id, text))

    def _record_action(self) -> None:
        self.recording.action_times_ms.append(_now_ms())

    def kill(self, *urls: str) -> None:
        self._record_action()
        for url in urls:
            self._record("crashed", url)
            self._processes.kill(url)

    def restart(self, *urls: str) -> None:
        self._record_action()
        for url in urls:
            self._processes.restart(url)

    async def isolate(self, *urls: str) -> None:
        """Partition these nodes from the rest. Without arguments, heal the partition.

        Return when every node has applied the change. Otherwise the scene's next append could
        still cross the partition, and be committed.
        """
        self._record_action()
        isolated = self.recording.isolated = set(urls)
        others = set(self.ports) - isolated
        self._record("partitioned" if urls else "healed", next(iter(self.ports)))
        changes = [
            self._processes.block_peers(url, others if url in isolated else isolated)
            for url in self.ports
        ]
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            # `reset` trusts the recording, so a cancellation must not keep a change from a node.
            await asyncio.shield(asyncio.gather(*changes))

    async def delay(self, url: str, seconds: int) -> None:
        """Set the replication delay of a secondary."""
        await request(self.ports[url], "PUT", "/delay", {"seconds": seconds})
        self._record_action()
        self._record("delayed", url, id=seconds)

    # --- client requests --------------------------------------------------------------------------

    async def append(
        self, text: str, url: str, *, label: str = "", **fields: Unpack[AppendFields]
    ) -> int:
        """Append through the node `url`. Return the entry's id, or 0 if it was not acknowledged."""
        request_id = self._record_request(url, f"append {label or text}", text)
        started_at = time.monotonic()
        body = {"message": text, **fields}
        status, response = await request(
            self.ports[url], "POST", "/logs", body, within_s=REQUEST_TIMEOUT_S
        )
        entry_id = msgspec.convert(response, _AppendResponseBody).log.id if status == 200 else 0
        if entry_id:
            self.recording.acknowledged_requests.add(request_id)
            self.recording.messages_by_id[entry_id] = text
            self.recording.epochs[entry_id] = max(map(self.epoch, self.ports))
            self._record("response", url, id=request_id, text=f"✓ {_format_elapsed(started_at)}")
        elif status == 503:
            self._record("rejected", url, id=request_id, text="rejected", other="no")
        else:  # the entry may still be committed
            self._record("rejected", url, id=request_id, text="outcome unknown", other="?")

        def has_outcome() -> bool:
            requests = self.recording.requests
            return any(item.id == request_id and item.state != "waiting" for item in requests)

        # Wait for the outcome's frame, so that the next action is not animated with this one.
        await self.wait_until(has_outcome)
        return entry_id

    async def append_and_drop_response(
        self, text: str, url: str, *, label: str, **fields: Unpack[AppendFields]
    ) -> None:
        """Append, wait for the commit, and drop the connection without reading the response."""
        request_id = self._record_request(url, f"append {label}", text)
        previous_last_id = self.last_id(url)
        _, writer = await asyncio.open_connection(HOST, self.ports[url])
        try:
            writer.write(encode_request("POST", "/logs", {"message": text, **fields}))
            await self.wait_until(lambda: self.recording.nodes[url].committed > previous_last_id)
        finally:
            writer.transport.abort()
        self._record("response-lost", url, id=request_id, text="no response")

    async def read(self, url: str, path: str, label: str) -> None:
        """Read from the node `url`, and record the last entry of the response."""
        request_id = self._record_request(url, label)
        started_at = time.monotonic()
        _, response = await request(self.ports[url], "GET", path, within_s=REQUEST_TIMEOUT_S)
        entry = msgspec.convert(
            response[-1] if isinstance(response, list) else response, _ResponseEntry
        )
        text = f"{entry.message}, {_format_elapsed(started_at)}"
        self._record("response", url, id=request_id, text=text, other=entry.message)

    def _record_request(self, url: str, label: str, text: str = "") -> int:
        self._request_count += 1
        self._record_action()
        self._record("request", url, id=self._request_count, text=label, other=text)
        return self._request_count

    def in_background(self, work: Coroutine[object, object, object]) -> asyncio.Task[object]:
        """Run `work` concurrently with the scene. `reset` cancels it."""
        task = start_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # --- reset between scenes ---------------------------------------------------------------------

    async def _refresh(self) -> list[_ClusterNodeStatus]:
        """Fetch each node's state into the recording, and return the states of the live nodes."""
        path = f"/cluster?self=1&last={DISPLAYED_ENTRIES_MAX}&cut=12"
        responses = await asyncio.gather(
            *(request(port, "GET", path, within_s=2) for port in self.ports.values())
        )
        rows = []
        for url, (status, response) in zip(self.ports, responses, strict=True):
            node = self.recording.nodes[url]
            node.is_up = status == 200
            if node.is_up:
                row = msgspec.convert(response, _ClusterStatus).nodes[0]
                self.recording.urls_by_id[row.node_id or ""] = url
                node.role = row.role or ""
                node.committed = row.committed_id or 0
                node.log = {item.id: item.message for item in row.entries or ()}
                node.received = {}
                node.delay_s = round(row.delay_s or 0)
                node.epoch = row.epoch or 0
                node.epochs = {}
                node.acked_id = max(node.log, default=0)
                rows.append(row)
        return rows

    async def is_in_initial_state(self) -> bool:
        """Return whether there is one master, no injected fault, and the same log on all nodes."""
        rows = await self._refresh()
        masters = [row for row in rows if row.role == "master"]
        is_equal = len(rows) == len(self.ports) and len({row.head for row in rows}) == 1
        has_no_faults = not self.recording.isolated and not any(row.delay_s for row in rows)
        return is_equal and has_no_faults and len(masters) == 1 and masters[0].voters is not None

    async def reset(self) -> None:
        """Undo all injected faults, and wait until the logs are identical."""
        for task in self._tasks:
            task.cancel()
        if self.recording.isolated:
            await self.isolate()
        for url, node in self.recording.nodes.items():
            self._processes.restart(url)
            if node.delay_s:
                await self.delay(url, 0)
        await self._wait_until_reset()
        # Read `self.master` once: a late startup log line could record it as a secondary again.
        master = self.master
        for text in INITIAL_MESSAGES[self.last_id(master) :]:
            body = {"message": text, "w": "all"}
            await request(self.ports[master], "POST", "/logs", body, within_s=REQUEST_TIMEOUT_S)
        await self._load_epochs(master)
        # This must be the last wait. It overwrites whatever late log lines have changed, and
        # `start_scene` discards the lines that are still to come.
        await self._wait_until_reset()

    async def _load_epochs(self, url: str) -> None:
        """Read the epochs of the newest entries, which only the batch trailers record."""
        _, body = await request(self.ports[url], "GET", "/segments", within_s=REQUEST_TIMEOUT_S)
        tail = [(b"range", b"bytes=-%d" % SEGMENT_TAIL_BYTES)]
        with closing(PeerClient()) as client:
            for segment in msgspec.convert(body, _SegmentList).segments[-2:]:
                try:
                    async with asyncio.timeout(REQUEST_TIMEOUT_S):
                        reply = await client(url, "GET", f"/segments/{segment.first}", headers=tail)
                except NoResponseError as error:
                    raise TimeoutError from error
                for line in reply.body.splitlines(keepends=True)[1:]:  # the first may be partial
                    if line.startswith(TRAILER_PREFIX):
                        batch = parse_trailer(line)
                        ids = range(batch.first_id, batch.last_id + 1)
                        self.recording.epochs |= dict.fromkeys(ids, batch.epoch)

    async def _wait_until_reset(self) -> None:
        while True:
            if await self.is_in_initial_state():
                return
            await asyncio.sleep(RESET_POLL_INTERVAL_S)


def start_task(work: Coroutine[object, object, object]) -> asyncio.Task[object]:
    """Start a task whose exception is logged as soon as it fails."""
    task = asyncio.create_task(work)
    task.add_done_callback(lambda task: task.cancelled() or task.result())
    return task


def _now_ms() -> float:
    """Return the wall-clock time, which is comparable with the times in the nodes' logs."""
    return time.time() * 1000


def _format_elapsed(started_at: float) -> str:
    return format_duration(time.monotonic() - started_at)


def format_duration(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds >= 1 else f"{max(1, round(seconds * 1000))} ms"
