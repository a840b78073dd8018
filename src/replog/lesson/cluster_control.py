"""The nodes of a lesson and their client: what a scene does to them, and what is seen of it.

SHELL. Nothing that is shown is made up: the tape has what the nodes say in their logs, and what the
client here asked and heard.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import closing
from typing import Final, Protocol, TypedDict, Unpack

import msgspec

from replog.http.local_client import HOST, request, request_bytes
from replog.http.peer_client import NoAnswerError, PeerClient
from replog.lesson.recording import BURST_MS, ROWS, Frame, Observation, Picture, Recording
from replog.storage.format import TRAILER_BEGINNING, parse_trailer

LOOK_EVERY_S: Final = 0.04
SETTLE_EVERY_S: Final = 0.1
ANSWER_WITHIN_S: Final = 20.0
SEGMENT_TAIL_BYTES: Final = 256 * 1024
"""How much of a segment is searched for the epochs of the newest entries."""
BEFORE: Final = ("salt", "milk", "bread")
"""What an empty log holds before the first scene."""


class Processes(Protocol):
    """The processes of the nodes."""

    def end(self, url: str) -> None:
        """Kill a node's process; it stays away."""

    def bring_back(self, url: str) -> None:
        """Start it again."""

    def cut(self, url: str, others: Iterable[str]) -> None:
        """Tell a node to which others its cables are cut; all others are whole."""


class AppendTerms(TypedDict, total=False):
    """What an append may ask for."""

    w: int
    timeout: float
    key: str


class SeenEntry(msgspec.Struct):
    """An entry in an answer."""

    id: int
    message: str


class _Row(msgspec.Struct):
    """What `GET /cluster` tells of a node; most is known of the asked one alone."""

    node_id: str | None
    role: str | None
    epoch: int | None
    head: str | None
    committed_id: int | None
    voters: int | None
    delay_s: float | None
    entries: list[SeenEntry] | None


class _View(msgspec.Struct):
    nodes: list[_Row]


class _Segment(msgspec.Struct):
    first: int


class _SegmentList(msgspec.Struct):
    segments: list[_Segment]


class _Appended(msgspec.Struct):
    log: SeenEntry


