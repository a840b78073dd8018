"""The public behaviour of `Log`: appending, receiving batches, and tracking commits.

test_random_logs.py covers the lookups.
"""

from itertools import pairwise
from random import Random

import pytest
from msgspec.structs import replace

from replog.core.errors import DamagedLogError, EntriesTrimmedError, StorageError
from replog.core.messages import Batches
from replog.core.types import GENESIS, EntryId, Epoch, Head, LogId
from replog.storage import segment_set
from replog.storage.format import batches as module
from replog.storage.format.batches import BadBatch, iter_batch_spans
from replog.storage.format.lines import SizeLimitError, parse_time
from replog.storage.log import Log
from replog.storage.reading import lookup
from replog.storage.recent_batches import RECENT_BYTES_MAX, RecentBatches
from tests.simulator.disk import SimFilesystem
from tests.storage.logs import (
    DIRECTORY,
    LOG_ID,
    NOTHING,
    SEGMENTS,
    TIME_MS,
    Original,
    append,
    append_durably,
    changed,
    disk_with,
    everything,
    files_of,
    new_log,
    open_log,
    read,
    stream,
)
from tests.storage.small_log import MARKS
from tests.support import format1

LATER = "2100-01-01T00:00:00.000Z"


def filled():
    """Return a log of 12 entries in several segments. Each trailer commits all earlier entries."""
    disk, log = new_log()
    for number in range(1, 13):
        append_durably(log, f"entry {number}", committed_id=number - 1)
    assert len(files_of(disk)) >= 3
    return disk, log


# --- creating a log -----------------------------------------------------------------------


def test_empty_directory_opens_as_an_empty_log():
    log = open_log(SimFilesystem(Random(0)))
    assert (log.head, log.durable, log.commit_mark, log.known_committed) == (GENESIS, GENESIS, 0, 0)
    assert (log.damage, log.truncations) == ((), ())
    (notice,) = log.warnings  # node.json names a log, so the marks must have been lost
    assert "marks was lost" in notice
    assert read(log) == b""
    assert lookup.contains(log.segment_set, GENESIS)
    assert lookup.batch_boundaries_around(log.segment_set, NOTHING) == (GENESIS, None)
    assert log.recent.read(GENESIS, through=EntryId(9), size_max=1000) is None
    assert log.scrubber.scrub_next() is None


def test_new_log_uses_the_id_that_it_is_given():
    disk = SimFilesystem(Random(0))
    for _ in range(2):
        log = Log.open(disk, DIRECTORY, log_id=None)
        assert (log.log_id, log.head, log.damage, log.warnings) == (None, GENESIS, (), ())
        log.close()
    log = Log.open(disk, DIRECTORY, log_id=None)
    log.set_log_id(LOG_ID)
    append_durably(log, "one")
    log.close()
    assert open_log(disk).head.last_id == 1
    with pytest.raises(StorageError, match="names no log"):
        Log.open(disk, DIRECTORY, log_id=None)
    log = Log.open(disk, DIRECTORY, log_id=LogId("another"))
    assert log.head == GENESIS
    assert LOG_ID in log.damage[0].reason


# --- appending ----------------------------------------------------------------------------


def test_reader_returns_the_appended_lines_as_stored():
    log = open_log(SimFilesystem(Random(0)))
    append_durably(log, "one", 'zwei\n"\u2028😀', "\x00")
    lines = (
        '{"id":1,"message":"one"}\n'
        '{"id":2,"message":"zwei\\n\\"\u2028😀"}\n'
        '{"id":3,"message":"\\u0000"}\n'
    )
    assert read(log) == lines.encode()
    with pytest.raises(DamagedLogError):  # rather than a short result
        read(log, 1, 4)


def test_a_batch_counts_as_durable_only_after_sync():
    log = open_log(SimFilesystem(Random(0)))
    first = append_durably(log, "one")
    second = append(log, "two")
    assert (log.head, log.durable) == (second, first)
    assert log.sync() == log.durable == second


