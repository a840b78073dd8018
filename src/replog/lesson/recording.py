"""What happened on the nodes of a lesson, as a row of pictures.

PURE. The nodes' own logs say each step of an entry and of an election, to the millisecond. What
happened within a few of them is put into the order of cause and effect, and drawn one after the
other: an election takes 5 ms, and a person needs a second for each of its steps.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from itertools import groupby
from typing import Final

import msgspec

from replog.core.effects import LogEvent

ORDER: Final = (
    "cut", "joined", "dead", "up", "late", "ask", "down", "tries", "stands", "vote", "elected",
    "follows", "gone", "appended", "received", "stored", "acked", "committed", "told", "refused",
    "lost", "shown",
)  # fmt: skip
"""Of what happens together, the cause before its effect."""

BURST_MS: Final = 120
"""What is further apart than this is no cause and effect of each other, as a rule."""

ROWS: Final = 8
QUESTIONS: Final = 3
CLIENT: Final = "client"
NAMES: Final = "ABCDEFG"

_KIND_BY_EVENT: Final[Mapping[str, str]] = {
    LogEvent.NODE_OPENED: "up",
    LogEvent.ELECTION_STARTED: "stands",
    LogEvent.VOTE_GRANTED: "vote",
    LogEvent.VOTE_REJECTED: "no",
    LogEvent.ELECTED: "elected",
    LogEvent.MASTER_ACCEPTED: "follows",
    LogEvent.STEPPED_DOWN: "down",
    LogEvent.LOG_TRUNCATED: "gone",
}
_STEPS: Final = frozenset({"appended", "received", "stored", "committed", "shown"})


@dataclass(frozen=True, slots=True)
class Observation:
    """One thing that happened to a node, or to the client.

    Attributes:
        at_ms: since 1970.
        kind: one of `ORDER`, or `no`, which is a vote, too.
        node: its URL.
        other: the URL or the node_id of another node that it is about; of a client, the message.
        id: of the entry, or of the client's question.
    """

    at_ms: float
    kind: str
    node: str
    other: str = ""
    id: int = 0
    text: str = ""
    epoch: int = 0


class _LogRecord(msgspec.Struct):
    """The fields of a node's JSON log record that the lesson reads. The message is not one."""

    time: datetime
    url: str
    event: str = ""
    node_id: str = ""
    candidate: str = ""
    epoch: int = 0
    last_id: int = 0
    step: str = ""
    entry_id: int = 0
    sender: str = ""


def fact_in(line: str) -> Observation | None:
    """Parse a line of a node's JSON log; return None if the lesson does not show it."""
    try:
        record = msgspec.json.decode(line, type=_LogRecord)
    except msgspec.DecodeError:
        return None
    at_ms = record.time.timestamp() * 1000
    if record.step in _STEPS:
        return Observation(at_ms, record.step, record.url, record.sender, record.entry_id)
    if record.step == "acknowledged" and record.sender:  # logged by the master on receipt
        return Observation(at_ms, "acked", record.url, record.sender, record.entry_id)
    if (kind := _KIND_BY_EVENT.get(record.event)) is None:
        return None
    other = record.candidate or record.node_id
    return Observation(at_ms, kind, record.url, other, record.last_id, epoch=record.epoch)


# --- what a browser gets --------------------------------------------------------------------------


class Flight(msgspec.Struct, frozen=True, rename={"start": "from"}):
    """A message on its way from one node, or from the client, to another."""

    start: str
    to: str
    kind: str
    text: str


class Row(msgspec.Struct, frozen=True, array_like=True):
    """An entry: on its way (0), on disk here (1), or held by a majority (2)."""

    id: int
    message: str
    state: int
    epoch: int


class NodePicture(msgspec.Struct, frozen=True):
    """A node as it is drawn."""

    name: str
    port: int
    is_up: bool
    role: str
    epoch: int
    log: tuple[Row, ...]
    late_s: int


class ClientRequest(msgspec.Struct):
    """What the client asked at a node, and what it was told; `state` is `waits` until then."""

    id: int
    text: str
    at: str
    options: str = ""
    answer: str = ""
    state: str = "waits"


class Picture(msgspec.Struct, frozen=True):
    """All that is seen at one moment, and what flies before it is so."""

    nodes: tuple[NodePicture, ...]
    isolated: tuple[str, ...]
    client: tuple[ClientRequest, ...]
    flights: tuple[Flight, ...] = ()


class Frame(msgspec.Struct, frozen=True):
    """A picture of the tape.

    Attributes:
        elapsed_ms: real time since the latest action of the scene, such as a crash or a request.
    """

    kind: str
    at_ms: float
    elapsed_ms: float
    picture: Picture


