"""Turns the nodes' log records and the client's actions into the frames of an animation.

PURE: this module does no I/O. An election or an append takes a few milliseconds, and different
nodes log its steps in no reliable order. Observations that are close in time form a burst. Each
burst is sorted by cause and effect and yields one frame per step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from itertools import groupby
from typing import Final

import msgspec

from replog.core.effects import LogEvent

CAUSAL_ORDER: Final = (
    "partitioned",
    "healed",
    "crashed",
    "started",
    "delayed",
    "request",
    "stepped-down",
    "pre-vote",
    "election-started",
    "vote",
    "elected",
    "master-accepted",
    "truncated",
    "appended",
    "received",
    "stored",
    "acked",
    "committed",
    "response",
    "rejected",
    "response-lost",
    "visible",
)
"""The kinds of observations, with each cause before its effects."""

EVENT_BURST_GAP_MS: Final = 120
"""Events closer together than this form a burst, which is ordered by causality instead of time."""

DISPLAYED_ENTRIES_MAX: Final = 8
DISPLAYED_REQUESTS_MAX: Final = 3
CLIENT: Final = "client"
NODE_NAMES: Final = "ABCDEFG"

_KIND_BY_LOG_EVENT: Final[Mapping[str, str]] = {
    LogEvent.NODE_OPENED: "started",
    LogEvent.ELECTION_STARTED: "election-started",
    LogEvent.VOTE_GRANTED: "vote",
    LogEvent.VOTE_REJECTED: "vote-rejected",
    LogEvent.ELECTED: "elected",
    LogEvent.MASTER_ACCEPTED: "master-accepted",
    LogEvent.STEPPED_DOWN: "stepped-down",
    LogEvent.LOG_TRUNCATED: "truncated",
}
_KIND_BY_REPLICATION_STEP: Final = {
    "appended": "appended",
    "received": "received",
    "stored": "stored",
    "committed": "committed",
    "shown": "visible",
}


@dataclass(frozen=True, slots=True)
class Observation:
    """An event on a node or on the client.

    Attributes:
        at_ms: Unix time.
        kind: one of `CAUSAL_ORDER`, or `vote-rejected`, which is ordered like `vote`.
        node: the URL of the node on which it happened, or to which the client sent its request.
        other: the URL or node id of the peer involved. For a client event, the message.
        id: the entry id, the id of the client's request, or the seconds of a delay.
    """

    at_ms: float
    kind: str
    node: str
    other: str = ""
    id: int = 0
    text: str = ""
    epoch: int = 0


class _LogRecord(msgspec.Struct):
    """The fields of a node's JSON log record that the lesson reads. It ignores the message text."""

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


def parse_log_line(line: str) -> Observation | None:
    """Parse a line of a node's JSON log; return None if the lesson does not show it."""
    try:
        record = msgspec.json.decode(line, type=_LogRecord)
    except msgspec.DecodeError:
        return None
    at_ms = record.time.timestamp() * 1000
    if record.step in _KIND_BY_REPLICATION_STEP:
        kind = _KIND_BY_REPLICATION_STEP[record.step]
        return Observation(at_ms, kind, record.url, record.sender, record.entry_id)
    if record.step == "acknowledged" and record.sender:  # logged by the master on receipt
        return Observation(at_ms, "acked", record.url, record.sender, record.entry_id)
    if record.event not in _KIND_BY_LOG_EVENT:
        return None
    kind = _KIND_BY_LOG_EVENT[record.event]
    other = record.candidate or record.node_id
    return Observation(at_ms, kind, record.url, other, record.last_id, epoch=record.epoch)


# --- data sent to the page ------------------------------------------------------------------------


class AnimatedMessage(msgspec.Struct, frozen=True):
    """An animated message between two nodes, or between a node and the client."""

    sender: str
    receiver: str
    kind: str
    text: str


class DisplayedEntry(msgspec.Struct, frozen=True, array_like=True):
    """An entry on one node. `state` is 0 if received, 1 if on disk and 2 if committed."""

    id: int
    message: str
    state: int
    epoch: int


class DisplayedNode(msgspec.Struct, frozen=True):
    """The state of a node in one frame.

    Attributes:
        votes_for: the candidate that has this node's vote, until it follows a master or campaigns.
        refuses: the latest candidate that this node has refused, for equally long.
    """

    name: str
    port: int
    is_up: bool
    role: str
    epoch: int
    log: tuple[DisplayedEntry, ...]
    delay_s: int
    votes_for: str
    refuses: str

    @property
    def received_id(self) -> int:
        return max((entry.id for entry in self.log), default=0)

    @property
    def stored_id(self) -> int:
        return max((entry.id for entry in self.log if entry.state >= 1), default=0)

    @property
    def has_uncommitted_entry(self) -> bool:
        return any(entry.state == 1 for entry in self.log)


