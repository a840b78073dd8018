"""Message contents for simulated clients, mostly unique but sometimes duplicated.

PURE.

Equal messages are separate entries, so the log must hold as many as were requested.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from random import Random

from tests.simulator.reader import FoundBatch
from tests.simulator.requests import Append
from tests.simulator.violation import broken

COMMON = frozenset({b'"tick"', b'"tock"'})


def draw_words(random: Random, *, number: int, entries: int, size: int) -> tuple[bytes, ...]:
    """Return messages as distinct objects. Some have contents that many clients send."""
    if size <= 8 and random.random() < 0.2:
        return tuple(bytes(bytearray(random.choice(sorted(COMMON)))) for _ in range(entries))
    return new_words(number, entries=entries, size=size)


def new_words(number: int, *, entries: int, size: int) -> tuple[bytes, ...]:
    """Return messages that are unique as long as the given number is unique."""
    return tuple(f'"{number}-{place}{"x" * size}"'.encode() for place in range(entries))


@dataclass(slots=True)
class CommonWords:
    """Checks the messages that many clients send with equal contents (P1, P3).

    Attributes:
        asked: How often each message was requested without a key.
        made: How often each message was written without a key, in any batch.
        keys_of: All keys with which each message was sent.
    """

    asked: Counter[bytes] = field(default_factory=Counter)
    made: Counter[bytes] = field(default_factory=Counter)
    keys_of: defaultdict[bytes, set[str]] = field(default_factory=lambda: defaultdict(set))

    def sent(self, append: Append) -> None:
        """Record an append request."""
        for place, message in enumerate(append.messages):
            if message not in COMMON:
                continue
            if append.keys and (key := append.keys[place]) is not None:
                self.keys_of[message].add(key)
            else:
                self.asked[message] += 1

    def refused(self, append: Append) -> None:
        """Record that an append was refused and must not be stored."""
        if not append.keys:
            self.asked.subtract(message for message in append.messages if message in COMMON)
            self._check()

    def written(self, batch: FoundBatch) -> None:
        """Record a newly written batch."""
        keys = dict(batch.keys)
        for entry_id, message in enumerate(batch.messages, batch.first_id):
            if message not in COMMON:
                continue
            key = keys.get(entry_id)
            if key is None:
                self.made[message] += 1
            elif key not in self.keys_of[message]:
                broken(
                    "P6", f"entry {entry_id} has key {key}, which no client sent with {message!r}"
                )
        self._check()

    def _check(self) -> None:
        for message, count in self.made.items():
            if count > self.asked[message]:
                broken(
                    "P1",
                    f"{message!r} was sent {self.asked[message]} times but written {count} times",
                )
