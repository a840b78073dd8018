"""The leader's view of one follower: link state, match index and send window (backpressure)."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from dataclasses import dataclass, field
from enum import StrEnum

from replog.core.events import LinkId, PeerIndex
from replog.core.failure_detector import UNHEALTHY_AFTER, FailureDetector, Health
from replog.core.messages import Hello, LogReport, ProbeAnswer
from replog.core.types import GENESIS, NO_ENTRY, EntryId, Head, NodeId, Position, Tick

WINDOW_BYTES = 4 * 1024 * 1024
"""The limit of unacknowledged bytes per follower: about 10 ms of writing on a fast disk."""
WINDOW_BYTES_MAX = 32 * 1024 * 1024
"""The limit for any injected delay, because the follower buffers the window in memory."""
FRAME_BYTES = 1024 * 1024
"""The size limit of a `Batches` message, unless a single batch is larger (R4)."""
FRAME_BYTES_MIN = FRAME_BYTES // 2
"""With less free window than this, wait: a small frame costs as many steps as a full one."""


HISTORY_MAX = 4096
"""How many acknowledgement times are kept per follower (about 0.5 MB)."""


class LinkState(StrEnum):
    """The state of the leader's link to a follower. Only STREAMING receives new batches."""

    DOWN = "down"
    GREETING = "greeting"
    PROVING = "proving"
    AHEAD = "ahead"
    CUTTING = "cutting"
    REPAIRING = "repairing"
    STREAMING = "streaming"
    DIVERGED = "diverged"
    REFUSED = "refused"


class ChainMismatchError(Exception):
    """A follower acknowledged a head that this leader never sent."""


def _new_history() -> deque[tuple[EntryId, Tick]]:
    return deque(maxlen=HISTORY_MAX)


