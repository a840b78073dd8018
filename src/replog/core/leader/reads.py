"""The leader's reads: the read index, and the leader checks that confirm it (Raft, section 6.4).

See rules R7 and R11 in docs/internals/protocol.md.
"""

from __future__ import annotations

from dataclasses import dataclass

from msgspec import structs

from replog.core.effects import AnswerRead, Effect, Send
from replog.core.events import LinkId, ReadRequested, RequestId
from replog.core.follower.reads import FreshRead, FreshReads
from replog.core.leader.progress import LinkState, Peer
from replog.core.leader.replication import Replicator
from replog.core.leader.view import LeaderView
from replog.core.messages import NO_TICK, Heartbeat, LeaderCheck, LeaderCheckAck, ReadIndexResponse
from replog.core.state import RaftState
from replog.core.types import EntryId, NodeId, Tick, earliest_deadline, ticks
from replog.core.write_concern import majority

NO_LAG = Tick(0)
UNLIMITED_LAG = ticks(1e9)


@dataclass(frozen=True, slots=True)
class LeaderCheckRound:
    """One round of asking the followers to confirm this node's leadership (Raft, section 6.4).

    Attributes:
        committed_id: the commit index when the round began, which is the read index.
        follower_ticks: each follower's last heartbeat tick when the round began. They are kept per
            link, because a restarted process counts ticks from zero.
    """

    round_number: int
    started_at: Tick
    committed_id: EntryId
    follower_ticks: dict[LinkId, Tick]


