"""The work that lookups take, among many empty batches and inside large ones."""

import pytest

from replog.core.types import GENESIS, Head
from replog.storage.format.lines import format_time
from replog.storage.reading import lookup
from replog.storage.reading.reader import CHUNK_BYTES, EntryReader, Page
from tests.simulator.disk import SimFile
from tests.storage.logs import TIME_MS, append, new_log, open_log, read, stream


def test_many_empty_batches_are_looked_up_in_one_pass(monkeypatch):
    _, log = new_log()
    heads = [append(log, "entry"), *(append(log) for _ in range(200))]
    log.sync()
    foreign = Head(heads[-1].epoch, heads[-1].last_id, b"x" * 32)
    reads, read_stretch = [], lookup.read_verified_run

    def counted(*arguments, **options):
        reads.append(arguments)
        return read_stretch(*arguments, **options)

    monkeypatch.setattr(lookup, "read_verified_run", counted)
    assert lookup.contains_each(log.segment_set, (GENESIS, *heads, foreign)) == (
        *[True] * 202,
        False,
    )
    assert 0 < len(reads) < 20


def test_one_committed_segment_is_looked_up_without_listing_the_others(monkeypatch):
    _, log = new_log()
    for _ in range(20):
        append(log, "x" * 500)
    listed = lookup.committed_segments(log.segment_set, 20)
    built, segment = [], lookup.CommittedSegment
    monkeypatch.setattr(
        lookup, "CommittedSegment", lambda *args: built.append(args) or segment(*args)
    )

    def look_up(committed_id, first_id):
        return lookup.committed_segments(
            log.segment_set, committed_id, range(first_id, first_id + 1)
        )

    assert [look_up(20, one.first_id) for one in listed] == [(one,) for one in listed]
    assert len(built) == len(listed) > 5
    assert look_up(20, listed[1].first_id + 1) == ()
    assert look_up(1, listed[1].first_id) == ()


# --- large batches ------------------------------------------------------------------------

BATCH_ENTRIES = 5000
LAST_ID = 2 * (1 + BATCH_ENTRIES)


@pytest.fixture(scope="module", params=["written", "replicated", "reopened"])
def large_log(request):
    """A log in which batches of one entry alternate with large ones that have long trailers."""
    disk, log = new_log(segment_bytes_max=10**8)
    for number, count in enumerate([1, BATCH_ENTRIES] * 2):
        ids = range(log.head.last_id + 1, log.head.last_id + 1 + count)
        keys, topics = {n: f"key-{n}" for n in ids}, {f"topic-{n}": [n] for n in ids}
        append(log, *["x" * 100] * count, keys=keys, topics=topics, time_ms=TIME_MS + number)
    log.sync()
    if request.param == "replicated":
        _, follower = new_log(segment_bytes_max=10**8)
        follower.append_batches(stream(log, size_max=10**8))
        return follower
    if request.param == "reopened":
        log.close()
        return open_log(disk)
    return log


@pytest.fixture
def bytes_read(monkeypatch):
    """Record the size of each file read."""
    sizes, read_at = [], SimFile.read_at

    def recording(self, offset, size):
        sizes.append(size)
        return read_at(self, offset, size)

    monkeypatch.setattr(SimFile, "read_at", recording)
    return sizes


def test_ids_time_and_hash_of_a_large_batch_are_found_without_reading_it(large_log, bytes_read):
    first_id = LAST_ID - BATCH_ENTRIES + 1

    end = lookup.end_of_batch(large_log.segment_set, first_id + 17)
    [segment] = lookup.committed_segments(large_log.segment_set, LAST_ID)

    assert (end.first_id, end.head) == (first_id, large_log.head)
    assert end.time == format_time(TIME_MS + 3)
    assert segment.end == end
    assert lookup.first_id_since(large_log.segment_set, TIME_MS + 3) == first_id
    assert sum(bytes_read) < 20_000


@pytest.mark.parametrize("entry_id", [LAST_ID - BATCH_ENTRIES + 1, LAST_ID - 1234, LAST_ID])
def test_one_entry_of_a_large_batch_is_read_without_the_others(large_log, bytes_read, entry_id):
    page = EntryReader(large_log.segment_set, first=entry_id, last=entry_id).try_read_page()

    assert page == Page(b'{"id":%d,"message":"%b"}\n' % (entry_id, b"x" * 100), large_log.head.hash)
    assert sum(bytes_read) < 40_000


def test_streaming_reader_seeks_in_a_large_batch_without_scanning_it(large_log, bytes_read):
    assert read(large_log, LAST_ID - 1, LAST_ID - 1).startswith(b'{"id":%d,' % (LAST_ID - 1))
    assert sum(bytes_read) < CHUNK_BYTES + 40_000
