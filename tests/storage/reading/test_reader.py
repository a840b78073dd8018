"""Reading entries in chunks, as small pages and by time, and the I/O that each requires."""

import errno
import os
from functools import partial
from itertools import pairwise
from random import Random

import pytest

from replog.core.errors import DamagedLogError
from replog.core.types import GENESIS, EntryId
from replog.storage import segment_index, segment_set, segments, writer
from replog.storage.files import PosixFile, PosixFilesystem
from replog.storage.format.lines import encode_message, format_time, parse_time
from replog.storage.format.trailers import TRAILER_BYTES_MIN
from replog.storage.reading import lookup
from replog.storage.reading import reader as module
from replog.storage.reading.reader import EntryReader, Page
from replog.storage.segment_index import EntryByteRange
from replog.storage.segment_set import OpenFileCache
from tests.simulator.disk import SimFilesystem
from tests.simulator.file import SimFile
from tests.storage.logs import (
    TIME_MS,
    Original,
    append,
    append_durably,
    disk_with,
    everything,
    files_of,
    index_files,
    new_log,
    open_log,
    read,
    stream,
)


def long_log(segment_bytes_max=10**8):
    return new_log(segment_bytes_max=segment_bytes_max)[1]


# --- chunks -------------------------------------------------------------------------------


