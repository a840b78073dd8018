"""A real node in which the test takes the place of the core.

The executor, the disk thread, the reader threads and the links are real. The test chooses the
effects and sees the events, so it reaches every case without an election or a timeout.
"""

import asyncio
import threading
from itertools import product
from random import Random
from typing import get_args

from msgspec import structs

from replog.core.events import LinkOpened, Received, Ticked
from replog.core.messages import Batches, Message, Probe, RefusalKind
from replog.core.raft import Raft
from replog.node.disk.disk_worker import DrainQueue
from replog.transport.codec import Codec
from replog.transport.dialer import dial
from tests.simulator.disk import SimFilesystem
from tests.simulator.images import durable_copy
from tests.support.link_server import port_of
from tests.support.nodes import until
from tests.support.waiting import within_deadline
from tests.transport.linking import MESSAGES_OF_VERSION_1

END_MARKER = Probe(10**9)
"""Follows the messages under test, so that a test can tell that a message was not sent."""


def control_messages():
    """Return each kind of message except `Batches`, with all combinations of optional values."""
    samples = {type(message): message for message in MESSAGES_OF_VERSION_1}
    messages = []
    for kind in get_args(Message):
        sample = samples[kind]
        choices = {
            field.name: _choices(field.type, getattr(sample, field.name))
            for field in structs.fields(kind)
        }
        messages += [
            kind(**dict(zip(choices, values, strict=True)))
            for values in product(*choices.values())
            if kind is not Batches
        ]
    return messages


def _choices(annotation, sample):
    if annotation is RefusalKind:
        return tuple(RefusalKind)
    if bool in (annotation, *get_args(annotation)):
        values = (False, True)
    else:
        values = {"": ("", "text"), 0: (0, 1)}.get(sample, (sample,))
    return (*values, None) if type(None) in get_args(annotation) else values


class RecordingCore(Raft):
    """A core that records its inputs and returns no effects."""

    def __init__(self, config, stored, **environment):
        super().__init__(config, stored, **environment)
        self.config, self.stored = config, stored
        self.events = []
        self.on_event = lambda: None

    def start(self):
        return []

    def step(self, event):
        if not isinstance(event, Ticked):
            self.events.append(event)
            self.on_event()
        return []


class CheckpointedDisk(SimFilesystem):
    """An in-memory disk whose `checkpoint` is what a power loss would leave.

    A sync updates the checkpoint through the event loop's queue, like an event of the disk thread.
    An event that is posted before its sync therefore always sees the old checkpoint.
    """

    def __init__(self, checkpoint=None):
        super().__init__(Random(0))
        if checkpoint is not None:
            self.replace(durable_copy(checkpoint))
        self.checkpoint = durable_copy(self.root)
        self._loop, self._lock = asyncio.get_running_loop(), threading.Lock()

    def sync(self, inode, path):
        self._make_checkpoint_after(super().sync, inode, path)

    def sync_directory(self, path):
        self._make_checkpoint_after(super().sync_directory, path)

    def make_directory(self, path):
        self._make_checkpoint_after(super().make_directory, path)

    def settle(self):
        self._make_checkpoint_after(super().settle)

    def _make_checkpoint_after(self, operation, *arguments):
        with self._lock:
            operation(*arguments)
            self._loop.call_soon_threadsafe(setattr, self, "checkpoint", durable_copy(self.root))


class Peer:
    """The other end of one of a driven node's links, whose id is `link`."""

    def __init__(self, node, link, connection):
        self._node, self.link, self.connection = node, link, connection
        self.codec = Codec()

    async def send(self, *messages):
        """Send messages, and return the events that they cause."""
        for message in (*messages, END_MARKER):
            await self.connection.send(self.codec.encode(message))
        return (await self._node.events_through(Received(self.link, END_MARKER)))[:-1]

    async def receive(self):
        return self.codec.decode(await within_deadline(self.connection.receive()))

    async def received(self):
        """Return all messages that the node has sent since the last call."""
        self._node.node._links.get(self.link).send(END_MARKER)
        messages = []
        while (message := await self.receive()) != END_MARKER:
            messages.append(message)
        return messages


class DrivenNode:
    """A running node with a `RecordingCore` and a `CheckpointedDisk`, and without periodic tasks.

    Attributes:
        performed: The types of the effects that were performed.
        checkpoint: What a power loss would have left at the last event of the last `perform`, or
            after it if there was no event.
    """

    def __init__(self, running, disk, start):
        self._start = start
        self.running, self.node, self.disk = running, running.node, disk
        self.core, self.executor = self.node._core, self.node._executor
        self.url = f"http://127.0.0.1:{port_of(running._server)}"
        self.performed, self.peers = set(), []
        self.checkpoint = disk.checkpoint
        self.core.on_event = self._take_checkpoint

    async def perform(self, *effects):
        """Perform effects, wait for the threads, and return the events since the last call."""
        for effect in effects:
            self.performed.add(type(effect))
            self.executor.perform(effect)
        loop = asyncio.get_running_loop()
        worker, drained = self.node._disk_worker, loop.create_future()
        worker._enqueue(DrainQueue(drained))
        ends = (drained, worker._thread_exited)
        await within_deadline(asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED))
        has_read = loop.create_future()  # There is only one replication thread.
        self.node._threads.submit(loop.call_soon_threadsafe, has_read.set_result, None)
        await within_deadline(has_read)
        if not self.core.events:
            self._take_checkpoint()
        events, self.core.events = self.core.events, []
        return events

    async def events_through(self, event):
        """Wait for an event, and return it after those that preceded it."""
        events = self.core.events
        await until(lambda: event in events, f"{event} is among", lambda: events)
        end = events.index(event) + 1
        self.core.events = events[end:]
        return events[:end]

    async def connect(self):
        """Open a link to the node."""
        connection = await dial(self.url)
        self.peers.append(Peer(self, len(self.peers) + 1, connection))
        await self.events_through(LinkOpened(len(self.peers), None))
        return self.peers[-1]

    async def restart(self, **changes):
        """Start a second node on `checkpoint`. Its settings are the same, except for `changes`."""
        settings = self.running.settings
        names = "role data_dir failover advertise_url peer_url take_over accept_loss"
        same = {name: getattr(settings, name) for name in names.split()}
        return await self._start(checkpoint=self.checkpoint, **same | changes)

    def flip_bit(self, text):
        """Corrupt the first occurrence of `text` in the segments."""
        segments = self.running.directory / "segments"
        files = self.disk.cached_files(str(segments))
        name, file = next((name, file) for name, file in files if text in file.cached)
        self.disk.flip_bit(str(segments / name), file.cached.index(text), 0)
        self.disk.settle()

    def _take_checkpoint(self):
        self.checkpoint = self.disk.checkpoint
