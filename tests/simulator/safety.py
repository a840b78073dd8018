"""Checks that no wrong data is served, even in histories that destroy the last copy.

PURE.

Such histories can lose entries. Even if every disk is corrupt or lies about syncs, a node must
serve only complete, unmodified batches that a master wrote, chained from the start of a log (P5,
P7).
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from replog.core.effects import AnswerRead, AppendOutcome, AppendPending, Refused, Stored
from tests.simulator.freshness import FreshnessChecker
from tests.simulator.idempotency import IdempotencyChecker
from tests.simulator.invariants import SEGMENTS, Checker
from tests.simulator.reader import GENESIS_HASH, Lines, ParsedBatch, last_batch, scan
from tests.simulator.requests import Append, Read, Receipt
from tests.simulator.violation import raise_violation


class _LenientIdempotencyChecker(IdempotencyChecker):
    """A key checker that records requests but allows a key at any position."""

    def check_response(self, append: Append, outcome: Stored | AppendPending) -> None: ...
    def check_refusal(self, append: Append, outcome: Refused, *, stored_id: int) -> None: ...
    def check_condition_response(self, append: Append, outcome: AppendOutcome) -> None: ...


class _LenientFreshnessChecker(FreshnessChecker):
    def check_response(
        self, read: Read, answer: AnswerRead, *, now: int, is_stopping: bool, tick_max: int
    ) -> None: ...


@dataclass(slots=True)
class SafetyChecker(Checker):
    """A checker that verifies visible data but does not require any copy to survive.

    Attributes:
        heads: The head hash of each node's log when its visible id last changed.
    """

    heads: dict[str, bytes] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.keys = _LenientIdempotencyChecker(self.messages)
        self.freshness = _LenientFreshnessChecker()

    def batch_written(
        self, epoch: int, owner: str, payload: bytes, *, prev: bytes, after: int
    ) -> None:
        found = scan(payload, prev=prev, last_id=after)
        if len(found) != 1:
            raise_violation("P1", f"an append wrote {len(found)} valid batches instead of one")
        self._register(found[0])

    def _register(self, batch: ParsedBatch) -> None:
        if batch.hash in self.batches:
            return
        self.batches[batch.hash] = batch
        for message in batch.messages:
            if message not in self.keys.attempts:
                raise_violation("P5", f"no client sent {message!r}")
            self.batches_by_message.setdefault(message, []).append(batch)

    def check_disk(self, name: str) -> None:
        for batch in self.nodes[name].view.refresh():
            self._register(batch)

    def process_ended(self, name: str, *, lost_power: bool) -> None:
        """Record a batch that a master wrote completely but died before reporting.

        On a lying disk the batch may never reach the durable image, which the base checker
        inspects.
        """
        Checker.process_ended(self, name, lost_power=lost_power)
        heads: defaultdict[int, list[bytes]] = defaultdict(list, {0: [GENESIS_HASH]})
        for known in self.batches.values():
            heads[known.last_id].append(known.hash)
        for _, inode in self.nodes[name].view.disk.cached_files(SEGMENTS)[-1:]:
            batch = last_batch(bytes(inode.cached), heads)
            if batch is not None:
                self._register(batch)

    def check_truncation(self, name: str, trailers_before: set[bytes], *, epoch: int) -> None:
        self.check_disk(name)

    def hash_at(self, head: bytes, last_id: int) -> bytes:
        return head

    def check_presented_as_whole(self, name: str, **presented: object) -> None: ...
    def check_master_visibility(self, name: str, visible_id: int, head: bytes, now: int) -> None:
        self._check_visible_batches(name, visible_id, head)

    def check_secondary_visibility(self, name: str, committed_id: int, head: bytes) -> None:
        self._check_visible_batches(name, committed_id, head)

    def _check_visible_batches(self, name: str, visible_id: int, head: bytes) -> None:
        """Check that a node makes visible only complete batches that some master wrote."""
        ends = {batch.last_id for batch in self.chain(head, 0)}
        if visible_id and visible_id not in ends:
            raise_violation(
                "P5", f"{name} made ids up to {visible_id} visible, but no batch ends there"
            )
        self.heads[name] = head
        self.nodes[name].visible_id = visible_id

    def read_answered(
        self, name: str, *, committed_id: int, has_master: bool, floor: int, lines: Lines | None
    ) -> None:
        if lines is None:
            return
        messages = [each for batch in self.chain(self.heads[name], 0) for each in batch.messages]
        entries = list(enumerate(messages, 1))[lines.first_id - 1 : committed_id]
        if lines.data != b"".join(b'{"id":%d,"message":%b}\n' % entry for entry in entries):
            raise_violation(
                "P5",
                f"a read of {name} up to {committed_id} returned entries that were not stored at "
                "those ids",
            )

    def append_answered(self, append: Append, outcome: AppendOutcome, **context: object) -> None:
        if append.outcome is not None:
            raise_violation("P3", f"request {append.request} received two responses")
        append.outcome = outcome

    def receipt_answered(
        self, receipt: Receipt, outcome: AppendOutcome, *, master: str, excused: set[str]
    ) -> None: ...
    def pending_answered(
        self, outcome: AppendPending, urls: dict[str, str], holders: set[str]
    ) -> None: ...
    def check_identical_files(self, name: str, head: bytes) -> None: ...

    def ids_assigned(self, append: Append, first_id: int) -> None:
        append.first_id = first_id
