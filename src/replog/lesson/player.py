"""The lesson of `replog up --lab`: scenes that a person plays on the nodes, one sentence at a time.

SHELL. All who watch see the same step. What happened is on a tape: going back, or playing a step
again, leaves the nodes alone.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec

from replog.lesson.cluster_control import LOOK_EVERY_S, ClusterControl, begin
from replog.lesson.recording import Frame, Picture, fact_in
from replog.lesson.scenes import SCENES, Scene, UnexpectedOutcomeError

NEWS_WITHIN_S: Final = 15.0
"""A page that is gone is noticed when something is sent to it."""

SETTLING: Final = "One moment: all nodes come back."
TOO_LONG: Final = "That took too long. Press R to play the scene again."


@dataclass(slots=True)
class Step:
    """A sentence, and the moments that it is said of.

    Attributes:
        only: the kinds of moments that belong to it; all where it is empty.
    """

    says: str
    only: frozenset[str] = frozenset()
    moments: list[Frame] = field(default_factory=list)


class Now(msgspec.Struct, frozen=True):
    """What a page shows.

    Attributes:
        run: another one each time that a step is played, also when it is played again.
        is_ready: there is more to come at once.
    """

    run: int
    scene: int
    step: int
    says: str
    is_ready: bool
    is_paused: bool
    is_slow: bool


class News(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a page does not know yet.

    Attributes:
        begins: the picture with which a step begins, where another one is shown from now on.
    """

    now: Now
    begins: Picture | None = None
    moments: Sequence[Frame] = ()


class Lesson:
    """Plays scenes on a stage, and tells all who watch."""

    def __init__(self, stage: ClusterControl, scenes: Sequence[Scene] = SCENES) -> None:
        self.scenes = scenes
        self._stage = stage
        self._scene = 0
        self._steps = [Step(SETTLING)]
        self._shown = 0
        self._run = 0
        self._is_paused = self._is_slow = False
        self._first = stage.tape.picture()
        """The picture with which the scene begins."""
        self._unshown: list[Frame] = []
        """What happened, and belongs to a sentence that is not said yet."""
        self._next: asyncio.Event | None = None
        """Set when a person wants the next sentence; None where the scene is not ready for it."""
        self._is_over = False
        self._playing: asyncio.Task[object] | None = None
        self._news = asyncio.Event()
        """Set, and replaced, when there is something new to tell."""

    def hear(self, line: str) -> None:
        """Take a line of a node's log."""
        if (fact := fact_in(line)) is not None:
            self._stage.tape.hear(fact)

    async def run(self) -> None:
        """Play the first scene, and show what happens, until cancelled."""
        self._play(0)
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            self._unshown += self._stage.moments()
            self._hand_out()

    # --- the scene ------------------------------------------------------------------------------

    async def say(self, text: str, only: str = "") -> None:
        """Say a sentence once a person wants it; the first one of a scene comes by itself.

        Args:
            only: the kinds of moments that it is said of: what else happens waits for the next one.
        """
        if self._steps:
            self._next = asyncio.Event()
            self._tell()
            await self._next.wait()
            self._next = None
        self._steps.append(Step(text, frozenset(only.split())))
        self._show(len(self._steps) - 1)
        self._hand_out()

    def _hand_out(self) -> None:
        """Give the last sentence those moments that belong to it, up to one that does not."""
        if not self._steps:
            return  # nothing is said yet
        step, count = self._steps[-1], len(self._unshown)
        while self._unshown and (not step.only or self._unshown[0].kind in step.only):
            step.moments.append(self._unshown.pop(0))
        if len(self._unshown) < count:
            self._tell()

    def _play(self, scene: int) -> None:
        if self._playing is not None:
            self._playing.cancel()
        self._playing = begin(self._play_scene(scene))

    async def _play_scene(self, scene: int) -> None:
        self._scene, self._is_over, self._next = scene, False, None
        if not await self._stage.is_settled():  # else the scene begins at once
            self._steps = [Step(SETTLING)]
            self._show(0)
        try:
            while not await self._has_played(scene):
                pass
        except (TimeoutError, msgspec.ValidationError):
            self._steps.append(Step(TOO_LONG))
            self._show(len(self._steps) - 1)
        self._is_over = True
        self._tell()

    async def _has_played(self, scene: int) -> bool:
        """Play a scene; return False where it has to be played anew before anybody saw it."""
        await self._stage.settle()
        self._first = self._stage.begin()
        self._unshown, self._steps = [], []
        try:
            await self.scenes[scene].play(self.say, self._stage)
        except UnexpectedOutcomeError:
            return False
        return True

    # --- who plays ------------------------------------------------------------------------------

    def do(self, what: str) -> None:
        """Take a wish of who plays: a button's name, or the number of a scene."""
        last = len(self._steps) - 1
        match what:
            case "next" if self._shown < last:
                self._show(self._shown + 1)
            case "next" if self._is_over and self._scene + 1 < len(self.scenes):
                self._play(self._scene + 1)
            case "next" if self._next is not None:
                self._next.set()
            case "back" if self._shown > 0:
                self._show(self._shown - 1)
            case "back" if self._scene > 0:
                self._play(self._scene - 1)
            case "again" if self._steps and self._steps[-1].says == TOO_LONG:
                self._play(self._scene)
            case "again":
                self._show(self._shown)
            case "pause":
                self._is_paused = not self._is_paused
            case "slow":
                self._is_slow = not self._is_slow
            case _ if what.isdecimal() and 0 < int(what) <= len(self.scenes):
                self._play(int(what) - 1)
            case _:
                return
        self._tell()

    def _show(self, step: int) -> None:
        self._shown, self._is_paused = step, False
        self._run += 1
        self._tell()

    # --- who watches ----------------------------------------------------------------------------

    def _tell(self) -> None:
        self._news.set()
        self._news = asyncio.Event()

    async def watch(self) -> AsyncGenerator[News | None, None]:
        """Yield all that is new for one page; None where nothing was for some seconds."""
        before, told = None, 0
        while True:
            news, now = self._news, self._now()
            begins = None
            if before is None or now.run != before.run:
                begins, told = self._beginning(), 0
            moments = self._steps[self._shown].moments[told:] if self._steps else []
            if begins is not None or moments or now != before:
                before, told = now, told + len(moments)
                yield News(now, begins, moments)
                continue
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(NEWS_WITHIN_S):
                    await news.wait()
                continue
            yield None

    def _now(self) -> Now:
        is_last = self._shown >= len(self._steps) - 1
        is_ready = not is_last or self._next is not None or self._is_over
        says = self._steps[self._shown].says if self._steps else SETTLING
        return Now(
            self._run, self._scene, self._shown, says, is_ready, self._is_paused, self._is_slow
        )

    def _beginning(self) -> Picture:
        """Return the picture with which the shown step begins."""
        before = (step.moments[-1] for step in reversed(self._steps[: self._shown]) if step.moments)
        last = next(before, None)
        return self._first if last is None else msgspec.structs.replace(last.picture, flights=())
