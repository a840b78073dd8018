"""The leader's progress record for each follower: match index and send window (backpressure).

See rules R3, R4, R6, R8, R10, R11 and R13 in docs/internals/protocol.md.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from dataclasses import dataclass, field
from enum import StrEnum

from replog.core.events import LinkId, PeerIndex
from replog.core.failure_detector import FailureDetector, PeerHealth
from replog.core.messages import Hello, LogReport, ProbeResponse
from replog.core.timeouts import DEFAULT_TIMEOUTS, Timeouts
from replog.core.types import GENESIS, NO_ENTRY, EntryId, Head, LogId, NodeId, Position, Tick, ticks

SEND_WINDOW_BYTES_DEFAULT = 4 * 1024 * 1024
"""The default limit of unacknowledged bytes per follower: about 10 ms of writes on a fast disk."""
SEND_WINDOW_BYTES_MAX = 32 * 1024 * 1024
"""The cap on the send window, which grows with an injected delay and uses follower memory."""
FRAME_BYTES = 1024 * 1024
"""The size limit of a `Batches` message, unless a single batch is larger."""
FRAME_BYTES_MIN = FRAME_BYTES // 2
"""The least free space in the send window at which the leader sends another frame.

Waiting for this much space avoids small frames, which cost about as much as full ones.
"""


ACK_HISTORY_MAX = 4096
"""How many acknowledgement arrival times are kept per follower (about 0.5 MB)."""


class LinkState(StrEnum):
    """The state of the leader's link to a follower. Only STREAMING receives new batches."""

    DOWN = "down"
    HANDSHAKING = "greeting"
    PROBING = "proving"
    AHEAD = "ahead"
    TRUNCATING = "cutting"
    REPAIRING = "repairing"
    STREAMING = "streaming"
    DIVERGED = "diverged"
    REFUSED = "refused"


class ChainMismatchError(Exception):
    """A follower acknowledged a head that this leader never sent."""


def _new_ack_history() -> deque[tuple[EntryId, Tick]]:
    return deque(maxlen=ACK_HISTORY_MAX)


@dataclass(slots=True, eq=False)
class Remote:
    """Another node, and the outbound link to it.

    Attributes:
        url: its address for clients.
        peer_url: its address for other nodes.
        link: the open outbound link, if any.
        hello: its first message on that link; None until it arrives. It is also None if the node
            holds another log, so that it is not asked for votes or repairs.
        node_id, log_id: what the node at this address last reported, whichever log it holds.
        last_contact_at: when the link was opened or last received anything.
        is_joining: an operator is adding it, and it is not a member yet.
        is_seed: it is configured but not a member; a member may have moved to its address.
        is_removed: it is no longer dialled.
    """

    url: str
    peer_url: str
    link: LinkId | None = None
    hello: Hello | None = None
    node_id: NodeId | None = None
    log_id: LogId | None = None
    last_contact_at: Tick = Tick(0)
    is_joining: bool = False
    is_seed: bool = False
    is_removed: bool = False


