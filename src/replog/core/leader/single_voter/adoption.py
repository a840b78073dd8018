"""Copies the batches that only a follower has into a single voter's log.

See rules R8 and R13 in docs/internals/protocol.md.
"""

from __future__ import annotations

from replog.core.effects import Effect, LogLevel, LogMessage, Send
from replog.core.events import BytesReceived, LinkId
from replog.core.leader.progress import LinkState, Peer
from replog.core.leader.replication import Replicator
from replog.core.messages import Batches, Fetch, FetchEnd
from replog.core.receive_buffer import ReceiveBuffer
from replog.core.state import RaftState
from replog.core.types import GENESIS, NO_ENTRY, EntryId, Head, Position, Tick, ticks

DONOR_BACKOFF = ticks(5.0)
"""How long the leader avoids a follower as a source of batches after a failed fetch."""
FETCH_TIMEOUT = ticks(10.0)
"""How long a fetch may stall. Heartbeats do not count, as a node with a hung disk sends them."""
FETCH_PROGRESS_THRESHOLD_BYTES = 4096
"""Receiving more bytes than this at once counts as fetch progress. Heartbeats are smaller."""


class Adoption:
    """Fetches batches from one follower at a time, and stores them unchanged.

    Attributes:
        donor: the follower that is being copied from, until all of its batches are durable here.
    """

    def __init__(self, state: RaftState, replicas: Replicator) -> None:
        self._state = state
        self._replicas = replicas
        self.donor: Peer | None = None
        self._link: LinkId | None = None
        """The link on which the donor's response is arriving; None once the response has ended."""
        self._buffer = ReceiveBuffer(last_received_head=state.durable_head)
        self._start_head = GENESIS
        self._progress_at = Tick(0)

    @property
    def is_persisting(self) -> bool:
        """Whether the write in flight holds adopted batches, and not the leader's own."""
        return self._buffer.is_persisting

    def best_donor(self, minimum: Position) -> Peer | None:
        """Return the follower with the most up-to-date log, if that log reaches `minimum`."""
        now = self._state.now
        peers = self._replicas.peers
        candidates = [
            peer
            for peer in peers
            if peer.donor_backoff_until is None or now >= peer.donor_backoff_until
        ]
        ends = {
            peer.index: end for peer in candidates if (end := available_log_end(peer)) is not None
        }
        eligible = [
            index
            for index, end in ends.items()
            if end.last_id >= minimum.last_id and end >= minimum
        ]
        return peers[max(eligible, key=ends.__getitem__)] if eligible else None

    def start(self, donor: Peer, out: list[Effect]) -> None:
        """Request the batches that follow this log's durable head."""
        assert donor.link is not None, f"the donor {donor.url} is not connected"
        self.donor = donor
        self._link = donor.link
        self._progress_at = self._state.now
        local_head = self._start_head = self._state.durable_head
        self._buffer.restart(local_head)
        text = (
            f"{donor.url} holds entries after {local_head.last_id} that this master lost; "
            "fetching them from that node"
        )
        out += [LogMessage(LogLevel.WARNING, text), Send(donor.link, Fetch(local_head, None))]

    def is_fetching_from(self, peer: Peer) -> bool:
        return peer is self.donor and self._link is not None and peer.link == self._link

    def handle_bytes_received(self, event: BytesReceived) -> None:
        if event.link == self._link and event.size > FETCH_PROGRESS_THRESHOLD_BYTES:
            self._progress_at = self._state.now

    def handle_response(self, donor: Peer, message: Batches | FetchEnd, out: list[Effect]) -> None:
        """Handle part of the donor's response. The caller must call `persist` afterwards."""
        last_head = self._buffer.last_received_head
        now = self._state.now
        if isinstance(message, Batches):
            self._progress_at = now
            if message.epoch <= self._replicas.epoch and message.after == last_head:
                self._buffer.add(message, now=now, delay=Tick(0))
                return
            reason = f"batches do not continue the log after {last_head}"
            self._replicas.close_link(donor, reason, out)
        elif not message.is_found:
            self._replicas.close_link(donor, f"the secondary no longer holds {last_head}", out)
        elif last_head != self._start_head:
            self._link = None  # the response is complete
            return
        self._abandon(donor)

    def persist(self, out: list[Effect]) -> bool:
        """Persist the fetched batches. Return whether the fetch has ended and all are durable."""
        donor = self.donor
        buffer = self._buffer
        state = self._state
        if donor is None:
            return False
        if not state.is_persisting:
            buffer.maybe_persist(state.now, out)
            state.is_persisting = buffer.is_persisting
        if self.is_fetching_from(donor) and state.now - self._progress_at >= FETCH_TIMEOUT:
            text = f"{donor.url} did not send the requested entries in time"
            out.append(LogMessage(LogLevel.WARNING, text))
            self._abandon(donor)
        return not (self.is_fetching_from(donor) or buffer.is_persisting or buffer.ready)

    def handle_persisted(self, head: Head) -> None:
        self._buffer.handle_persisted()
        self._state.is_persisting = False
        self._state.written_head = self._state.durable_head = head

    def handle_persist_refused(self) -> None:
        self._buffer.handle_persist_refused(self._state.now, is_same_stream=True)

    def _abandon(self, donor: Peer) -> None:
        """End a failed fetch, and do not fetch from that follower again for `DONOR_BACKOFF`."""
        donor.donor_backoff_until = Tick(self._state.now + DONOR_BACKOFF)
        self._link = None


# --- what a follower can supply -----------------------------------------------------------------


def available_log_end(peer: Peer) -> Position | None:
    """Return where a follower's intact log ends; None until it has been compared with this log."""
    if peer.state is LinkState.AHEAD and peer.report is not None:
        head = peer.report.head
    elif peer.state is LinkState.STREAMING and peer.match_head is not None:
        head = peer.match_head
    else:
        return None
    intact_id = head.last_id if peer.damaged_from is None else peer.damaged_from - 1
    return Position(head.epoch, EntryId(min(head.last_id, intact_id)))


def last_available_id(peer: Peer) -> EntryId:
    """Return the last id that a follower could supply."""
    end = available_log_end(peer)
    return NO_ENTRY if end is None else end.last_id


def last_id_to_recover(peer: Peer, local_head: Head, *, has_lost_tail: bool) -> EntryId:
    """Return the last id on a follower that the leader must recover before serving, or 0."""
    report = peer.report
    if peer.state is LinkState.REPAIRING and report is not None and report.log_end is not None:
        # If the leader can repair the follower's corrupt range, the follower's entries after that
        # range become readable, and the leader must recover them too. Behind a read error, which
        # may pass, the follower may also hold entries that the leader lost.
        damage = report.damage[0]
        may_hold_lost_entries = has_lost_tail and damage.is_read_error
        if damage.last_id and (damage.last_id <= local_head.last_id or may_hold_lost_entries):
            return report.log_end.last_id
        return NO_ENTRY
    return last_available_id(peer) if has_lost_tail and peer.state is LinkState.AHEAD else NO_ENTRY