@dataclass(slots=True)
class Peer:
    """The replication progress of one follower.

    Attributes:
        link: the current connection, if any.
        hello, report: what the follower sent on the current link.
        reported: its undamaged log has matched at least once since this leader opened its epoch.
        is_this_master: the URL turned out to be another address of this leader.
        verdict: why the last link was refused; kept while the follower is redialled.
        search: the search for the last common batch, while it runs.
        searched_at: the leader's durable head when log matching began.
        no_donor_until: after a failed fetch, when it may be a donor again (R8, R13).
        sent: the end of the last batch sent (Raft: nextIndex - 1).
        unacknowledged: the heads and sizes of the frames in flight. Invariant: they ascend, the
            last head is `sent`, and `in_flight` is the sum of the sizes.
        is_sending: a `SendBatches` effect is outstanding.
        match_head: its durable head, verified on the current link (Raft: matchIndex); None until
            the logs have been matched (R6).
        last_known: its last reported head on any link; only for display.
        reported_commit_id: the highest commit index that it reported on any link, even for entries
            it lost.
        parted_at: if its committed entries diverge from this log, its last epoch and the last
            shared id. It is reset once the logs match again.
        missing_id: it lacks the entries up to this id, and does not count for them.
        sent_commit: the highest commit index sent on this link.
        heard_at: the follower's own tick from its last heartbeat on this link.
        opened_at: this node's tick when the link opened.
        history: the id and arrival tick of recent acknowledgements on this link.
    """

    index: PeerIndex
    url: str
    health: FailureDetector
    link: LinkId | None = None
    state: LinkState = LinkState.DOWN
    node_id: NodeId | None = None
    hello: Hello | None = None
    report: LogReport | None = None
    reported: bool = False
    is_this_master: bool = False
    verdict: LinkState | None = None
    problem: str = ""
    search: MatchSearch | None = None
    searched_at: Head = GENESIS
    no_donor_until: Tick | None = None
    sent: Head = GENESIS
    unacknowledged: deque[tuple[Head, int]] = field(default_factory=deque)
    in_flight: int = 0
    is_sending: bool = False
    match_head: Head | None = None
    damaged_from: EntryId | None = None
    missing_id: EntryId = NO_ENTRY
    reported_commit_id: EntryId = NO_ENTRY
    parted_at: Position | None = None
    sent_commit: EntryId = NO_ENTRY
    delay_s: float = 0.0
    heard_at: Tick = Tick(0)
    opened_at: Tick = Tick(0)
    last_known: Head | None = None
    history: deque[tuple[EntryId, Tick]] = field(default_factory=_new_history)
    logged_health: Health | None = None

    @property
    def is_active(self) -> bool:
        """Whether the follower counts for a quorum right now (R11).

        A follower that is ahead counts too. It is truncated only by the epoch's first batch, which
        may need this follower for its quorum.
        """
        is_proven = self.state in {LinkState.STREAMING, LinkState.AHEAD}
        return is_proven and self.health.state is Health.HEALTHY

    @property
    def shown_state(self) -> LinkState:
        """The state to display. A refusal stays visible while the follower is redialled."""
        if self.verdict is not None and self.state in {LinkState.DOWN, LinkState.GREETING}:
            return self.verdict
        return self.state

    @property
    def has_reported(self) -> bool:
        """Whether the follower has reported its log since this leader started (R8)."""
        is_reporting = self.state in {LinkState.AHEAD, LinkState.REPAIRING}
        is_known = self.reported or self.is_this_master or is_reporting
        return is_known or self.verdict is LinkState.DIVERGED

    @property
    def is_awaiting_welcome(self) -> bool:
        """Whether the follower has sent `Hello` and is silent only because it awaits `Welcome`."""
        return self.state is LinkState.GREETING and self.hello is not None

    def is_silent(self, now: Tick) -> bool:
        """Return whether the current link has timed out (R11).

        The timeout starts no earlier than the link, so that an unhealthy peer can reconnect.
        """
        if self.link is None or self.is_awaiting_welcome:
            return False
        return now - max(self.opened_at, self.health.silent_since) >= UNHEALTHY_AFTER

    @property
    def counted_id(self) -> EntryId:
        """The last id that counts for a write concern; 0 unless verified on this link (R10)."""
        if self.match_head is None:
            return EntryId(0)
        if self.damaged_from is not None:
            return EntryId(min(self.match_head.last_id, self.damaged_from - 1))
        return self.match_head.last_id

    def holds(self, id: EntryId) -> bool:
        """Return whether this follower counts as having the entry (R10)."""
        return self.missing_id < id <= self.counted_id

    @property
    def window(self) -> int:
        """The limit of unacknowledged bytes. It grows with an injected delay (R4)."""
        if not self.delay_s:
            return WINDOW_BYTES
        return min(int(WINDOW_BYTES * (1 + 2 * self.delay_s)), WINDOW_BYTES_MAX)

    @property
    def room(self) -> int:
        """The size limit of the next frame; 0 if an acknowledgement must arrive first (R4)."""
        room = self.window - self.in_flight
        return 0 if self.in_flight and room < FRAME_BYTES_MIN else min(room, FRAME_BYTES)

    def link_opened(self, link: LinkId, now: Tick) -> None:
        """Start a new link and discard the progress of the previous one (R6)."""
        self._forget()
        self.opened_at = now
        self.link = link
        self.state = LinkState.GREETING

    def link_closed(self) -> None:
        """Discard the progress, because the follower may lose data before it reconnects (R6)."""
        self._forget()
        self.link = None
        self.state = LinkState.DOWN

    def _forget(self) -> None:
        self.node_id = None
        self.heard_at = Tick(0)
        self.hello = None
        self.restart_matching()

    def restart_matching(self) -> None:
        """Discard the match index and the frames in flight, before a new report (R3)."""
        self.report = None
        self.search = None
        self.unacknowledged.clear()
        self.in_flight = 0
        self.is_sending = False
        self.match_head = None
        self.damaged_from = None
        self.history.clear()

    def start_stream(self, after: Head, *, committed: EntryId, now: Tick) -> None:
        """Start streaming after `after`, up to which the follower's durable log matches (R3)."""
        self.sent = after
        self.history.append((after.last_id, now))
        self.match_head = after
        self.last_known = after
        self.sent_commit = committed
        if self.report is not None and self.report.damage:
            return  # the entries after the damage may still diverge
        if self.verdict is LinkState.DIVERGED and self.report is not None:
            self.reported_commit_id = (
                self.report.committed_id
            )  # its divergent log has been replaced
        self.verdict = None
        self.parted_at = None
        self.problem = ""

    def frame_sent(self, head: Head, size: int, *, committed: EntryId) -> None:
        """Record a frame in flight that ends at `head`."""
        self.is_sending = False
        self.sent = head
        self.unacknowledged.append((head, size))
        self.in_flight += size
        self.sent_commit = max(self.sent_commit, committed)

    def held_since(self, id: EntryId) -> Tick | None:
        """Return when the follower acknowledged `id` on the current link.

        Returns None if it has not, or if that acknowledgement has left `history`.
        """
        position = bisect_left(self.history, (id, Tick(0)))
        is_forgotten = position == 0 and len(self.history) == HISTORY_MAX
        if position == len(self.history) or is_forgotten:
            return None
        return self.history[position][1]

    def acknowledge(self, head: Head, *, now: Tick) -> None:
        """Advance the match index to `head` and free the send window up to it.

        Raises:
            ChainMismatchError: `head` was never sent. The logs differ, and the caller must stop
                counting this follower.
        """
        if head == self.match_head:
            return
        while self.unacknowledged and self.unacknowledged[0][0].last_id <= head.last_id:
            expected, size = self.unacknowledged.popleft()
            self.in_flight -= size
            if expected == head:
                self.match_head = head
                self.last_known = head
                self.history.append((head.last_id, now))
                return
        raise ChainMismatchError(f"acknowledged {head}, but this master never sent that batch")