class ClientRequest(msgspec.Struct):
    """A request and its response. `state` is `waiting` until the request has an outcome."""

    id: int
    text: str
    node: str
    options: str = ""
    response: str = ""
    state: str = "waiting"


class DisplayedCluster(msgspec.Struct, frozen=True):
    """The state of the cluster and the client, and the messages that lead to that state."""

    nodes: tuple[DisplayedNode, ...]
    isolated: tuple[str, ...]
    client: tuple[ClientRequest, ...]
    messages: tuple[AnimatedMessage, ...] = ()

    def node(self, name: str) -> DisplayedNode:
        return self.nodes[NODE_NAMES.index(name)]

    @property
    def outcome_count(self) -> int:
        """The number of displayed requests that are no longer waiting."""
        return sum(request.state != "waiting" for request in self.client)


PictureCondition = Callable[[DisplayedCluster], bool]


class Frame(msgspec.Struct, frozen=True):
    """One step of the animation.

    Attributes:
        elapsed_ms: real time since the latest action of the scene, such as a crash or a request.
    """

    kind: str
    at_ms: float
    elapsed_ms: float
    picture: DisplayedCluster


# --- recording ------------------------------------------------------------------------------------


@dataclass(slots=True)
class RecordedNode:
    """The state of a node, reconstructed from the observations."""

    name: str
    port: int
    is_up: bool = True
    role: str = "secondary"
    epoch: int = 0
    epochs: dict[int, int] = field(default_factory=dict)
    """The epoch in which each entry was appended, by entry id."""
    log: dict[int, str] = field(default_factory=dict)
    """The messages on disk, by entry id. A message is "" if it is not known."""
    received: dict[int, str] = field(default_factory=dict)
    """Entries that were received and are not on disk."""
    committed: int = 0
    acked_id: int = 0
    """The highest id that the node has acknowledged."""
    delay_s: int = 0
    votes_for: str = ""
    refuses: str = ""
    expected_message: str = ""
    """The message that the client has sent to this master, until it is appended or answered.

    Log records contain no messages, and nodes serve only committed entries, so nothing else
    tells the message of an uncommitted entry.
    """

    def picture(
        self, messages_by_id: Mapping[int, str], epochs: Mapping[int, int]
    ) -> DisplayedNode:
        rows = sorted({**self.received, **self.log}.items())[-DISPLAYED_ENTRIES_MAX:]
        log = []
        for entry_id, text in rows:
            committed_epoch = epochs.get(entry_id, 0)
            epoch = self.epochs.get(entry_id) or committed_epoch
            # An entry of an older epoch has only its id in common with the acknowledged one.
            message = messages_by_id.get(entry_id, text) if epoch >= committed_epoch else text
            state = 1 if entry_id in self.log else 0
            if entry_id <= self.committed:
                state += 1
            log.append(DisplayedEntry(entry_id, message, state, epoch))
        return DisplayedNode(
            self.name,
            self.port,
            self.is_up,
            self.role,
            self.epoch,
            tuple(log),
            self.delay_s,
            self.votes_for,
            self.refuses,
        )


