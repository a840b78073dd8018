"""An append from request to response: validation, deduplication, conditions and batching."""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto

from replog.core.append.acks import AckTracker
from replog.core.append.batcher import (
    Batcher,
)
from replog.core.append.deduplication import KeyWindow, first_found
from replog.core.append.leader_view import LeaderView
from replog.core.append.refusals import (
    moved_on,
    reused,
    too_late,
    trimmed,
    unknown_id,
    unread,
    unserved,
)
from replog.core.append.request import Append
from replog.core.consumers import NO_CHANGES
from replog.core.effects import (
    AnswerAppend,
    ConfirmKeys,
    Effect,
    FindTopic,
    InDoubtReason,
    LoadKeys,
    Persist,
    RefusalReason,
    Refused,
)
from replog.core.events import (
    AcksAwaited,
    AppendRequested,
    KeysConfirmed,
    KeysLoaded,
    RequestId,
    TopicFound,
)
from replog.core.replication import Replicator
from replog.core.state import RaftState
from replog.core.types import EntryId, Tick, earliest_deadline, ticks
from replog.core.write_concern import WriteConcern, copies_needed

LATE_AFTER = ticks(0.7)
"""The grace period after its timeout for an append that is not durable here yet.

It is shorter than the time that a forwarding node waits for the response.
"""
STOP_DISK_WAIT = ticks(0.15)
"""How long a stopping leader waits for its disk before it responds for the running batch.

The HTTP server closes the clients' connections after 0.3 s.
"""
LATE_CHECK_INTERVAL = ticks(0.1)
"""How often the appends are checked against `LATE_AFTER`."""

_READABLE = frozenset({RefusalReason.NO_QUORUM, RefusalReason.DISK_FULL})
"""Refusal reasons under which the leader can still look up idempotency keys in its log."""


def _refusal_before_lookup(blocked: Refused | None, keys: tuple[str | None, ...]) -> Refused | None:
    """Return the refusal to give without looking up the append's keys, if any.

    A leader that is only unable to write still recognises retries of stored appends.
    """
    may_be_stored = keys and blocked is not None and blocked.reason in _READABLE
    return None if may_be_stored else blocked


class AppendLookup(Enum):
    """A lookup in the log that an append must wait for before it can join a batch."""

    ALL_KEYS = auto()
    """Loading the key window. The append's own keys are not marked as in flight yet."""
    OWN_KEYS = auto()
    """Checking whether this append is already stored."""
    END_OF_TOPIC = auto()


