"""Message contents for simulated clients, mostly unique but sometimes duplicated.

PURE.

Equal messages are separate entries, so the log must hold as many as were requested.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from random import Random

from tests.simulator.reader import ParsedBatch
from tests.simulator.requests import Append
from tests.simulator.violation import raise_violation

COMMON_PAYLOADS = frozenset({b'"tick"', b'"tock"'})


def draw_payloads(random: Random, *, number: int, entries: int, size: int) -> tuple[bytes, ...]:
    """Return messages as distinct objects. Some have contents that many clients send."""
    if size <= 8 and random.random() < 0.2:
        return tuple(
            bytes(bytearray(random.choice(sorted(COMMON_PAYLOADS)))) for _ in range(entries)
        )
    return unique_payloads(number, entries=entries, size=size)


def unique_payloads(number: int, *, entries: int, size: int) -> tuple[bytes, ...]:
    """Return messages that are unique as long as the given number is unique."""
    return tuple(f'"{number}-{index}{"x" * size}"'.encode() for index in range(entries))


@dataclass(slots=True)
class CommonPayloadChecker:
    """Checks the messages that many clients send with equal contents (P1, P3).

    Attributes:
        sent_count: How often each message was requested without a key.
        written_count: How often each message was written without a key, in any batch.
        keys_of: All keys with which each message was sent.
    """

    sent_count: Counter[bytes] = field(default_factory=Counter)
    written_count: Counter[bytes] = field(default_factory=Counter)
    keys_of: defaultdict[bytes, set[str]] = field(default_factory=lambda: defaultdict(set))

    def record_request(self, append: Append) -> None:
        """Record an append request."""
        for index, message in enumerate(append.messages):
            if message not in COMMON_PAYLOADS:
                continue
            if append.keys and (key := append.keys[index]) is not None:
                self.keys_of[message].add(key)
            else:
                self.sent_count[message] += 1

    def record_refusal(self, append: Append) -> None:
        """Record that an append was refused and must not be stored."""
        if not append.keys:
            self.sent_count.subtract(
                message for message in append.messages if message in COMMON_PAYLOADS
            )
            self._check()

    def record_batch(self, batch: ParsedBatch) -> None:
        """Record a newly written batch."""
        keys = dict(batch.keys)
        for entry_id, message in enumerate(batch.messages, batch.first_id):
            if message not in COMMON_PAYLOADS:
                continue
            key = keys.get(entry_id)
            if key is None:
                self.written_count[message] += 1
            elif key not in self.keys_of[message]:
                raise_violation(
                    "P6", f"entry {entry_id} has key {key}, which no client sent with {message!r}"
                )
        self._check()

    def _check(self) -> None:
        for message, count in self.written_count.items():
            if count > self.sent_count[message]:
                raise_violation(
                    "P1",
                    f"{message!r} was sent {self.sent_count[message]} times but written {count} "
                    "times",
                )
