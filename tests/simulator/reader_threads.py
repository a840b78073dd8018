"""The reader threads of a simulated node, which run the node's `ReadJobs` with delays and hangs.

PURE.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from msgspec import structs

from replog.core.effects import AnswerFetch, CloseLink, Send, SendBatches
from replog.core.errors import StorageError
from replog.core.types import EntryId
from replog.node.disk.read_jobs import BatchesRead, ReadOutput
from replog.storage.log import Log
from replog.storage.reading.reader import EntryReader
from tests.simulator.clock import seconds
from tests.simulator.log_reads import LogReads, ReadEffect
from tests.simulator.reader import Lines

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode

HANG_POLL_INTERVAL = seconds(0.1)


class SimReader:
    """The reader threads of one process, which also run the scrubber.

    Attributes:
        hangs_until: The time until which all reads from the disk block.
    """

    def __init__(self, node: SimNode, log: Log) -> None:
        self._node = node
        self._log = log
        self._reads = LogReads(log)
        self.hangs_until = self._pending_reads = 0

    @property
    def is_idle(self) -> bool:
        return not self._pending_reads

    @property
    def hangs(self) -> bool:
        return self._node.world.clock.now < self.hangs_until

    def read_later(self, effect: ReadEffect) -> None:
        """Schedule a read after a random delay."""
        world = self._node.world
        if isinstance(effect, AnswerFetch | SendBatches):
            effect = structs.replace(effect, size_max=min(effect.size_max, world.profile.window))
        self._pending_reads += 1
        self._node.after(world.read_time(), partial(self._read, effect))

    def _read(self, effect: ReadEffect) -> None:
        node = self._node
        if isinstance(effect, SendBatches):
            if not node.links[effect.link].end.is_open:
                self._finish(list)
                return
            is_cached = node.world.random.random() < 0.5  # These short logs never fill the cache.
            if not is_cached and node.world.profile.evicts_cache:
                self._log.recent.clear()
            elif is_cached and (recent := self._reads.jobs.read_recent(effect)) is not None:
                self._finish(lambda: [recent])
                return
        if self.hangs:
            node.after(HANG_POLL_INTERVAL, partial(self._read, effect))
        else:
            node.after(node.world.event_time(), partial(self._finish, self._reads.read(effect)))

    def _finish(self, finish: Callable[[], list[ReadOutput]]) -> None:
        node = self._node
        self._pending_reads -= 1
        for output in finish():
            match output:
                case BatchesRead(request, message):
                    node.send(request.link, message)
                    node.deliver(output.sent(len(message.payload)))
                case Send(link, message):
                    node.send(link, message)
                case CloseLink(link, reason):  # The core counts the link until it hears of this.
                    node.world.network.close(node.links[link].end, reason)
                case _:
                    node.deliver(output)

    def report_damage(self) -> None:
        """Report newly found damage to the core (R13)."""
        for event in self._reads.jobs.new_damage():
            self._node.deliver(event)

    def scrub(self) -> None:
        """Verify one more sealed segment again, in the background (R13)."""
        with suppress(OSError):
            self._log.scrubber.scrub_next()


def read_lines(node: SimNode, last_id: int) -> Lines | None:
    """Read the log from its start up to `last_id`. Return None if the read fails."""
    assert node.directory is not None
    log = node.directory.log
    first_id = log.first_id
    if last_id < first_id:
        return Lines(last_id + 1, b"")
    reader = EntryReader(log.segment_set, first=first_id, last=EntryId(last_id))
    chunks = []
    try:
        while (chunk := reader.next_chunk()) is not None:
            chunks.append(chunk)
    except StorageError:
        return None  # the next tick reports any damage to the core
    finally:
        reader.close()
    return Lines(first_id, b"".join(chunks))