def new_peer(index: int, url: str, now: Tick) -> Peer:
    return Peer(index=PeerIndex(index), url=url, health=FailureDetector(silent_since=now))


# --- finding the last common batch (R3) -------------------------------------------------------
# A hash covers every byte before it, so "both hold the batch that ends here, with this hash" is
# true up to some batch and false after it. A search over ids finds that batch in a number of
# probes that is logarithmic in the length of the divergent tail.


@dataclass(slots=True)
class MatchSearch:
    """The search for the last batch that a follower's log shares with the leader's.

    Attributes:
        shared: a batch end that both logs are known to hold.
        differs: a batch end of the follower that the leader does not hold.
        probed: the follower's last response.
        floor: the last id before the leader's log start. Nothing below it can be compared.
    """

    differs: Head
    shared: Head = GENESIS
    floor: EntryId = NO_ENTRY
    probed: ProbeAnswer | None = None
    _step: int = 1

    def next_probe(self, *, own_last_id: EntryId) -> EntryId:
        """Return the id to probe next.

        If the follower's log is longer, the leader's last id comes first, as the likeliest match.
        The search then steps back exponentially, because the divergent tail is usually short.
        """
        below = self.differs.last_id - self._step
        if own_last_id < self.differs.last_id and self._step == 1:
            below = min(below, own_last_id)
        if self.shared is not GENESIS:
            below = max(below, (self.shared.last_id + self.differs.last_id - 1) // 2)
        self._step *= 2
        return EntryId(max(below, self.shared.last_id, self.floor))

    def learn(self, heads: tuple[Head, ...], present: tuple[bool, ...]) -> bool:
        """Narrow the search, given which of the probed heads are in the leader's log.

        Returns whether `shared` is now the last common batch.
        """
        assert self.probed is not None, "an answer is looked up"
        below, above = self.probed.below, self.probed.above
        held = dict(zip(heads, present, strict=True))
        level = (*self.probed.level, below)
        if not held[below]:
            # Empty batches share an id, and the logs may diverge between two of them.
            shared = [head for head in level if held[head]]
            if shared:
                self.shared = shared[-1]
                return True
            # A follower whose log starts later returns the same head again, so stop there.
            is_lowest = below.last_id < self.floor or below.last_id >= self.differs.last_id
            self.differs = level[0]
            return is_lowest
        self.shared = below
        if above is None:
            return True
        if held[above]:
            self.shared = above
            return False
        self.differs = above
        return True