class LeaderReads:
    """Serves the reads of one leader, and the read index requests of its followers.

    Attributes:
        confirmed_at: the start of the last leader check that a majority confirmed.
        confirmed_round: the number of that check; 0 before the first.
    """

    def __init__(self, state: RaftState, replicas: Replicator, leader: LeaderView) -> None:
        self._state = state
        self._replicas = replicas
        self._leader = leader
        self.confirmed_at = self._next_round_at = state.now
        self._deferred_reads: dict[RequestId, tuple[ReadRequested, Tick | None]] = {}
        """The reads that wait for the epoch's first commit, each with its deadline."""
        self._reads = FreshReads()
        self._leader_check: LeaderCheckRound | None = None
        self._round_number = self.confirmed_round = 0
        self._follower_ticks: dict[LinkId, Tick] = {}
        self._confirmed_rounds: dict[NodeId, int] = {}
        self._read_indexes_by_round: dict[int, list[tuple[LinkId, int]]] = {}
        self._deferred_read_indexes: list[tuple[LinkId, int]] = []
        """Read index requests that arrived before the epoch's first commit."""
        self._needs_next_round = False

    def handle_read(self, event: ReadRequested, out: list[Effect]) -> None:
        """Serve a read. For a linearizable or `max_lag` read, confirm the leadership if needed.

        Safety: reads wait for the epoch's first commit. Before it, the commit index may lack
        entries that the previous leader acknowledged (Raft, section 6.4).
        """
        if not self._leader.knows_commit_index:
            timeout = event.timeout if event.has_requirements else None
            self._deferred_reads[event.request] = event, earliest_deadline(self._state.now, timeout)
            return
        needs_leader_check = event.is_linearizable
        if event.max_lag is not None:
            needs_leader_check |= (
                not self._leader.has_other_voters
                or self._state.now - self.confirmed_at > event.max_lag
            )
        is_fresh_enough = not needs_leader_check or self._leader.is_authoritative
        if not is_fresh_enough or (
            event.min_id <= self._state.visible_id and not needs_leader_check
        ):
            self._respond_to_read(event.request, out, is_fresh_enough=is_fresh_enough)
            return
        round_number = (
            self.start_leader_check(out)
            if needs_leader_check and self._leader.has_other_voters
            else None
        )
        deadline = earliest_deadline(self._state.now, event.timeout)
        max_lag = (
            (UNLIMITED_LAG if event.max_lag is None else event.max_lag)
            if needs_leader_check
            else None
        )
        read = FreshRead(event.request, event.min_id, event.min_id, round_number, deadline, max_lag)
        self._reads.add(read)
        self.release_reads(out)
        if self._leader.is_stopping:
            self.fail_waiting_reads(out)
        elif round_number is None:
            self.expire_reads(out)

    def handle_read_index(self, link: LinkId, number: int, out: list[Effect]) -> None:
        """Send a follower the read index once the leadership is confirmed (Raft, section 6.4)."""
        if not self._leader.knows_commit_index:
            self._deferred_read_indexes.append((link, number))
        elif self._leader.has_other_voters:
            self._read_indexes_by_round.setdefault(self.start_leader_check(out), []).append(
                (link, number)
            )
        else:
            committed_id = self._state.visible_id if self._leader.is_authoritative else None
            out.append(Send(link, ReadIndexResponse(self._leader.epoch, number, committed_id)))

    def _respond_to_read(
        self, request: RequestId, out: list[Effect], *, is_fresh_enough: bool = True
    ) -> None:
        state = self._state
        has_leader = True
        lag: Tick | None = (
            Tick(state.now - self.confirmed_at) if self._leader.has_other_voters else NO_LAG
        )
        if self._leader.gate is not None:
            # During a forced promotion (`--take-over`) the commit index may be stale, so the
            # response tells the client that there is no master yet.
            is_authoritative = self._leader.is_authoritative
            has_leader = state.can_commit_alone and (
                is_authoritative or not self._leader.deposed_refusal()
            )
            lag = NO_LAG if is_authoritative else None
        out.append(AnswerRead(request, state.visible_id, has_leader, is_fresh_enough, lag))

    def release_reads(self, out: list[Effect]) -> None:
        """Respond to the reads and read index requests that no longer have to wait."""
        is_any_deferred = self._deferred_reads or self._deferred_read_indexes
        if is_any_deferred and self._leader.knows_commit_index:
            for event in self.take_deferred_reads():
                self.handle_read(event, out)
            requests = self._deferred_read_indexes
            self._deferred_read_indexes = []
            for link, number in requests:
                self.handle_read_index(link, number, out)
        if self._reads.waiting:
            for read in self._reads.pop_visible(self._state.visible_id):
                lag = (
                    self._state.now - self.confirmed_at if self._leader.has_other_voters else NO_LAG
                )
                if (
                    read.max_lag is not None
                    and lag > read.max_lag
                    and self._leader.is_authoritative
                ):
                    # A round that takes longer than `max_lag` is stale when it ends, so stop then.
                    lag_deadline = Tick(self._state.now + read.max_lag)
                    read.deadline = min(read.deadline or lag_deadline, lag_deadline)
                    read.read_index_round = self.start_leader_check(out)
                    self._reads.add(read)
                else:
                    is_fresh_enough = read.max_lag is None or self._leader.is_authoritative
                    self._respond_to_read(read.request, out, is_fresh_enough=is_fresh_enough)

    def take_deferred_reads(self) -> list[ReadRequested]:
        """Remove the deferred reads, and return them with what remains of their timeouts."""
        reads = self._deferred_reads
        self._deferred_reads = {}
        now = self._state.now
        return [
            read
            if deadline is None
            else structs.replace(read, timeout=Tick(max(deadline - now, 0)))
            for read, deadline in reads.values()
        ]

    def expire_reads(self, out: list[Effect]) -> None:
        """Fail the reads whose deadline has passed."""
        for request, (_, deadline) in list(self._deferred_reads.items()):
            if deadline is not None and deadline <= self._state.now:
                del self._deferred_reads[request]
                visible_id = self._state.visible_id
                out.append(AnswerRead(request, visible_id, has_leader=True, is_fresh_enough=False))
        for request in self._reads.pop_expired(self._state.now):
            self._respond_to_read(request, out, is_fresh_enough=False)

    def fail_waiting_reads(self, out: list[Effect]) -> None:
        """Fail all waiting reads."""
        for request in self._reads.pop_all():
            self._respond_to_read(request, out, is_fresh_enough=False)

    def abandon(self, request: RequestId) -> None:
        """Forget a read whose client disconnected."""
        self._reads.abandon(request)
        self._deferred_reads.pop(request, None)

    # --- leader checks --------------------------------------------------------------------

    def start_leader_check(self, out: list[Effect]) -> int:
        """Start or schedule a round that confirms the leadership, and return its number.

        Safety: a read never uses the round in flight. Its confirmations may predate the read, and a
        new leader may have committed entries in between.
        """
        if self._leader_check is not None:
            self._needs_next_round = True
            return self._round_number + 1
        self._round_number += 1
        self._needs_next_round = False
        state = self._state
        self._next_round_at = Tick(state.now + state.timeouts.heartbeat_interval)
        self._leader_check = LeaderCheckRound(
            self._round_number, state.now, state.committed_id, dict(self._follower_ticks)
        )
        for peer in self._replicas.peers:
            self.send_leader_check(peer, out)
        return self._round_number

    def send_leader_check(self, peer: Peer, out: list[Effect]) -> None:
        is_welcomed = peer.state is not LinkState.HANDSHAKING
        if self._leader_check is not None and peer.link is not None and is_welcomed:
            out.append(Send(peer.link, LeaderCheck(self._leader.epoch, self._round_number)))

    def handle_leader_check_ack(self, peer: Peer, ack: LeaderCheckAck, out: list[Effect]) -> None:
        """Count a confirmation of the leadership."""
        if peer.node_id is None or self._leader.members is None:
            return
        self._confirmed_rounds[peer.node_id] = ack.round_number
        self._maybe_finish_leader_check(out)

    def _maybe_finish_leader_check(self, out: list[Effect]) -> None:
        """Complete the round in flight once a majority of the current voters has confirmed it."""
        check = self._leader_check
        voters = self._leader.voters
        if check is None:
            return
        count = sum(voter == self._state.node_id for voter in voters)
        count += sum(self._confirmed_rounds.get(voter) == self._round_number for voter in voters)
        if count < majority(len(voters)):
            return
        self._leader_check = None
        self.confirmed_at = check.started_at
        self.confirmed_round = check.round_number
        for other in self._replicas.peers:
            if other.link is not None:
                other.heartbeat_tick = check.follower_ticks.get(other.link, NO_TICK)
        self._reads.apply_read_index(check.round_number, check.committed_id)
        for link, number in self._read_indexes_by_round.pop(check.round_number, ()):
            out.append(
                Send(link, ReadIndexResponse(self._leader.epoch, number, check.committed_id))
            )
        self.release_reads(out)
        if self._needs_next_round:
            self.start_leader_check(out)

    def handle_heartbeat(self, peer: Peer, message: Heartbeat) -> None:
        """Record a follower's tick, which is echoed once the leadership has been confirmed."""
        if not self._leader.has_other_voters:
            peer.heartbeat_tick = message.follower_tick
        elif peer.link is not None:
            self._follower_ticks[peer.link] = message.follower_tick

    def handle_link_closed(self, link: LinkId) -> None:
        self._follower_ticks.pop(link, None)

    def maybe_start_leader_check(self, out: list[Effect]) -> None:
        """Start the periodic round, if it is due."""
        # A removal can turn the confirmations so far into a majority, and no more may arrive.
        self._maybe_finish_leader_check(out)
        is_due = self._leader_check is None and self._state.now >= self._next_round_at
        if is_due and self._leader.has_other_voters:
            self.start_leader_check(out)
