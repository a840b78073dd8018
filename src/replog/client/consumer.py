"""`consume`: a handler is called for each entry, and the log keeps the place.

SHELL. One coroutine reads, another one tells the place, and each of several workers is one more.
`clients` runs them beside each other, as threads or as tasks of asyncio.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from threading import Lock
from typing import Protocol

from replog.client.errors import (
    ClientError,
    NotTheMasterError,
    RequestError,
    TrimmedError,
    UnavailableError,
)
from replog.client.pagination import EVERY_TOPIC, ReadRange, first_id, first_of, follow_log
from replog.client.retry import Retrier
from replog.client.wire import Call, Entry, Leased, Request, consumer_request, decoded

HEARD_WITHIN_S = 5.0
"""No entry is begun while the master has not answered for so long: it may give the name away."""
AHEAD_MAX = 1000
"""So many entries beyond the place that the master knows are begun: they may be handled again."""

TOLD_EVERY_S = 0.1
FEW = 5
"""Whoever handles more than so many meanwhile is quick, and tells it as often as the log stores it:
to do some again costs little, to hear of them ten times a second costs the master more."""
QUICK_TOLD_EVERY_S = 1.0
ALIVE_EVERY_S = 3.0
TOLD_WITHIN_S = 3.0
LOOK_EVERY_S = 0.01

FAILED_MAX = 100
ERROR_CHARACTERS_MAX = 100
PAUSE_S_MAX = 64.0

_log = logging.getLogger("replog.consume")


class Work(Protocol):
    """A coroutine that runs beside others."""

    def cancel(self) -> None:
        """End it, where that is possible."""

    async def wait(self) -> None:
        """Return when it has ended."""


class Queue(Protocol):
    """What workers wait for; None is the end."""

    def put(self, entry: Entry | None) -> None: ...

    async def get(self) -> Entry | None: ...


class TaskRunner(Protocol):
    """Runs coroutines beside each other."""

    def start(self, work: Coroutine[object, None, None]) -> Work: ...

    def queue(self) -> Queue: ...


@dataclass(frozen=True, slots=True)
class ConsumeOptions:
    """The arguments of `Client.consume`. `holder`: which process asks, another one each time."""

    name: str
    handle: Callable[[Entry], Awaitable[object]]
    holder: str
    topic: str | None = None
    if_new: int | str = "start"
    workers: int = 1
    tries: int | None = 8
    after: Callable[[], Awaitable[int]] | None = None
    until_now: bool = False

    def __post_init__(self) -> None:
        if self.workers < 1 or (self.tries is not None and self.tries < 1):
            raise ValueError("workers and tries are 1 or more")
        if self.after is not None and self.workers > 1:
            raise ValueError("with after, the place is in your own database: that takes one worker")

    def chooses(self, entry: Entry) -> bool:
        """Return whether the handler gets an entry."""
        if self.topic is None or entry.topic is None:
            return self.topic is None
        if self.topic.endswith("*"):
            return entry.topic.startswith(self.topic[:-1])
        return entry.topic == self.topic


class LeaseOverError(Exception):
    """Another process has the name, its place was set, or the consumer was deleted."""


@dataclass(slots=True)
class Progress:
    """How far the entries of one lease are. Threads share it.

    Attributes:
        seen_id: the last entry that was begun.
        failed: what is set aside; replaced, never changed.

    Invariant: `_in_hand` has, in order, the entries that were begun and are not done.
    """

    seen_id: int
    failed: dict[int, str]
    _in_hand: dict[int, None] = field(default_factory=dict)
    _lock: Lock = field(default_factory=Lock)

    @property
    def is_busy(self) -> bool:
        return bool(self._in_hand)

    def begin(self, id: int) -> None:
        with self._lock:
            self._in_hand[id] = None
            self.seen_id = id

    def done(self, id: int) -> None:
        with self._lock:
            self._in_hand.pop(id, None)

    def set_aside(self, id: int, error: str) -> bool:
        """Let the place pass an entry that failed; False where too many have."""
        with self._lock:
            has_room = len(self.failed) < FAILED_MAX or id in self.failed
            if has_room:
                self.failed = {**self.failed, id: error}
                self._in_hand.pop(id, None)
        return has_room

    def forgive(self, id: int) -> None:
        """Take an entry that was set aside for handled."""
        with self._lock:
            self.failed = {at: error for at, error in self.failed.items() if at != id}

    def place(self) -> tuple[int, dict[int, str]]:
        """Return up to where each entry is handled or set aside, and what is: both at once †."""
        with self._lock:
            first = next(iter(self._in_hand), self.seen_id + 1)
            return first - 1, self.failed


class _Dispatcher:
    """Gives entries to the workers: those of one topic come one after the other."""

    def __init__(self, queue: Queue) -> None:
        self._lock, self._queue = Lock(), queue
        self._behind: dict[str, deque[Entry]] = {}
        """What waits for an entry of its topic, which is in the queue or in hand."""

    def put(self, entry: Entry) -> None:
        with self._lock:
            if entry.topic is not None and entry.topic in self._behind:
                self._behind[entry.topic].append(entry)
                return
            if entry.topic is not None:
                self._behind[entry.topic] = deque()
        self._queue.put(entry)

    def done(self, entry: Entry) -> None:
        if entry.topic is None:
            return
        with self._lock:
            if behind := self._behind[entry.topic]:
                self._queue.put(behind.popleft())
            else:
                del self._behind[entry.topic]


# --- leases -------------------------------------------------------------------------------------


async def consume(asking: Retrier, wanted: ConsumeOptions, beside: TaskRunner) -> None:
    """Handle entries for ever, or until all is handled that was there; see `Client.consume`."""
    end: int | None = None
    while True:
        lease = await _lease(asking, wanted)
        asking = replace(asking, retry_for_s=None)  # from here on an outage ends nothing
        if wanted.until_now and end is None:
            end = lease.handled_id + lease.lag
        try:
            await _Run(asking, wanted, beside, lease, end).to_the_end()
        except LeaseOverError:
            _log.warning("the place of %s was set, or taken: asking for it again", wanted.name)
        else:
            return


async def _lease(asking: Retrier, wanted: ConsumeOptions) -> Leased:
    """Wait until the name is free, and take it."""
    body: dict[str, object] = {"holder": wanted.holder, "if_new": wanted.if_new}
    if wanted.if_new not in {"start", "now"}:
        body["if_new"] = await first_id(asking, wanted.if_new)
    is_said = False
    while True:
        if wanted.after is not None:
            body["handled_id"] = await wanted.after()
        try:
            return await _ask(asking, consumer_request("POST", wanted.name, body), within_s=None)
        except RequestError as error:
            if error.problem.name != "consumer-held":
                raise
            if not is_said:
                _log.warning("waiting: %s", error.problem.detail)
                is_said = True
            await asking.surroundings.pause(error.problem.retry_after_s or 1.0)


async def _ask(asking: Retrier, request: Request, *, within_s: float | None) -> Leased:
    def make_call(url: str) -> Call:
        return Call(url, request, TOLD_WITHIN_S)

    return await asking.master(make_call, partial(decoded, kind=Leased), within_s=within_s)


class _Run:
    """What happens under one lease."""

    def __init__(
        self,
        asking: Retrier,
        wanted: ConsumeOptions,
        beside: TaskRunner,
        lease: Leased,
        end: int | None,
    ) -> None:
        self._asking, self._wanted, self._beside, self._end = asking, wanted, beside, end
        self._clock, self._pause = asking.surroundings.clock, asking.surroundings.pause
        self._told = lease
        """What the master answered last."""
        self._heard_at = self._clock()
        self._progress = Progress(lease.handled_id, lease.failed)
        self._queue = beside.queue()
        self._desk = _Dispatcher(self._queue)
        self._over: BaseException | None = None
        """Why no entry is begun any more."""
        self._is_telling = True

    async def to_the_end(self) -> None:
        """Raises: LeaseOverError."""
        teller = self._beside.start(self._guarded(self._tell()))
        number = self._wanted.workers if self._wanted.workers > 1 else 0
        workers = [self._beside.start(self._guarded(self._work())) for _ in range(number)]
        try:
            await self._try_failed()
            await self._read()
            while self._progress.is_busy and self._over is None:
                await self._pause(LOOK_EVERY_S)
        except BaseException as error:
            self._over = self._over or error
            if not isinstance(error, LeaseOverError):
                for worker in workers:
                    worker.cancel()
            raise
        finally:
            for _ in workers:
                self._queue.put(None)
            for worker in workers:  # what is in hand comes to its end
                await worker.wait()
            self._is_telling = False
            await teller.wait()
            if not isinstance(self._over, LeaseOverError):
                with suppress(ClientError):  # else the name is free in 10 s
                    await self._put(is_release=True)
        if self._over is not None:
            raise self._over

    async def _guarded(self, work: Coroutine[object, None, None]) -> None:
        try:
            await work
        except BaseException as error:  # noqa: BLE001 - `to_the_end` raises it
            self._over = self._over or error

    # --- the place ------------------------------------------------------------------------------

    async def _tell(self) -> None:
        """Tell the place while it moves, and else that this process lives."""
        asked_at = self._clock()
        while self._is_telling and self._over is None:
            if self._clock() - asked_at >= self._tells_after_s():
                asked_at = self._clock()
                await self._tell_once()
            await self._pause(TOLD_EVERY_S)

    def _tells_after_s(self) -> float:
        """Return how long after the last time the place is told, as things are."""
        handled_id, failed = self._progress.place()
        count = handled_id - self._told.handled_id
        if failed != self._told.failed or 0 < count <= FEW or count > AHEAD_MAX // 2:
            return 0.0
        return QUICK_TOLD_EVERY_S if count else ALIVE_EVERY_S

    async def _tell_once(self) -> None:
        try:
            await self._put()
        except RequestError as error:
            if isinstance(error, NotTheMasterError):
                return  # there is none now: the next one is told
            is_over = error.problem.name == "lease-over"
            self._over = self._over or (LeaseOverError() if is_over else error)
        except ClientError as error:
            _log.debug("the place is not told: %s", error)

    async def _put(self, *, is_release: bool = False) -> None:
        """Store the place, and in the same write what it passes though it failed †."""
        started, (handled_id, failed) = self._clock(), self._progress.place()
        body: dict[str, object] = {"lease": self._told.lease, "handled_id": handled_id}
        if failed != self._told.failed:
            body["failed"] = {str(at): error for at, error in failed.items()}
        if is_release:
            body["release"] = True
        request = consumer_request("PUT", self._wanted.name, body)
        self._told = await _ask(self._asking, request, within_s=TOLD_WITHIN_S)
        self._heard_at = started

    async def _may_begin(self, id: int) -> None:
        """Wait while the master is silent, or knows too little of what was handled.

        Raises what ended the lease.
        """
        while self._over is None:
            is_heard = self._clock() - self._heard_at < HEARD_WITHIN_S
            if is_heard and id <= self._told.handled_id + AHEAD_MAX:
                return
            await self._pause(LOOK_EVERY_S)
        raise self._over

    # --- entries --------------------------------------------------------------------------------

    async def _read(self) -> None:
        """Have each entry handled, in order, up to the end if there is one."""
        first, end = self._told.handled_id + 1, self._end
        if end is not None and first > end:
            return
        try:
            async with aclosing(
                follow_log(self._asking, first, topic=EVERY_TOPIC, details=False, retry_for_s=None)
            ) as lists:
                async for entries in lists:
                    if self._over is not None:  # none are a sign of life
                        raise self._over
                    for entry in entries:
                        await self._take(entry)
                        if entry.id == end:
                            return
        except TrimmedError as error:
            raise self._explained(error) from error

    async def _take(self, entry: Entry) -> None:
        await self._may_begin(entry.id)
        self._progress.begin(entry.id)
        if not self._wanted.chooses(entry):
            self._progress.done(entry.id)
        elif self._wanted.workers == 1:
            await self._handle(entry)
        else:
            self._desk.put(entry)

    def _explained(self, error: TrimmedError) -> TrimmedError:
        """Say which entries nobody will handle, and how to go on."""
        name, (handled_id, _) = self._wanted.name, self._progress.place()
        detail = (
            f"{name} has not handled the entries {handled_id + 1} to {(error.first_id or 1) - 1}, "
            f"and they were deleted. To go on behind them: replog consumers set {name} --from start"
        )
        return TrimmedError(replace(error.problem, detail=detail))

    async def _work(self) -> None:
        """Handle what the desk gives."""
        while (entry := await self._queue.get()) is not None:
            await self._handle(entry)
            self._desk.done(entry)

    async def _handle(self, entry: Entry) -> None:
        """Call the handler until it takes the entry, or the entry is set aside."""
        most = None if self._wanted.after else self._wanted.tries
        for tries in count(1):
            await self._may_begin(entry.id)
            if (error := await self._try(entry)) is None:
                self._progress.done(entry.id)
                return
            is_last = most is not None and tries >= most
            if is_last and self._progress.set_aside(entry.id, error):
                _log.error("%s sets entry %d aside", self._wanted.name, entry.id)
                return
            await self._pause_unless_over(min(2.0 ** (tries - 1), PAUSE_S_MAX))

    async def _pause_unless_over(self, seconds: float) -> None:
        ends_at = self._clock() + seconds
        while self._over is None and (left_s := ends_at - self._clock()) > 0:
            await self._pause(min(TOLD_EVERY_S, left_s))

    async def _try(self, entry: Entry) -> str | None:
        """Call the handler once; return what went wrong."""
        try:
            await self._wanted.handle(entry)
        except Exception as error:  # noqa: BLE001 - whatever the handler meets
            _log.exception("%s failed at entry %d", self._wanted.name, entry.id)
            return f"{type(error).__name__}: {error}"[:ERROR_CHARACTERS_MAX]
        return None

    async def _try_failed(self) -> None:
        """Try once again what is set aside: the program may be a better one now."""
        for failed_id in sorted(self._progress.failed):
            entry = await self._set_aside(failed_id)
            await self._may_begin(failed_id)
            if entry is None or await self._try(entry) is None:
                self._progress.forgive(failed_id)

    async def _set_aside(self, failed_id: int) -> Entry | None:
        """Return an entry that is set aside; None where it was deleted since."""
        where = ReadRange(failed_id, 1, None, None, None, EVERY_TOPIC)
        while True:
            try:
                return await first_of(self._asking, where, min_id=failed_id)
            except TrimmedError:
                _log.error("%s had set entry %d aside: it is deleted", self._wanted.name, failed_id)
                return None
            except UnavailableError as error:  # no node shows it at the moment
                _log.debug("entry %d is not there yet: %s", failed_id, error)
            await self._pause_unless_over(1.0)
            await self._may_begin(failed_id)
