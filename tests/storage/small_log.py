"""A small log of several segments, and the invariants that must hold after any fault."""

from functools import cache, partial
from random import Random

import pytest

from replog.core.errors import DamagedLogError
from replog.storage.reading import lookup
from tests.simulator.disk import SimFilesystem
from tests.storage.logs import (
    DIRECTORY,
    QUARANTINE,
    Original,
    append_durably,
    disk_with,
    everything,
    files_of,
    open_log,
    read_what_is_good,
    texts,
)

MARKS = f"{DIRECTORY}/marks"
COUNTS = (1, 3, 1, 1, 2, 1, 1, 3, 1, 1, 2)
"""The number of entries in each batch."""
MIXED = (0, 1, 3, 0, 0, 0, 1, 2, 1, 3, 0, 2, 0, 0)
"""Empty batches occur at both ends, consecutively, and at the start of a segment."""


@cache
def small(*, is_closed, counts=COUNTS):
    """Return a log of several segments. Its last batches may come after the durable mark."""
    disk = SimFilesystem(Random(0))
    log = open_log(disk)
    for messages in texts(*counts):
        append_durably(log, *messages)
    if is_closed:
        log.close()
    original = Original(everything(disk))
    assert len(original.segments) >= 3
    assert len([b for b in original.batches if b.path == original.segments[-1]]) >= 3
    return original


mixed = partial(small, counts=MIXED)


def opened(files):
    disk = disk_with(files)
    return disk, open_log(disk)


def check(original, disk, log, *, least):
    """Assert the invariants that must hold after any fault.

    The log serves no wrong data, contains `least` or reports its loss exactly, and has dropped
    nothing that recovery is required to keep.
    """
    lines = read_what_is_good(log)
    assert log.head in original.heads
    assert lines == original.lines(log.head.last_id)
    for head in original.heads:
        if original.reaches(log.head, head):
            assert lookup.contains(log.segment_set, head)
        else:
            assert not lookup.contains(log.segment_set, head)
    assert log.durable == log.head
    if original.reaches(log.head, least):
        return
    assert log.damage, (log.head, least)
    assert log.damage[0].before == log.head
    assert log.truncations == ()
    with pytest.raises(DamagedLogError):
        append_durably(log, "refused while damaged")
    following = original.batches[original.heads.index(log.head)]
    assert (log.damage[0].segment, log.damage[0].offset) == (
        following.segment,
        following.span.start,
    )


def quarantined(disk):
    return list(files_of(disk, QUARANTINE).values())
