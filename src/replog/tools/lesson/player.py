"""The lesson of `replog up --lab`: steps through a scene, one caption per key press.

All connected pages show the same step. Steps are recorded, so replaying a step or going back, even
into an earlier scene, does not touch the nodes.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec

from replog.tools.lesson.cluster_control import POLL_INTERVAL_S, ClusterControl, start_task
from replog.tools.lesson.recording import DisplayedCluster, Frame, PictureCondition, parse_log_line
from replog.tools.lesson.scenes import SCENES, Scene, UnexpectedOutcomeError

KEEPALIVE_INTERVAL_S: Final = 15.0
"""How often an idle event stream gets a keepalive. Only a failed write reveals a closed page."""

RESETTING_CAPTION: Final = "Resetting the cluster …"
TIMEOUT_CAPTION: Final = "The scene took too long. Press R to restart it."


@dataclass(slots=True)
class Step:
    """A caption and the frames that are played under it.

    Attributes:
        scene: the index of the step's scene.
        index: the step's position in its scene.
        until: describes the step's last picture. Without it, the step takes frames until Next.
        is_complete: whether the step has reached that picture, and takes no more frames.
        is_timeout: the step reports that its scene was abandoned.
    """

    scene: int
    index: int
    caption: str
    initial_picture: DisplayedCluster
    until: PictureCondition | None = None
    is_complete: bool = False
    frames: list[Frame] = field(default_factory=list)
    is_timeout: bool = False

    @property
    def last_picture(self) -> DisplayedCluster:
        if not self.frames:
            return self.initial_picture
        return msgspec.structs.replace(self.frames[-1].picture, messages=())


class PlayerState(msgspec.Struct, frozen=True):
    """The caption and the state of the controls.

    Attributes:
        playback_id: changes whenever a step starts to play, including a replay.
        is_ready: whether Next leads to another step.
        can_go_back: whether Back does.
    """

    playback_id: int
    scene: int
    step: int
    caption: str
    is_ready: bool
    can_go_back: bool
    is_paused: bool
    is_slow: bool


class PageUpdate(msgspec.Struct, frozen=True, omit_defaults=True):
    """The changes since the previous update to the same page.

    Attributes:
        initial_picture: set only when a step starts to play.
    """

    state: PlayerState
    initial_picture: DisplayedCluster | None = None
    frames: Sequence[Frame] = ()


class Lesson:
    """Plays scenes on a cluster and streams them to the connected pages."""

    def __init__(self, cluster: ClusterControl, scenes: Sequence[Scene] = SCENES) -> None:
        self.scenes = scenes
        self._cluster = cluster
        self._scene_index = 0
        self._steps: list[Step] = []
        """The steps of all scenes, in the order in which they were played."""
        self._step_index = 0
        self._latest: Step | None = None
        """The running scene's newest step, or None while that scene is being set up."""
        self._first_picture = cluster.recording.picture()
        self._shown = Step(0, 0, RESETTING_CAPTION, self._first_picture)
        """The step on the pages: `_steps[_step_index]`, except while the cluster is reset."""
        self._playback_id = 0
        self._is_paused = self._is_slow = False
        self._pending_frames: list[Frame] = []
        """Recorded frames that belong to a later caption."""
        self._next_pressed: asyncio.Event | None = None
        """The event that the Next button sets, or None while the scene is not waiting for Next."""
        self._is_scene_over = False
        self._scene_task: asyncio.Task[object] | None = None
        self._changed = asyncio.Event()
        """An event that is set and replaced on every change, which wakes the streams of all pages.
        """

    def handle_log_line(self, line: str) -> None:
        """Record a line of a node's JSON log, if it describes something that the lesson shows."""
        if (observation := parse_log_line(line)) is not None:
            self._cluster.recording.record(observation)

    async def run(self) -> None:
        """Start the first scene, and collect frames until cancelled."""
        self._start_scene(0)
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            self._pending_frames += self._cluster.take_frames()
            self._assign_frames()

    # --- playing a scene -----------------------------------------------------------------------

    async def narrate(self, text: str, until: PictureCondition | None = None) -> None:
        """Wait for Next, then show a caption. The first caption of a scene appears immediately.

        Args:
            until: the picture that the caption describes. The animation stops there although the
                nodes go on, and Next is not offered before. Later frames wait for the next caption.

        Raises:
            TimeoutError: the previous caption's picture did not appear.
        """
        if (previous := self._latest) is not None:
            await self._cluster.wait_until(lambda: previous.until is None or previous.is_complete)
            self._next_pressed = asyncio.Event()
            self._notify_pages()
            await self._next_pressed.wait()
            self._next_pressed = None
        step = self._add_step(text)
        step.until = until
        step.is_complete = until is not None and until(step.initial_picture)
        self._assign_frames()

    def _add_step(self, caption: str) -> Step:
        """Show a new step, which continues from the picture of the scene's previous one."""
        if self._latest is None:
            index = 0
            picture = self._first_picture
        else:
            index = self._latest.index + 1
            picture = self._latest.last_picture
        self._latest = Step(self._scene_index, index, caption, picture)
        self._steps.append(self._latest)
        self._show_step(len(self._steps) - 1)
        return self._latest

    def _assign_frames(self) -> None:
        """Move pending frames to the latest step, until it is complete."""
        step = self._latest
        if step is None:
            return  # the scene has no caption yet
        count = len(self._pending_frames)
        while self._pending_frames and not step.is_complete:
            frame = self._pending_frames.pop(0)
            step.frames.append(frame)
            step.is_complete = step.until is not None and step.until(frame.picture)
        if len(self._pending_frames) < count:
            self._notify_pages()

    def _start_scene(self, scene: int) -> None:
        if self._scene_task is not None:
            self._scene_task.cancel()
        self._scene_index = scene
        self._is_scene_over = False
        self._latest = self._next_pressed = None
        self._scene_task = start_task(self._play_scene(scene))

    async def _play_scene(self, scene: int) -> None:
        if not await self._cluster.is_in_initial_state():  # otherwise the scene starts immediately
            self._show(Step(scene, 0, RESETTING_CAPTION, self._shown.last_picture))
        try:
            while not await self._try_scene(scene):
                pass
        except TimeoutError, msgspec.ValidationError:
            self._add_step(TIMEOUT_CAPTION).is_timeout = True
        self._is_scene_over = True
        self._notify_pages()

    async def _try_scene(self, scene: int) -> bool:
        """Play a scene; return False if its setup had the wrong outcome and must be repeated."""
        await self._cluster.reset()
        self._first_picture = self._cluster.start_scene()
        self._pending_frames = []
        try:
            await self.scenes[scene].play(self.narrate, self._cluster)
        except UnexpectedOutcomeError:
            return False
        return True

    # --- presenter ------------------------------------------------------------------------------

    def handle_command(self, command: str) -> None:
        """Apply a button's name or a scene number. Unknown commands are ignored."""
        match command:
            case "next" if self._is_in_the_past():
                self._show_step(self._step_index + 1)
            case "next" if self._is_between_scenes():
                self._start_scene(self._scene_index + 1)
            case "next" if self._next_pressed is not None:
                self._next_pressed.set()
            case "back" if self._can_go_back():
                self._show_step(self._step_index - 1)
            case "replay" if self._shown.is_timeout:
                self._start_scene(self._shown.scene)
            case "replay":
                self._show(self._shown)
            case "pause":
                self._is_paused = not self._is_paused
            case "slow":
                self._is_slow = not self._is_slow
            case _ if command.isdecimal() and 0 < int(command) <= len(self.scenes):
                self._start_scene(int(command) - 1)
            case _:
                return
        self._notify_pages()

    def _is_in_the_past(self) -> bool:
        return self._latest is not None and self._shown is not self._latest

    def _is_between_scenes(self) -> bool:
        return self._is_scene_over and self._scene_index + 1 < len(self.scenes)

    def _can_go_back(self) -> bool:
        return self._latest is not None and self._step_index > 0

    def _show_step(self, index: int) -> None:
        self._step_index = index
        self._show(self._steps[index])

    def _show(self, step: Step) -> None:
        self._shown = step
        self._is_paused = False
        self._playback_id += 1
        self._notify_pages()

    # --- pages ----------------------------------------------------------------------------------

    def _notify_pages(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def watch(self) -> AsyncGenerator[PageUpdate | None]:
        """Yield the updates for one page, and None whenever a keepalive is due."""
        previous = None
        sent_count = 0
        while True:
            changed = self._changed
            state = self._state()
            initial_picture = None
            if previous is None or state.playback_id != previous.playback_id:
                initial_picture = self._shown.initial_picture
                sent_count = 0
            frames = self._shown.frames[sent_count:]
            if initial_picture is not None or frames or state != previous:
                previous = state
                sent_count = sent_count + len(frames)
                yield PageUpdate(state, initial_picture, frames)
                continue
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(KEEPALIVE_INTERVAL_S):
                    await changed.wait()
                continue
            yield None

    def _state(self) -> PlayerState:
        is_waiting = self._next_pressed is not None
        return PlayerState(
            playback_id=self._playback_id,
            scene=self._scene_index if self._latest is None else self._shown.scene,
            step=self._shown.index,
            caption=self._shown.caption,
            is_ready=is_waiting or self._is_in_the_past() or self._is_between_scenes(),
            can_go_back=self._can_go_back(),
            is_paused=self._is_paused,
            is_slow=self._is_slow,
        )
