"""Simulated connections that can be cut, delayed, paused or refused.

PURE.

Each direction of a connection is ordered, except that heartbeats and acknowledgements may overtake
batches. Separate connections are not ordered, so a new link can overtake the last bytes of an old
one. Messages in flight may arrive after the receiver has learnt of a disconnect. A paused direction
holds all messages and notifies neither end.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Protocol

from msgspec.structs import replace

from replog.core.events import LinkId, PeerIndex
from replog.core.messages import (
    Batches,
    Heartbeat,
    LeaderCheckAck,
    Message,
    ReadIndexResponse,
    VoteRequest,
    VoteResponse,
)
from replog.transport.codec import PRIORITY_MESSAGES
from tests.simulator.clock import Clock, seconds

CONNECT_TIMEOUT = seconds(1.5)
REPLAYED_MESSAGES = (VoteRequest, VoteResponse, LeaderCheckAck, ReadIndexResponse)


class Host(Protocol):
    """The interface through which the network notifies a node."""

    name: str

    @property
    def process(self) -> int | None:
        """The number of the running process, or None if the node is down."""

    def link_opened(self, end: Endpoint, peer_index: PeerIndex | None) -> LinkId: ...
    def link_closed(self, end: Endpoint, reason: str) -> None: ...
    def message_received(self, end: Endpoint, message: Message) -> None: ...
    def dial_failed(self, peer_index: PeerIndex, reason: str) -> None: ...


@dataclass(slots=True, eq=False)
class Endpoint:
    """One end of a connection.

    Attributes:
        link: The id that the node assigned, or None until the node is notified of the connection.
        is_open: False once this node has closed the connection or learnt that it is closed.
        in_flight: The messages that have not yet arrived at this end, oldest first. A string marks
            the end of the stream and gives the reason.
    """

    host: Host
    process: int
    link: LinkId | None = None
    is_open: bool = True
    is_close_reported: bool = False
    in_flight: deque[Message | str] = field(default_factory=deque)
    last_arrival: int = 0
    peer: Endpoint | None = None
    replayable: dict[type, list[Message]] = field(default_factory=dict)

    @property
    def is_alive(self) -> bool:
        return self.host.process == self.process


class Network:
    """All connections, and the network faults between the nodes.

    Attributes:
        paused: The (from, to) pairs of names whose traffic is held.
        severed: The pairs that stay paused even when the others are resumed.
        corrupts: The number of batches still to be delivered with a flipped bit.
        duplicates: The number of messages still to be delivered twice.
        replay_rate: How often an earlier message of the same type precedes one that is sent.
        distortion_rate: How often a vote is changed into one that could follow rare losses.
        latency: The bounds of a message's delay, in clock units.
        counts: How often each event occurred, for the coverage assertions.
    """

    def __init__(self, clock: Clock, random: Random) -> None:
        self._clock = clock
        self._random = random
        self._ends: list[Endpoint] = []
        self.paused: set[tuple[str, str]] = set()
        self.severed: set[tuple[str, str]] = set()
        self.latency = (1, 50)
        self.corrupts = 0
        self.duplicates = 0
        self.replay_rate = self.distortion_rate = 0.0
        self._granted_votes: dict[str, list[Message]] = {}
        self.counts: dict[str, int] = {}

    def dial(
        self, dialler: Host, resolve: Callable[[], Host | None], peer_index: PeerIndex
    ) -> None:
        """Try to connect to the host that `resolve` returns on arrival, and report the result."""
        process = dialler.process
        assert process is not None

        def fail(reason: str) -> None:
            if dialler.process == process:
                self.count(f"dial failed: {reason}")
                dialler.dial_failed(peer_index, reason)

        def arrive() -> None:
            if dialler.process != process:
                return
            target = resolve()
            if target is None or self._is_silent(dialler, target):
                self._clock.after(CONNECT_TIMEOUT, lambda: fail("no answer"))
            elif target.process is None:
                self._clock.after(self._delay(), lambda: fail("refused"))
            else:
                self._connect(dialler, process, target, peer_index)

        self._clock.after(self._delay(), arrive)

    def send(self, end: Endpoint, message: Message) -> None:
        """Send a message from `end`. It is silently dropped if the connection has ended."""
        assert end.peer is not None
        if end.is_open:
            message = self._maybe_distort(self._maybe_corrupt(message))
            self._maybe_replay(end, message)
            self._enqueue(end.peer, message)
            self._maybe_duplicate(end, message)

    def close(self, end: Endpoint, reason: str) -> None:
        """Close the connection from one side. Messages that were already sent still arrive."""
        assert end.peer is not None
        if not end.is_open:
            return
        end.is_open = False
        self._enqueue(end.peer, f"closed by the peer: {reason}")
        self._clock.after(self._delay(), lambda: self._report_closed(end, reason))

    def cut(self, first: Host, second: Host) -> bool:
        """Break the connections between two nodes, and return whether there were any.

        In each direction, a prefix of the messages in flight still arrives.
        """
        was_connected = False
        for end in list(self._ends):
            assert end.peer is not None
            if {end.host.name, end.peer.host.name} != {first.name, second.name}:
                continue
            was_connected = True
            kept = self._random.randint(0, len(end.in_flight))
            while len(end.in_flight) > kept:
                if not isinstance(end.in_flight.pop(), str):
                    self.count("message lost in a cut")
            self._break(end, "connection reset")
        return was_connected

    def drop_messages_to(self, host: Host) -> None:
        """Lose everything that is on its way to a node whose connections are about to break."""
        for end in self._ends:
            if end.host is host:
                end.in_flight.clear()

    def process_ended(self, host: Host, *, silently: bool) -> None:
        """Notify the peers of a dead process, unless its whole machine went down."""
        for end in list(self._ends):
            assert end.peer is not None
            if end.host is host:
                end.is_open = False
                self._ends.remove(end)
                if not silently:
                    self._break(end.peer, "connection reset")

    def open_ends(self, host: Host) -> list[Endpoint]:
        """Return the ends that `host` has opened and still believes to be open."""
        return [
            end
            for end in self._ends
            if end.host is host and end.is_alive and end.link is not None and end.is_open
        ]

    def pause(self, source: str, target: str) -> None:
        self.paused.add((source, target))

    def sever(self, first: str, second: str) -> None:
        self.severed |= {(first, second), (second, first)}
        self.paused |= self.severed

    def pause_for(self, duration: int, source: str, target: str) -> None:
        self.pause(source, target)
        self._clock.after(duration, partial(self.resume, (source, target)))

    def resume(self, *pairs: tuple[str, str]) -> None:
        """End these pauses or all of them, and deliver the held messages in order."""
        self.paused.difference_update(pairs or tuple(self.paused))
        self.paused |= self.severed
        for end in list(self._ends):
            for _ in range(len(end.in_flight)):
                self._clock.after(self._delay(), partial(self._arrive, end))

    def count(self, event: str) -> None:
        self.counts[event] = self.counts.get(event, 0) + 1

    # --- internals ----------------------------------------------------------------------

    def _connect(self, dialler: Host, process: int, target: Host, peer_index: PeerIndex) -> None:
        assert target.process is not None
        near = Endpoint(dialler, process)
        far = Endpoint(target, target.process)
        near.peer, far.peer = far, near
        self._ends += [near, far]
        self._clock.after(self._delay(), lambda: self._open(near, peer_index))
        self._clock.after(self._delay(), lambda: self._open(far, None))

    def _open(self, end: Endpoint, peer_index: PeerIndex | None) -> None:
        if not end.is_alive:
            return
        if not end.is_open:  # cut before this end knew of it
            if peer_index is not None:
                end.host.dial_failed(peer_index, "connection reset")
            return
        end.link = end.host.link_opened(end, peer_index)
        for _ in range(len(end.in_flight)):
            self._clock.after(self._delay(), lambda: self._arrive(end))

    def _enqueue(self, target: Endpoint, message: Message | str) -> None:
        index = len(target.in_flight)
        if isinstance(message, PRIORITY_MESSAGES) and self._random.random() < 0.5:
            while index and isinstance(target.in_flight[index - 1], Batches):
                index -= 1
                self.count("batches overtaken")
        target.in_flight.insert(index, message)
        arrival = max(target.last_arrival, self._clock.now + self._delay())
        target.last_arrival = arrival
        self._clock.after(arrival - self._clock.now, lambda: self._arrive(target))

    def _arrive(self, target: Endpoint) -> None:
        """Deliver the oldest message, even a late one, unless its direction is paused."""
        assert target.peer is not None
        if not target.in_flight or self._is_paused(target.peer.host, target.host):
            return
        if not target.is_alive:
            target.in_flight.clear()
            if target.host.process is not None:  # the restarted node resets the connection
                self._break(target.peer, "connection reset")
            return
        if target.link is None:
            return  # `_open` delivers the message later
        message = target.in_flight.popleft()
        if isinstance(message, str):
            target.is_open = False
            self._report_closed(target, message)
            return
        if not target.is_open:
            self.count("late bytes of a dead link")
        target.host.message_received(target, message)

    def _break(self, end: Endpoint, reason: str) -> None:
        """Break the connection at `end`, which is notified after a delay."""

        def notify() -> None:
            if end.link is None:
                end.is_open = False
            elif end.is_open:
                end.is_open = False
                self._report_closed(end, reason)

        self._clock.after(self._delay(), notify)

    def _report_closed(self, end: Endpoint, reason: str) -> None:
        if end.is_alive and end.link is not None and not end.is_close_reported:
            end.is_close_reported = True
            end.host.link_closed(end, reason)
        if not end.in_flight and end in self._ends:
            self._ends.remove(end)

    def _is_silent(self, first: Host, second: Host) -> bool:
        return self._is_paused(first, second) or self._is_paused(second, first)

    def _is_paused(self, source: Host, target: Host) -> bool:
        return (source.name, target.name) in self.paused

    def _delay(self) -> int:
        return self._random.randint(*self.latency)

    def _maybe_duplicate(self, end: Endpoint, message: Message) -> None:
        """Sometimes deliver a message again, after some later messages on its connection.

        The real transports never do this, but a receiver must tolerate it (R5).
        """
        if not self.duplicates or isinstance(message, Heartbeat):
            return
        self.duplicates -= 1

        def deliver_duplicate() -> None:
            assert end.peer is not None
            if end.is_open:
                self.count(f"duplicate: {type(message).__name__}")
                self._enqueue(end.peer, message)

        self._clock.after(self._random.choice((0, 1, 5)) * self._delay(), deliver_duplicate)

    def _maybe_replay(self, end: Endpoint, message: Message) -> None:
        """Sometimes repeat an old vote or confirmation, just when the receiver awaits a new one."""
        if not (self.replay_rate and isinstance(message, REPLAYED_MESSAGES)):
            return
        earlier = end.replayable.setdefault(type(message), [])
        is_vote = isinstance(message, VoteResponse)
        if is_vote:  # A link rarely lasts for two campaigns of one candidate.
            route = f"{end.host.name}/{end.process} to {end.peer.host.name}"
            earlier = self._granted_votes.setdefault(route, [])
        if earlier and self._random.random() < self.replay_rate:
            self.count(f"replay: {type(message).__name__}")
            self._enqueue(end.peer, self._random.choice(earlier[-4:]))
        if not is_vote or message.is_granted:
            earlier.append(message)

    def _maybe_distort(self, message: Message) -> Message:
        """Sometimes let a voter claim that it has lost its tail and has another membership."""
        if not (self.distortion_rate and isinstance(message, VoteResponse)):
            return message
        if self._random.random() >= self.distortion_rate:
            return message
        self.count("distorted vote")
        voters = message.voters
        voters = self._random.choice((voters, voters[1:], (*voters, "former"), (*voters, "former")))
        return replace(message, has_lost_tail=True, voters=voters)

    def _maybe_corrupt(self, message: Message) -> Message:
        """Sometimes flip a bit in a batch, like an error that the TCP checksum misses."""
        if not self.corrupts or not isinstance(message, Batches) or not message.payload:
            return message
        self.corrupts -= 1
        self.count("corrupted batch on a link")
        payload = bytearray(message.payload)
        payload[self._random.randrange(len(payload))] ^= 1 << self._random.randrange(8)
        return replace(message, payload=bytes(payload))
