"""Bugs in idempotency keys, conditions (P6) and timestamps.

PURE.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import pytest
from msgspec.structs import replace

from replog.core.effects import AnswerAppend, Effect, LoadKeys, RefusalReason, Refused, Stored
from replog.core.events import AppendRequested, RequestId
from replog.core.leader.append.deduplication import KeyWindow
from replog.core.leader.append.pipeline import AppendLookup, AppendPipeline
from replog.core.leader.append.request import Append
from replog.core.leader.leader import Leader
from replog.core.types import NO_ENTRY, EntryId
from replog.storage import log
from replog.storage.format.batches import EncodedBatch
from replog.storage.log import Log
from replog.storage.reading.idempotency_keys import StoredKeys
from tests.simulator.planted.bug import PlantedBug, edit


def forget_the_keys_at_a_restart(patch: pytest.MonkeyPatch) -> None:
    """The idempotency key window is empty after a restart."""
    patch.setattr(StoredKeys, "between", lambda *args: ())


def keep_a_stale_key_window_after_adoption(patch: pytest.MonkeyPatch) -> None:
    """The key window is loaded on first use and not reloaded after an adoption."""

    def buggy(self: AppendPipeline, out: list[Effect]) -> None:
        window, last_id = self._key_window, self._state.durable_head.last_id
        if self._lookups[AppendLookup.KEY_WINDOW] and not window.is_loading:
            window.is_loading = True
            out.append(LoadKeys(window.first_id(last_id), last_id, window.generation))

    patch.setattr(AppendPipeline, "_maybe_load_keys", buggy)
    patch.setattr(AppendPipeline, "invalidate_caches", lambda *args: None)


def answer_a_retry_before_it_is_durable(patch: pytest.MonkeyPatch) -> None:
    """A retry is answered with its ids before the original batch is durable."""
    original = AppendPipeline._deduplicate_and_enqueue

    def buggy(self: AppendPipeline, append: Append, out: list[Effect]) -> None:
        for first in self._batcher.in_flight.values():
            if first.has_same_content(append):
                ids = first.first_id, first.last_id
                stored = Stored(
                    *ids, append.required_copies, self._leader.node_count, is_replayed=True
                )
                out.append(AnswerAppend(append.event.request, stored))
                return
        original(self, append, out)

    patch.setattr(AppendPipeline, "_deduplicate_and_enqueue", buggy)


def trust_the_hash_of_a_key(patch: pytest.MonkeyPatch) -> None:
    """A key found in the window counts as a replay without a check against the log."""

    def buggy(
        self: StoredKeys,
        *,
        keys: Sequence[str | None],
        messages: Sequence[bytes],
        candidates: Sequence[Sequence[EntryId]],
        topics: Sequence[str | None] = (),
    ) -> tuple[tuple[EntryId, ...], bool]:
        stored_ids = tuple(ids[-1] if ids else NO_ENTRY for ids in candidates)
        return stored_ids, any(stored_ids)

    patch.setattr(StoredKeys, "confirm", buggy)


def reject_every_retry(patch: pytest.MonkeyPatch) -> None:
    """Every retry of a stored key is rejected as a conflicting use of the key."""
    original = StoredKeys.confirm

    def buggy(
        self: StoredKeys,
        *,
        keys: Sequence[str | None],
        messages: Sequence[bytes],
        candidates: Sequence[Sequence[EntryId]],
        topics: Sequence[str | None] = (),
    ) -> tuple[tuple[EntryId, ...], bool]:
        found, _ = original(
            self, keys=keys, messages=messages, candidates=candidates, topics=topics
        )
        return found, False

    patch.setattr(StoredKeys, "confirm", buggy)


def check_conditions_against_unsynced_data(patch: pytest.MonkeyPatch) -> None:
    """A condition is checked against the end of a batch that is not yet durable."""
    original = AppendPipeline.handle_appends

    def handle_one(self: AppendPipeline, event: AppendRequested, out: list[Effect]) -> None:
        running = [*self._batcher.in_flight.values()]
        if event.expect is None or not running or event.expect == running[-1].last_id:
            original(self, (event,), out)
            return
        reason = RefusalReason.PRECONDITION_FAILED
        out.append(
            AnswerAppend(event.request, Refused(reason, "moved on", last_id=running[-1].last_id))
        )

    def buggy(self: AppendPipeline, appends: Iterable[AppendRequested], out: list[Effect]) -> None:
        for event in appends:
            handle_one(self, event, out)

    patch.setattr(AppendPipeline, "handle_appends", buggy)


def store_an_in_flight_key_twice(patch: pytest.MonkeyPatch) -> None:
    """A retry is stored again if its first attempt is still being written."""
    patch.setattr(KeyWindow, "find_key_in_flight", lambda self, keys: None)


def share_keys_among_customers(patch: pytest.MonkeyPatch) -> None:
    """A customer's append is refused because another customer has used its key."""
    patch.setattr(StoredKeys, "topics_outside", lambda *args: {})


