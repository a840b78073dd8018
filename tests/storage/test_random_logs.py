"""Every lookup agrees with the written batches, on random logs in which half are empty."""

from functools import partial
from itertools import accumulate
from random import Random

import pytest

from replog.core.types import EntryId, Head
from replog.storage import segment_index, segments, writer
from replog.storage.format.lines import format_time, parse_time
from replog.storage.reading import idempotency_keys, lookup, reader
from replog.storage.reading.reader import EntryReader, Page
from tests.simulator.disk import SimFilesystem
from tests.storage.logs import (
    TIME_MS,
    Original,
    append,
    everything,
    files_of,
    list_of_nodes,
    open_log,
    read,
    stream,
)
from tests.support.variants import slow_except

MESSAGES = ("", "text", '"\\\n{"id":7,', ',"keys":{', "\n" * 90, "x" * 800)


def shrink_limits(random, monkeypatch):
    """Shrink the read and index sizes, so that small batches exceed them."""
    spacing = random.choice((1, 500, 4000))
    monkeypatch.setattr(segment_index, "CHECKSUM_BLOCK_BYTES", {1: 7, 500: 256}.get(spacing, 4096))
    for module in (segment_index, writer):
        monkeypatch.setattr(module, "INDEX_SPACING_BYTES", spacing)
    monkeypatch.setitem(
        segments.read_verified_run.__kwdefaults__, "size", random.choice((100, 900))
    )
    monkeypatch.setattr(lookup, "_READ_BYTES", random.choice((100, 600, 5000)))
    monkeypatch.setattr(lookup, "INITIAL_SEARCH_READ_BYTES", random.choice((40, 5000)))
    monkeypatch.setattr(
        segment_index, "LARGE_BATCH_THRESHOLD_BYTES", random.choice((0, 2 * spacing))
    )
    monkeypatch.setattr(idempotency_keys, "READ_STEP_BYTES", random.choice((16, 5000)))
    monkeypatch.setattr(reader, "CHUNK_BYTES", random.choice((50, 700, 5000)))
    monkeypatch.setattr(reader, "WINDOW_BYTES_MAX", 4 * reader.CHUNK_BYTES)
    near = random.choice((1, 64, 4096))
    monkeypatch.setattr(reader, "READ_MARGINS_BYTES", (near, 4 * near, reader.PAGE_READ_BYTES))


def write(log, random):
    """Append batches of 0 to 12 entries, some with keys and some with a later time."""
    counts = random.choices((0, 0, 0, 1, 1, 3, 12), k=9) + [0] * random.choice((0, 7))
    for count in counts:
        time_ms = TIME_MS + log.head.last_id // 3 * 1000
        if not count:
            append(log, time_ms=time_ms)
            continue
        ids = [EntryId(log.head.last_id + 1 + index) for index in range(count)]
        keys = {id_: f'"{id_}" \u2028' for id_ in ids if random.random() < 0.3}
        append(log, *random.choices(MESSAGES, k=count), time_ms=time_ms, keys=keys)
    log.sync()


def check(log, original, random, *, frame_bytes=0):
    """Check every kind of lookup against the log's batches.

    Args:
        frame_bytes: the longest replicated payload. The index has a point at the end of each.
    """
    heads, last_id = original.heads, original.head.last_id
    assert (log.head, log.durable, log.last_valid_head, log.damage) == (*[original.head] * 3, ())
    assert log.members == latest_membership(original)
    one = random.choice(heads)
    foreign_head = Head(one.epoch, one.last_id, bytes(31) + b"\1")
    assert not lookup.contains(log.segment_set, foreign_head)
    assert log.recent.read(foreign_head, through=last_id, size_max=900) is None
    assert not lookup.contains(log.segment_set, Head(one.epoch, EntryId(one.last_id + 1), one.hash))
    for at, head in enumerate(heads):
        assert lookup.contains(log.segment_set, head)
        level = tuple(one for one in heads[1:at] if one.last_id == head.last_id)
        assert lookup.earlier_heads_at_same_id(log.segment_set, head) == level
        assert lookup.contains_each(log.segment_set, (*level, head)) == (True,) * (len(level) + 1)
        check_batches(log, original, at, random, segment_index.INDEX_SPACING_BYTES + frame_bytes)
    for id_ in map(EntryId, range(last_id + 3)):
        below = max(at for at, head in enumerate(heads) if head.last_id <= id_)
        assert lookup.batch_boundaries_around(log.segment_set, id_) == (
            heads[below],
            next(iter(heads[below + 1 :]), None),
        )
    check_times(log, original)
    check_entries(log, original, random)
    check_files(log, original, random)


