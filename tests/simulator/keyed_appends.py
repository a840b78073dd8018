"""Keyed appends that clients retry until they are stored exactly once (P6).

PURE.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from replog.core.effects import AppendOutcome, AppendPending, Refused
from replog.core.write_concern import WriteConcern
from tests.simulator.payloads import draw_payloads, unique_payloads
from tests.simulator.requests import CONCERNS, CUSTOMERS, Append, KeyedAppend

if TYPE_CHECKING:
    from random import Random

    from tests.simulator.clients import Clients
    from tests.simulator.shell import SimNode

REMEMBERED_MAX = 24
RETRIES_AT_START_MAX = 4
"""The maximum number of unconfirmed appends that are retried when a master starts."""


@dataclass(slots=True)
class KeyedAppends:
    """The keyed appends and their retries."""

    clients: Clients
    recent: deque[KeyedAppend] = field(default_factory=lambda: deque(maxlen=REMEMBERED_MAX))

    def create(self, *, entries: int, size: int, expect: int | None) -> KeyedAppend:
        """Create a keyed append: one entry, several with a key each, or several under one key."""
        random = self.clients.world.random
        number = self.clients.next_number()
        key = f"k{number}"
        keys: tuple[str | None, ...] = (key,)
        shares_key = entries > 1 and random.random() < 0.5
        if shares_key:
            keys = (key, *(None,) * (entries - 2), key)
            messages = unique_payloads(number, entries=entries, size=size)
        else:
            keys = (key, *(f"{key}.{index}" for index in range(1, entries)))
            messages = draw_payloads(random, number=number, entries=entries, size=size)
        keyed_append = KeyedAppend(messages, keys, expect)
        self.recent.append(keyed_append)
        return keyed_append

    def send(
        self,
        keyed_append: KeyedAppend,
        *,
        concern: WriteConcern | None,
        timeout: int | None,
        node: SimNode | None = None,
    ) -> None:
        """Send a keyed append, which may be a retry."""
        self._count_retry(keyed_append)
        append = self.clients.send(
            keyed_append.messages,
            concern=concern,
            timeout=timeout,
            keys=keyed_append.keys,
            expect=keyed_append.expect,
            customer=keyed_append.customer,
            node=node,
        )
        if append is not None:
            keyed_append.attempts.append(append)

    def retry(self) -> None:
        """Retry a keyed append, preferring one that has no response or a pending one."""
        random = self.clients.world.random
        if not self.recent:
            return
        unconfirmed = [keyed_append for keyed_append in self.recent if is_unconfirmed(keyed_append)]
        keyed_append = random.choice(
            unconfirmed if unconfirmed and random.random() < 0.6 else self.recent
        )
        if (chance := random.random()) < 0.12:
            keyed_append = self._with_misused_key(keyed_append)
        elif chance < 0.3:
            keyed_append = self._from_another_customer(keyed_append)
        concern, timeout = draw_write_options(random)
        self.send(keyed_append, concern=concern, timeout=timeout)

    def retry_at_start(self, master: SimNode) -> None:
        """Retry some unconfirmed appends shortly after a master starts."""
        world = self.clients.world
        unconfirmed = [keyed_append for keyed_append in self.recent if is_unconfirmed(keyed_append)]
        for keyed_append in unconfirmed[-RETRIES_AT_START_MAX:]:
            if world.random.random() < 0.7:
                concern, timeout = draw_write_options(world.random)
                retry = partial(self.send, keyed_append, concern=concern, timeout=timeout)
                master.after(world.random.randint(0, world.random.choice((50, 3000))), retry)

    def is_adopted(self, keyed_append: KeyedAppend) -> bool:
        """Whether the master adopted this append from a secondary's log (R8)."""
        ids_of = self.clients.world.checker.keys.ids_of
        return any(
            not self.clients.adopted.isdisjoint(ids_of.get(key, ()))
            for key in keyed_append.keys
            if key is not None
        )

    def _from_another_customer(self, original: KeyedAppend) -> KeyedAppend:
        """Create an append with the same keys, and sometimes even with the same messages."""
        clients, random, messages = self.clients, self.clients.world.random, original.messages
        clients.world.count("key used by another customer")
        if random.random() < 0.5:
            messages = unique_payloads(clients.next_number(), entries=len(messages), size=8)
        customer = random.choice([one for one in CUSTOMERS if one != original.customer])
        self.recent.append(KeyedAppend(messages, original.keys, None, customer))
        return self.recent[-1]

    def _with_misused_key(self, keyed_append: KeyedAppend) -> KeyedAppend:
        """Misuse a key by sending it with a different message or with only part of the append."""
        clients = self.clients
        clients.world.count("key reused")
        part = clients.world.random.randint(1, len(keyed_append.messages))
        keys = keyed_append.keys[:part]
        if part == len(keyed_append.messages) or not any(keys):
            messages = unique_payloads(
                clients.next_number(), entries=len(keyed_append.messages), size=8
            )
            return KeyedAppend(messages, keyed_append.keys, None, keyed_append.customer)
        return KeyedAppend(keyed_append.messages[:part], keys, None, keyed_append.customer)

    def count_response(self, append: Append, outcome: AppendOutcome) -> None:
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
            if isinstance(outcome, AppendPending):
                world.count("replayed: AppendPending")
        elif append.keys and len(
            world.checker.keys.uses(_first_key(append), append.customer)
        ) > _first_key_count(append):
            world.count("stored again beyond the window")

    def _count_retry(self, keyed_append: KeyedAppend) -> None:
        """Count a retry under the outcome of its previous attempt."""
        if not keyed_append.attempts:
            return
        last = keyed_append.attempts[-1]
        if not last.is_connected:
            kind = "without a response"
        elif last.outcome is None:
            kind = "in flight"
        else:
            kind = f"after {type(last.outcome).__name__}"
        self.clients.world.count(f"retry {kind}")


def is_unconfirmed(keyed_append: KeyedAppend) -> bool:
    """Whether the client still lacks confirmation that its write concern was met."""
    if not keyed_append.attempts:
        return True
    outcome = keyed_append.attempts[-1].outcome
    return outcome is None or isinstance(outcome, AppendPending)


def draw_write_options(random: Random) -> tuple[WriteConcern | None, int | None]:
    """Draw a random write concern and timeout."""
    timeout = random.choice((0, 1, 20, 200)) if random.random() < 0.4 else None
    return random.choice(CONCERNS), timeout


def _first_key(append: Append) -> str:
    return next(key for key in append.keys if key is not None)


def _first_key_count(append: Append) -> int:
    return append.keys.count(_first_key(append))
