"""Nodes with elected masters that use real logs on simulated disks.

PURE.

The nodes mirror `replog.node`. The cluster, its clients and its checks come from
`tests.core.harness.raft_world`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from random import Random

from replog.core import effects, events
from replog.core.config import RaftConfig, StoredState
from replog.core.errors import DamagedLogError, EntriesTrimmedError, ReplogError
from replog.core.messages import Batches, Damage, FetchEnd, ProbeResponse
from replog.core.raft import Raft
from replog.core.types import GENESIS, EntryId, Epoch, Head, Incarnation, LogId, NodeId, Tick
from replog.node.bootstrap import initial_visible_id
from replog.node.directory import DataDirectory, load_state, open_directory
from replog.node.links import BatchVerifier
from replog.node.status import Role
from replog.storage.batches import BadBatch, ChainDivergedError
from replog.storage.log import Log
from replog.storage.trailers import TrailerFields
from tests.core.harness.raft_node import Batch, Node
from tests.core.harness.raft_world import RaftWorld
from tests.simulator.disk import SimFilesystem
from tests.simulator.images import Directory
from tests.simulator.invariants import SEGMENTS
from tests.simulator.reader import scan
from tests.simulator.reader_threads import last_id_of_topic

DATA = "/data"
SEGMENT_BYTES = 900
FRAME_BYTES_MAX = 1000
"""The maximum size of a frame in bytes. It is small, so that a lagging node needs several."""


class StoredDisk:
    """A data directory that is inspected with the tests' independent reader.

    Attributes:
        lost_end: Whether the tail was truncated after the directory was last opened.
        is_corrupt: Whether a bit was flipped. If so, each start verifies the log, like the
            scrubber.
        trimmed_id: Always 0, because these logs are never trimmed.
    """

    trimmed_id = 0

    def __init__(self, filesystem: SimFilesystem) -> None:
        self.files = filesystem
        self.lost_end = self.is_corrupt = False

    @property
    def log(self) -> list[Batch]:
        """The log as a running process sees it."""
        files = self.files.cached_files(SEGMENTS)
        return [batch for batch, _, _ in _batches((name, file.cached) for name, file in files)]

    @property
    def durable(self) -> list[tuple[Batch, str, int]]:
        """The batches that survive a power loss, each with its file name and start offset."""
        files = self.files.durable_files(SEGMENTS)
        return [*_batches((name, file.durable) for name, file in files)]

    @property
    def head(self) -> Head:
        log = self.log
        return log[-1].head if log else GENESIS

    def entries(self) -> list[tuple[int, bytes, str | None]]:
        return [entry for batch in self.log for entry in batch.entries()]

    def holds(self, id_: int, text: bytes) -> bool:
        """Whether the entry is durable on this disk."""
        entries = (entry for batch, _, _ in self.durable for entry in batch.entries())
        return any((id_, text) == entry[:2] for entry in entries)

    @property
    def node_id(self) -> NodeId:
        state = load_state(self.files, DATA)
        return NodeId("") if state is None else state.node_id

    @property
    def has_lost_tail(self) -> bool:
        state = load_state(self.files, DATA)
        return self.lost_end or (state is not None and state.is_loss_unsettled)


def _batches(files: Iterable[tuple[str, bytearray]]) -> Iterator[tuple[Batch, str, int]]:
    after = GENESIS
    for name, data in files:
        start = 0
        for one in scan(bytes(data), prev=after.hash, last_id=after.last_id):
            head = Head(Epoch(one.epoch), EntryId(one.last_id), one.hash)
            texts = tuple(text[1:-1] for text in one.messages)
            batch = Batch(after, head, texts, dict(one.keys), None, dict(one.topics))
            yield batch, name, start
            after, start = head, one.stop


class StoredNode(Node):
    """A node with a data directory on a disk that may fail.

    Attributes:
        marked: The head of the log at the last update of the durable mark.
    """

    disk: StoredDisk

    def __init__(self, name: str, *, named: tuple[str, ...], dice: Random) -> None:
        super().__init__(name, bool(named), named, StoredDisk(SimFilesystem(dice)))
        self.directory: DataDirectory | None = None
        self.disks = 0
        self.marked = GENESIS
        self.time_ms = 1_800_000_000_000
        self.verifiers: dict[int, BatchVerifier] = {}
        self._reported_damage: tuple[Damage, ...] = ()
        self._reported_missing: Damage | None = None

    def new_core(self, draw, *, takes_over: bool) -> Raft:
        self.directory = open_directory(
            self.disk.files,
            DATA,
            role=Role.MASTER if self.begins else Role.SECONDARY,
            take_over=takes_over,
            has_failover=True,
            new_id=lambda: NodeId(f"{self.name}{self.disks}"),
            segment_bytes_max=SEGMENT_BYTES,
        )
        state, log = self.directory.state, self.directory.log
        if self.disk.is_corrupt:
            self._verify(log)
            self.disk.is_corrupt = bool(log.damage)
        self._reported_damage, self._reported_missing = log.damage, None
        self.disk.lost_end = False
        config = RaftConfig(
            incarnation=Incarnation(str(self.runs)),
            new_log_id=LogId(f"log-{self.name}-{self.runs}"),
            takes_over=takes_over,
            url=self.name,
            is_initial_leader=self.begins,
            seed_urls=self.named,
        )
        stored = StoredState(
            node_id=state.node_id,
            log_id=state.log_id,
            epoch=state.epoch,
            epoch_owner=state.epoch_owner,
            head=log.last_valid_head,
            committed_id=log.known_committed,
            visible_id=initial_visible_id(log),
            damage=log.damage,
            members=log.members,
            member_urls=state.members,
            max_membership_number=state.list_number,
            has_lost_tail=state.is_loss_unsettled,
            consumers=log.consumers.all,
        )
        return Raft(config, stored, now=Tick(0), uniform=draw)

    def _verify(self, log: Log) -> None:
        log.reverify([EntryId(one) for one in range(1, log.head.last_id + 1)])

    def end(self) -> None:
        super().end()
        self.directory = None
        self.verifiers.clear()
        self.disk.files.end_process()

    def step(self, event: events.Event) -> None:
        if isinstance(event, events.Received) and isinstance(event.message, Batches):
            verifier = self.verifiers.setdefault(event.link, BatchVerifier())
            try:
                verifier.verify_now(event.message, log_id=self.directory.state.log_id)
            except (BadBatch, ReplogError) as error:
                event = events.InvalidFrameReceived(event.link, str(error))
        super().step(event)

    def _do(self, effect: effects.Effect) -> None:
        match effect:
            case effects.StoreCommitId(committed):
                self.directory.log.store_commit_mark(committed)
            case effects.StoreTailLoss() | effects.StoreMemberUrls() | effects.Repair():
                self.jobs.append(effect)
            case effects.VerifySentBatches():
                self.read_jobs.append(effect)
            case _:
                super()._do(effect)

    # --- reading threads --------------------------------------------------------------------

    def look(self, effect: effects.Effect) -> list[effects.Send | events.Event]:
        try:
            found = self._read(effect)
        except DamagedLogError as error:
            found = self._handle_read_error(effect, error)
        return [*self._new_damage_events(), *found]

    def _new_damage_events(self) -> list[events.Event]:
        """Return events for the damage that was found since the previous call (R13)."""
        results: list[events.Event] = []
        log = self.directory.log
        if log.missing_range != self._reported_missing:
            self._reported_missing = log.missing_range
            results.append(events.LogStartChanged(log.missing_range))
        if log.damage is not self._reported_damage:
            self._reported_damage = log.damage
            results += [events.DamageFound(each) for each in log.damage]
        return results

    def _read(self, effect: effects.Effect) -> list[effects.Send | events.Event]:
        log = self.directory.log
        match effect:
            case effects.FindHeads(link, heads):
                return [events.HeadsFound(link, heads, log.contains_each(heads))]
            case effects.AnswerProbe(link, id_):
                below, above = log.batch_boundaries_around(id_)
                return [
                    effects.Send(
                        link, ProbeResponse(id_, below, above, log.earlier_heads_at_same_id(below))
                    )
                ]
            case effects.LoadKeys(first, last, number):
                return [events.KeysLoaded(log.keys.between(first, last), number)]
            case effects.CheckDuplicateKeys(request, messages, keys, candidates, number, topics):
                encoded = _as_json(messages)
                found = log.keys.confirm(
                    keys=keys, messages=encoded, candidates=candidates, topics=topics
                )
                return [events.DuplicateKeysChecked(request, *found, number)]
            case effects.FindTopicLastId(topic, last_id, number):
                return [
                    events.TopicLastIdFound(topic, last_id_of_topic(log, topic, last_id), number)
                ]
            case effects.VerifySentBatches():
                self._verify(log)
                return []
            case effects.AnswerFetch():
                return self._fetch(effect)
            case effects.SendBatches(link, after, through, _, epoch, committed):
                run = log.read_batches(after, through=through, size_max=FRAME_BYTES_MAX)
                if run is None:
                    assert log.damage, f"no batch follows {after}"
                    return [events.BatchesSent(link, after, 0, committed, after)]
                head, payload = run
                sent = events.BatchesSent(link, head, len(payload), committed, after)
                return [effects.Send(link, Batches(epoch, after, head, committed, payload)), sent]
        raise AssertionError(f"{effect} is not a read effect")

    def _fetch(self, effect: effects.AnswerFetch) -> list[effects.Send | events.Event]:
        log, link = self.directory.log, effect.link
        after = effect.after or log.start_of_segment(effect.through)
        if after is None or not log.contains(after):
            return [effects.Send(link, FetchEnd(after or GENESIS, is_found=False))]
        run = log.read_batches(after, through=effect.through, size_max=FRAME_BYTES_MAX)
        if run is None:
            return [effects.Send(link, FetchEnd(after, is_found=True))]
        head, payload = run
        sent = Batches(effect.epoch, after, head, effect.committed_id, payload)
        return [effects.Send(link, sent), effects.Send(link, FetchEnd(head, is_found=True))]

    def _handle_read_error(self, effect: effects.Effect, error: DamagedLogError) -> list:
        match effect:
            case effects.AnswerFetch(link, after) if isinstance(error, EntriesTrimmedError):
                return [effects.Send(link, FetchEnd(after or GENESIS, is_found=False))]
            case effects.SendBatches(link, after, _, _, _, committed):
                return [events.BatchesSent(link, after, 0, committed, after)]
            case effects.LoadKeys(_, _, number):
                return [events.KeysLoaded(None, number)]
            case effects.CheckDuplicateKeys(request, _, _, _, number, _):
                return [
                    events.DuplicateKeysChecked(
                        request, None, has_same_messages=False, generation=number
                    )
                ]
            case effects.FindTopicLastId(topic, _, number):
                return [events.TopicLastIdFound(topic, None, number)]
        self.out.append(effects.CloseLink(effect.link, f"the log cannot be read: {error}"))
        return []

    # --- the writing thread -----------------------------------------------------------------

    def work(self) -> list[Batch]:
        job, log = self.jobs[0], self.directory.log
        before, members = self.disk.log, log.members
        self.is_half_done = not self.is_half_done
        if self.is_half_done:
            self._begin(job)
            is_batch = isinstance(job, effects.Persist | effects.PersistBatches)
            results = [events.Written(log.head, 1)] if is_batch else []
        else:
            self.jobs.popleft()
            results = self._finish(job)
        if log.members != members:
            results.insert(0, events.MembersChanged(log.members))
        kept = {batch.head.hash for batch in self.disk.log}
        for event in [*self._new_damage_events(), *results]:
            self.step(event)
        return [batch for batch in before if batch.head.hash not in kept]

    def _begin(self, job: effects.Effect) -> None:
        directory, log = self.directory, self.directory.log
        match job:
            case effects.Persist():
                self.time_ms += 1
                log.append(
                    _as_json(job.messages),
                    epoch=job.epoch,
                    committed_id=job.committed_id,
                    time_ms=self.time_ms,
                    fields=TrailerFields(
                        keys=dict(job.keys), members=job.members, topics=job.topics
                    ),
                )
            case effects.PersistBatches(batches):
                log.append_batches(batches)
            case effects.TruncateLog(to):
                log.truncate(to)
            case effects.StoreEpoch():
                directory.store_epoch(job)
            case effects.StoreLogId(log_id):
                directory.update_state(log_id=LogId(log_id))
                log.set_log_id(LogId(log_id))
            case effects.StoreMemberUrls(urls):
                directory.update_state(members=urls)
            case effects.StoreTailLoss():
                directory.store_tail_loss(job)

    def _finish(self, job: effects.Effect) -> list[events.Event]:
        log = self.directory.log
        match job:
            case effects.Persist() | effects.PersistBatches():
                durable = log.sync()
                self.directory.persist_membership_version()
                return [events.Persisted(durable)]
            case effects.TruncateLog():
                self.directory.persist_membership_version()
                return [events.LogTruncated(log.head)]
            case effects.StoreEpoch(epoch):
                return [events.EpochStored(epoch)]
            case effects.Repair(damage, batches):
                return [self._repair(damage, b"".join(one.payload for one in batches))]
        return []

    def _repair(self, damage: Damage, payload: bytes) -> events.Event:
        log = self.directory.log
        reason, has_diverged = "the repaired data cannot be read either", False
        try:
            log.repair(damage, payload)
        except BadBatch as error:
            reason, has_diverged = str(error), isinstance(error, ChainDivergedError)
        if log.is_still_damaged(damage):
            return events.RepairFailed(damage, reason, has_diverged)
        return events.DamageRepaired(damage, log.head)

    def note_durable(self) -> None:
        """Update the durable mark, as a real node does about once a second."""
        if self.directory is not None and not self.is_half_done:
            self.directory.log.store_durable_mark()
            self.marked = self.directory.log.durable

    # --- faults -----------------------------------------------------------------------------

    def lose_power(self, dice: Random | None = None) -> None:
        self.disk.files.lose_power()

    def wipe(self) -> None:
        self.disks += 1
        self.marked = GENESIS
        self.disk.files.replace(Directory())

    def lose_end(self, batches: int) -> bool:
        """Truncate a file below the durable mark, because a loss above it is undetectable."""
        if (position := self._locate_marked_batch(batches)) is None:
            return False
        self.disk.files.lose_end(SEGMENTS, position[0], position[1] + 1)
        self.disk.lost_end = True
        return True

    def rot(self, batches: int) -> bool:
        """Flip a bit in one of the last batches, but not in the very last one."""
        if (position := self._locate_marked_batch(batches + 1)) is None:
            return False
        self.disk.files.flip_bit(f"{SEGMENTS}/{position[0]}", position[1] + 20, 0)
        self.disk.is_corrupt = True
        return True

    def _locate_marked_batch(self, batches: int) -> tuple[str, int] | None:
        """Return the file and offset of the nth batch back from the durable mark, or None."""
        durable = self.disk.durable
        heads = [batch.head for batch, _, _ in durable]
        count = heads.index(self.marked) + 1 if self.marked in heads else 0
        return durable[count - batches][1:] if count > batches else None


def _as_json(messages: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Encode a test client's message as JSON, which is how a log stores it."""
    return tuple(b'"%b"' % message for message in messages)


class StoredWorld(RaftWorld):
    """A cluster of `StoredNode` instances."""

    def new_node(self, name: str, *, named: tuple[str, ...]) -> Node:
        return StoredNode(name, named=named, dice=self.random)

    def _tick(self, node: Node) -> None:
        if self.random.random() < 0.1:
            node.note_durable()
        super()._tick(node)

    def black_out(self) -> None:
        """Cut the power on all nodes. The scenario decides separately which tails are lost."""
        for name in self.members():
            self.stop(name, power=True)

    def rot(self, name: str, batches: int) -> bool:
        """Corrupt a batch in the middle of a log while its node is down."""
        is_corrupt = self.nodes[name].rot(batches)
        if is_corrupt:
            self._forget(name)
        return is_corrupt