class AppendPipeline:
    """Handles one leader's appends from arrival to response.

    Attributes:
        answers: the appends that wait for their write concern.
    """

    def __init__(
        self,
        state: RaftState,
        replicas: Replicator,
        leader: LeaderView,
        *,
        default_concern: WriteConcern,
        window: KeyWindow,
    ) -> None:
        self._state = state
        self._replicas = replicas
        self._leader = leader
        self._default_concern = default_concern
        self._batches = Batcher()
        self.answers = AckTracker(state, replicas, leader)
        self._window = window
        self._next_late_check = state.now
        self._stops_at: Tick | None = None
        self._lookups: dict[AppendLookup, dict[RequestId, Append]] = {
            one: {} for one in AppendLookup
        }
        """The appends that wait for each kind of lookup. They do not block other appends."""
        self._held_refusals: list[tuple[EntryId, AnswerAppend]] = []
        """Refusals that are held back until the entry that they name is committed."""

    # --- arrival ------------------------------------------------------------------------

    def requested(self, appends: Iterable[AppendRequested], out: list[Effect]) -> None:
        """Queue appends that arrived together, or refuse them without storing (R10, R11)."""
        blocked, now, queue = self._leader.blocked(), self._state.now, self._batches.queue
        for asked in appends:
            copies = self.copies_of(asked.concern)
            if copies is None or blocked is not None:
                copies = self._copies(asked, _refusal_before_lookup(blocked, asked.keys), out)
                if copies is None:
                    continue
            timeout = asked.timeout
            append = Append(
                asked, copies, None if timeout is None else earliest_deadline(now, timeout)
            )
            if asked.keys:
                self._admit_keyed(append, out)
            elif asked.expect is None:  # the common case
                queue[asked.request] = append
            else:
                self._queue(append, out)

    def _queue(self, append: Append, out: list[Effect]) -> None:
        """Queue an append for a batch, after looking up the ends of the topics that it expects."""
        ends = self._batches.ends
        unknown = [topic for topic in append.conditions if ends.of(topic) is None]
        if not unknown:
            self._batches.queue[append.asked.request] = append
            return
        self._lookups[AppendLookup.END_OF_TOPIC][append.asked.request] = append
        last_id, number = self._state.durable.last_id, self._window.number
        out += [FindTopic(topic, last_id, number) for topic in unknown if ends.ask(topic)]

    def topic_found(self, event: TopicFound, out: list[Effect]) -> None:
        """Queue or refuse the appends that waited for this topic's last id."""
        if event.number != self._window.number:
            return  # The result predates an adoption.
        self._batches.ends.found(event.topic, event.last_id)
        asking = self._lookups[AppendLookup.END_OF_TOPIC]
        for append in [one for one in asking.values() if event.topic in one.conditions]:
            if event.last_id is not None and self._batches.ends.is_asking(append.conditions):
                continue
            request = append.asked.request
            del asking[request]
            if event.last_id is not None:
                self._batches.queue[request] = append
                continue
            refused = self._leader.blocked() or Refused(RefusalReason.NOT_READY, event.problem)
            out.append(AnswerAppend(request, refused))
            self._end_keys(append, out)

    def acks_awaited(self, event: AcksAwaited, out: list[Effect]) -> None:
        """Make a client wait until a stored entry meets its write concern."""
        refused = self._leader.deposed()  # the new leader's log is unknown here
        missing_id = self._state.repair.missing_id
        if refused is None and not missing_id < event.id <= self._state.good_id:
            is_serving = self._leader.is_serving
            good_id, damage = self._state.good_id, self._state.damage
            refused = unknown_id(event.id, good_id, damage, is_serving=is_serving)
        copies = self._copies(event, refused, out)
        if copies is not None:
            asked = AppendRequested(event.request, (), event.concern, event.timeout)
            deadline = earliest_deadline(self._state.now, event.timeout)
            self.answers.wait(Append(asked, copies, deadline, event.id, event.id), out)

    def copies_of(self, concern: WriteConcern | None) -> int | None:
        """Return how many nodes a write concern requires, or None if it cannot be met."""
        concern = self._default_concern if concern is None else concern
        voters = None if self._leader.members is None else len(self._leader.voters)
        return copies_needed(concern, nodes=self._leader.nodes, voters=voters)

    def _copies(
        self, asked: AppendRequested | AcksAwaited, refused: Refused | None, out: list[Effect]
    ) -> int | None:
        """Return how many nodes the request requires, or refuse it and return None."""
        copies = self.copies_of(asked.concern)
        if copies is None:
            nodes = self._leader.nodes
            there = "there is 1 node: give 1"
            if nodes > 1:
                there = f"there are {nodes} nodes: give 1 to {nodes}"
            detail = f'w is {asked.concern}, but {there}, "majority" or "all".'
            refused = Refused(RefusalReason.BAD_WRITE_CONCERN, detail)
        if refused is not None:
            out.append(AnswerAppend(asked.request, refused))
            return None
        return copies

    def abandon(self, request: RequestId, out: list[Effect]) -> None:
        """Handle a client's disconnect. Its append is dropped unless it already has ids."""
        if self._lookups[AppendLookup.ALL_KEYS].pop(request, None) is not None:
            return
        dropped = (
            self._batches.abandon(request)
            or self._lookups[AppendLookup.OWN_KEYS].pop(request, None)
            or self._lookups[AppendLookup.END_OF_TOPIC].pop(request, None)
        )
        if dropped is not None:
            self._end_keys(dropped, out)
        elif not self.answers.abandon(request):
            self._window.abandon(request)

    # --- idempotency keys ---------------------------------------------------------------

    def _admit_keyed(self, append: Append, out: list[Effect]) -> None:
        """Queue an append with keys, unless one of them is in flight or may be stored."""
        window, asked = self._window, append.asked
        if not window.is_loaded:
            self._lookups[AppendLookup.ALL_KEYS][asked.request] = append
            self._maybe_load(out)
            return
        if window.begin_new(asked.keys):
            self._queue(append, out)
            return
        holder = window.holder_of(asked.keys)
        if holder is not None:
            window.hold(holder, append)
            return
        window.begin(asked.keys)
        candidates = window.candidates(asked.keys, last_id=self._state.durable.last_id)
        if candidates is None:
            self._queue(append, out)
            return
        self._lookups[AppendLookup.OWN_KEYS][asked.request] = append
        fields = asked.messages, asked.keys, candidates, window.number, asked.topics
        out.append(ConfirmKeys(asked.request, *fields))

    def _answer_or_load(self, out: list[Effect]) -> None:
        """Load the key window, or refuse its waiters if that would have to wait for a repair."""
        refused = self._leader.blocked()
        is_readable = refused is None or refused.reason in _READABLE
        if refused is not None and is_readable and not self._leader.is_serving:
            self._refuse_unloaded(unserved(refused), out)
        elif refused is None or is_readable or self._window.is_loading:
            self._maybe_load(out)
        else:
            self._refuse_unloaded(refused, out)

    def _refuse_unloaded(self, refused: Refused, out: list[Effect]) -> None:
        out += [AnswerAppend(one, refused) for one in self._take_lookups(AppendLookup.ALL_KEYS)]

    def _take_lookups(self, lookup: AppendLookup) -> dict[RequestId, Append]:
        taken, self._lookups[lookup] = self._lookups[lookup], {}
        return taken

    def _maybe_load(self, out: list[Effect]) -> None:
        """Load the key window on first use, so that startup does not wait for it."""
        window, is_needed = self._window, bool(self._lookups[AppendLookup.ALL_KEYS])
        if not is_needed or window.is_loading or not self._leader.is_serving:
            return
        assert not self._state.damage, "who needs the keys is refused while damage hides some"
        last_id = self._state.durable.last_id
        window.is_loading = True
        out.append(LoadKeys(window.first_id(last_id), last_id, window.number))

    def keys_loaded(self, event: KeysLoaded, out: list[Effect]) -> None:
        """Fill the key window and resume the appends that waited for it."""
        if event.number != self._window.number:
            return  # The result predates an adoption.
        if event.keys is None:
            self._window.is_loading = False  # retried unless the log is still damaged (R13)
            if event.problem:
                self._refuse_unloaded(unread(event.problem), out)
            return
        self._window.load(event.keys)
        for append in self._take_lookups(AppendLookup.ALL_KEYS).values():
            self._retry_keyed(append, out)

    def keys_confirmed(self, event: KeysConfirmed, out: list[Effect]) -> None:
        """Replay, refuse or queue an append, depending on what is stored under its keys."""
        if event.number != self._window.number:
            return  # The result predates an adoption.
        append = self._lookups[AppendLookup.OWN_KEYS].pop(event.request, None)
        if append is None:
            return  # The client disconnected.
        found = event.found
        if found is None:
            refused = self._leader.blocked() or unread(event.problem)
            out.append(AnswerAppend(event.request, refused))
        elif not any(found):
            self._queue(append, out)  # It was a hash collision.
            return
        elif event.is_same:
            index, known = next((at, known) for at, known in enumerate(found) if known)
            first_id = EntryId(known - index)
            append.replays(first_id, EntryId(first_id + len(found) - 1))
            self.answers.wait(append, out)
            self._end_stored(append, out)
            return
        else:
            known = first_found(found)
            self._refuse_once_committed(known, event.request, reused(known, append), out)
        self._end_keys(append, out)

    def _end_keys(self, append: Append, out: list[Effect]) -> None:
        """Release an append's keys, and retry the appends that waited for them."""
        for held in self._window.end(append.asked.keys):
            self._retry_keyed(held, out)

    def _end_stored(self, append: Append, out: list[Effect]) -> None:
        """Release a stored append's keys, and resolve its duplicates without reading the log."""
        for held in self._window.end(append.asked.keys):
            if held.is_same(append):
                self.answers.wait(held.replays(append.first_id, append.last_id), out)
            elif held.asked.keys == append.asked.keys:
                refused = reused(append.first_id, held)
                self._refuse_once_committed(append.first_id, held.asked.request, refused, out)
            else:
                self._retry_keyed(held, out)

    def _retry_keyed(self, append: Append, out: list[Effect]) -> None:
        refused = _refusal_before_lookup(self._leader.blocked(), append.asked.keys)
        if refused is None:
            self._admit_keyed(append, out)
        else:
            out.append(AnswerAppend(append.asked.request, refused))

    def _refuse_once_committed(
        self, entry_id: EntryId, request: RequestId, refused: Refused, out: list[Effect]
    ) -> None:
        """Refuse an append because of an entry, but only once that entry is committed."""
        self._held_refusals.append((entry_id, AnswerAppend(request, refused)))
        self.send_held_refusals(out)

    def send_held_refusals(self, out: list[Effect]) -> None:
        """Send the held refusals whose entries are now committed."""
        if self._held_refusals:
            committed_id = self._state.committed_id
            out += [answer for entry_id, answer in self._held_refusals if entry_id <= committed_id]
            self._held_refusals = [
                cited for cited in self._held_refusals if cited[0] > committed_id
            ]

    # --- batches ------------------------------------------------------------------------

    @property
    def has_work(self) -> bool:
        """Whether `persist_next` has work now. During a write, ticks handle the queue."""
        return not self._state.is_persisting or bool(self._lookups[AppendLookup.ALL_KEYS])

    def persist_next(self, out: list[Effect]) -> None:
        """Form and persist a batch from the queue, unless one is already being persisted (R7)."""
        state, batches = self._state, self._batches
        if self._lookups[AppendLookup.ALL_KEYS]:
            self._answer_or_load(out)
        if not batches.queue:
            return
        refused = self._leader.blocked()
        if refused is not None:
            for append in batches.take_queue():
                out.append(AnswerAppend(append.asked.request, refused))
                self._end_keys(append, out)
            return
        if state.is_persisting or not self._leader.is_serving:
            return
        if next(iter(batches.queue.values())).asked.expect is not None:
            self._refuse_unmet(out)
            if not batches.queue:
                return
        state.is_persisting = True
        if not state.has_first_batch:
            state.has_first_batch = True
            self._replicas.reconsider(out)
        first_id = EntryId(state.durable.last_id + 1)
        messages, offsets = batches.form(first_id, self._start_id), self._leader.offsets
        persist = Persist(
            first_id,
            messages,
            self._leader.epoch,
            state.committed_id,
            batches.keys,
            topics=batches.topics,
            authors=batches.authors,
            consumers=offsets.take(state.now, has_entries=True) if offsets.pending else NO_CHANGES,
        )
        out.append(persist)

    @property
    def _start_id(self) -> EntryId:
        """The first entry that the log still has."""
        return EntryId(max(self._state.retention.first_id, self._state.repair.missing_id + 1))

    def _refuse_unmet(self, out: list[Effect]) -> None:
        """Refuse the oldest appends while the log does not meet their conditions."""
        last_id, start_id = self._state.durable.last_id, self._start_id
        for append in self._batches.take_unmet(last_id, start_id):
            request = append.asked.request
            if (topic := append.trimmed_topic(start_id)) is not None:
                out.append(AnswerAppend(request, trimmed(append, topic, start_id)))
            elif (unmet := self._batches.unmet_topics(append, last_id)) is None:
                self._queue(append, out)
                continue
            else:
                cited_id = max(unmet.values(), default=last_id)
                self._refuse_once_committed(
                    cited_id, request, moved_on(append, unmet, last_id), out
                )
            self._end_keys(append, out)

    def late(self, out: list[Effect]) -> None:
        """Respond to the appends that are `LATE_AFTER` past their timeout and not durable (R10).

        An append without ids is refused, and one in the running batch is in doubt. The grace period
        lets a normal sync finish, so this only affects a hung disk or a leader that is not serving.
        """
        now = self._state.now
        if now < self._next_late_check:
            return
        self._next_late_check = Tick(now + LATE_CHECK_INTERVAL)
        is_serving, by = self._leader.is_serving, Tick(now - LATE_AFTER)
        waiting = (  # duplicates first, or they would replace the append that they wait for
            *self._window.held(),
            *(append for asking in self._lookups.values() for append in asking.values()),
            *self._batches.queue.values(),
        )
        for append in waiting:
            if append.is_late(by):
                request, is_keyed = append.asked.request, bool(append.asked.keys)
                self.abandon(request, out)
                out.append(
                    AnswerAppend(request, too_late(is_serving=is_serving, is_keyed=is_keyed))
                )
        for append in self._batches.running.values():
            if append.is_late(by) and not append.is_gone:
                append.is_gone = True
                self.answers.pending(append, out, undurable=InDoubtReason.DISK_HANGS)
        if self._stops_at is not None and now >= self._stops_at:
            self.failed(out, InDoubtReason.DISK_HANGS)

    @property
    def is_idle(self) -> bool:
        """Whether no append waits for anything."""
        has_unstored = self._batches.queue or any(self._lookups.values())
        return not has_unstored and self.answers.is_idle

    @property
    def will_persist(self) -> bool:
        """Whether a queued append can be stored, so that another batch follows at once."""
        if not self._batches.queue or self._leader.blocked() is not None:
            return False
        last_id, suits = self._state.durable.last_id, self._batches.suits
        return any(suits(append, last_id) for append in self._batches.queue.values())

    def adopted(self, out: list[Effect]) -> None:
        """Reset the key and topic caches after an adoption, and recheck waiting appends (R8)."""
        self._window.forget()
        self._batches.ends.forget()
        self._batches.queue.update(self._take_lookups(AppendLookup.END_OF_TOPIC))
        looked_up = [
            *self._batches.take_keyed(),
            *self._take_lookups(AppendLookup.OWN_KEYS).values(),
        ]
        self._lookups[AppendLookup.ALL_KEYS].update((one.asked.request, one) for one in looked_up)
        for append in looked_up:
            self._end_keys(append, out)

    def persisted(self, out: list[Effect]) -> None:
        """Hand the appends of the batch that became durable to the `AckTracker`."""
        batches, window = self._batches, self._window
        running: list[Append] = batches.take_running()
        if not running:
            return  # an empty batch
        keyed: list[Append] = []
        if batches.topics:
            batches.ends.stored(batches.topics)
        if batches.keys:
            window.stored(batches.keys, last_id=self._state.durable.last_id)
            if window.has_held:
                keyed = [append for append in running if append.asked.keys]
            else:
                window.end([key for _, key in batches.keys])
        for append in running:
            if not append.is_gone:
                self.answers.add(append)
        for append in keyed:
            self._end_stored(append, out)

    def refused(self, refused: Refused, out: list[Effect]) -> None:
        """Refuse the appends of the running batch, which is certainly not stored."""
        running = self._batches.take_running()
        out += [AnswerAppend(one.asked.request, refused) for one in running if not one.is_gone]
        for append in running:
            self._end_keys(append, out)

    def failed(self, out: list[Effect], why: InDoubtReason = InDoubtReason.DISK_FAILED) -> None:
        """Report the running batch's appends as in doubt, with their ids.

        Waiting retries of those appends get the same response, because they may be stored too.
        """
        running = self._batches.take_running()
        for append in running:
            if not append.is_gone:
                self.answers.pending(append, out, undurable=why)
        for append in running:
            for held in self._window.end(append.asked.keys):
                if held.is_same(append):
                    held.replays(append.first_id, append.last_id)
                    self.answers.pending(held, out, undurable=why)
                else:
                    self._lookups[AppendLookup.ALL_KEYS][held.asked.request] = held

    # --- shutdown -----------------------------------------------------------------------

    def stop(self, out: list[Effect]) -> None:
        """Respond to all waiting appends: `Pending` if they are stored, otherwise `Refused`.

        The running batch, and retries that wait for its keys, get `STOP_DISK_WAIT` to finish.
        """
        self._stops_at = Tick(self._state.now + STOP_DISK_WAIT)
        self.persist_next(out)
        self.answers.all_pending(out)
        refused = self._leader.blocked()
        assert refused is not None, "only a stopping master is stopped"
        out += [AnswerAppend(answer.request, refused) for _, answer in self._held_refusals]
        self._held_refusals.clear()
        self._refuse_unloaded(refused, out)
        for lookup in (AppendLookup.OWN_KEYS, AppendLookup.END_OF_TOPIC):
            for request, append in self._take_lookups(lookup).items():
                out.append(AnswerAppend(request, refused))
                self._end_keys(append, out)
