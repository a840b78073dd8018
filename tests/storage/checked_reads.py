"""Every way to read a log, and a check that none of them returns bytes that have changed."""

from functools import cache

from replog.core.errors import DamagedLogError
from replog.core.types import GENESIS
from replog.query.field_conditions import FieldCondition
from replog.storage.format.entry_metadata import MERKLE_LEAF_FIELDS
from replog.storage.reading import lookup
from replog.storage.reading.reader import EntryReader
from replog.storage.search.search import SearchFilter, scan
from tests.storage.logs import (
    TIME_MS,
    Original,
    append_durably,
    disk_with,
    everything,
    index_files,
    new_log,
    open_log,
    read,
)
from tests.support.topic_filters import as_filter

ENTRIES = 90


@cache
def sample():
    """Return a log of three segments with all kinds of metadata, and its index files."""
    disk, log = new_log(segment_bytes_max=13_000)
    for number in range(1, ENTRIES + 1):
        append_durably(
            log,
            f'{{"action":"pay","amount":{1000 + number}}}',
            time_ms=TIME_MS + 1000 * number,
            keys={number: f"key-{number}"},
            topics={f"user-{number % 7}": [number]},
            authors=((number, "shop"),),
        )
    log.close()
    return Original(everything(disk)), index_files(disk)


def open_verified():
    """Return a disk with the sample, and a log that has already read all of it."""
    original, indexes = sample()
    disk = disk_with(original.files)
    index_files(disk).update(indexes)
    log = open_log(disk)
    read(log)
    return disk, log


def _page(log, entry_id):
    page = EntryReader(log.segment_set, first=entry_id, last=entry_id).try_read_page()
    if page is None:
        return read(log, entry_id, entry_id), lookup.end_of_batch(
            log.segment_set, entry_id
        ).head.hash
    return page.lines, page.hash


def _search(**conditions):
    return lambda log, entry_id: scan(
        log.segment_set, entry_id, entry_id, SearchFilter(**conditions)
    )


def _segment(log, entry_id):
    *_, segment = lookup.committed_segments(log.segment_set, ENTRIES, range(1, entry_id + 1))
    return lookup.read_segment(log.segment_set, segment.first_id, 0, segment.end.offset)


def _replication(log, entry_id):
    head, payloads = GENESIS, []
    while head.last_id < entry_id:
        head, payload = log.recent.read(head, through=entry_id, size_max=10**6)
        payloads.append(payload)
    return payloads


READS = {
    "page": _page,
    "replay": lambda log, _: read(log),
    "since": lambda log, entry_id: lookup.first_id_since(
        log.segment_set, TIME_MS + 1000 * entry_id, entry_id
    ),
    "metadata": lambda log, entry_id: log.metadata.lines(
        as_filter("*"), [entry_id], MERKLE_LEAF_FIELDS
    ),
    "topic": lambda log, entry_id: log.metadata.lines(
        as_filter(f"user-{entry_id % 7}"), [entry_id]
    ),
    "topic-index": lambda log, entry_id: log.topics.batch_topics(entry_id, entry_id),
    "text": _search(contains="pay"),
    "author": _search(by="shop"),
    "field": _search(where=(FieldCondition("action", "pay"),)),
    "key": lambda log, entry_id: lookup.batch_of(log.segment_set, entry_id).keys.get(entry_id),
    "key-window": lambda log, _: log.keys.between(1, ENTRIES),
    "segment": _segment,
    "replication": _replication,
}
"""Each function reads something about one entry of the sample."""


def check_read_after_flip(name, path, offset, bit):
    """Flip a bit under a running log, and read the entry of that batch. Return the disk and log.

    The read must report the damaged batch, or else give the same result as before.
    """
    disk, log = open_verified()
    batch = sample()[0].batch_at(path, offset)
    expected = READS[name](log, batch.span.last_id)
    disk.flip_bit(path, offset, bit)
    try:
        result = READS[name](log, batch.span.last_id)
    except DamagedLogError:
        assert [damage.before for damage in log.damage] == [batch.before], log.damage
    else:
        assert result == expected, f"the {name} read gave a wrong result"
    return disk, log
