"""Shares a node's limit on streams and long polls between token names.

Any name may use every free slot. Only at the limit does the name with a topic prefix that holds the
most give up its oldest one, so that a customer's leak does not lock the others out.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from replog.credentials.tokens import Right, TokenIdentity
from replog.http.problems import HttpError, http_error

PROTECTED_SHARE: Final = 0.1
"""Up to this share of the slots, a name loses none to a busier token without a prefix."""


class SubscriberSlots:
    """The open streams and long polls.

    Attributes:
        held: the number of slots of each token name. `count` is their sum.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.count = 0
        self.held: Counter[str | None] = Counter()
        self._evictable: dict[str | None, dict[asyncio.Timeout, None]] = {}
        """The slots of tokens with a prefix, oldest first. Expiring one interrupts its request."""

    @asynccontextmanager
    async def occupy(self, holder: TokenIdentity) -> AsyncIterator[None]:
        """Occupy a slot while the context is open.

        Raises:
            HttpError: overloaded. There is no slot, or it was taken away and the body cancelled.
        """
        name = holder.name
        is_limited = not holder.allows(Right.READ, None)
        if self.count >= self.limit:
            self._evict_for(name, is_limited=is_limited)
        slot = asyncio.timeout(None)
        if is_limited:
            self._evictable.setdefault(name, {})[slot] = None
        self.held[name] += 1
        self.count += 1
        try:
            async with slot:
                yield
        except TimeoutError:
            if slot.expired():
                raise self._overloaded_error(name) from None
            raise
        finally:
            if slot.when() is None:  # An eviction has not released it already.
                self._release(name, slot)

    def _evict_for(self, name: str | None, *, is_limited: bool) -> None:
        own = self.held[name]
        if not is_limited:
            own = min(own, int(PROTECTED_SHARE * self.limit))
        largest = max(self._evictable, key=lambda other: len(self._evictable[other]), default=None)
        slots = self._evictable.get(largest, {})
        # Two names that differ by one would take the same slot from each other forever.
        if len(slots) <= own + 1:
            raise self._overloaded_error(name)
        oldest = next(iter(slots))
        oldest.reschedule(0)
        self._release(largest, oldest)

    def _release(self, name: str | None, slot: asyncio.Timeout) -> None:
        self._evictable.get(name, {}).pop(slot, None)
        self.held[name] -= 1
        self.count -= 1

    def _overloaded_error(self, name: str | None) -> HttpError:
        detail = (
            f"This node has reached its limit of {self.limit} streams and long polls. Use another "
            "node, or try again later."
        )
        if name is not None and self.held[name]:
            detail += f" The token {name} holds {self.held[name]}; close any that it does not use."
        return http_error("overloaded", detail)
