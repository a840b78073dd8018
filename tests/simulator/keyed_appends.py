"""Keyed appends that clients retry until they are stored exactly once (P6).

PURE.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from replog.core.effects import AppendOutcome, Pending, Refused
from replog.core.write_concern import WriteConcern
from tests.simulator.payloads import draw_words, new_words
from tests.simulator.requests import CONCERNS, Append, Wish

if TYPE_CHECKING:
    from random import Random

    from tests.simulator.clients import Clients

REMEMBERED = 24
AT_ONCE = 4
"""Wishes without an answer that are asked for again when a master starts."""


@dataclass(slots=True)
class Wishes:
    """The keyed appends and their retries."""

    clients: Clients
    all: deque[Wish] = field(default_factory=lambda: deque(maxlen=REMEMBERED))

    def make(self, *, entries: int, size: int, expect: int | None) -> Wish:
        """Create a keyed append: one entry, several with a key each, or several under one key."""
        random = self.clients.world.random
        number = self.clients.next_number()
        key = f"k{number}"
        keys: tuple[str | None, ...] = (key,)
        is_run = entries > 1 and random.random() < 0.5
        if is_run:
            keys = (key, *(None,) * (entries - 2), key)
            messages = new_words(number, entries=entries, size=size)
        else:
            keys = (key, *(f"{key}.{place}" for place in range(1, entries)))
            messages = draw_words(random, number=number, entries=entries, size=size)
        wish = Wish(messages, keys, expect)
        self.all.append(wish)
        return wish

    def ask(self, wish: Wish, *, concern: WriteConcern | None, timeout: int | None) -> None:
        """Send a keyed append, which may be a retry."""
        self._count(wish)
        append = self.clients.send(
            wish.messages, concern=concern, timeout=timeout, keys=wish.keys, expect=wish.expect
        )
        if append is not None:
            wish.attempts.append(append)

    def ask_again(self) -> None:
        """Retry a keyed append, usually one without a satisfactory response."""
        random = self.clients.world.random
        if not self.all:
            return
        unmet = [wish for wish in self.all if is_unmet(wish)]
        wish = random.choice(unmet if unmet and random.random() < 0.6 else self.all)
        if random.random() < 0.12:
            wish = self._mistaken(wish)
        concern, timeout = terms(random)
        self.ask(wish, concern=concern, timeout=timeout)

    def ask_at_start(self) -> None:
        """Retry the unanswered appends as soon as a master is available again."""
        world = self.clients.world
        unmet = [wish for wish in self.all if is_unmet(wish)]
        for wish in unmet[-AT_ONCE:]:
            if world.random.random() < 0.7:
                concern, timeout = terms(world.random)
                ask = partial(self.ask, wish, concern=concern, timeout=timeout)
                world.master.after(world.random.randint(0, world.random.choice((50, 3000))), ask)

    def is_adopted(self, wish: Wish) -> bool:
        """Whether a master took over what it stored before from a secondary (R8)."""
        ids_of = self.clients.world.judge.keys.ids_of
        return any(
            not self.clients.adopted.isdisjoint(ids_of.get(key, ()))
            for key in wish.keys
            if key is not None
        )

    def _mistaken(self, wish: Wish) -> Wish:
        """Misuse a key by sending it with a different message or with only part of the append."""
        clients = self.clients
        clients.world.count("key reused")
        part = clients.world.random.randint(1, len(wish.messages))
        keys = wish.keys[:part]
        if part == len(wish.messages) or not any(keys):
            messages = new_words(clients.next_number(), entries=len(wish.messages), size=8)
            return Wish(messages, wish.keys, None)
        return Wish(wish.messages[:part], keys, None)

    def answered(self, append: Append, outcome: AppendOutcome) -> None:
        """Count the special cases among the responses."""
        world = self.clients.world
        if isinstance(outcome, Refused):
            world.count(f"refused: {outcome.reason}")
            return
        if append.expect is not None and not outcome.is_replayed:
            world.count("stored as expected")
        if outcome.is_replayed:
            world.count("replayed")
            if outcome.last_id in self.clients.adopted:
                world.count("replayed from an adopted batch")
            if isinstance(outcome, Pending):
                world.count("replayed: Pending")
        elif append.keys and len(world.judge.keys.ids_of.get(_key(append), ())) > _often(append):
            world.count("stored again beyond the window")

    def _count(self, wish: Wish) -> None:
        """Classify a retry."""
        if not wish.attempts:
            return
        last = wish.attempts[-1]
        if not last.is_heard:
            kind = "without a response"
        elif last.outcome is None:
            kind = "in flight"
        else:
            kind = f"after {type(last.outcome).__name__}"
        self.clients.world.count(f"retry {kind}")


def is_unmet(wish: Wish) -> bool:
    """Whether the client still lacks confirmation that its write concern was met."""
    if not wish.attempts:
        return True
    outcome = wish.attempts[-1].outcome
    return outcome is None or isinstance(outcome, Pending)


def terms(random: Random) -> tuple[WriteConcern | None, int | None]:
    """Draw a random write concern and timeout."""
    timeout = random.choice((0, 1, 20, 200)) if random.random() < 0.4 else None
    return random.choice(CONCERNS), timeout


def _key(append: Append) -> str:
    return next(key for key in append.keys if key is not None)


def _often(append: Append) -> int:
    return append.keys.count(_key(append))
