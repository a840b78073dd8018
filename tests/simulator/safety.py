"""Checks that no wrong data is served, even in histories that destroy the last copy.

PURE.

Such histories can lose entries. Even if every disk is corrupt or lies about syncs, a node must
serve only complete, unmodified batches that a master wrote, chained from the start of a log (P5,
P7).
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from replog.core.effects import AnswerRead, AppendOutcome, Pending, Refused, Stored
from tests.simulator.freshness import FreshJudge
from tests.simulator.idempotency import KeyJudge
from tests.simulator.invariants import SEGMENTS, Judge
from tests.simulator.reader import GENESIS_HASH, FoundBatch, last_batch, scan
from tests.simulator.requests import Append, Read, Receipt
from tests.simulator.violation import broken


class _AnyKeys(KeyJudge):
    """A key checker that records requests but allows a key at any position."""

    def answered(self, append: Append, outcome: Stored | Pending) -> None: ...
    def refused(self, append: Append, outcome: Refused) -> None: ...
    def expected(
        self, append: Append, outcome: Stored | Pending | Refused, ends_at: int
    ) -> None: ...


class _AnyAge(FreshJudge):
    def answered(
        self, read: Read, answer: AnswerRead, *, now: int, is_ending: bool, tick_max: int
    ) -> None: ...


@dataclass(slots=True)
class SafetyJudge(Judge):
    """A checker that verifies visible data but does not require any copy to survive.

    Attributes:
        heads: the head of what each node shows.
    """

    heads: dict[str, bytes] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.keys = _AnyKeys(self.messages)
        self.fresh = _AnyAge()

    def batch_made(
        self, epoch: int, owner: str, payload: bytes, *, prev: bytes, after: int
    ) -> None:
        found = scan(payload, prev=prev, last_id=after)
        if len(found) != 1:
            broken("P1", f"an append wrote {len(found)} valid batches instead of one")
        self._register(found[0])

    def _register(self, batch: FoundBatch) -> None:
        if batch.hash in self.batches:
            return
        self.batches[batch.hash] = batch
        for message in batch.messages:
            if message not in self.keys.attempts:
                broken("P5", f"no client sent {message!r}")
            self.message_in.setdefault(message, []).append(batch)

    def check_disk(self, name: str) -> None:
        for batch in self.nodes[name].view.refresh():
            self._register(batch)

    def process_ended(self, name: str, *, lost_power: bool) -> None:
        """Record a batch that a master wrote completely but died before reporting.

        On a lying disk the batch may never reach the durable image, which the base checker
        inspects.
        """
        Judge.process_ended(self, name, lost_power=lost_power)
        heads: defaultdict[int, list[bytes]] = defaultdict(list, {0: [GENESIS_HASH]})
        for known in self.batches.values():
            heads[known.last_id].append(known.hash)
        for _, inode in self.nodes[name].view.disk.cached_files(SEGMENTS)[-1:]:
            batch = last_batch(bytes(inode.cached), heads)
            if batch is not None:
                self._register(batch)

    def cut(self, name: str) -> None:
        self.check_disk(name)

    def master_shows(self, name: str, shown_id: int, head: bytes, now: int) -> None:
        self._shows_genuine(name, shown_id, head)

    def secondary_shows(self, name: str, committed_id: int, head: bytes) -> None:
        self._shows_genuine(name, committed_id, head)

    def _shows_genuine(self, name: str, shown_id: int, head: bytes) -> None:
        """Check that a node shows only complete batches that some master wrote."""
        ends = {batch.last_id for batch in self.chain(head, 0)}
        if shown_id and shown_id not in ends:
            broken("P5", f"{name} made ids up to {shown_id} visible, but no batch ends there")
        self.heads[name] = head
        self.nodes[name].shown = shown_id

    def read_answered(
        self, name: str, *, committed_id: int, has_master: bool, floor: int, lines: bytes | None
    ) -> None:
        if lines is None:
            return
        messages = [each for batch in self.chain(self.heads[name], 0) for each in batch.messages]
        expected = b"".join(
            b'{"id":%d,"message":%b}\n' % pair for pair in enumerate(messages[:committed_id], 1)
        )
        if lines != expected:
            broken(
                "P5",
                f"a read of {name} up to {committed_id} returned entries that were not stored at "
                "those ids",
            )

    def append_answered(
        self, append: Append, outcome: AppendOutcome, *, nodes: int, excused: set[str]
    ) -> None:
        if append.outcome is not None:
            broken("P3", f"request {append.request} received two responses")
        append.outcome = outcome

    def receipt_answered(
        self, receipt: Receipt, outcome: AppendOutcome, *, master: str, excused: set[str]
    ) -> None: ...
    def pending_answered(
        self, outcome: Pending, urls: dict[str, str], holders: set[str]
    ) -> None: ...
    def head_is(self, name: str, head: bytes) -> None: ...

    def ids_given(self, append: Append, first_id: int) -> None:
        append.first_id = first_id
