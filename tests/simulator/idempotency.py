"""Checks idempotency keys and conditions: an append is stored at most once (P6).

PURE.

The checker sees every client attempt and every key in the bytes of the committed log.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from replog.core.effects import AppendOutcome, AppendPending, RefusalReason, Refused, Stored
from tests.simulator.payloads import COMMON_PAYLOADS
from tests.simulator.reader import ParsedBatch
from tests.simulator.requests import CUSTOMERS, Append
from tests.simulator.violation import raise_violation

REFUSALS_AFTER_KEY_LOOKUP = frozenset(
    {RefusalReason.PRECONDITION_FAILED, RefusalReason.DISK_FULL, RefusalReason.NO_QUORUM}
)
"""The refusals that a keyed append may receive only if none of its keys is stored."""


@dataclass(slots=True)
class IdempotencyChecker:
    """Tracks the key of each requested message and the position of each key in the log.

    Attributes:
        messages: The messages of the committed log.
        window: The number of recent entries within which a key must be unique.
        trimmed_id: The last entry whose key and topic a trim may have deleted.
        attempts: Every append that ever carried a message.
        key_of: The key of each message that has one.
        ids_of, key_at: The keys of the committed log, indexed by key and by id.
        customer_at: The customer of each committed entry that has one.
    """

    messages: list[bytes]
    window: int = 0
    trimmed_id: int = 0
    attempts: dict[bytes, list[Append]] = field(default_factory=dict)
    key_of: dict[bytes, str] = field(default_factory=dict)
    ids_of: dict[str, list[int]] = field(default_factory=dict)
    key_at: dict[int, str] = field(default_factory=dict)
    customer_at: dict[int, str] = field(default_factory=dict)
    committed_at: dict[int, int] = field(default_factory=dict)
    topic_ids: dict[str, list[int]] = field(default_factory=dict)
    _request_by_first_id: dict[int, int] = field(default_factory=dict)

    def record_request(self, append: Append) -> None:
        """Record an append request, which may be a retry."""
        for message in append.messages:
            self.attempts.setdefault(message, []).append(append)
        for message, key in zip(append.messages, append.keys, strict=False):
            if key is not None:
                self.key_of[message] = key

    def is_retried(self, message: bytes) -> bool:
        """Whether the message has a key, which allows its client to retry."""
        return any(attempt.keys for attempt in self.attempts.get(message, ()))

    def may_be_stored(self, message: bytes) -> bool:
        """Whether any attempt to append the message was not definitely refused."""
        return any(
            not isinstance(attempt.outcome, Refused) for attempt in self.attempts.get(message, ())
        )

    # --- the log ------------------------------------------------------------------------

    def uses(self, key: str | None, customer: str | None) -> list[int]:
        """Return the ids with `key` that count for a customer. All count for any other client."""
        ids = self.ids_of.get(key, ())
        return [one for one in ids if customer in (None, self.customer_at.get(one))]

    def record_commit(self, batch: ParsedBatch, *, now: int) -> None:
        """Record a committed batch, and check that each key is new for its client."""
        self.customer_at.update(pair for pair in batch.topics if pair[1] in CUSTOMERS)
        in_batch: dict[str, list[int]] = {}
        for entry_id, key in batch.keys:
            in_batch.setdefault(key, []).append(entry_id)
        self._check_conditions(batch)
        self._check_authors(batch)
        stored = dict(batch.keys)
        for entry_id, message in enumerate(batch.messages, batch.first_id):
            self.committed_at[entry_id] = now
            expected, actual = self.key_of.get(message), stored.get(entry_id)
            if message not in COMMON_PAYLOADS and expected != actual:
                raise_violation("P6", f"entry {entry_id} has key {actual} instead of {expected}")
        for key, ids in in_batch.items():
            if len(ids) != 1 and (len(ids) != 2 or not self._share_one_key(key, ids[0], ids[1])):
                raise_violation("P6", f"key {key} occurs at ids {ids} in one batch")
            before = self.uses(key, self.customer_at.get(ids[0]))
            if before and before[-1] > self.trimmed_id and ids[0] - before[-1] <= self.window:
                raise_violation(
                    "P6", f"key {key} occurs at ids {before} and {ids}; the window is {self.window}"
                )
            self.ids_of.setdefault(key, []).extend(ids)
            self.key_at.update((entry_id, key) for entry_id in ids)

    def _check_authors(self, batch: ParsedBatch) -> None:
        for message, author in zip(batch.messages, batch.authors, strict=True):
            if all(attempt.author != author for attempt in self.attempts[message]):
                raise_violation("P1", f"{message!r} is stored with the author {author}")

    def topic_end(self, topic: str, last_id: int) -> int:
        """Return the last entry of a topic up to `last_id`, or 0."""
        return max((one for one in self.topic_ids.get(topic, ()) if one <= last_id), default=0)

    def _unmet_conditions(self, append: Append, last_id: int) -> dict[str, int]:
        """Return the end of each topic whose condition fails in the log up to `last_id`."""
        return {
            topic: self.topic_end(topic, last_id)
            for topic, expected in append.conditions.items()
            if expected > last_id or self._has_later_entry(topic, expected, last_id)
        }

    def _has_later_entry(self, topic: str, expected: int, last_id: int) -> bool:
        """Whether a topic has an entry after `expected`. For 0, trimmed entries do not count."""
        return self.topic_end(topic, last_id) > (expected or self.trimmed_id)

    def _check_conditions(self, batch: ParsedBatch) -> None:
        """Record the batch's topics, and check that each append in it met its topic conditions."""
        for entry_id, topic in batch.topics:
            self.topic_ids.setdefault(topic, []).append(entry_id)
        for entry_id, message in enumerate(batch.messages, batch.first_id):
            for append in self.attempts.get(message, ())[:1]:
                if message == append.messages[0] and (
                    unmet := self._unmet_conditions(append, entry_id - 1)
                ):
                    raise_violation(
                        "P6", f"{append} is stored at {entry_id}, but topics end at {unmet}"
                    )

    def _share_one_key(self, key: str, first_id: int, last_id: int) -> bool:
        """Whether a client sent these entries together under this key."""
        messages = tuple(self.messages[first_id - 1 : last_id])
        return any(
            attempt.messages == messages and attempt.keys[0] == attempt.keys[-1] == key
            for attempt in self.attempts[messages[0]]
        )

    def holds(self, append: Append, first_id: int) -> bool:
        """Whether the committed log contains the append and its keys, starting at `first_id`."""
        stop = first_id - 1 + len(append.messages)
        return first_id >= 1 and (
            tuple(self.messages[first_id - 1 : stop]) == append.messages
            and self.customer_at.get(first_id) == append.customer
            and all(
                key is None or self.key_at.get(first_id + index) == key
                for index, key in enumerate(append.keys)
            )
        )

    @property
    def _window_start(self) -> int:
        return max(len(self.messages) - self.window, self.trimmed_id) + 1

    def ids_in_window(self, append: Append) -> Iterable[int]:
        """Return the id of the latest use in the window of each of the append's keys."""
        window_start = self._window_start
        for key in append.keys:
            ids = self.uses(key, append.customer)
            if ids and ids[-1] >= window_start:
                yield ids[-1]

    # --- responses ----------------------------------------------------------------------

    def check_response(self, append: Append, outcome: Stored | AppendPending) -> None:
        """Check that a keyed append is stored, with its keys, at the ids in its response."""
        first_id, last_id = outcome.first_id, outcome.last_id
        append.first_id = first_id
        if append.last_id != last_id:
            raise_violation("P6", f"{append} received {outcome}")
        if isinstance(outcome, AppendPending) and outcome.in_doubt_reason is not None:
            return
        if not self.holds(append, first_id):
            raise_violation(
                "P6", f"{append} received {outcome}, but the log does not have it at those ids"
            )
        if outcome.is_replayed:
            others = self.attempts[append.messages[0]]
            if len(others) <= 1:
                raise_violation(
                    "P6", f"{append} received {outcome}, a replay, on its first attempt"
                )
            return
        other = self._request_by_first_id.setdefault(first_id, append.request)
        if other != append.request:
            raise_violation("P6", f"{append} and {other} both stored {first_id}")
        if self.committed_at[first_id] < append.sent_at:
            raise_violation(
                "P6",
                f"{append} received {outcome}, but that entry was committed before the request",
            )

    def check_refusal(self, append: Append, outcome: Refused, *, stored_id: int) -> None:
        """Check that the contents of the log justify the refusal of a keyed append.

        Args:
            stored_id: The last entry on the master's disk. Uncommitted entries move its window too.
        """
        if outcome.reason is RefusalReason.KEY_REUSED:
            key = self.key_at.get(outcome.id or 0)
            if key not in append.keys:
                raise_violation("P6", f"{append} received {outcome}, but that entry has key {key}")
            if outcome.id not in self.uses(key, append.customer):
                raise_violation("P6", f"{append} received {outcome} for another customer's key")
            is_same_append = self._matches_stored_append(append)
            if is_same_append:
                raise_violation(
                    "P6", f"{append} received {outcome}, but it equals the stored append"
                )
        elif outcome.reason in REFUSALS_AFTER_KEY_LOOKUP:
            expired_id = stored_id - self.window
            ids = [
                one for one in self.ids_in_window(append) if expired_id < one <= append.committed_id
            ]
            if ids:
                raise_violation(
                    "P6", f"{append} received {outcome}, but its keys are stored at ids {ids}"
                )

    def _matches_stored_append(self, append: Append) -> bool:
        """Whether the append's keys refer to exactly this append within the window."""
        indexes: dict[str, list[int]] = {}
        for index, key in enumerate(append.keys):
            if key is not None:
                indexes.setdefault(key, []).append(index)
        window_start = self._window_start
        first_ids: set[int] = set()
        is_known = False
        for key, expected in indexes.items():
            ids = self.ids_of.get(key, [])
            ids = [one for one in ids if self.customer_at.get(one) == append.customer]
            older, last = ids[: -len(expected)], ids[-len(expected) :]
            if len(last) != len(expected) or (older and older[-1] >= window_start):
                return False
            is_known |= last[-1] >= window_start  # at least one key is still in the window
            first_ids.update(
                entry_id - index for entry_id, index in zip(last, expected, strict=True)
            )
        return is_known and len(first_ids) == 1 and self.holds(append, first_ids.pop())

    def check_condition_response(self, append: Append, outcome: AppendOutcome) -> None:
        """Check that a condition was judged by a committed log at least as new as the request."""
        if not isinstance(outcome, Refused):
            if not outcome.is_replayed and append.expect not in (None, outcome.first_id - 1):
                raise_violation("P6", f"{append} received {outcome}")
            return
        if outcome.reason is not RefusalReason.PRECONDITION_FAILED:
            return
        last_ids = range(append.committed_id, len(self.messages) + 1)
        if append.conditions:
            is_justified = any(self._explains(append, outcome.topics, one) for one in last_ids)
        else:
            is_unmet = append.expect not in (None, outcome.last_id)
            is_justified = is_unmet and outcome.last_id in last_ids
        if not is_justified:
            raise_violation("P6", f"{append} received {outcome}, but the log ended in {last_ids}")

    def _explains(self, append: Append, reported: dict[str, int], last_id: int) -> bool:
        """Whether exactly the `reported` topics fail their conditions in the log up to `last_id`.

        The master may or may not have applied a trim yet.
        """
        for topic, end in reported.items():
            actual = self.topic_end(topic, last_id)
            is_right = end == actual or (end == 0 and actual <= self.trimmed_id)
            if not is_right or end <= append.conditions[topic] <= last_id:
                return False
        return bool(reported) and self._unmet_conditions(append, last_id).keys() <= reported.keys()
