"""Checks the guarantees after every step against the actual contents of every disk.

PURE.

The checker sees every batch, every durable image and every response. It shares no state with the
nodes and trusts none of them.

Once a part of the committed log is durable on a disk, it must stay durable there unless the disk is
wiped or corrupted. A response for write concern `w` names no nodes, so `w` distinct disks must hold
the append at that moment. The first rule then keeps it there.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from dataclasses import dataclass, field, replace
from operator import attrgetter

from replog.core.effects import AppendOutcome, AppendPending, RefusalReason, Refused, Stored
from replog.core.types import Head
from tests.simulator.disk import SimFilesystem
from tests.simulator.freshness import FreshnessChecker
from tests.simulator.idempotency import IdempotencyChecker
from tests.simulator.member_changes import MemberChanges
from tests.simulator.node_record import NodeRecord, Promises
from tests.simulator.payloads import COMMON_PAYLOADS, CommonPayloadChecker
from tests.simulator.reader import (
    GENESIS_HASH,
    DurableView,
    Lines,
    ParsedBatch,
    find_trailers,
    scan,
)
from tests.simulator.requests import AckRequest, Append, Receipt
from tests.simulator.violation import raise_violation

SEGMENTS = "/data/segments"
QUARANTINE = "/data/quarantine"

REFUSALS_OF_ONE_ATTEMPT = frozenset({RefusalReason.DISK_FULL, RefusalReason.NO_QUORUM})
"""The refusals after which a client retries, so they claim nothing about earlier attempts."""

_last_id = attrgetter("last_id")


@dataclass(slots=True)
class Checker:
    """Records everything that happens and checks the guarantees against it.

    Attributes:
        batches: The batches that have entries, by hash. Their `prev` skips empty batches.
        last_nonempty_hash: Maps the hash of an empty batch to that of the last non-empty batch
            before it.
        promises: What each data directory must remember, by node id.
        committed_head: The last batch that an elected master has committed, which may be empty.
        inherited_ids: The last id that was committed before each elected master's first commit.
        trimmed_id: The last id that an operator has asked a master to trim.
        committed_first_id: The log start of the latest trim that a majority has stored.
        lost_oldest_id: The last id of the oldest segments that any disk has lost.
        log_id: The id of the first log in which a node presented entries.
    """

    nodes: dict[str, NodeRecord] = field(default_factory=dict)
    batches: dict[bytes, ParsedBatch] = field(default_factory=dict)
    last_nonempty_hash: dict[bytes, bytes] = field(default_factory=dict)
    hash_by_epoch_and_id: dict[tuple[int, int], bytes] = field(default_factory=dict)
    batches_by_message: dict[bytes, list[ParsedBatch]] = field(default_factory=dict)
    committed_batches: list[ParsedBatch] = field(default_factory=list)
    committed_hashes: dict[int, bytes] = field(default_factory=lambda: {0: GENESIS_HASH})
    messages: list[bytes] = field(default_factory=list)
    committed_lines: bytearray = field(default_factory=bytearray)
    line_ends: list[int] = field(default_factory=lambda: [0])
    epoch_owner: dict[int, str] = field(default_factory=dict)
    last_segment_by_head: dict[bytes, tuple[str, bytes]] = field(default_factory=dict)
    epoch_winners: dict[int, str] = field(default_factory=dict)
    promises: dict[str, Promises] = field(default_factory=lambda: defaultdict(Promises))
    committed_head: Head | None = None
    inherited_ids: dict[int, int] = field(default_factory=dict)
    trimmed_id: int = 0
    committed_first_id: int = 0
    lost_oldest_id: int = 0
    log_id: str | None = None
    keys: IdempotencyChecker = field(init=False)
    member_changes: MemberChanges = field(default_factory=MemberChanges)
    freshness: FreshnessChecker = field(default_factory=FreshnessChecker)
    common_payloads: CommonPayloadChecker = field(default_factory=CommonPayloadChecker)

    def __post_init__(self) -> None:
        self.keys = IdempotencyChecker(self.messages)

    def add_node(self, name: str, disk: SimFilesystem) -> None:
        self.nodes[name] = NodeRecord(name, disk, DurableView(disk, SEGMENTS))

    @property
    def committed_id(self) -> int:
        return self.committed_batches[-1].last_id if self.committed_batches else 0

    def matches_committed_lines(self, lines: Lines | None, last_id: int) -> bool:
        """Whether `lines` equal the committed log up to `last_id`."""
        if lines is None:
            return False
        start, stop = self.line_ends[lines.first_id - 1], self.line_ends[last_id]
        return self.committed_lines[start:stop] == lines.data

    def record_trim(self, last_id: int) -> None:
        """Record that any node may delete the entries up to `last_id`, with their keys."""
        self.trimmed_id = self.keys.trimmed_id = max(self.trimmed_id, last_id)

    # --- batches ------------------------------------------------------------------------

    def batch_written(
        self, epoch: int, owner: str, payload: bytes, *, prev: bytes, after: int
    ) -> None:
        """Record a batch that a master wrote, and check that its epoch has one master (R8)."""
        other = self.epoch_owner.setdefault(epoch, owner)
        if other != owner:
            raise_violation(
                "R8", f"epoch {epoch} belongs to {other}, but {owner} wrote a batch in it"
            )
        batches = scan(payload, prev=prev, last_id=after)
        if len(batches) != 1:
            raise_violation("P1", f"an append wrote {len(batches)} valid batches instead of one")
        self._register(batches[0])

    def _register(self, batch: ParsedBatch) -> None:
        if batch.hash in self.batches:
            return
        before = self.last_nonempty_hash.get(batch.prev, batch.prev)
        if not batch.messages:
            self.last_nonempty_hash[batch.hash] = before
            return
        self.batches[batch.hash] = batch = replace(batch, prev=before)
        for number, message in enumerate(batch.messages, batch.first_id):
            other = self.hash_by_epoch_and_id.setdefault((batch.epoch, number), batch.hash)
            if other != batch.hash:
                raise_violation("P1", f"epoch {batch.epoch} has two batches for id {number}")
            batches = self.batches_by_message.setdefault(message, [])
            batches.append(batch)
            if message in COMMON_PAYLOADS:
                continue
            # P6 is checked separately, because a keyed message may reappear after it was lost.
            is_unique = len(batches) == 1 or self.keys.is_retried(message)
            if not is_unique:
                raise_violation("P1", f"{message!r} is in two batches")
            may_be_stored = self.keys.may_be_stored(message)
            if not may_be_stored:
                raise_violation("P3", f"{message!r} was refused but is stored")
        self.common_payloads.record_batch(batch)

    def check_disk(self, name: str) -> None:
        """Check that a disk's durable image still has every committed batch that it once had."""
        record = self.nodes[name]
        for batch in record.view.refresh():
            self._register(batch)
        if record.retained_id <= max(record.view.missing_id, self.trimmed_id):
            record.retained_id = 0  # the segments that held those entries may be gone
        if record.is_corrupt:  # a restored backup is also marked as corrupt
            is_repaired = record.view.is_intact and self._holds_committed_prefix(record)
            record.is_corrupt = record.has_read_errors or not is_repaired
        if not record.is_corrupt and record.view.missing_id > max(
            self.trimmed_id, self.lost_oldest_id
        ):
            raise_violation("P2", f"{name} deleted the entries up to {record.view.missing_id}")
        if not record.is_corrupt or record.has_intact_bytes:
            self._check_committed_prefix(record)
        if not record.view.is_readable:
            return  # A write became durable during its rollback, so no node counts it.
        while record.retained_id < min(self.committed_id, record.view.last_id):
            after_id = max(record.retained_id, record.view.missing_id - 1)
            following = self.committed_batches[
                bisect_right(self.committed_batches, after_id, key=_last_id)
            ]
            if record.view.ends.get(following.last_id) != following.hash:
                break
            record.retained_id = following.last_id

    def stored_trailers(self, name: str) -> set[bytes]:
        """Return the trailers of a disk's untrimmed batches, also those that follow corruption."""
        return {
            trailer
            for _, file in self.nodes[name].view.files()
            for trailer in find_trailers(file.durable, after_id=self.trimmed_id)
        }

    def committed_id_in(self, epoch: int) -> int:
        """Return the last id that the masters up to `epoch` have committed.

        A later master did not count a node that is still in `epoch`. The replaced master of `epoch`
        may therefore truncate such a node's copies of the entries that were committed later.
        """
        later = (last_id for one, last_id in self.inherited_ids.items() if one > epoch)
        return min(later, default=self.committed_id)

    def check_truncation(self, name: str, trailers_before: set[bytes], *, epoch: int) -> None:
        """Check that the quarantine has every truncated batch, readable or not (R14)."""
        record = self.nodes[name]
        before = {end for last_id, end in record.view.ends.items() if last_id > self.trimmed_id}
        for batch in record.view.refresh():
            self._register(batch)
        truncated = before.difference(record.view.ends.values())
        if record.view.last_id >= self.committed_id_in(epoch) and not record.is_corrupt:
            record.retained_id = min(record.retained_id, record.view.last_id)
        # A node may truncate committed entries that it cannot read, but it must keep their bytes.
        record.has_intact_bytes &= truncated.isdisjoint(self.committed_hashes.values())
        self.check_disk(name)
        record.truncated_hashes |= truncated
        record.is_discarding_log = False
        if not record.view.last_id and record.view.is_intact:  # the node discarded its whole log
            record.visible_id = record.visible_id_before_kill = record.read_floor_id = 0
        quarantined = [file.durable for _, file in record.disk.durable_files(QUARANTINE)]
        for trailer in sorted(trailers_before - self.stored_trailers(name)):
            if not any(trailer in file for file in quarantined):
                raise_violation("R14", f"{name} truncated {trailer!r} without quarantining it")

    def holds_whole_log(self, name: str) -> bool:
        """Whether a disk holds every committed entry that was not trimmed."""
        view = self.nodes[name].view
        has_end = view.ends.get(self.committed_id) == self.committed_hashes[self.committed_id]
        return has_end and self.holds_log_start(name)

    def holds_log_start(self, name: str) -> bool:
        """Whether a disk lacks only entries whose trim is committed. A request may get lost."""
        return self.nodes[name].view.missing_id < max(self.committed_first_id, 1)

    def _holds_committed_prefix(self, record: NodeRecord) -> bool:
        return (
            record.view.ends.get(record.retained_id, GENESIS_HASH)
            == self.committed_hashes[record.retained_id]
        )

    def _check_committed_prefix(self, record: NodeRecord) -> None:
        if not self._holds_committed_prefix(record):
            raise_violation(
                "P2",
                f"{record.name} held the committed entries up to {record.retained_id} durably, "
                f"but its valid log now ends at {record.view.last_id}",
            )

    def chain(self, head: bytes, down_to: int) -> list[ParsedBatch]:
        """Return the batches after id `down_to` in the chain that ends at `head`, oldest first."""
        batches: list[ParsedBatch] = []
        while head != GENESIS_HASH:
            batch = self.batches.get(head)
            if batch is None:
                raise_violation("P7", f"no master wrote a batch with hash {head.hex()[:12]}")
            assert batch is not None
            if batch.last_id <= down_to:
                break
            batches.append(batch)
            head = batch.prev
        batches.reverse()
        return batches

    def hash_at(self, head: bytes, last_id: int) -> bytes:
        """Return the hash of the last batch up to `last_id` in the chain that ends at `head`."""
        head = self.last_nonempty_hash.get(head, head)
        above = self.chain(head, last_id)
        return above[0].prev if above else head

    def _uncommitted_batches(self, head: bytes) -> list[ParsedBatch]:
        """Return the batches between the committed log and `head`, oldest first."""
        batches: list[ParsedBatch] = []
        while head != GENESIS_HASH:
            batch = self.batches.get(head)
            if batch is None:
                raise_violation("P7", f"no master wrote a batch with hash {head.hex()[:12]}")
            if self.committed_hashes.get(batch.last_id) == head:
                break
            batches.append(batch)
            head = batch.prev
        batches.reverse()
        return batches

    # --- visibility ---------------------------------------------------------------------

    def check_master_visibility(self, name: str, visible_id: int, head: bytes, now: int) -> None:
        """Record that the master has made entries up to `visible_id` visible.

        Its log up to `head` is committed (R7) and becomes the reference for later checks.
        Damage may hide a part of it for a while (R13).
        """
        record = self.nodes[name]
        head = self.last_nonempty_hash.get(head, head)
        new_batches = self._uncommitted_batches(head)
        common_hash = (
            new_batches[0].prev if new_batches else head
        )  # the end of the common committed prefix
        common_id = self.batches[common_hash].last_id if common_hash != GENESIS_HASH else 0
        durable_id = new_batches[-1].last_id if new_batches else common_id
        index = bisect_right(self.committed_batches, durable_id, key=_last_id)
        if common_id != (self.committed_batches[index - 1].last_id if index else 0):
            raise_violation("P3", f"{name} replaced a visible entry after id {common_id}")
        for batch in new_batches:
            if batch.first_id != self.committed_id + 1:
                raise_violation("P1", f"{batch} does not directly follow id {self.committed_id}")
            self._commit(batch, now)
        if visible_id > durable_id or visible_id not in self.committed_hashes:
            raise_violation("P5", f"{name} made part of a batch visible")
        self.check_disk(name)
        if not record.is_corrupt and record.view.last_id < durable_id:
            raise_violation(
                "P2",
                f"{name} committed id {durable_id}, but its disk ends at {record.view.last_id}",
            )
        self._record_visible_id(record, visible_id)

    def _commit(self, batch: ParsedBatch, now: int) -> None:
        self.committed_batches.append(batch)
        self.committed_hashes[batch.last_id] = batch.hash
        for number, message in enumerate(batch.messages, batch.first_id):
            self.messages.append(message)
            self.committed_lines += b'{"id":%d,"message":%b}\n' % (number, message)
            self.line_ends.append(len(self.committed_lines))
        self.keys.record_commit(batch, now=now)
        self.freshness.record_commit(batch.last_id, now=now)

    def check_secondary_visibility(self, name: str, committed_id: int, head: bytes) -> None:
        record = self.nodes[name]
        if committed_id > self.committed_id:
            raise_violation(
                "P3",
                f"{name} made id {committed_id} visible, but only {self.committed_id} is committed",
            )
        if record.is_corrupt:  # the visible id may fall back to below the damage
            if committed_id not in self.committed_hashes:
                raise_violation("P5", f"{name} made part of a batch visible")
            record.visible_id = committed_id
            return
        below = self.hash_at(head, committed_id)
        batch = self.batches.get(below)
        if (batch.last_id if batch else 0) != committed_id:
            raise_violation(
                "P5", f"{name} made ids up to {committed_id} visible, but no batch ends there"
            )
        if below != self.committed_hashes.get(committed_id):
            raise_violation(
                "P3",
                f"{name} made entries up to {committed_id} visible that differ from the committed "
                "ones",
            )
        self._record_visible_id(record, committed_id)

    def _record_visible_id(self, record: NodeRecord, committed_id: int) -> None:
        if not record.is_corrupt and committed_id < record.visible_id:
            raise_violation(
                "P3",
                f"the visible id of {record.name} fell from {record.visible_id} to {committed_id}",
            )
        record.visible_id = committed_id

    def read_answered(
        self, name: str, *, committed_id: int, has_master: bool, floor: int, lines: Lines | None
    ) -> None:
        """Check the `lines` of a read against `floor`, the id that P4 guaranteed at its start."""
        record = self.nodes[name]
        if committed_id > max(record.visible_id, record.visible_id_before_loss):
            raise_violation(
                "P3",
                f"{name} served a read up to {committed_id}, but its visible id is "
                f"{record.visible_id}",
            )
        if not record.is_corrupt and has_master and committed_id < floor:
            raise_violation(
                "P4", f"{name} acknowledged id {floor}, but served a read only up to {committed_id}"
            )
        if committed_id < record.visible_id_before_kill:
            raise_violation(
                "P3",
                f"the visible id of {name} fell from {record.visible_id_before_kill} to "
                f"{committed_id} "
                "after a kill",
            )
        if lines is not None and not self.matches_committed_lines(lines, committed_id):
            raise_violation(
                "P5", f"a read of {name} up to {committed_id} differs from the committed log"
            )

    def check_presented_as_whole(
        self, name: str, *, log_id: str | None, first_id: int, visible_id: int, stored_id: int
    ) -> None:
        """Check that a node presents no shortened or different log as the whole one.

        Args:
            first_id: The log start that the node takes for the result of trims.
            stored_id: The last intact entry on its disk. After a power loss, the node may wait for
                a master before it shows these entries again.
        """
        record = self.nodes[name]
        if visible_id and self.log_id is None:
            self.log_id = log_id
        if self.log_id not in (None, log_id):
            raise_violation("R9", f"{name} presents {log_id} as the log, which is {self.log_id}")
        if first_id > self.trimmed_id + 1:
            raise_violation("P5", f"{name} presents a log that starts at {first_id} as whole")
        if visible_id >= record.presented_id:
            record.presented_id, record.may_lag = visible_id, False
        elif not record.may_lag or stored_id < record.presented_id:
            raise_violation(
                "P3",
                f"{name} presents a log that ends at {visible_id} as whole, although it presented "
                f"id {record.presented_id} before",
            )

    def record_request(self, append: Append) -> None:
        """Record an append request, which may be a retry."""
        self.keys.record_request(append)
        self.common_payloads.record_request(append)

    # --- responses ----------------------------------------------------------------------

    def append_answered(
        self, append: Append, outcome: AppendOutcome, *, excused: set[str], is_replaced: bool
    ) -> None:
        """Check an append's response against the disks.

        `excused` lists nodes that were wiped or corrupted before the master could know that their
        link was gone. Their acknowledgements were true when they were sent. `is_replaced` means
        that a later master exists.
        """
        if append.outcome is not None:
            raise_violation("P3", f"request {append.request} received two responses")
        append.outcome = outcome
        if isinstance(outcome, Refused):
            self._check_refused(append, outcome, is_replaced=is_replaced)
            return
        if append.copies_min is None:
            raise_violation("P3", f"the invalid write concern {append.concern} was accepted")
        if append.keys:
            self.keys.check_response(append, outcome)
        if (outcome.first_id, outcome.last_id) != (append.first_id, append.last_id):
            raise_violation("P1", f"{append} received ids {outcome.first_id}..{outcome.last_id}")
        if isinstance(outcome, Stored):
            self._check_copies(append, outcome, self.holders(append) | excused)

    def _check_copies(self, request: AckRequest, outcome: Stored, holders: set[str]) -> None:
        is_enough = request.copies_min is not None and outcome.acks >= request.copies_min
        if not is_enough:
            raise_violation("P2", f"{request} received {outcome}")
        if len(holders) < outcome.acks:
            raise_violation(
                "P2", f"{request} received {outcome}, but only {sorted(holders)} hold it durably"
            )

    def _check_refused(self, append: Append, outcome: Refused, *, is_replaced: bool) -> None:
        self.common_payloads.record_refusal(append)
        for message in (each for each in append.messages if each not in COMMON_PAYLOADS):
            may_be_stored = message not in self.batches_by_message or self.keys.may_be_stored(
                message
            )
            if not may_be_stored:
                raise_violation("P3", f"{message!r} was refused but is stored")
        # A master that has been replaced, or cannot read its log, may not know the key.
        may_lack_key = self.nodes[append.node].has_read_errors or is_replaced
        if append.keys and not (may_lack_key and outcome.reason in REFUSALS_OF_ONE_ATTEMPT):
            self.keys.check_refusal(append, outcome, stored_id=self.nodes[append.node].view.last_id)
        is_bad_concern = outcome.reason is RefusalReason.BAD_WRITE_CONCERN
        if is_bad_concern and None not in append.required_copies:
            raise_violation("R10", f"the valid write concern {append.concern} was refused")

    def receipt_answered(
        self, receipt: Receipt, outcome: AppendOutcome, *, master: str, excused: set[str]
    ) -> None:
        """Check a response that says how many nodes hold an entry."""
        if isinstance(outcome, Refused):
            record = self.nodes[master]
            exists = 1 <= receipt.id <= receipt.committed_id and not record.is_corrupt
            is_bad_concern = None in receipt.required_copies
            is_justified = (outcome.reason is RefusalReason.UNKNOWN_ID and not exists) or (
                outcome.reason is RefusalReason.BAD_WRITE_CONCERN and is_bad_concern
            )
            may_be_in_flight = receipt.id > record.visible_id
            is_justified |= outcome.reason is RefusalReason.NOT_READY and may_be_in_flight
            if not is_justified:
                raise_violation("P2", f"{receipt} received {outcome}")
            return
        if (outcome.first_id, outcome.last_id) != (receipt.id, receipt.id):
            raise_violation("P2", f"{receipt}: {outcome}")
        if isinstance(outcome, Stored):
            self._check_copies(receipt, outcome, self.holders_of(receipt.id) | excused)

    def holders_of(self, entry_id: int) -> set[str]:
        """Return the nodes whose disks hold a committed entry in a gapless prefix."""
        index = bisect_left(self.committed_batches, entry_id, key=_last_id)
        return self._nodes_holding(
            [self.committed_batches[index]] if index < len(self.committed_batches) else []
        )

    def holders(self, append: Append) -> set[str]:
        """Return the nodes that hold the append in a gapless prefix, or none if it has no ids."""
        first_id, last_id = append.first_id, append.last_id
        if first_id is None or last_id is None:
            return set()
        return self._nodes_holding(
            [
                batch
                for batch in self.batches_by_message.get(append.messages[-1], ())
                if batch.first_id <= first_id and last_id <= batch.last_id
            ]
        )

    def former_holders(self, append: Append) -> set[str]:
        """Return the nodes that have truncated a batch with the append."""
        hashes = {batch.hash for batch in self.batches_by_message.get(append.messages[-1], ())}
        return {name for name, record in self.nodes.items() if hashes & record.truncated_hashes}

    def _nodes_holding(self, batches: list[ParsedBatch]) -> set[str]:
        holders = set()
        for name, record in self.nodes.items():
            self.check_disk(name)
            # `ends` includes the last lost batch, because the next segment's header has its hash.
            lost_ids = range(self.trimmed_id + 1, record.view.missing_id + 1)
            kept = (batch for batch in batches if batch.last_id not in lost_ids)
            if any(record.view.ends.get(batch.last_id) == batch.hash for batch in kept):
                holders.add(name)
        return holders

    def pending_answered(
        self, outcome: AppendPending, urls: dict[str, str], holders: set[str]
    ) -> None:
        """Check a pending response. `urls` maps the URLs in it to nodes."""
        for url in outcome.acks:
            if urls[url] not in holders:
                raise_violation("P2", f"{outcome}: {url} does not hold it")

    def ids_assigned(self, append: Append, first_id: int) -> None:
        if append.first_id not in (None, first_id):
            raise_violation("P1", f"{append} was assigned id {first_id}")
        is_condition_met = append.expect in (None, first_id - 1)
        if not is_condition_met:
            raise_violation("P6", f"{append} was assigned id {first_id}")
        append.first_id = first_id

    def record_counted(self, name: str, last_id: int) -> None:
        """Record that the last response counted `name`, so P4 now applies to reads on it."""
        self.nodes[name].read_floor_id = max(self.nodes[name].read_floor_id, last_id)

    # --- equality -----------------------------------------------------------------------

    def check_identical_files(self, name: str, head: bytes) -> None:
        """Check that logs with the same head have a byte-identical last segment (P7)."""
        record = self.nodes[name]
        if record.is_corrupt:
            return
        files = record.disk.cached_files(SEGMENTS)
        last = files[-1] if files else ("", None)
        content = (last[0], bytes(last[1].cached) if last[1] is not None else b"")
        other = self.last_segment_by_head.setdefault(head, content)
        if other != content:
            raise_violation(
                "P7",
                f"{name} has the same head as an earlier log, but different bytes in {last[0]}",
            )

    # --- faults -------------------------------------------------------------------------

    def process_ended(self, name: str, *, lost_power: bool) -> None:
        record = self.nodes[name]
        visible_id = max(record.visible_id, record.visible_id_before_kill)
        may_fall = lost_power or record.is_corrupt or record.is_discarding_log
        record.visible_id_before_kill = 0 if may_fall else visible_id
        record.is_discarding_log = False
        record.visible_id = record.visible_id_before_loss = 0
        record.may_lag |= lost_power

    def wiped(self, name: str) -> None:
        record = self.nodes[name]
        record.retained_id = record.read_floor_id = record.visible_id = (
            record.visible_id_before_kill
        ) = 0
        record.is_corrupt = record.has_read_errors

    def mark_unreadable(self, name: str, *, is_intermittent: bool = False) -> None:
        """Record that reads fail, which may hide entries but is no reason to delete them.

        Intermittent errors look like bad blocks, so a node may replace what another node has.
        """
        record = self.nodes[name]
        has_intact_bytes = (
            record.has_intact_bytes or not record.is_corrupt
        ) and not is_intermittent
        self.mark_corrupt(name)
        record.has_read_errors, record.has_intact_bytes = True, has_intact_bytes

    def mark_corrupt(self, name: str) -> None:
        record = self.nodes[name]
        record.has_intact_bytes = False
        record.is_corrupt = True
        record.read_floor_id = record.visible_id_before_kill = 0