def check_batches(log, original, at, random, spacing):
    """Read batches from a boundary, both through the cache and from the file."""
    through = EntryId(random.randint(original.heads[at].last_id, original.head.last_id + 1))
    size_max = random.choice((1, 100, 900, 9000))
    possible = [one for one in original.batches[at:] if one.span.last_id <= through]
    in_file = [original.content(one) for one in possible if one.path == possible[0].path]
    for read_batches in (log.recent.read, partial(lookup.read_batches, log.segment_set)):
        found = read_batches(original.heads[at], through=through, size_max=size_max)
        assert (found is None) == (not possible)
        if found is not None:
            head, payload = found
            taken = original.heads.index(head) - at
            assert payload == b"".join(in_file[:taken])
    if possible:  # the last one came from the file
        assert taken == 1 or len(payload) <= size_max
        fitting = [total for total in accumulate(map(len, in_file)) if total <= size_max]
        assert max(fitting, default=0) - len(payload) < spacing


def check_times(log, original):
    for batch in original.batches:
        for id_ in range(batch.span.first_id, batch.span.last_id + 1):
            found = lookup.end_of_batch(log.segment_set, EntryId(id_))
            assert (found.first_id, found.head) == (batch.span.first_id, batch.span.head)
            assert found.time == batch.span.time
    made = {parse_time(batch.span.time) for batch in original.batches}
    for time_ms in {0, 10**15, *made, *(one - 1 for one in made), *(one + 1 for one in made)}:
        time = format_time(min(time_ms, lookup.TIME_MS_MAX))
        since = (batch.span.first_id for batch in original.batches if batch.span.time >= time)
        assert lookup.first_id_since(log.segment_set, time_ms) == next(
            since, original.head.last_id + 1
        )


def check_entries(log, original, random):
    """Check ranges of entries and their keys, using the fast path where it applies."""
    last_id = original.head.last_id
    lines = original.lines(last_id).splitlines(keepends=True)
    stored = [pair for batch in original.batches for pair in batch.span.keys.items()]
    holders = {
        id_: batch
        for batch in original.batches
        for id_ in range(batch.span.first_id, batch.span.last_id + 1)
    }
    assert read(log) == b"".join(lines)
    for _ in range(20 if lines else 0):
        first = random.randint(1, last_id)
        last = min(first + random.choice((0, 0, 1, 5, 40)), last_id)
        wanted = b"".join(lines[first - 1 : last])
        assert read(log, first, last) == wanted
        is_at_hand = holders[first].path == holders[last].path
        page = Page(wanted, holders[last].span.hash) if is_at_hand else None
        assert (
            EntryReader(log.segment_set, first=EntryId(first), last=EntryId(last)).try_read_page()
            == page
        )
        between = log.keys.between(EntryId(first), EntryId(last))
        assert list(between) == [pair for pair in stored if first <= pair[0] <= last]


def check_files(log, original, random):
    """Check that the committed segments contain only complete, committed batches."""
    ends = [head.last_id for head in original.heads]
    for committed in {0, *random.choices(ends, k=4), ends[-1]}:
        found = lookup.committed_segments(log.segment_set, EntryId(committed))
        parts = {}
        for one in original.batches:
            if one.span.first_id <= one.span.last_id <= committed:
                parts[one.path] = original.files[one.path][: one.span.stop]
        contents = [
            lookup.read_segment(log.segment_set, one.first_id, 0, one.end.offset) for one in found
        ]
        assert contents == [parts[path] for path in sorted(parts)]
        assert all(one.is_sealed for one in found[:-1])
        assert not found or found[-1].end.head.last_id == min(committed, ends[-1])


def latest_membership(original):
    """Return the latest membership. `append` numbers them from 1."""
    trailers = (
        original.files[batch.path][batch.span.entries_stop : batch.span.stop]
        for batch in original.batches
    )
    number = sum(b'"members"' in line for line in trailers)
    return list_of_nodes(number, "n") if number else None


@pytest.mark.parametrize("seed", slow_except(range(6), 0))
def test_lookups_agree_with_the_written_batches(seed, monkeypatch):
    """Check after writing, reopening, replicating and truncating."""
    random = Random(seed)
    shrink_limits(random, monkeypatch)
    disk, size = SimFilesystem(random), random.choice((700, 2000, 10_000))
    log = open_log(disk, segment_bytes_max=size)
    for _ in range(2):
        write(log, random)
        original = Original(everything(disk))
        check(log, original, random)
        log.close()
        log = open_log(disk, segment_bytes_max=size)
        check(log, original, random)
    copied = SimFilesystem(random)
    copy = open_log(copied)
    frames = stream(log, size_max=random.choice((1, 2000)))
    copy.append_batches(frames)
    copy.sync()
    assert files_of(copied) == files_of(disk)
    frame_bytes = max(len(one.payload) for one in frames)
    check(copy, original, random, frame_bytes=frame_bytes)
    copy.truncate(original.heads[-5])  # this must also clear its caches
    assert copy.recent.read(original.heads[-2], through=original.head.last_id, size_max=1) is None
    check(copy, Original(everything(copied)), random, frame_bytes=frame_bytes)
    for head in reversed(original.heads):
        log.truncate(head)
        left = Original(everything(disk))
        assert (
            (log.head, log.members) == (left.head, latest_membership(left)) == (head, log.members)
        )
        log.close()
        log = open_log(disk, segment_bytes_max=size)
        assert (log.head, log.members, log.damage) == (head, latest_membership(left), ())
