"""Checks idempotency keys and conditions: an append is stored at most once (P6).

PURE.

The checker sees every client attempt and every key in the bytes of the committed log.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from replog.core.effects import Pending, RefusalReason, Refused, Stored
from tests.simulator.payloads import COMMON
from tests.simulator.reader import FoundBatch
from tests.simulator.requests import Append
from tests.simulator.violation import broken

LOOKED_UP = frozenset(
    {RefusalReason.PRECONDITION_FAILED, RefusalReason.DISK_FULL, RefusalReason.NO_QUORUM}
)
"""Refusals that a client with a key gets only where the key is not stored."""


@dataclass(slots=True)
class KeyJudge:
    """Tracks the key of each requested message and the position of each key in the log.

    Attributes:
        messages: The messages of the committed log.
        window: The number of recent entries within which a key must be unique.
        attempts: Every append that ever carried a message.
        key_of: The key of each message that has one.
        ids_of, key_at: The keys of the committed log, indexed by key and by id.
    """

    messages: list[bytes]
    window: int = 0
    attempts: dict[bytes, list[Append]] = field(default_factory=dict)
    key_of: dict[bytes, str] = field(default_factory=dict)
    ids_of: dict[str, list[int]] = field(default_factory=dict)
    key_at: dict[int, str] = field(default_factory=dict)
    made_at: dict[int, int] = field(default_factory=dict)
    topic_ids: dict[str, list[int]] = field(default_factory=dict)
    _claims: dict[int, int] = field(default_factory=dict)

    def asked(self, append: Append) -> None:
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

    def committed(self, batch: FoundBatch, *, now: int) -> None:
        """Record a committed batch, and check that each key occurs once in its window."""
        in_batch: dict[str, list[int]] = {}
        for entry_id, key in batch.keys:
            in_batch.setdefault(key, []).append(entry_id)
        self._check_conditions(batch)
        stored = dict(batch.keys)
        for entry_id, message in enumerate(batch.messages, batch.first_id):
            self.made_at[entry_id] = now
            wanted, found = self.key_of.get(message), stored.get(entry_id)
            if message not in COMMON and wanted != found:
                broken("P6", f"entry {entry_id} has key {found} instead of {wanted}")
        for key, ids in in_batch.items():
            if len(ids) != 1 and (len(ids) != 2 or not self._is_run(key, ids[0], ids[1])):
                broken("P6", f"key {key} occurs at ids {ids} in one batch")
            before = self.ids_of.setdefault(key, [])
            if before and ids[0] - before[-1] <= self.window:
                broken(
                    "P6", f"key {key} occurs at ids {before} and {ids}; the window is {self.window}"
                )
            before += ids
            self.key_at.update((entry_id, key) for entry_id in ids)

    def topic_end(self, topic: str, last_id: int) -> int:
        """Return the last entry of a topic up to `last_id`, or 0."""
        return max((one for one in self.topic_ids.get(topic, ()) if one <= last_id), default=0)

    def _unmet(self, append: Append, last_id: int) -> dict[str, int]:
        """Return the end of each topic whose condition fails in the log up to `last_id`."""
        ends = {topic: self.topic_end(topic, last_id) for topic in append.conditions}
        return {
            topic: end
            for topic, end in ends.items()
            if not end <= append.conditions[topic] <= last_id
        }

    def _check_conditions(self, batch: FoundBatch) -> None:
        """Every append in the log met all its conditions on topics at its position."""
        for entry_id, topic in batch.topics:
            self.topic_ids.setdefault(topic, []).append(entry_id)
        for entry_id, message in enumerate(batch.messages, batch.first_id):
            for append in self.attempts.get(message, ())[:1]:
                if message == append.messages[0] and (unmet := self._unmet(append, entry_id - 1)):
                    broken("P6", f"{append} is stored at {entry_id}, but topics end at {unmet}")

    def _is_run(self, key: str, first_id: int, last_id: int) -> bool:
        """Whether a client sent these entries together under this key."""
        messages = tuple(self.messages[first_id - 1 : last_id])
        return any(
            attempt.messages == messages and attempt.keys[0] == attempt.keys[-1] == key
            for attempt in self.attempts[messages[0]]
        )

    def holds(self, append: Append, first_id: int) -> bool:
        """Whether the log has this append from `first_id` on, keys included."""
        stop = first_id - 1 + len(append.messages)
        return first_id >= 1 and (
            tuple(self.messages[first_id - 1 : stop]) == append.messages
            and all(
                key is None or self.key_at.get(first_id + place) == key
                for place, key in enumerate(append.keys)
            )
        )

    def ids_in_window(self, append: Append) -> Iterable[int]:
        """Return the id of the latest use in the window of each of the append's keys."""
        begins_at = len(self.messages) - self.window + 1
        for key in append.keys:
            ids = self.ids_of.get(key) if key is not None else None
            if ids and ids[-1] >= begins_at:
                yield ids[-1]

    # --- answers ------------------------------------------------------------------------

    def answered(self, append: Append, outcome: Stored | Pending) -> None:
        """Check that a keyed append is stored, with its keys, at the ids in its response."""
        first_id, last_id = outcome.first_id, outcome.last_id
        append.first_id = first_id
        if append.last_id != last_id:
            broken("P6", f"{append} received {outcome}")
        if last_id > len(self.messages):
            is_unknown = isinstance(outcome, Pending)  # the disk failed in between
            if not is_unknown:
                broken("P6", f"{append} received {outcome}, which is not committed")
            return
        if not self.holds(append, first_id):
            broken("P6", f"{append} received {outcome}, but the log does not have it at those ids")
        if outcome.is_replayed:
            others = self.attempts[append.messages[0]]
            if len(others) <= 1:
                broken("P6", f"{append} received {outcome}, a replay, on its first attempt")
            return
        other = self._claims.setdefault(first_id, append.request)
        if other != append.request:
            broken("P6", f"{append} and {other} both stored {first_id}")
        if self.made_at[first_id] < append.asked_at:
            broken(
                "P6",
                f"{append} received {outcome}, but that entry was committed before the request",
            )

    def refused(self, append: Append, outcome: Refused) -> None:
        """Check that the contents of the log justify the refusal of a keyed append."""
        if outcome.reason is RefusalReason.KEY_REUSED:
            key = self.key_at.get(outcome.id or 0)
            if key not in append.keys:
                broken("P6", f"{append} received {outcome}, but that entry has key {key}")
            is_same = self._stands_last(append)
            if is_same:
                broken("P6", f"{append} received {outcome}, but it equals the stored append")
        elif outcome.reason in LOOKED_UP:
            ids = list(self.ids_in_window(append))
            if ids:
                broken("P6", f"{append} received {outcome}, but its keys are stored at ids {ids}")

    def _stands_last(self, append: Append) -> bool:
        """Whether the append's keys refer to exactly this append within the window."""
        places: dict[str, list[int]] = {}
        for place, key in enumerate(append.keys):
            if key is not None:
                places.setdefault(key, []).append(place)
        begins_at = len(self.messages) - self.window + 1
        firsts: set[int] = set()
        is_known = False
        for key, wanted in places.items():
            ids = self.ids_of.get(key, [])
            older, last = ids[: -len(wanted)], ids[-len(wanted) :]
            if len(last) != len(wanted) or (older and older[-1] >= begins_at):
                return False
            is_known |= last[-1] >= begins_at  # one of its keys tells where it stands
            firsts.update(entry_id - place for entry_id, place in zip(last, wanted, strict=True))
        return is_known and len(firsts) == 1 and self.holds(append, firsts.pop())

    def expected(self, append: Append, outcome: Stored | Pending | Refused, ends_at: int) -> None:
        """Check the response to a conditional append. The durable log ends at `ends_at`."""
        expect = append.expect
        is_refused = isinstance(outcome, Refused)
        if append.conditions:
            if is_refused and outcome.reason is RefusalReason.PRECONDITION_FAILED:
                unmet = self._unmet(append, ends_at)
                if not unmet or outcome.topics != unmet:
                    broken("P6", f"{append} received {outcome}, but the unmet topics are {unmet}")
        elif is_refused:
            if outcome.reason is RefusalReason.PRECONDITION_FAILED:
                if expect is None:
                    broken("P6", f"{append} received {outcome}")
                if outcome.last_id == expect:
                    broken("P6", f"{append} received {outcome}")
                if outcome.last_id != ends_at:
                    broken(
                        "P6",
                        f"{append} received {outcome}, but the master's durable log ends at "
                        f"{ends_at}",
                    )
        elif expect is not None and not outcome.is_replayed and outcome.first_id != expect + 1:
            broken("P6", f"{append} received {outcome}")
