"""Bugs in idempotency keys, conditions (P6) and timestamps.

PURE.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import pytest
from msgspec.structs import replace

from replog.core.append.deduplication import KeyWindow
from replog.core.append.pipeline import AppendLookup, AppendPipeline
from replog.core.append.request import Append
from replog.core.effects import (
    AnswerAppend,
    Effect,
    LoadKeys,
    RefusalReason,
    Refused,
    Stored,
)
from replog.core.events import AppendRequested, RequestId
from replog.core.types import NO_ENTRY, EntryId
from replog.storage import log
from replog.storage.batches import EncodedBatch
from replog.storage.idempotency_keys import StoredKeys
from replog.storage.log import Log
from tests.simulator.planted.bug import Planted


def forget_the_keys_at_a_restart(patch: pytest.MonkeyPatch) -> None:
    """The window of keys is empty after a start."""
    patch.setattr(StoredKeys, "between", lambda *given: ())


def keep_the_window_over_an_adoption(patch: pytest.MonkeyPatch) -> None:
    """The key window is loaded on first use and not reloaded after an adoption."""

    def early(self: AppendPipeline, out: list[Effect]) -> None:
        window, last_id = self._window, self._state.durable.last_id
        if self._lookups[AppendLookup.ALL_KEYS] and not window.is_loading:
            window.is_loading = True
            out.append(LoadKeys(window.first_id(last_id), last_id, window.number))

    patch.setattr(AppendPipeline, "_maybe_load", early)
    patch.setattr(AppendPipeline, "adopted", lambda *given: None)


def answer_a_retry_before_it_is_durable(patch: pytest.MonkeyPatch) -> None:
    """A retry is answered with its ids before the original batch is durable."""
    take_in = AppendPipeline._admit_keyed

    def hasty(self: AppendPipeline, append: Append, out: list[Effect]) -> None:
        for first in self._batches.running.values():
            if first.is_same(append):
                ids = first.first_id, first.last_id
                stored = Stored(*ids, append.copies, self._leader.nodes, is_replayed=True)
                out.append(AnswerAppend(append.asked.request, stored))
                return
        take_in(self, append, out)

    patch.setattr(AppendPipeline, "_admit_keyed", hasty)


def believe_the_hash_of_a_key(patch: pytest.MonkeyPatch) -> None:
    """A key found in the window counts as a replay without a check against the log."""

    def confirm(
        self: StoredKeys,
        *,
        keys: Sequence[str | None],
        messages: Sequence[bytes],
        candidates: Sequence[Sequence[EntryId]],
        topics: Sequence[str | None] = (),
    ) -> tuple[tuple[EntryId, ...], bool]:
        return tuple(ids[-1] if ids else NO_ENTRY for ids in candidates), True

    patch.setattr(StoredKeys, "confirm", confirm)


def take_every_retry_for_a_mistake(patch: pytest.MonkeyPatch) -> None:
    """Every retry of a stored key is rejected as a conflicting use of the key."""
    confirm = StoredKeys.confirm

    def strict(
        self: StoredKeys,
        *,
        keys: Sequence[str | None],
        messages: Sequence[bytes],
        candidates: Sequence[Sequence[EntryId]],
        topics: Sequence[str | None] = (),
    ) -> tuple[tuple[EntryId, ...], bool]:
        found, _ = confirm(self, keys=keys, messages=messages, candidates=candidates, topics=topics)
        return found, False

    patch.setattr(StoredKeys, "confirm", strict)


def expect_what_is_not_durable(patch: pytest.MonkeyPatch) -> None:
    """A condition is checked against the end of a batch that is not yet durable."""
    requested = AppendPipeline.requested

    def one(self: AppendPipeline, event: AppendRequested, out: list[Effect]) -> None:
        running = [*self._batches.running.values()]
        if event.expect is None or not running or event.expect == running[-1].last_id:
            requested(self, (event,), out)
            return
        reason = RefusalReason.PRECONDITION_FAILED
        out.append(
            AnswerAppend(event.request, Refused(reason, "moved on", last_id=running[-1].last_id))
        )

    def hasty(self: AppendPipeline, appends: Iterable[AppendRequested], out: list[Effect]) -> None:
        for event in appends:
            one(self, event, out)

    patch.setattr(AppendPipeline, "requested", hasty)


def store_what_is_in_flight_twice(patch: pytest.MonkeyPatch) -> None:
    """A key that is on its way to the disk is stored again."""
    patch.setattr(KeyWindow, "holder_of", lambda self, keys: None)


def write_no_keys(patch: pytest.MonkeyPatch) -> None:
    """Keys are known to the process and not written into trailers."""
    append = Log.append

    def lazy(self: Log, messages: Sequence[bytes], **given: object) -> EncodedBatch:
        return append(self, messages, **{**given, "keys": {}})  # type: ignore[arg-type]

    patch.setattr(Log, "append", lazy)


def window_one_too_short(patch: pytest.MonkeyPatch) -> None:
    """The oldest entry of the window is forgotten."""
    first_id = KeyWindow.first_id

    def off_by_one(self: KeyWindow, last_id: EntryId) -> EntryId:
        return EntryId(first_id(self, last_id) + 1)

    patch.setattr(KeyWindow, "first_id", off_by_one)


def check_no_condition(patch: pytest.MonkeyPatch) -> None:
    """An append is stored wherever the log ends, whatever it expects."""
    requested = AppendPipeline.requested

    def deaf(self: AppendPipeline, appends: Iterable[AppendRequested], out: list[Effect]) -> None:
        requested(self, [replace(event, expect=None) for event in appends], out)

    patch.setattr(AppendPipeline, "requested", deaf)


def store_what_was_abandoned(patch: pytest.MonkeyPatch) -> None:
    """The keys of an append that was abandoned before it was written stay reserved forever."""

    def forgetful(self: AppendPipeline, request: RequestId, out: list[Effect]) -> None:
        self._batches.abandon(request)

    patch.setattr(AppendPipeline, "abandon", forgetful)


def let_time_go_back(patch: pytest.MonkeyPatch) -> None:
    """Batch timestamps go backwards when the clock is set back."""
    patch.setattr(log, "parse_time", lambda time: 0)


BUGS = (
    Planted("forgetting the keys at a restart", "P6", forget_the_keys_at_a_restart, seed=9),
    Planted(
        "keeping the window of keys over an adoption",
        "P6",
        keep_the_window_over_an_adoption,
        within=200,
        focus="lose power in a sync",
        seed=1,
    ),
    Planted(
        "answering a retry before it is durable",
        "P6",
        answer_a_retry_before_it_is_durable,
        focus="retry",
        seed=24,
    ),
    Planted("believing the hash of a key", "P6", believe_the_hash_of_a_key, seed=9),
    Planted("taking every retry for a mistake", "P6", take_every_retry_for_a_mistake, seed=1),
    Planted("expecting what is not durable", "P6", expect_what_is_not_durable, seed=1),
    Planted(
        "storing what is in flight twice",
        "P6",
        store_what_is_in_flight_twice,
        focus="retry",
        seed=5,
    ),
    Planted("writing no keys", "P6", write_no_keys),
    Planted("a window of keys one too short", "P6", window_one_too_short, focus="retry", seed=9),
    Planted("checking no condition", "P6", check_no_condition),
    Planted(
        "keeping the keys of who hung up",
        "P6",
        store_what_was_abandoned,
        within=400,
        focus="abandon",
        seed=13,
    ),
    Planted("letting time go back", "timestamps", let_time_go_back, focus="jump clock", seed=2),
)
