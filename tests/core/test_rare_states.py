"""Unit tests for edge cases of small classes, which whole nodes rarely reach."""

from __future__ import annotations

from replog.core.effects import Effect, RefusalReason, Refused
from replog.core.events import LinkId, RequestId
from replog.core.follower.reads import FreshRead, FreshReads
from replog.core.leader.append.deduplication import KeyWindow
from replog.core.leader.append.refusals import key_lookup_refusal, not_serving_refusal
from replog.core.messages import FetchEnd
from replog.core.repair import LogRepair
from replog.core.types import GENESIS, EntryId, Tick
from tests.core.harness.lone_follower import damage

FIRST, SECOND = RequestId(1), RequestId(2)


def two_reads(*, barrier: int | None) -> FreshReads:
    """Return two reads that wait for entry 5 or a read index until tick 9; one is abandoned."""
    reads = FreshReads()
    for request in (FIRST, SECOND):
        reads.add(FreshRead(request, EntryId(5), EntryId(5), barrier, Tick(9)))
    reads.abandon(FIRST)
    return reads


def test_abandoned_read_is_not_served_expired_or_failed() -> None:
    assert [read.request for read in two_reads(barrier=None).pop_visible(EntryId(5))] == [SECOND]
    assert list(two_reads(barrier=None).pop_expired(Tick(9))) == [SECOND]
    assert list(two_reads(barrier=1).pop_read_index_waiters()) == [SECOND]


def test_abandoned_read_does_not_wait_for_a_read_index() -> None:
    reads = two_reads(barrier=1)
    reads.apply_read_index(1, EntryId(7))
    assert reads.pop_visible(EntryId(6)) == []
    assert [read.request for read in reads.pop_visible(EntryId(7))] == [SECOND]
    assert not reads.waiting


def test_refusal_says_why_a_key_cannot_be_looked_up() -> None:
    assert key_lookup_refusal("no space").reason is RefusalReason.DISK_FULL
    assert key_lookup_refusal("").reason is RefusalReason.DAMAGED
    late = not_serving_refusal(Refused(RefusalReason.DAMAGED, "damage was found"))
    assert late.reason is RefusalReason.NOT_READY
    assert late.detail.startswith("damage was found; this attempt stored nothing")


def test_no_fetch_starts_while_a_repair_is_being_stored_or_without_damage() -> None:
    out: list[Effect] = []
    LogRepair().fetch_now(LinkId(1), Tick(0), out)
    LogRepair((damage(2, 2),), is_storing_repair=True).fetch_now(LinkId(1), Tick(0), out)
    LogRepair((damage(2, 2),)).handle_fetch_response(
        LinkId(1), FetchEnd(GENESIS, is_found=True), Tick(0), out
    )
    assert out == []


def test_key_window_can_move_past_all_of_its_keys() -> None:
    window = KeyWindow(size_entries=2)
    window.load([(EntryId(1), "a"), (EntryId(2), "b")])
    window.record_batch([], last_id=EntryId(3))
    assert len(window._ids_by_hash) == 1
    window.record_batch([], last_id=EntryId(10))
    assert len(window._ids_by_hash) == 0