class ClusterControl:
    """The nodes, by their URLs, as a scene handles them.

    Attributes:
        ports: in their order on the stage.
    """

    def __init__(self, ports: Mapping[str, int], cluster: Processes) -> None:
        self.ports = dict(sorted(ports.items(), key=lambda one: one[1]))
        self.tape = Recording(ports)
        self._cluster = cluster
        self._asked = 0
        self._tasks: set[asyncio.Task[object]] = set()

    # --- what is seen ---------------------------------------------------------------------------

    @property
    def master(self) -> str:
        """The URL of the node that leads, "" while none does."""
        nodes = self.tape.nodes
        masters = [url for url, node in nodes.items() if node.is_up and node.role == "master"]
        return max(masters, key=self.epoch, default="")

    @property
    def others(self) -> list[str]:
        """All but the master."""
        return [url for url in self.ports if url != self.master]

    def name(self, url: str) -> str:
        return self.tape.nodes[url].name

    def epoch(self, url: str) -> int:
        return self.tape.nodes[url].epoch

    def last_id(self, url: str) -> int:
        return max(self.tape.nodes[url].log, default=0)

    def has(self, url: str, id: int, message: str = "") -> bool:
        """Return whether a node has an entry on disk, with this message if one is given."""
        log = self.tape.nodes[url].log
        return id in log and message in {"", log[id]}

    async def until(self, is_so: Callable[[], bool], within_s: float = 30) -> None:
        """Return once that is so. Raises: TimeoutError."""
        async with asyncio.timeout(within_s):
            while True:
                if is_so():
                    return
                await asyncio.sleep(LOOK_EVERY_S)

    # --- what is done to the nodes --------------------------------------------------------------

    def begin(self) -> Picture:
        """Begin a scene: return the picture from which it goes on."""
        return self.tape.begin(_now_ms())

    def moments(self) -> Iterator[Frame]:
        """Yield what has happened and is complete."""
        return self.tape.moments(_now_ms())

    def _tell(self, kind: str, url: str, *, other: str = "", id: int = 0, text: str = "") -> None:
        self.tape.hear(Observation(_now_ms(), kind, url, other, id, text))

    def _act(self) -> None:
        self.tape.acts.append(_now_ms())

    def end(self, *urls: str) -> None:
        """Kill the processes of nodes."""
        self._act()
        for url in urls:
            self._tell("dead", url)
            self._cluster.end(url)

    def bring_back(self, *urls: str) -> None:
        self._act()
        for url in urls:
            self._cluster.bring_back(url)

    def isolate(self, *urls: str) -> None:
        """Partition these nodes from the rest. Without arguments, heal the partition."""
        self._act()
        isolated = self.tape.isolated = set(urls)
        for url in self.ports:
            self._cluster.cut(url, set(self.ports) - isolated if url in isolated else isolated)
        self._tell("cut" if urls else "joined", next(iter(self.ports)))

    async def delay(self, url: str, seconds: int) -> None:
        """Let a node store everything so late."""
        await request(self.ports[url], "PUT", "/delay", {"seconds": seconds})
        self._act()
        self._tell("late", url, id=seconds)

    # --- the client -----------------------------------------------------------------------------

    async def append(
        self, text: str, at: str, *, label: str = "", **terms: Unpack[AppendTerms]
    ) -> int:
        """Append as a client does; return the entry's id, 0 where it is not known to be stored."""
        question, began = self._ask(at, f"append {label or text}", text), time.monotonic()
        body = {"message": text, **terms}
        status, told = await request(
            self.ports[at], "POST", "/logs", body, within_s=ANSWER_WITHIN_S
        )
        entry_id = msgspec.convert(told, _Appended).log.id if status == 200 else 0
        if entry_id:
            self.tape.texts[entry_id] = text
            self.tape.epochs[entry_id] = max(map(self.epoch, self.ports))
            self._tell("told", at, id=question, text=f"✓ {_since(began)}")
        elif status == 503:
            self._tell("refused", at, id=question, text="rejected", other="no")
        else:  # it may be stored, or not: the node cannot know
            self._tell("refused", at, id=question, text="outcome unknown", other="?")
        await asyncio.sleep(2 * BURST_MS / 1000)  # the next one is another story
        return entry_id

    async def append_and_miss_the_answer(
        self, text: str, at: str, *, label: str, **terms: Unpack[AppendTerms]
    ) -> None:
        """Append, and lose the connection before the answer is read."""
        question, after = self._ask(at, f"append {label}", text), self.last_id(at)
        _, writer = await asyncio.open_connection(HOST, self.ports[at])
        try:
            writer.write(request_bytes("POST", "/logs", {"message": text, **terms}))
            await self.until(lambda: self.tape.nodes[at].committed > after)
        finally:
            writer.transport.abort()
        self._tell("lost", at, id=question, text="no response")

    async def read(self, at: str, path: str, label: str) -> None:
        """Read one entry as a client does."""
        question, began = self._ask(at, label), time.monotonic()
        _, told = await request(self.ports[at], "GET", path, within_s=ANSWER_WITHIN_S)
        entry = msgspec.convert(told[-1] if isinstance(told, list) else told, SeenEntry)
        text = f"{entry.message}, {_since(began)}"
        self._tell("told", at, id=question, text=text, other=entry.message)

    def _ask(self, at: str, label: str, text: str = "") -> int:
        self._asked += 1
        self._act()
        self._tell("ask", at, id=self._asked, text=label, other=text)
        return self._asked

    def beside(self, work: Coroutine[object, object, object]) -> None:
        """Let something go on while the scene does."""
        task = begin(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # --- between two scenes ---------------------------------------------------------------------

    async def _look(self) -> list[_Row]:
        """Ask each node for itself, and let the tape know it so."""
        path = f"/cluster?self=1&last={ROWS}&cut=12"
        answers = await asyncio.gather(
            *(request(port, "GET", path, within_s=2) for port in self.ports.values())
        )
        rows = []
        for url, (status, told) in zip(self.ports, answers, strict=True):
            node = self.tape.nodes[url]
            node.is_up = status == 200
            if node.is_up:
                row = msgspec.convert(told, _View).nodes[0]
                self.tape.by_id[row.node_id or ""] = url
                node.role, node.committed = row.role or "", row.committed_id or 0
                node.log = {one.id: one.message for one in row.entries or ()}
                node.coming, node.late_s = {}, round(row.delay_s or 0)
                node.epoch, node.epochs = row.epoch or 0, {}
                node.told = max(node.log, default=0)
                rows.append(row)
        return rows

    async def is_settled(self) -> bool:
        """Return whether all nodes are up and equal, as each scene finds them."""
        rows = await self._look()
        masters = [row for row in rows if row.role == "master"]
        is_equal = len(rows) == len(self.ports) and len({row.head for row in rows}) == 1
        is_quick = not self.tape.isolated and not any(row.delay_s for row in rows)
        return is_equal and is_quick and len(masters) == 1 and masters[0].voters is not None

    async def settle(self) -> None:
        """Undo what was done to the nodes, and wait until their logs are the same."""
        for task in self._tasks:
            task.cancel()
        if self.tape.isolated:
            self.isolate()
        for url, node in self.tape.nodes.items():
            self._cluster.bring_back(url)
            if node.late_s:
                await self.delay(url, 0)
        await self._wait_settled()
        master = self.master  # what the nodes say of their start may come later still
        for text in BEFORE[self.last_id(master) :]:
            body = {"message": text, "w": "all"}
            await request(self.ports[master], "POST", "/logs", body, within_s=ANSWER_WITHIN_S)
        await self._wait_settled()
        await self._load_epochs(master)

    async def _load_epochs(self, url: str) -> None:
        """Read the epochs of the newest entries, which only the batch trailers record."""
        _, body = await request(self.ports[url], "GET", "/segments", within_s=ANSWER_WITHIN_S)
        tail = [(b"range", b"bytes=-%d" % SEGMENT_TAIL_BYTES)]
        with closing(PeerClient()) as client:
            for segment in msgspec.convert(body, _SegmentList).segments[-2:]:
                try:
                    async with asyncio.timeout(ANSWER_WITHIN_S):
                        reply = await client(url, "GET", f"/segments/{segment.first}", headers=tail)
                except NoAnswerError as error:
                    raise TimeoutError from error
                for line in reply.body.splitlines(keepends=True)[1:]:  # the first may be partial
                    if line.startswith(TRAILER_BEGINNING):
                        batch = parse_trailer(line)
                        ids = range(batch.first_id, batch.last_id + 1)
                        self.tape.epochs |= dict.fromkeys(ids, batch.epoch)

    async def _wait_settled(self) -> None:
        while True:
            if await self.is_settled():
                return
            await asyncio.sleep(SETTLE_EVERY_S)


def begin(work: Coroutine[object, object, object]) -> asyncio.Task[object]:
    """Return a task of whose defects the loop tells at once."""
    task = asyncio.create_task(work)
    task.add_done_callback(lambda task: task.cancelled() or task.result())
    return task


def _now_ms() -> float:
    """Return the time by the clock that the nodes' logs have, too."""
    return time.time() * 1000


def _since(began: float) -> str:
    return format_duration(time.monotonic() - began)


def format_duration(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds >= 1 else f"{max(1, round(seconds * 1000))} ms"