def check_only_the_newest_use_of_a_key(patch: pytest.MonkeyPatch) -> None:
    """A retry misses its entry if another customer has used the key since."""
    original = KeyWindow.candidate_ids

    def buggy(self: KeyWindow, keys: tuple[str | None, ...], **options):
        candidates = original(self, keys, **options)
        return candidates and tuple(ids[-1:] for ids in candidates)

    patch.setattr(KeyWindow, "candidate_ids", buggy)


def write_no_keys(patch: pytest.MonkeyPatch) -> None:
    """Idempotency keys are kept in memory but not written to batch trailers."""
    original = Log.append

    def buggy(self: Log, messages: Sequence[bytes], *, fields, **kwargs) -> EncodedBatch:
        return original(self, messages, fields=replace(fields, keys={}), **kwargs)

    patch.setattr(Log, "append", buggy)


def shorten_the_key_window_by_one(patch: pytest.MonkeyPatch) -> None:
    """The key window omits its oldest entry."""
    original = KeyWindow.first_id

    def buggy(self: KeyWindow, last_id: EntryId) -> EntryId:
        return EntryId(original(self, last_id) + 1)

    patch.setattr(KeyWindow, "first_id", buggy)


def ignore_conditions(patch: pytest.MonkeyPatch) -> None:
    """The condition of an append is ignored."""
    original = AppendPipeline.handle_appends

    def buggy(self: AppendPipeline, appends: Iterable[AppendRequested], out: list[Effect]) -> None:
        original(self, [replace(event, expect=None) for event in appends], out)

    patch.setattr(AppendPipeline, "handle_appends", buggy)


def check_only_the_first_condition(patch: pytest.MonkeyPatch) -> None:
    """Of an append's conditions on several topics, only the first one is checked."""

    def buggy(self: Append) -> dict[str, EntryId]:
        expect = self.event.expect
        return dict(list(expect.items())[:1]) if isinstance(expect, dict) else {}

    patch.setattr(Append, "topic_conditions", property(buggy))


def keep_abandoned_keys_reserved(patch: pytest.MonkeyPatch) -> None:
    """The keys of an append that was abandoned before it was written stay reserved forever."""

    def buggy(self: AppendPipeline, request: RequestId, out: list[Effect]) -> None:
        self._batcher.abandon(request)

    patch.setattr(AppendPipeline, "abandon", buggy)


def let_timestamps_go_backwards(patch: pytest.MonkeyPatch) -> None:
    """Batch timestamps go backwards when the clock is set back."""
    patch.setattr(log, "parse_time", lambda time: 0)


BUGS = (
    PlantedBug("forget the keys at a restart", "P6", forget_the_keys_at_a_restart),
    PlantedBug(
        "keep a stale key window after adoption",
        "P6",
        keep_a_stale_key_window_after_adoption,
        focus="lose power in a sync",
    ),
    PlantedBug(
        "answer a retry before it is durable",
        "P6",
        answer_a_retry_before_it_is_durable,
        focus="retry",
    ),
    PlantedBug("trust the hash of a key", "P6", trust_the_hash_of_a_key),
    PlantedBug("reject every retry", "P6", reject_every_retry),
    PlantedBug(
        "check conditions against unsynced data", "P6", check_conditions_against_unsynced_data
    ),
    PlantedBug("store an in flight key twice", "P6", store_an_in_flight_key_twice, focus="retry"),
    PlantedBug("share keys among customers", "P6", share_keys_among_customers, focus="retry"),
    PlantedBug(
        "check only the newest use of a key",
        "P6",
        check_only_the_newest_use_of_a_key,
        focus="retry",
    ),
    PlantedBug("write no keys", "P6", write_no_keys),
    PlantedBug("shorten the key window by one", "P6", shorten_the_key_window_by_one, focus="retry"),
    PlantedBug("ignore conditions", "P6", ignore_conditions),
    PlantedBug(
        "keep abandoned keys reserved",
        "P6",
        keep_abandoned_keys_reserved,
        focus="abandon",
    ),
    PlantedBug(
        "let timestamps go backwards", "timestamps", let_timestamps_go_backwards, focus="jump clock"
    ),
    PlantedBug(
        "load no keys on a new master",
        "P6",
        edit(Leader, "__init__", "generation=epoch", "is_loaded=True"),
    ),
    PlantedBug(
        "keep outdated ends of topics",
        "P6",
        edit(AppendPipeline, "handle_persisted", "if batcher.topics:", "if False:"),
        focus="race on topics",
    ),
    PlantedBug(
        "check only the first condition",
        "P6",
        check_only_the_first_condition,
        focus="race on topics",
    ),
)
