"""Sample data directories of a master or a secondary, with segments of exact sizes.

PURE. They are built on the simulator's in-memory disk, with the same bytes each time.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from random import Random
from typing import Final

from replog.core.types import EntryId, Epoch, Head, NodeId
from replog.node.disk.directory import DataDirectory, open_directory
from replog.node.monitoring.status import Role
from replog.storage.format.lines import encode_message
from replog.storage.format.trailers import TrailerFields
from replog.storage.log import Log
from replog.storage.node_state import StoredNodeState, store_node_state
from tests.simulator.disk import SimFilesystem
from tests.storage.logs import DIRECTORY, LOG_ID, TIME_MS, Original, everything

SEGMENT_BYTES: Final = 64 * 1024
NODE_JSON: Final = f"{DIRECTORY}/node.json"
MARKS: Final = f"{DIRECTORY}/marks"
LOCK: Final = f"{DIRECTORY}/lock"

_IDS: Final = "0192f3a0-5c1e-7000-8000-00000000b00"
_OWNER = NodeId(f"{_IDS}1")
_SMALL_BYTES: Final = 4 * 1024
_LETTERS = 'abcdefghij klmnop"\\/é\u2028😀\t\x00'


@dataclass(frozen=True, slots=True)
class SampleDirectory:
    """The contents of a node's disk, and how much of it the node may have acknowledged.

    Attributes:
        mark: The head at the durable mark.
        known_durable_id: The last id that is known to have been durable, from a mark or a segment's
            name.
    """

    original: Original
    mark: Head
    known_durable_id: EntryId

    @property
    def middle(self) -> str:
        """The path of the sealed segment in the middle of the log."""
        return self.original.segments[1]

    @property
    def last(self) -> str:
        return self.original.segments[-1]


@cache
def sample_directory(role: Role, *, is_last: bool) -> SampleDirectory:
    """Return a data directory for this role with three segments, the target one of 64 KiB.

    The segments are identical for every role. If the target is the last segment, the node was
    killed: its durable mark is halfway through, and its commit mark precedes the last batch, which
    is a fifth of the segment. Otherwise the node closed cleanly and the mark covers everything.
    """
    middle, last = (_SMALL_BYTES, SEGMENT_BYTES) if is_last else (SEGMENT_BYTES, _SMALL_BYTES)
    return _build(role, (_SMALL_BYTES, middle, last), is_killed=is_last)


@cache
def cluster_directory(role: Role, number: int) -> SampleDirectory:
    """Return the data directory of cluster node `number`, with eight segments of 16 KiB."""
    return _build(role, (16 * 1024,) * 8, is_killed=False, number=number)


def _build(
    role: Role, sizes: Sequence[int], *, is_killed: bool, number: int = 2
) -> SampleDirectory:
    disk = SimFilesystem(Random(0))
    paddings = [size // 5 for size in sizes]  # the length of each segment's padding
    _write(disk, sizes, paddings, is_killed=is_killed)
    for index, path in enumerate(Original(everything(disk)).segments):
        paddings[index] += sizes[index] - disk.size(path)
    disk = SimFilesystem(Random(0))
    mark, known_durable_id = _write(disk, sizes, paddings, is_killed=is_killed)
    if role is Role.SECONDARY:
        disk.end_process()
        state = StoredNodeState(
            log_id=LOG_ID,
            node_id=NodeId(f"{_IDS}{number}"),
            role="secondary",
            epoch=Epoch(len(sizes)),
            epoch_owner=_OWNER,
        )
        store_node_state(disk, NODE_JSON, state)
    original = Original(everything(disk))
    assert [len(original.files[path]) for path in original.segments] == list(sizes), paddings
    return SampleDirectory(original, mark, known_durable_id)


def open_sample(disk: SimFilesystem, role: Role) -> DataDirectory:
    """Open the data directory as a node does when it starts."""
    return open_directory(disk, DIRECTORY, role=role, take_over=False, new_id=lambda: _OWNER)


def _write(
    disk: SimFilesystem, sizes: Sequence[int], paddings: Sequence[int], *, is_killed: bool
) -> tuple[Head, EntryId]:
    """Write the log, and return its durable mark and the last id known to be durable."""
    random = Random("messages")
    filled: list[_Filled] = []
    for number, (size, padding) in enumerate(zip(sizes, paddings, strict=True), 1):
        is_last = number == len(sizes)
        directory = open_directory(
            disk,
            DIRECTORY,
            role=Role.MASTER,
            take_over=False,
            new_id=lambda: _OWNER,
            segment_bytes_max=2 * size if is_last else size * 7 // 8,
        )
        directory.update_state(log_id=LOG_ID, epoch=Epoch(number), epoch_owner=_OWNER)
        directory.log.set_log_id(LOG_ID)
        filled.append(_fill(directory.log, random, Epoch(number), size, padding))
        if is_last and is_killed:
            disk.end_process()
        else:
            directory.log.store_commit_mark(directory.log.durable.last_id)
            directory.close()
    end = filled[-1]
    return (end.marked, end.before_last.last_id) if is_killed else (end.head, end.head.last_id)


@dataclass(frozen=True, slots=True)
class _Filled:
    """A segment's heads at the durable mark, before its last batch and after that batch."""

    marked: Head
    before_last: Head
    head: Head


def _fill(log: Log, random: Random, epoch: Epoch, size: int, padding: int) -> _Filled:
    """Fill one segment. Store the mark halfway, and the commit mark before the last batch."""
    heads = [log.head]
    written_bytes, marked = 0, None
    while written_bytes < size * 7 // 8:
        first = log.head.last_id + 1
        is_end = written_bytes > size * 3 // 4
        texts = ["x" * padding] if is_end else _texts(random, first, is_small=size < 8192)
        batch = log.append(
            [encode_message(text) for text in texts],
            epoch=epoch,
            committed_id=log.durable.last_id,
            time_ms=TIME_MS + 1_000 * first,
            fields=TrailerFields(
                keys={EntryId(first): f"order-{first}"} if len(heads) % 7 == 4 else {}
            ),
        )
        written_bytes += len(batch.payload)
        heads.append(log.sync())
        if not is_end:
            log.store_commit_mark(log.durable.last_id)
        if marked is None and written_bytes > size // 2:
            marked = log.durable
            log.store_durable_mark()
    assert marked is not None, size
    return _Filled(marked, heads[-2], heads[-1])


def _texts(random: Random, first: int, *, is_small: bool) -> list[str]:
    """Return the messages of one batch."""
    count = 1 if is_small else random.choice((1, 1, 2, 5, 20))
    letters = 5 if is_small else 60
    return [
        f"{first + index} " + "".join(random.choices(_LETTERS, k=random.randint(0, letters)))
        for index in range(count)
    ]
