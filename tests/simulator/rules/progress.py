"""Checks that a process leaves nothing undone while its disk is idle (P9).

PURE.

The other rules say what a process must not do yet, and these say what it must have done. The next
fault usually ends a stall, so the check at the end of a history would miss most stalls.
"""

from __future__ import annotations

from replog.core.effects import Effect, MakeVisible, Persist, Send, TruncateLog
from replog.core.events import (
    DamageChanged,
    Event,
    LinkId,
    LinkOpened,
    PersistRefused,
    Received,
)
from replog.core.messages import (
    Batches,
    Fetch,
    Hello,
    LogReport,
    Message,
    Probe,
    ProbeResponse,
    StreamStart,
    Truncate,
    Welcome,
)
from replog.core.timeouts import derive_timeouts
from replog.core.types import ticks
from tests.simulator.rules.leadership import LeadershipRules
from tests.simulator.rules.process import ObservedProcess

STORE_DELAY_MAX = ticks(1.1)
"""Both an injected delay and the pause after a refused write last at most 1 s."""


class ProgressRules:
    """The links of one process, and what it owes the node at the other end of each."""

    def __init__(self, process: ObservedProcess) -> None:
        self._process, self._require, node = process, process.require, process.node
        self._timeouts = derive_timeouts(node.world.election_timeouts_s[node.name])
        self._heard_at: dict[LinkId, int] = {}
        self._handshake_messages: set[tuple[LinkId, Message]] = set()
        self._unreported_links: set[LinkId] = set()
        self._unwelcomed_links: set[LinkId] = set()
        self._unmatched_links: set[LinkId] = set()
        """The links whose latest `LogReport` or `ProbeResponse` has had no response."""
        self._stream_link: LinkId | None = None
        """The link on which a leader streams batches, or from which a single voter fetches them."""
        self._received_head = process.head
        self._store_due_at = self._visible_id = 0

    def observe(self, event: Event | None) -> None:
        match event:
            case Received(link, message):
                self._heard_at[link] = self._process.now
                self._observe_message(link, message)
            case LinkOpened(link):
                self._heard_at[link] = self._process.now
            case PersistRefused():
                self._store_due_at = self._process.now + STORE_DELAY_MAX
            case DamageChanged():
                self._stream_link = None

    def _observe_message(self, link: LinkId, message: Message) -> None:
        process = self._process
        if isinstance(message, Hello | LogReport | ProbeResponse):
            if (link, message) in self._handshake_messages:
                return  # The network has duplicated it.
            self._handshake_messages.add((link, message))
        match message:
            case Batches(after=after, head=head) if link == self._stream_link:
                if after == self._received_head and message.epoch == process.epoch:
                    self._received_head, self._store_due_at = head, process.now + STORE_DELAY_MAX
            case StreamStart(after) if link == process.leader_link and not process.damage:
                self._stream_link = None if link in self._unreported_links else link
                self._received_head = after
            case Hello() if link in process.dialled_links:
                self._unwelcomed_links.add(link)
            case Welcome():
                self._unreported_links.add(link)
            case LogReport() | ProbeResponse():
                self._unmatched_links.add(link)

    def record(self, effect: Effect) -> None:
        match effect:
            case Send(link, LogReport()):
                self._unreported_links.discard(link)
                self._stream_link = None
            case Send(link, Fetch() as fetch) if self._process.is_adoption(fetch):
                self._stream_link, self._received_head = link, fetch.after
            case Persist():
                self._stream_link = None
            case Send(link, Welcome()):
                self._unwelcomed_links.discard(link)
                # A follower owes no response while it waits for this, so the timeout starts now.
                self._heard_at[link] = self._process.now
            case Send(link, StreamStart() | Truncate() | Probe()):
                self._unmatched_links.discard(link)
            case TruncateLog() if self._process.leader_link is not None:
                self._unreported_links.add(self._process.leader_link)
                self._stream_link = None
            case MakeVisible(visible_id):
                self._visible_id = visible_id

    def check_idle(self, leadership: LeadershipRules | None) -> None:
        """Check a process that has no write or read in flight."""
        process = self._process
        if not all(process.node.links[link].end.is_open for link in process.dialled_links):
            return  # The core has yet to hear that a link has closed.
        is_single_voter = process.node.core.single_voter is not None
        silence_max = self._timeouts.unhealthy_after + 2 * self._timeouts.heartbeat_interval
        since = leadership.started_at if leadership else 0
        for link in process.dialled_links - (self._unwelcomed_links if is_single_voter else set()):
            silence = process.now - max(self._heard_at[link], since)
            self._require(silence <= silence_max, "a silent link is closed", link, silence)
        is_open = self._stream_link in process.dialled_links | process.accepted_links
        if is_open and process.now > self._store_due_at:
            rule = "a node stores the batches that it has received"
            self._require(process.head == self._received_head, rule, self._received_head)
        if leadership is None:
            waiting = self._unreported_links & process.accepted_links
            self._require(not waiting, "a follower reports its log to its leader", waiting)
            return
        if not is_single_voter:  # A single voter lets its followers wait while it recovers.
            waiting = (self._unwelcomed_links | self._unmatched_links) & process.dialled_links
            self._require(not waiting, "a leader matches the log of every follower", waiting)
        if not process.damage and not process.node.directory.log.trimmer.missing_range:
            self._check_streams(leadership)

    def _check_streams(self, leadership: LeadershipRules) -> None:
        process = self._process
        for peer, stream in leadership.matched_streams().items():
            is_behind = stream.sent != process.head and stream.sent.last_id <= process.head.last_id
            rule = "a leader sends its whole log to a follower with an intact log"
            self._require(not (is_behind and stream.is_intact), rule, peer, stream)
            is_caught_up = stream.is_intact and stream.stored == process.head
            rule = "a follower that has copied the whole log is sent CaughtUp"
            self._require(not is_caught_up or stream.required_number is None, rule, peer, stream)
        if process.node.core.single_voter is not None:
            committed_id = 0 if process.node.directory.is_taking_over else process.head.last_id
        else:
            committed_id = leadership.due_id
        rule = "a leader commits what a majority has stored"
        self._require(self._visible_id >= committed_id, rule, committed_id, self._visible_id)