@dataclass(slots=True)
class Peer:
    """The replication progress of one follower.

    Attributes:
        link: the current connection, if any.
        hello, report: what the follower sent on the current link.
        has_log_ever_matched: its intact log has matched at least once since this leader opened its
            epoch.
        is_self: the URL turned out to be another address of this leader.
        refusal_state: DIVERGED or REFUSED if the last link was refused; kept while the follower is
            redialled.
        match_search: the search for the last common batch, while it runs.
        search_start_head: the leader's durable head when log matching began.
        donor_backoff_until: after a failed fetch, when it may be a donor again.
        sent_head: the end of the last batch sent (Raft: nextIndex - 1).
        in_flight_frames: the head, size and sending time of each unacknowledged frame. Invariant:
            they ascend, the last head is `sent_head`, and `in_flight_bytes` is the sum of the
            sizes.
        last_ack_latency: the time from sending the last acknowledged frame to its acknowledgement.
        is_sending: a `SendBatches` effect is outstanding.
        match_head: the match index (Raft: matchIndex): its durable head, verified on the current
            link. It is None until the logs have been matched.
        last_reported_head: its last reported head on any link; only for display.
        reported_commit_id: the highest commit index that it reported on any link, even for entries
            it lost.
        diverged_at: if its committed entries diverge from this log, its last epoch and the last
            shared id. It is reset once the logs match again.
        possibly_diverged_at: if this leader lacks the segments to compare the logs, the epoch of
            its commit index, with id 0. It is reset together with `diverged_at`.
        is_log_start_damaged: `diverged_at` is only presumed, because its damage spans the start of
            this log. It is reset together with `diverged_at`.
        missing_through_id: it lacks the entries up to this id, and does not count for them.
        sent_commit_id: the highest commit index sent on this link.
        heartbeat_tick: the follower's own tick from its last heartbeat on this link.
        opened_at: this node's tick when the link opened.
        ack_history: the id and arrival tick of recent acknowledgements on this link.
    """

    index: PeerIndex
    url: str
    health: FailureDetector
    link: LinkId | None = None
    state: LinkState = LinkState.DOWN
    node_id: NodeId | None = None
    hello: Hello | None = None
    report: LogReport | None = None
    has_log_ever_matched: bool = False
    is_self: bool = False
    refusal_state: LinkState | None = None
    last_error: str = ""
    match_search: MatchSearch | None = None
    search_start_head: Head = GENESIS
    donor_backoff_until: Tick | None = None
    sent_head: Head = GENESIS
    in_flight_frames: deque[tuple[Head, int, Tick]] = field(default_factory=deque)
    in_flight_bytes: int = 0
    last_ack_latency: int = 0
    is_sending: bool = False
    match_head: Head | None = None
    damaged_from: EntryId | None = None
    missing_through_id: EntryId = NO_ENTRY
    reported_commit_id: EntryId = NO_ENTRY
    diverged_at: Position | None = None
    possibly_diverged_at: Position | None = None
    is_log_start_damaged: bool = False
    sent_commit_id: EntryId = NO_ENTRY
    delay_s: float = 0.0
    is_disk_full: bool = False
    reserve_bytes: int = 0
    heartbeat_tick: Tick = Tick(0)
    opened_at: Tick = Tick(0)
    last_reported_head: Head | None = None
    ack_history: deque[tuple[EntryId, Tick]] = field(default_factory=_new_ack_history)
    logged_health: PeerHealth | None = None
    is_absence_logged: bool = False

    @property
    def is_active(self) -> bool:
        """Whether the follower is healthy and its log is matched, so that it counts for a quorum.

        A follower that is ahead counts too. It is truncated only by the epoch's first batch, which
        may need this follower for its quorum.
        """
        is_matched = self.state in {LinkState.STREAMING, LinkState.AHEAD}
        return is_matched and self.health.state is PeerHealth.HEALTHY

    @property
    def display_state(self) -> LinkState:
        """The state to display. A refusal stays visible while the follower is redialled."""
        if self.refusal_state is not None and self.state in {LinkState.DOWN, LinkState.HANDSHAKING}:
            return self.refusal_state
        return self.state

    @property
    def has_reported(self) -> bool:
        """Whether the follower has reported its log since this leader started."""
        is_reporting = self.state in {LinkState.AHEAD, LinkState.REPAIRING}
        is_known = self.has_log_ever_matched or self.is_self or is_reporting
        return is_known or self.refusal_state is LinkState.DIVERGED

    @property
    def is_awaiting_welcome(self) -> bool:
        """Whether the follower has sent `Hello` and is waiting for this leader's `Welcome`."""
        return self.state is LinkState.HANDSHAKING and self.hello is not None

    def has_timed_out(self, now: Tick) -> bool:
        """Return whether the current link has timed out.

        The timeout starts no earlier than the link, so that an unhealthy peer can reconnect.
        """
        if self.link is None or self.is_awaiting_welcome:
            return False
        silence = now - max(self.opened_at, self.health.last_contact_at)
        return silence >= self.health.timeouts.unhealthy_after

    @property
    def intact_match_id(self) -> EntryId:
        """The match index, capped before any corruption; 0 until the logs have been matched."""
        if self.match_head is None:
            return EntryId(0)
        if self.damaged_from is not None:
            return EntryId(min(self.match_head.last_id, self.damaged_from - 1))
        return self.match_head.last_id

    def has_entry(self, id: EntryId) -> bool:
        """Return whether the follower has acknowledged this entry and still has it intact."""
        return self.missing_through_id < id <= self.intact_match_id

    @property
    def window_bytes(self) -> int:
        """The limit on unacknowledged bytes.

        It is larger for a follower with an injected delay, whose acknowledgements arrive later.
        """
        if not self.delay_s:
            return SEND_WINDOW_BYTES_DEFAULT
        return min(int(SEND_WINDOW_BYTES_DEFAULT * (1 + 2 * self.delay_s)), SEND_WINDOW_BYTES_MAX)

    @property
    def next_frame_bytes_max(self) -> int:
        """The size limit of the next frame; 0 while the send window is full (backpressure)."""
        free_bytes = self.window_bytes - self.in_flight_bytes
        return (
            0
            if self.in_flight_bytes and free_bytes < FRAME_BYTES_MIN
            else min(free_bytes, FRAME_BYTES)
        )

    def assert_invariants(self) -> None:
        """Check that the frames in flight agree with `sent_head` and `in_flight_bytes`."""
        if self.in_flight_frames:
            last_head, _, _ = self.in_flight_frames[-1]
            assert last_head == self.sent_head, (self.url, last_head, self.sent_head)
        else:
            assert self.in_flight_bytes == 0, (self.url, self.in_flight_bytes)

    def start_link(self, link: LinkId, now: Tick) -> None:
        """Start a new link and discard the progress of the previous one."""
        self._reset_link_state()
        self.opened_at = now
        self.link = link
        self.state = LinkState.HANDSHAKING

    def end_link(self) -> None:
        """Discard the follower's progress when its connection closes.

        Safety: the follower may lose its disk before it reconnects. Its old acknowledgements would
        then count towards a write concern for entries that it no longer has.
        """
        self._reset_link_state()
        self.link = None
        self.state = LinkState.DOWN

    def _reset_link_state(self) -> None:
        self.node_id = None
        self.heartbeat_tick = Tick(0)
        self.hello = None
        self.restart_matching()

    def restart_matching(self) -> None:
        """Discard the match index and the frames in flight, so that log matching starts afresh."""
        self.report = None
        self.match_search = None
        self.in_flight_frames.clear()
        self.in_flight_bytes = 0
        self.is_sending = False
        self.match_head = None
        self.damaged_from = None
        self.ack_history.clear()

    def start_stream(self, after: Head, *, committed_id: EntryId, now: Tick) -> None:
        """Set the match index to `after`, the end of the follower's log, and stream from there."""
        self.sent_head = after
        self.ack_history.append((after.last_id, now))
        self.match_head = after
        self.last_reported_head = after
        self.sent_commit_id = committed_id
        if self.report is not None and self.report.damage:
            # Keep any recorded divergence, because the entries after the follower's corrupt range
            # have not been compared yet.
            return
        if self.refusal_state is LinkState.DIVERGED and self.report is not None:
            self.reported_commit_id = self.report.committed_id
        self.refusal_state = None
        self.diverged_at = self.possibly_diverged_at = None
        self.is_log_start_damaged = False
        self.last_error = ""

    def record_sent_frame(self, head: Head, size: int, *, committed_id: EntryId, now: Tick) -> None:
        """Record a frame in flight that ends at `head`."""
        self.is_sending = False
        self.sent_head = head
        self.in_flight_frames.append((head, size, now))
        self.in_flight_bytes += size
        self.sent_commit_id = max(self.sent_commit_id, committed_id)

    def latency(self, now: Tick) -> Tick:
        """Return how long the follower now takes to store a batch, without its injected delay."""
        waited = now - self.in_flight_frames[0][2] if self.in_flight_frames else 0
        return Tick(max(0, max(self.last_ack_latency, waited) - ticks(self.delay_s)))

    def acknowledged_at(self, id: EntryId) -> Tick | None:
        """Return when the follower acknowledged `id` on the current link.

        Returns None if it has not, if it had the entry before the link opened, or if that
        acknowledgement has left `ack_history`.
        """
        index = bisect_left(self.ack_history, (id, Tick(0)))
        # The oldest record is only a lower bound: the ids up to it may have been stored long ago.
        if index in (0, len(self.ack_history)):
            return None
        return self.ack_history[index][1]

    def acknowledge(self, head: Head, *, now: Tick) -> None:
        """Advance the match index to `head` and free the send window up to it.

        Raises:
            ChainMismatchError: `head` was never sent. The logs differ, and the caller must stop
                counting this follower.
        """
        if head == self.match_head:
            return
        while self.in_flight_frames and self.in_flight_frames[0][0].last_id <= head.last_id:
            expected, size, sent_at = self.in_flight_frames.popleft()
            self.in_flight_bytes -= size
            if expected == head:
                self.match_head = head
                self.last_reported_head = head
                self.last_ack_latency = now - sent_at
                self.ack_history.append((head.last_id, now))
                return
        raise ChainMismatchError(f"acknowledged {head}, but this master never sent that batch")