@pytest.mark.parametrize("batch_entries", [1, 20])
def test_chunk_size_does_not_depend_on_batch_size(batch_entries, monkeypatch):
    monkeypatch.setattr(module, "CHUNK_BYTES", 2000)
    monkeypatch.setattr(segment_index, "INDEX_SPACING_BYTES", 1)
    log = long_log()
    for _ in range(400 // batch_entries):
        append(log, *["message"] * batch_entries)
    log.sync()
    _, *middle, _ = iter(
        EntryReader(log.segment_set, first=EntryId(1), last=EntryId(400)).next_chunk, None
    )
    assert middle
    assert all(1_000 <= len(chunk) <= 2_200 for chunk in middle)


def test_minimum_trailer_size_matches_the_shortest_encoded_trailer():
    disk = SimFilesystem(Random(0))
    append_durably(open_log(disk), "a")
    [content] = files_of(disk).values()
    _, entry, trailer = content.splitlines(keepends=True)
    assert entry == b'{"id":1,"message":%b}\n' % encode_message("a")
    assert len(trailer) == TRAILER_BYTES_MIN


# --- the fast path for small pages gives the same result as a stream, or None -------------


def read_page(log, first, last=None):
    return EntryReader(
        log.segment_set, first=EntryId(first), last=EntryId(last or first)
    ).try_read_page()


class Content:
    """An in-memory file that records the size of each read."""

    def __init__(self, content):
        self.content = content
        self.reads = []

    def read(self, start, stop):
        self.reads.append(stop - start)
        return self.content[start:stop]

    def page(self, first, last, *, of):
        """Search the file, whose only batch has the entries 1 to `of`."""
        bounds = EntryByteRange(0, len(self.content), EntryId(1), EntryId(of))
        return module._search_page(self.read, bounds, EntryId(first), EntryId(last))


def test_fast_path_declines_missing_or_unindexed_entries():
    disk, log = new_log()
    append_durably(log, "x" * 1000)  # seals
    append_durably(log, "two")
    assert read_page(log, 1) is not None
    assert read_page(log, 2) is not None
    assert read_page(log, 1, 2) is read_page(log, 2, 3) is read_page(log, 3) is None
    log.close()
    index_files(disk).clear()
    log = open_log(disk)
    assert read_page(log, 1) is None
    read(log, 1, 1)
    assert read_page(log, 1) is not None


def test_fast_path_declines_a_page_that_needs_a_large_read():
    log = long_log()
    append_durably(log, *["x" * 1000] * 200)
    assert read_page(log, 1, 200) is not None
    append_durably(log, *["x" * 1000] * 300)
    assert read_page(log, 201, 500) is None
    assert read_page(log, 201, 400) is not None


def test_fast_path_reads_at_the_estimated_offset_and_at_the_batch_end():
    disk, log = new_log(segment_bytes_max=10**8)
    head = append_durably(log, *["x" * 100] * 1000)
    [content] = files_of(disk).values()
    file = Content(content)
    assert file.page(500, 500, of=1000) == Page(read(log, 500, 500), head.hash)
    assert sum(file.reads) < 6000


def test_fast_path_declines_data_corrupted_after_verification():
    disk, log = new_log()
    append_durably(log, "one", "two", "three")
    [(path, content)] = files_of(disk).items()
    for offset in range(len(content)):
        disk.flip_bit(path, offset, 0)
        assert read_page(log, 1, 3) is None
        disk.flip_bit(path, offset, 0)
    assert read_page(log, 1, 3) is not None


def test_fast_path_declines_an_entry_outside_all_search_margins(monkeypatch):
    """Lines of very different lengths make the estimated offset inaccurate."""
    lines = b"".join(
        b'{"id":%d,"message":"%b"}\n' % (n, b"x" * 2000 * (n < 9)) for n in range(1, 99)
    )
    monkeypatch.setattr(module, "READ_MARGINS_BYTES", (100, 200))
    file = Content(lines + b'{"batch":{"first":1,')
    assert file.page(50, 50, of=98) is None
    assert len(file.reads) == 2
    assert max(file.reads) < 1000


def test_active_segment_keeps_its_index_when_others_are_evicted(monkeypatch):
    monkeypatch.setattr(segment_set, "CACHED_INDEXES_MAX", 1)
    log = long_log(700)
    while len(log.segment_set.segments) < 3:
        append_durably(log, "message")
    last = log.head.last_id
    assert not log.segment_set.segments[-1].is_sealed
    read(log, 1, 1)
    read(log, last, last)
    read(log, last - 1, last - 1)
    assert log.segment_set.segments[0].index is None
    read(log, 1, 1)
    assert read_page(log, last) is not None, "the active segment must keep its index"


# --- the cache of open files --------------------------------------------------------------


def ends_of_batches(log, count):
    return [append_durably(log, f"message {offset}" + "x" * 200) for offset in range(count)]


def is_open(file):
    assert isinstance(file, PosixFile)
    try:
        os.fstat(file._descriptor)
    except OSError:
        return False
    return True


def test_open_files_are_limited_and_the_least_recently_used_is_closed(monkeypatch):
    monkeypatch.setattr(segment_set, "OPEN_FILES_MAX", 2)
    log = long_log(300)
    ends_of_batches(log, 5)
    first, _, third = log.segment_set.segments[:3]
    for offset in (1, 2, 1, 3):
        assert read_page(log, offset) is not None
    files = log.segment_set.open_files
    assert set(files._idle) == {first, third}
    monkeypatch.setattr(files, "_open", None)  # any further open fails
    for offset in (1, 3, 3):
        assert read_page(log, offset) is not None


def test_truncated_segment_is_closed_and_no_longer_read():
    log = long_log()
    first, *_ = ends_of_batches(log, 3)
    assert read_page(log, 3) is not None
    log.truncate(first)
    assert len(log.segment_set.open_files) == 0
    head = append_durably(log, "another")
    assert read(log, 2) == b'{"id":2,"message":"another"}\n'
    assert read_page(log, 2) == Page(read(log, 2), head.hash)


def test_cached_file_closes_with_its_log_or_segment_unless_it_is_in_use(tmp_path):
    log = open_log(PosixFilesystem(), directory=str(tmp_path), segment_bytes_max=10**6)
    ends_of_batches(log, 1)
    [segment], files = log.segment_set.segments, log.segment_set.open_files
    taken, another = files.borrow(segment), files.borrow(segment)
    files.release(segment, taken)
    files.release(segment, another)
    assert [is_open(taken), is_open(another)] == [True, False], "one open file is enough"
    assert files.borrow(segment) is taken
    log.truncate(GENESIS)
    assert is_open(taken)
    files.release(segment, taken)
    assert not is_open(taken)
    ends_of_batches(log, 1)
    assert read_page(log, 1) is not None
    [idle] = files._idle.values()
    log.close()
    assert not is_open(idle)


def test_fast_path_declines_a_file_that_cannot_be_opened():
    def refuse(segment):
        raise OSError(errno.EMFILE, "too many", segment.name)

    log = long_log()
    append_durably(log, "one")
    log.segment_set.open_files = OpenFileCache(refuse)
    assert read_page(log, 1) is None


# --- times --------------------------------------------------------------------------------


def test_time_lookup_in_an_empty_log_returns_the_next_id():
    log = long_log()
    assert (
        lookup.first_id_since(log.segment_set, TIME_MS)
        == lookup.first_id_since(log.segment_set, -1)
        == 1
    )
    with pytest.raises(DamagedLogError, match="not in the log"):
        lookup.end_of_batch(log.segment_set, EntryId(1))


def test_time_lookup_never_trusts_corrupt_data():
    disk, log = new_log(segment_bytes_max=1500)
    for offset in range(30):
        append(log, "x" * 50, time_ms=TIME_MS + offset)
    log.sync()
    log.close()
    original = Original(everything(disk))
    path = original.segments[2]
    batch = next(b for b in original.batches if b.path == path and b.span.time > format_time(0))
    at = original.files[path].index(b'"time"', batch.span.start) + 10
    corrupt = bytearray(original.files[path])
    corrupt[at] ^= 1
    log = open_log(disk_with({**original.files, path: bytes(corrupt)}))
    time_ms = parse_time(batch.span.time)
    with pytest.raises(DamagedLogError):
        lookup.first_id_since(log.segment_set, time_ms)
    assert log.damage[0].first_id == batch.span.first_id
    assert lookup.first_id_since(log.segment_set, time_ms - 1) == batch.span.first_id - 1
    assert (
        lookup.first_id_since(log.segment_set, time_ms) == batch.span.first_id
    )  # the corruption comes later
    with pytest.raises(DamagedLogError, match="damaged range"):
        lookup.end_of_batch(log.segment_set, batch.span.first_id)


# --- costs --------------------------------------------------------------------------------


@pytest.fixture
def reads(monkeypatch):
    """Record the file name and size of each read."""
    noted = []
    read_at = SimFile.read_at

    def noting(self, offset, size):
        data = read_at(self, offset, size)
        noted.append((self._path.rpartition("/")[2], len(data)))
        return data

    monkeypatch.setattr(SimFile, "read_at", noting)
    return noted


@pytest.fixture
def _small_reads(monkeypatch):
    """Scale down the read sizes, so that a 250 kB log behaves like a 5 MB one."""
    spacing = segment_index.INDEX_SPACING_BYTES // 20
    monkeypatch.setattr(
        segment_index, "CHECKSUM_BLOCK_BYTES", segment_index.CHECKSUM_BLOCK_BYTES // 20
    )
    for each in (segment_index, writer):
        monkeypatch.setattr(each, "INDEX_SPACING_BYTES", spacing)
    monkeypatch.setattr(lookup, "_READ_BYTES", lookup._READ_BYTES // 20)
    stretch = segments.read_verified_run.__kwdefaults__
    monkeypatch.setitem(stretch, "size", stretch["size"] // 20)


def test_time_and_key_lookups_read_only_one_segment(reads):
    disk, log = new_log(segment_bytes_max=10_000)
    for offset in range(100):
        append(log, "x" * 700, time_ms=TIME_MS + offset)
    log.sync()
    log.close()
    assert len(files_of(disk)) > 8
    log = open_log(disk)
    reads.clear()
    assert lookup.first_id_since(log.segment_set, TIME_MS + 50) == 51
    assert len({name for name, _ in reads}) == 1
    reads.clear()
    assert lookup.first_id_since(log.segment_set, TIME_MS + 51) == 52  # the segment is now verified
    assert sum(size for _, size in reads) < 15_000
    reads.clear()
    assert lookup.first_id_since(log.segment_set, TIME_MS + 10_000) == 101
    assert reads == []
    assert log.keys.between(EntryId(98), EntryId(99)) == ()
    assert len({name for name, _ in reads}) == 1


@pytest.mark.usefixtures("_small_reads")
@pytest.mark.parametrize("is_cold", [False, True])
@pytest.mark.parametrize("size", [10, 1500, 35_000])
def test_replication_reads_the_log_about_once_for_any_batch_size(reads, size, *, is_cold):
    disk, log = new_log(segment_bytes_max=150_000)
    while log.head.last_id * (size + 250) < 250_000:
        append(log, "x" * size)
    log.sync()
    if is_cold:
        log.close()
        log = open_log(disk, segment_bytes_max=150_000)
        read(log)  # verifies the whole log
    reads.clear()
    read_batches = partial(
        lookup.read_batches, log.segment_set, through=log.head.last_id, size_max=25_000
    )
    log_bytes, after = 0, GENESIS
    while after != log.head:
        found = read_batches(after)
        assert found is not None
        after = found[0]
        log_bytes += len(found[1])
    assert log_bytes > 240_000
    assert sum(size for _, size in reads) < 1.2 * log_bytes


@pytest.mark.usefixtures("_small_reads")
@pytest.mark.parametrize("frame_bytes", [10_000, 50_000])
def test_replicated_data_is_indexed_almost_as_densely_as_verified_data(frame_bytes):
    """Otherwise a secondary that has caught up would scan megabytes for each entry."""
    written = long_log(150_000)
    for number in range(600):
        append(written, "x" * (number % 100))
    written.sync()
    disk = SimFilesystem(Random(0))
    received = open_log(disk)
    received.append_batches(stream(written, size_max=frame_bytes))
    received.sync()
    own = distances(received)
    received.close()
    index_files(disk).clear()
    verified = open_log(disk)
    read(verified)
    batch_bytes = 400
    assert max(distances(verified)) < segment_index.INDEX_SPACING_BYTES + batch_bytes
    assert max(own) < 2 * (segment_index.INDEX_SPACING_BYTES + batch_bytes), "where two frames meet"


def distances(log):
    """Return the distances between the points of the sparse indexes."""
    return [
        after - before
        for one in log.segment_set.segments
        for before, after in pairwise([*one.index._offsets, one.stop.offset])
    ]