class Recording:
    """Collects observations and turns them into frames."""

    def __init__(self, ports: Mapping[str, int]) -> None:
        """Start an empty recording. `ports` maps each node's URL to its port."""
        in_order = sorted(ports.items(), key=lambda item: item[1])
        self.nodes = {
            url: RecordedNode(name, port)
            for name, (url, port) in zip(NODE_NAMES, in_order, strict=False)
        }
        self.urls_by_id: dict[str, str] = {}
        """The URL of each node, by its node_id."""
        self.isolated: set[str] = set()
        """The URLs of the nodes that a network partition separates from the rest."""
        self.requests: list[ClientRequest] = []
        self.action_times_ms: list[float] = []
        """The times of the scenes' actions, such as crashes and requests."""
        self.frames: list[Frame] = []
        """The frames of this scene so far, including those that no caption has played yet."""
        self.acknowledged_requests: set[int] = set()
        """The ids of the client's requests whose entries are in `messages_by_id`."""
        self.messages_by_id: dict[int, str] = {}
        """The messages of the client's acknowledged appends, by entry id."""
        self.epochs: dict[int, int] = {}
        """The epochs of committed entries, by id."""
        self._scene_start_ms = 0.0
        self._pending: list[Observation] = []
        self._last_picture = self.picture()

    def record(self, observation: Observation) -> None:
        """Add an observation, unless it predates the current scene. Observations may arrive in any
        order.
        """
        if observation.at_ms < self._scene_start_ms:
            return
        self._pending.append(observation)

    def take_frames(self, now_ms: float) -> Iterator[Frame]:
        """Yield the pending observations as frames once the newest is `EVENT_BURST_GAP_MS` old."""
        if (
            not self._pending
            or now_ms - max(observation.at_ms for observation in self._pending) < EVENT_BURST_GAP_MS
        ):
            return
        observations = sorted(self._pending, key=lambda observation: observation.at_ms)
        self._pending = []
        burst: list[Observation] = []
        for observation in observations:
            if burst and observation.at_ms - burst[-1].at_ms > EVENT_BURST_GAP_MS:
                yield from self._frames_for_burst(burst)
                burst = []
            burst.append(observation)
        yield from self._frames_for_burst(burst)

    def _frames_for_burst(self, burst: Sequence[Observation]) -> Iterator[Frame]:
        # A pre-candidate logs nothing, so its request is inferred from the rejection.
        candidates = {
            observation.node for observation in burst if observation.kind == "election-started"
        }
        pre_votes = [
            Observation(
                observation.at_ms, "pre-vote", self.urls_by_id[observation.other], observation.node
            )
            for observation in burst
            if observation.kind == "vote-rejected"
            and self.urls_by_id[observation.other] not in candidates
        ]
        if pre_votes and candidates:  # a fast election followed: show the failed pre-vote first
            rejected = {item.node for item in pre_votes}
            earlier = [
                observation
                for observation in burst
                if _causal_rank(observation.kind) < _causal_rank("pre-vote")
                or (
                    observation.kind == "vote-rejected"
                    and self.urls_by_id[observation.other] in rejected
                )
            ]
            yield from self._frames_for_burst(earlier)
            yield from self._frames_for_burst(
                [observation for observation in burst if observation not in earlier]
            )
            return
        ranked = sorted(
            [*burst, *pre_votes], key=lambda observation: _causal_rank(observation.kind)
        )
        for rank, group in groupby(ranked, key=lambda observation: _causal_rank(observation.kind)):
            observations = list(group)
            if CAUSAL_ORDER[rank] == "appended" and len(observations) > 1:
                # Another client has appended too, and only the response can tell which is which.
                for observation in observations:
                    self.nodes[observation.node].expected_message = ""
            # Entries with the same sender and receiver are animated as one message.
            messages = {
                (item.sender, item.receiver, item.kind): item
                for observation in observations
                for item in self._apply(observation)
            }
            picture = self.picture()
            at_ms = observations[0].at_ms
            if messages or picture != self._last_picture:
                frame_picture = msgspec.structs.replace(picture, messages=tuple(messages.values()))
                action_ms = max(
                    (item for item in self.action_times_ms if item <= at_ms), default=at_ms
                )
                frame = Frame(CAUSAL_ORDER[rank], at_ms, at_ms - action_ms, frame_picture)
                self.frames.append(frame)
                yield frame
            self._last_picture = picture

    def start_scene(self, now_ms: float) -> DisplayedCluster:
        """Discard pending observations, and return the first picture of a new scene."""
        self._scene_start_ms = now_ms
        self._pending = []
        self.requests = []
        self.frames = []
        for node in self.nodes.values():
            node.votes_for = node.refuses = node.expected_message = ""
        self._last_picture = self.picture()
        return self._last_picture

    def first_frame(self, condition: PictureCondition) -> Frame:
        """Return this scene's first frame that meets `condition`. There must be one."""
        return next(frame for frame in self.frames if condition(frame.picture))

    def picture_before(self, condition: PictureCondition) -> DisplayedCluster:
        """Return the picture that precedes `first_frame(condition)`."""
        return self.frames[self.frames.index(self.first_frame(condition)) - 1].picture

    def picture(self) -> DisplayedCluster:
        nodes = [node.picture(self.messages_by_id, self.epochs) for node in self.nodes.values()]
        isolated = sorted(self.nodes[url].name for url in self.isolated)
        requests = [
            msgspec.structs.replace(item) for item in self.requests[-DISPLAYED_REQUESTS_MAX:]
        ]
        return DisplayedCluster(tuple(nodes), tuple(isolated), tuple(requests))

    def _apply(self, observation: Observation) -> Iterator[AnimatedMessage]:
        """Update the state, and yield the messages to animate."""
        node = self.nodes[observation.node]
        node.epoch = max(node.epoch, observation.epoch)
        if observation.kind in {"request", "response", "rejected", "response-lost"}:
            yield self._apply_client(observation)
        elif observation.kind in {
            "election-started",
            "pre-vote",
            "vote",
            "vote-rejected",
            "elected",
            "master-accepted",
            "stepped-down",
        }:
            yield from self._apply_election(observation)
        else:
            yield from self._apply_replication(observation)

    def _apply_replication(self, observation: Observation) -> Iterator[AnimatedMessage]:
        node = self.nodes[observation.node]
        entry_id = observation.id
        other = self.nodes.get(observation.other)
        match observation.kind:
            case "appended":
                node.log[entry_id] = node.expected_message
                node.epochs[entry_id] = node.epoch
                node.expected_message = ""
            case "received" if other is not None and entry_id not in node.log:
                node.received[entry_id] = other.log.get(entry_id, "")
                node.epochs[entry_id] = other.epochs.get(entry_id, 0)
                yield AnimatedMessage(other.name, node.name, "entry", str(entry_id))
            case "stored" if entry_id not in node.log:
                node.log[entry_id] = node.received.pop(entry_id, "")
            case "acked" if other is not None and entry_id > other.acked_id:
                other.acked_id = entry_id
                # Treat acknowledged entries as stored, because a node emits no second "stored" log
                # record when it overwrites an id.
                other.log |= {
                    item: other.received.pop(item)
                    for item in list(other.received)
                    if item <= entry_id
                }
                yield AnimatedMessage(other.name, node.name, "accept", "")
            case "committed" | "visible":
                node.committed = max(node.committed, entry_id)
            case "truncated":
                node.log = {item: text for item, text in node.log.items() if item <= entry_id}
                node.acked_id = min(node.acked_id, entry_id)
            case "crashed":
                node.is_up = False
                node.received = {}
            case "started":
                self.urls_by_id[observation.other] = observation.node
                node.is_up = True
                node.role = "secondary"
            case "delayed":
                node.delay_s = entry_id
            case _:
                pass

    def _apply_election(self, observation: Observation) -> Iterator[AnimatedMessage]:
        node = self.nodes[observation.node]
        if observation.kind == "pre-vote":
            voter = self.nodes[observation.other]
            if node.role != "master" and voter.refuses != node.name:
                node.role = "candidate"
                yield AnimatedMessage(node.name, voter.name, "vote-request", "vote?")
            return
        if observation.kind in {"vote", "vote-rejected"}:
            candidate = self.nodes[self.urls_by_id[observation.other]].name
            if observation.kind == "vote":
                if observation.epoch == node.epoch:  # One burst can contain two elections.
                    node.role = "secondary"
                    node.votes_for = candidate
                yield AnimatedMessage(node.name, candidate, "accept", "yes")
            elif node.refuses != candidate:  # A candidate retries; show only the first rejection.
                node.refuses = candidate
                yield AnimatedMessage(node.name, candidate, "reject", "no")
            return
        node.votes_for = node.refuses = ""
        node.role = {"election-started": "candidate", "elected": "master"}.get(
            observation.kind, "secondary"
        )
        if observation.kind == "election-started":
            for url, other in self.nodes.items():
                is_reachable = (url in self.isolated) == (observation.node in self.isolated)
                if other is not node and other.is_up and is_reachable:
                    yield AnimatedMessage(node.name, other.name, "vote-request", "vote?")

    def _apply_client(self, observation: Observation) -> AnimatedMessage:
        node = self.nodes[observation.node]
        name = node.name
        node.expected_message = ""
        if observation.kind == "request":
            if node.role == "master" and observation.id not in self.acknowledged_requests:
                node.expected_message = observation.other
            label, _, options = observation.text.partition(", ")
            self.requests.append(ClientRequest(observation.id, label, name, options))
            return AnimatedMessage(CLIENT, name, "entry", observation.other or "?")
        request = next(item for item in self.requests if item.id == observation.id)
        request.response = observation.text
        request.state = observation.kind
        kind = {"response": "accept", "rejected": "reject"}.get(observation.kind, "lost")
        return AnimatedMessage(name, CLIENT, kind, observation.other)


def _causal_rank(kind: str) -> int:
    return CAUSAL_ORDER.index("vote" if kind == "vote-rejected" else kind)