def new_peer(index: int, url: str, now: Tick, timeouts: Timeouts = DEFAULT_TIMEOUTS) -> Peer:
    return Peer(index=PeerIndex(index), url=url, health=FailureDetector(now, timeouts))


# --- finding the last common batch ------------------------------------------------------------
# A batch's hash covers the whole log before it. Two logs therefore have equal hashes up to their
# last common batch and different ones after it. A search over ids finds that batch in a number of
# probes that is logarithmic in the length of the divergent tail.


@dataclass(slots=True)
class MatchSearch:
    """The search for the last batch that a follower's log shares with the leader's.

    Attributes:
        matched_head: a batch end that both logs are known to hold.
        mismatched_head: a batch end of the follower that the leader does not hold.
        last_response: the follower's last response.
        lowest_comparable_id: the last id before the leader's log start. Nothing below it can be
            compared.
    """

    mismatched_head: Head
    matched_head: Head = GENESIS
    lowest_comparable_id: EntryId = NO_ENTRY
    last_response: ProbeResponse | None = None
    _backtrack_step: int = 1

    def next_probe_id(self, *, own_last_id: EntryId) -> EntryId:
        """Return the id to probe next.

        If the follower's log is longer, the leader's last id comes first, as the likeliest match.
        The search then steps back exponentially, because the divergent tail is usually short.
        """
        below = self.mismatched_head.last_id - self._backtrack_step
        if own_last_id < self.mismatched_head.last_id and self._backtrack_step == 1:
            below = min(below, own_last_id)
        if self.matched_head is not GENESIS:
            below = max(below, (self.matched_head.last_id + self.mismatched_head.last_id - 1) // 2)
        self._backtrack_step *= 2
        return EntryId(max(below, self.matched_head.last_id, self.lowest_comparable_id))

    def narrow(self, heads: tuple[Head, ...], present: tuple[bool, ...]) -> bool:
        """Narrow the search, given which of the probed heads are in the leader's log.

        Returns whether `matched_head` is now the last common batch.
        """
        assert self.last_response is not None, f"no probe response lists {heads}"
        below = self.last_response.head_below
        above = self.last_response.head_above
        is_present = dict(zip(heads, present, strict=True))
        same_id_heads = (*self.last_response.same_id_heads, below)
        if not is_present[below]:
            # Empty batches share an id, and the logs may diverge between two of them.
            matching = [head for head in same_id_heads if is_present[head]]
            if matching:
                self.matched_head = matching[-1]
                return True
            # A follower whose log starts after the probed id returns the same head for every
            # further probe. End the search in that case, or it would never finish.
            is_lowest = (
                below.last_id < self.lowest_comparable_id
                or below.last_id >= self.mismatched_head.last_id
            )
            self.mismatched_head = same_id_heads[0]
            return is_lowest
        self.matched_head = below
        if above is None:
            return True
        if is_present[above]:
            self.matched_head = above
            return False
        self.mismatched_head = above
        return True