def test_segments_are_sealed_at_their_size_and_named_after_their_first_id():
    disk, log = filled()
    append_durably(log, "in a new file")
    original = Original(files_of(disk))
    for path in original.segments:
        own = [batch for batch in original.batches if batch.path == path]
        assert path == f"{SEGMENTS}/{own[0].span.first_id:020d}.ndjson"
        assert [batch.span.seal for batch in own[:-1]] == [False] * (len(own) - 1)
        assert own[-1].span.seal == (path != original.segments[-1])
    assert original.head == log.head


def test_batch_time_never_decreases():
    disk, log = new_log()
    append(log, "at noon")
    append(log, "a second earlier by the clock", time_ms=TIME_MS - 1000)
    log.sync()
    log.close()
    append(open_log(disk), "an hour earlier by the clock", time_ms=TIME_MS - 3_600_000)
    (payload,) = files_of(disk).values()
    assert [parse_time(span.time) for span in iter_batch_spans(payload)] == [TIME_MS] * 3


def test_oversized_batch_is_refused_and_nothing_is_stored(monkeypatch):
    monkeypatch.setattr(module, "BATCH_BYTES_MAX", 1000)
    disk, log = filled()
    before = everything(disk)
    with pytest.raises(SizeLimitError, match="append fewer"):
        append(log, "x" * 500, "x" * 500)
    assert everything(disk) == before
    append_durably(log, "resumed")


# --- durable and committed positions ------------------------------------------------------