# --- the tape -------------------------------------------------------------------------------------


@dataclass(slots=True)
class Shown:
    """What is known of a node."""

    name: str
    port: int
    is_up: bool = True
    role: str = "secondary"
    epoch: int = 0
    epochs: dict[int, int] = field(default_factory=dict)
    """The epoch in which each entry was appended, by entry id."""
    log: dict[int, str] = field(default_factory=dict)
    coming: dict[int, str] = field(default_factory=dict)
    """Entries that were received and are not on disk."""
    committed: int = 0
    told: int = 0
    """The last entry of which the node said that it has it."""
    late_s: int = 0

    def drawn(self, texts: Mapping[int, str], epochs: Mapping[int, int]) -> NodePicture:
        rows = sorted({**self.coming, **self.log}.items())[-ROWS:]
        log = (
            Row(
                one,
                text or texts.get(one, ""),
                (one in self.log) + (one <= self.committed),
                self.epochs.get(one) or epochs.get(one, 0),
            )
            for one, text in rows
        )
        return NodePicture(
            self.name, self.port, self.is_up, self.role, self.epoch, tuple(log), self.late_s
        )


class Recording:
    """Takes facts, and gives moments."""

    def __init__(self, ports: Mapping[str, int]) -> None:
        """Args: ports: of the nodes, by their URLs."""
        in_order = sorted(ports.items(), key=lambda one: one[1])
        self.nodes = {
            url: Shown(name, port) for name, (url, port) in zip(NAMES, in_order, strict=False)
        }
        self.by_id: dict[str, str] = {}
        """URLs by node_id."""
        self.isolated: set[str] = set()
        """The URLs of the nodes that a network partition separates from the rest."""
        self.asked: list[ClientRequest] = []
        self.acts: list[float] = []
        """When something was done to the nodes."""
        self.votes: dict[str, set[str]] = {}
        """Who voted for a node in this scene, by its URL."""
        self.refused: set[tuple[str, str]] = set()
        """Who refused whom his vote in this scene."""
        self.seen: dict[str, float] = {}
        """When each kind of thing happened last in this scene."""
        self.texts: dict[int, str] = {}
        """Of entries that a client knows to be stored; a killed node may not have told of them."""
        self.epochs: dict[int, int] = {}
        """The epochs of committed entries, by id."""
        self._writes = ""
        """The text that is being appended."""
        self._began_ms = 0.0
        self._facts: list[Observation] = []
        self._last = self.picture()

    def hear(self, fact: Observation) -> None:
        """Take a fact, in any order of time; what was before this scene is known already."""
        if fact.at_ms < self._began_ms:
            return
        self._facts.append(fact)

    def moments(self, now_ms: float) -> Iterator[Frame]:
        """Yield what is complete: nothing followed for a while."""
        if not self._facts or now_ms - max(fact.at_ms for fact in self._facts) < BURST_MS:
            return
        facts, self._facts = sorted(self._facts, key=lambda fact: fact.at_ms), []
        burst: list[Observation] = []
        for fact in facts:
            if burst and fact.at_ms - burst[-1].at_ms > BURST_MS:
                yield from self._told(burst)
                burst = []
            burst.append(fact)
        yield from self._told(burst)

    def _told(self, burst: Sequence[Observation]) -> Iterator[Frame]:
        # A pre-candidate logs nothing, so its request is inferred from the rejection.
        candidates = {fact.node for fact in burst if fact.kind == "stands"}
        pre_votes = [
            Observation(fact.at_ms, "tries", self.by_id[fact.other], fact.node)
            for fact in burst
            if fact.kind == "no" and self.by_id[fact.other] not in candidates
        ]
        if pre_votes and candidates:  # a fast election followed: show the failed pre-vote first
            rejected = {one.node for one in pre_votes}
            earlier = [
                fact
                for fact in burst
                if _rank(fact.kind) < _rank("tries")
                or (fact.kind == "no" and self.by_id[fact.other] in rejected)
            ]
            yield from self._told(earlier)
            yield from self._told([fact for fact in burst if fact not in earlier])
            return
        ranked = sorted([*burst, *pre_votes], key=lambda fact: _rank(fact.kind))
        for rank, together in groupby(ranked, key=lambda fact: _rank(fact.kind)):
            facts = list(together)
            # Several entries that go the same way fly together.
            flights = {(one.start, one.to, one.kind): one for f in facts for one in self._take(f)}
            picture, at_ms = self.picture(), facts[0].at_ms
            if flights or picture != self._last:
                self.seen[ORDER[rank]] = at_ms
                shown = msgspec.structs.replace(picture, flights=tuple(flights.values()))
                acted_ms = max((one for one in self.acts if one <= at_ms), default=at_ms)
                yield Frame(ORDER[rank], at_ms, at_ms - acted_ms, shown)
            self._last = picture

    def begin(self, now_ms: float) -> Picture:
        """Forget what is not told yet; return the picture from which it goes on."""
        self._began_ms = now_ms
        self._facts, self.votes, self.refused, self.asked, self.seen = [], {}, set(), [], {}
        self._last = self.picture()
        return self._last

    def picture(self) -> Picture:
        """Return the picture as it is now."""
        return Picture(
            tuple(node.drawn(self.texts, self.epochs) for node in self.nodes.values()),
            tuple(sorted(self.nodes[url].name for url in self.isolated)),
            tuple(msgspec.structs.replace(one) for one in self.asked[-QUESTIONS:]),
        )

    def _take(self, fact: Observation) -> Iterator[Flight]:
        """Change the picture; yield what flies."""
        node = self.nodes[fact.node]
        node.epoch = max(node.epoch, fact.epoch)
        if fact.kind in {"ask", "told", "refused", "lost"}:
            yield self._client(fact)
        elif fact.kind in {"stands", "tries", "vote", "no", "elected", "follows", "down"}:
            yield from self._elect(fact)
        else:
            yield from self._copy(fact)

    def _copy(self, fact: Observation) -> Iterator[Flight]:
        node, entry_id = self.nodes[fact.node], fact.id
        other = self.nodes.get(fact.other)
        match fact.kind:
            case "appended":
                node.log[entry_id], node.epochs[entry_id] = self._writes, node.epoch
            case "received" if other is not None and entry_id not in node.log:
                node.coming[entry_id] = other.log.get(entry_id, "")
                node.epochs[entry_id] = other.epochs.get(entry_id, 0)
                yield Flight(other.name, node.name, "entry", str(entry_id))
            case "stored" if entry_id not in node.log:
                node.log[entry_id] = node.coming.pop(entry_id, "")
            case "acked" if other is not None and entry_id > other.told:
                other.told = entry_id
                # What took the place of other entries is not told as stored a second time.
                other.log |= {
                    one: other.coming.pop(one) for one in list(other.coming) if one <= entry_id
                }
                yield Flight(other.name, node.name, "yes", "")
            case "committed" | "shown":
                node.committed = max(node.committed, entry_id)
            case "gone":
                node.log = {one: text for one, text in node.log.items() if one <= entry_id}
                node.told = min(node.told, entry_id)
            case "dead":
                node.is_up, node.coming = False, {}
            case "up":
                self.by_id[fact.other] = fact.node
                node.is_up, node.role = True, "secondary"
            case "late":
                node.late_s = entry_id
            case _:
                pass

    def _elect(self, fact: Observation) -> Iterator[Flight]:
        node = self.nodes[fact.node]
        if fact.kind == "tries":
            if node.role == "secondary":
                node.role = "candidate"
                yield Flight(node.name, self.nodes[fact.other].name, "ask", "vote?")
            return
        if fact.kind in {"vote", "no"}:
            url = self.by_id[fact.other]
            if fact.kind == "vote":
                self.votes.setdefault(url, set()).add(fact.node)
            elif (fact.node, url) in self.refused:
                return  # it asks again and again
            else:
                self.refused.add((fact.node, url))
            answer = "yes" if fact.kind == "vote" else "no"
            yield Flight(node.name, self.nodes[url].name, answer, answer)
            return
        node.role = {"stands": "candidate", "elected": "master"}.get(fact.kind, "secondary")
        if fact.kind == "stands":
            for url, other in self.nodes.items():
                is_reachable = (url in self.isolated) == (fact.node in self.isolated)
                if other is not node and other.is_up and is_reachable:
                    yield Flight(node.name, other.name, "ask", "vote?")

    def _client(self, fact: Observation) -> Flight:
        name = self.nodes[fact.node].name
        if fact.kind == "ask":
            self._writes = fact.other or self._writes
            label, _, options = fact.text.partition(", ")
            self.asked.append(ClientRequest(fact.id, label, name, options))
            return Flight(CLIENT, name, "entry", fact.other or "?")
        question = next(one for one in self.asked if one.id == fact.id)
        question.answer, question.state = fact.text, fact.kind
        kind = {"told": "yes", "refused": "no"}.get(fact.kind, "lost")
        return Flight(name, CLIENT, kind, fact.other)


def _rank(kind: str) -> int:
    return ORDER.index("vote" if kind == "no" else kind)
