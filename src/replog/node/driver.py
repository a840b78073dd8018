"""The core at work: events in, one after another, each one's effects done before the next.

SHELL. Nothing here decides. The core's time is brought up to date before events; the timer alone
has it look for what is due, so it may be coarse while nothing is. Performing an effect never waits:
what takes time runs in a thread, and what comes of it goes back as an event.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from replog.core.effects import (
    Effect,
)
from replog.core.events import (
    Event,
    Ticked,
)
from replog.core.types import TICK_S, Tick, ticks
from replog.node.entry_trace import EntryTrace

IDLE_TICK_S: Final = 0.05
"""Between ticks while nothing is due to the hundredth: a tenth of a heartbeat (R11)."""

LATE_AFTER: Final = ticks(0.15)
"""So long after a tick the process was asleep, or busy: the next one comes before anything else."""


class Core(Protocol):
    """What a master and a secondary have in common.

    Attributes:
        now: its time, which the shell moves on before events. What is due waits for a `Ticked`.
    """

    now: Tick

    def start(self) -> list[Effect]:
        """Return what is to be done before the first event."""

    def step(self, event: Event) -> list[Effect]:
        """Take one event in; return what is to be done for it, in order."""


class CoreDriver:
    """Owns a core's time and order.

    Attributes:
        now: the core's present tick.
    """

    def __init__(
        self,
        *,
        is_precise: Callable[[], bool],
        on_tick: Callable[[Tick], None],
        failed: Callable[[str], None],
        trail: EntryTrace,
    ) -> None:
        """Prepare; nothing happens before `begin`.

        Args:
            is_precise: whether something may be due to the hundredth of a second now.
            on_tick: called after the core has heard of a tick of the timer.
            failed: takes why the node must end: a defect, whose traceback is raised as well.
        """
        self._is_precise = is_precise
        self._on_tick = on_tick
        self._failed = failed
        self._trail = trail
        self._loop = asyncio.get_running_loop()
        self._origin = self._loop.time()
        self._events: deque[Event] = deque()
        self._is_stepping = False
        self._is_trailing = trail.is_on
        self._ticked_at = Tick(0)
        self._timer: asyncio.TimerHandle | None = None
        self._core: Core | None = None
        self._perform: Callable[[Effect], None] | None = None
        self.now = Tick(0)

    def begin(self, core: Core, perform: Callable[[Effect], None]) -> None:
        """Let `core` live: do what it wants done first, and start its time."""
        self._core = core
        self._perform = perform
        self._take_turn(core.start)
        self._tick()

    def handle(self, *events: Event) -> None:
        """Feed `events` to the core, in order; during a step they wait for their turn.

        What performing an effect brings about at once is such an event.
        """
        self._events.extend(events)
        core = self._core
        if self._is_stepping or core is None:
            return
        now = Tick(int((self._loop.time() - self._origin) / TICK_S))
        if now > self._ticked_at + LATE_AFTER:  # the timer could not run: what is due comes first
            self._events.appendleft(self._ticked(now))
        elif now > self.now:
            self.now = core.now = now
        self._take_turn()

    def end(self) -> None:
        """Stop the time, and take no more events."""
        self._core = None
        self._events.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _tick(self) -> None:
        if self._core is None:
            return
        self._timer = self._loop.call_later(
            TICK_S if self._is_precise() else IDLE_TICK_S, self._tick
        )
        now = Tick(int((self._loop.time() - self._origin) / TICK_S))
        if now > self._ticked_at:
            self.handle(self._ticked(now))
        self._on_tick(self.now)

    def _ticked(self, now: Tick) -> Ticked:
        self.now = self._ticked_at = now
        self._is_trailing = self._trail.is_on
        return Ticked(now)

    def _take_turn(self, start: Callable[[], list[Effect]] | None = None) -> None:
        """Take the events that wait, each one's effects before the next, and let nobody in between.

        After a defect the core takes nothing at all any more.
        """
        assert not self._is_stepping, "the core handles one event at a time"
        assert self._perform is not None
        events, perform = self._events, self._perform
        self._is_stepping = True
        is_sound = False
        try:
            for effect in start() if start else ():
                perform(effect)
            while events and self._core is not None:
                event = events.popleft()
                if self._is_trailing:
                    self._trail.event(event)
                effects = self._core.step(event)
                if self._is_trailing:
                    self._trail.effects(effects)
                for effect in effects:
                    perform(effect)
            is_sound = True
        finally:
            self._is_stepping = False
            if not is_sound:
                self.end()
                self._failed("internal error: see the traceback")