def test_last_valid_head_includes_batches_after_damage():
    disk, log = filled()
    end = log.head
    assert log.last_valid_head == end
    log.close()
    name, inode = disk.cached_files(SEGMENTS)[-1]
    disk.flip_bit(f"{SEGMENTS}/{name}", len(inode.cached) // 3, 0)
    log = open_log(disk)
    assert log.damage
    assert log.head.last_id < log.last_valid_head.last_id
    assert log.last_valid_head == end
    log.truncate(log.head)
    assert log.last_valid_head == log.head


def test_known_committed_uses_the_mark_and_the_trailers_despite_damage():
    """Damage must not lower it, or committed entries could be truncated."""
    disk, log = filled()
    log.close()
    made = Original(everything(disk))

    def corrupted(number):
        """Return the files with one bit of a batch flipped."""
        placed = made.batches[number - 1]
        content = bytearray(made.files[placed.path])
        content[placed.span.entries_start + 20] ^= 1
        return changed(made.files, placed.path, bytes(content))

    log = open_log(disk_with(corrupted(11)))
    assert (log.head.last_id, log.commit_mark, log.known_committed) == (10, 0, 11)
    log = open_log(disk)
    assert (log.commit_mark, log.known_committed) == (0, 11)
    log.store_commit_mark(EntryId(12))
    log.store_commit_mark(EntryId(5))  # a lower commit id has no effect
    assert log.commit_mark == 12
    disk.end_process()
    assert open_log(disk).commit_mark == 12
    rotted = disk_with(corrupted(3) | {MARKS: everything(disk)[MARKS]})
    assert open_log(rotted).known_committed == 12


def test_read_segment_refuses_a_range_that_is_not_stored():
    log = open_log(SimFilesystem(Random(0)))
    append_durably(log, "a", "b")
    [one] = lookup.committed_segments(log.segment_set, EntryId(2))
    for first_id, size, error in (
        (1, one.end.offset + 1, DamagedLogError),
        (2, 1, DamagedLogError),
        (0, 1, EntriesTrimmedError),
    ):
        with pytest.raises(error):
            lookup.read_segment(log.segment_set, EntryId(first_id), 0, size)


# --- memory use ---------------------------------------------------------------------------


def test_cache_of_recent_batches_is_bounded(monkeypatch):
    recent = RecentBatches(open_log(SimFilesystem(Random(0))).segment_set)
    heads = [Head(Epoch(1), EntryId(n), n.to_bytes(32, "big")) for n in range(100)]
    for before, head in pairwise(heads):
        recent.add(before, head, bytes(100_000), seals_segment=False)
    kept = [one for one in heads if recent.read_cached(one, through=EntryId(100), size_max=1)]
    assert kept == heads[-1 - RECENT_BYTES_MAX // 100_000 : -1]

    monkeypatch.setattr("replog.storage.recent_batches.RECENT_BYTES_MAX", 1000)
    log = open_log(SimFilesystem(Random(0)), segment_bytes_max=10**6)
    ends = [GENESIS, *(append_durably(log, "x" * size) for size in (1, 2000, 1))]
    is_kept = []
    for after, end in pairwise(ends):  # a batch larger than the cache is read from disk
        is_kept.append(log.recent.read_cached(after, through=end.last_id, size_max=1) is not None)
        assert log.recent.read(after, through=end.last_id, size_max=1) is not None
    assert is_kept == [False, False, True]


def test_indexes_are_freed_on_a_node_without_readers(monkeypatch):
    monkeypatch.setattr(segment_set, "CACHED_INDEXES_MAX", 4)
    log = open_log(SimFilesystem(Random(0)))
    for number in range(60):
        append_durably(log, f"entry {number}")
    segments = log.segment_set.segments
    assert len(segments) > 10
    kept = [segment for segment in segments if segment.index is not None]
    assert len(kept) <= 4 + 1, "the last segment is being written"
    assert read(log).count(b"\n") == 60


# --- replicated batches -------------------------------------------------------------------


def refused(log, batches, reason=None):
    before = log.head
    with pytest.raises(BadBatch, match=reason):
        log.append_batches(batches)
    assert log.head == before


def test_append_batches_refuses_batches_that_do_not_fit_and_stores_nothing():
    _, master = filled()
    disk = SimFilesystem(Random(1))
    log = open_log(disk)
    batches = stream(master, size_max=1)
    log.append_batches(batches[:3])
    log.sync()
    before = everything(disk)
    for wrong in (
        batches[1:2],
        batches[4:5],
        [batches[3], batches[5]],
        [Batches(Epoch(1), log.head, batches[0].head, NOTHING, batches[0].payload)],
    ):
        refused(log, wrong)
        assert everything(disk) == before
    log.append_batches(batches[3:])
    assert log.sync() == master.head


def forged(after, *, time=LATER, header=b""):
    """Return a batch with arbitrary contents and a correct hash."""
    first = after.last_id + 1
    lines = header + format1.entries(first, "forged")
    made = format1.batch(lines, first=first, last=first, prev=after.hash, time=time)
    head = Head(Epoch(1), EntryId(first), made.hash)
    return Batches(Epoch(1), after, head, NOTHING, made.payload)


def test_append_batches_refuses_a_discontinuity_despite_a_correct_hash():
    disk, log = new_log(segment_bytes_max=400)
    end = append_durably(log, "one")
    made = forged(end)
    refused(log, [forged(end, time="2000-01-01T00:00:00.000Z")], "time")
    header = format1.header(log_id=LOG_ID, first=2, prev=end.hash)
    refused(log, [forged(end, header=header)], "starts a segment, but")
    # The caller verifies batches, but the writer must still reject what that check missed.
    other = Head(made.head.epoch, made.head.last_id, bytes(32))
    refused(log, [replace(made, head=other)], "the batches do not end at 2")
    refused(log, [replace(made, payload=made.payload + b'{"batch":{"junk"\n')], "trailer")
    end = append_durably(log, "two")  # seals
    refused(log, [forged(end)], "continues a segment, but")
    header = format1.header(log_id=LOG_ID, first=3, prev=end.hash)
    log.append_batches([forged(end, header=header)])
    log.sync()
    log.close()
    log = open_log(disk)
    assert (log.head.last_id, log.damage) == (3, ())
