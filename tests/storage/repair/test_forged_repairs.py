"""Repair data with a valid hash chain that does not fit the existing segment files.

Hashes fix the order of batches but not their file, so another program could misplace a valid batch.
"""

from __future__ import annotations

import errno
from dataclasses import dataclass
from itertools import count

import pytest

from replog.core.errors import DamagedLogError, StorageError
from replog.core.types import GENESIS, EntryId
from replog.storage.format.batches import BadBatch
from replog.storage.reading import lookup
from replog.storage.repair.repairer import Repairer
from tests.storage.faults import Call, FaultyFilesystem, nth
from tests.storage.logs import (
    LOG_ID,
    SEGMENTS,
    disk_with,
    files_of,
    open_log,
    read,
    read_what_is_good,
)
from tests.storage.small_log import MARKS, opened, quarantined, small
from tests.support import format1

ORIGINAL = small(is_closed=True)


def path_of(first):
    return f"{SEGMENTS}/{first:020d}.ndjson"


@dataclass
class Forger:
    """Encodes a chain of batches with one entry each."""

    hash: bytes = format1.GENESIS_HASH
    last_id: int = 0
    epoch: int = 1
    text: str = "forged"

    def batch(self, *, opens=False, seals=False, is_empty=False):
        first = self.last_id + 1
        last = self.last_id if is_empty else first
        self.epoch += is_empty
        header = format1.header(log_id=LOG_ID, first=first, prev=self.hash) if opens else b""
        lines = header + (b"" if is_empty else format1.entries(first, self.text))
        made = format1.batch(
            lines,
            first=first,
            last=last,
            prev=self.hash,
            epoch=self.epoch,
            rest=',"seal":true' if seals else "",
        )
        self.hash, self.last_id = made.hash, last
        return made.payload


def corrupted(content):
    at = content.index(b"forged")
    return content[:at] + b"F" + content[at + 1 :]


def refused(log, damage, payload, reason, disk):
    before = files_of(disk)
    with pytest.raises(BadBatch, match=reason):
        Repairer(log).repair(damage, payload)
    assert files_of(disk) == before
    assert damage in log.damage


MARK = {MARKS: ORIGINAL.files[MARKS]}
ENDS_ELSEWHERE = "the repair data and this log end a segment at different batches"


def test_repair_refuses_data_with_different_segment_boundaries():
    forger = Forger()
    first, second = forger.batch(opens=True), forger.batch(opens=True)
    disk, log = opened({**MARK, path_of(1): corrupted(first)})
    refused(log, log.damage[0], first + second, "a header line appears in the middle", disk)

    forger = Forger()  # a seal in the middle of a file
    sealing, behind = forger.batch(opens=True, seals=True), forger.batch()
    disk, log = opened({**MARK, path_of(1): corrupted(sealing) + behind})
    assert log.damage[0].last_id == 1
    refused(log, log.damage[0], sealing, ENDS_ELSEWHERE, disk)

    forger = Forger()  # a batch whose segment name collides with the next file
    sealing, opening = forger.batch(opens=True, seals=True), forger.batch(opens=True, is_empty=True)
    disk, log = opened({**MARK, path_of(1): sealing, path_of(2): forger.batch(opens=True)})
    assert (log.damage[0].before, log.damage[0].last_id) == (GENESIS, 1)
    refused(log, log.damage[0], sealing + opening, ENDS_ELSEWHERE, disk)


def test_repair_refuses_valid_batches_that_lie_in_the_previous_segments_file():
    """This happens if someone concatenates two truncated files."""
    one, other = ORIGINAL.segments[:2]
    batches = [batch for batch in ORIGINAL.batches if batch.path == one]
    moved = next(batch for batch in ORIGINAL.batches if batch.path == other and batch.span.start)
    joined = ORIGINAL.files[one][: batches[-1].span.start]
    joined += ORIGINAL.files[other][moved.span.start :]
    files = {path: content for path, content in ORIGINAL.files.items() if path != other}
    disk, log = opened({**files, one: joined})
    with pytest.raises(DamagedLogError):
        read(log)
    damage = log.damage[0]
    assert (damage.before, damage.last_id) == (batches[-1].before, moved.before.last_id)
    payload = ORIGINAL.payload(damage.before, damage.last_id)
    refused(
        log,
        damage,
        payload,
        "the repair data and this log start a segment at different batches",
        disk,
    )


def test_repair_succeeds_when_the_marks_are_lost():
    """Without a durable mark, any data that verifies is the best available."""
    last = ORIGINAL.batches[-1]
    content = bytearray(ORIGINAL.files[last.path])
    content[last.span.entries_start + 15] ^= 4
    files = {**ORIGINAL.files, last.path: bytes(content), MARKS: bytes(len(ORIGINAL.files[MARKS]))}
    disk, log = opened(files)
    (damage,) = log.damage
    assert Repairer(log).repair(damage, ORIGINAL.payload(damage.before, None)) == ORIGINAL.head
    assert log.damage == ()
    assert files_of(disk)[last.path] == ORIGINAL.files[last.path]


def test_partial_repair_keeps_the_remaining_bytes_despite_read_errors():
    """Those bytes fail verification, but still show that later entries existed."""
    *_, second, last = ORIGINAL.batches
    content = bytearray(ORIGINAL.files[last.path])
    for batch in (second, last):
        content[batch.span.entries_start + 15] ^= 4
    for number in count(1):
        disk = disk_with({**ORIGINAL.files, last.path: bytes(content)})
        filesystem = FaultyFilesystem(disk)
        log = open_log(filesystem)
        assert [damage.before for damage in log.damage] == [second.before]
        filesystem.choose_read = nth("read", number, errno.EIO)
        try:
            Repairer(log).repair(
                log.damage[0], ORIGINAL.payload(second.before, second.span.last_id)
            )
        except BadBatch, StorageError:
            assert log.damage
        is_over = filesystem.choose_read(Call("read", "")) != 0
        if is_over:
            assert log.head == second.span.head
            assert files_of(disk)[last.path][last.span.start :] == content[last.span.start :]
            assert log.damage[0].max_possibly_acked_id == ORIGINAL.head.last_id
        log = open_log(disk)
        assert read_what_is_good(log) == ORIGINAL.lines(log.head.last_id)
        while log.damage:
            Repairer(log).repair(log.damage[0], ORIGINAL.payload(log.head, log.damage[0].last_id))
        assert files_of(disk) == {path: ORIGINAL.files[path] for path in ORIGINAL.segments}
        if is_over:
            break
    assert number > 5
    assert len(quarantined(disk)) == 2


def test_segment_of_another_log_with_the_same_name_is_entirely_damage():
    mine, theirs = Forger(), Forger(text="fOrged")
    sealed, behind = mine.batch(opens=True, seals=True), mine.batch(opens=True)
    another = theirs.batch(opens=True, seals=True)
    assert len(another) == len(sealed)
    disk = disk_with({path_of(1): sealed, path_of(2): behind})
    log = open_log(disk)
    assert (log.head.last_id, log.damage) == (2, ())
    file = disk.open(path_of(1), writable=True)
    file.write_at(0, another)
    file.close()
    found = log.scrubber.scrub_next()
    assert found is not None
    assert (found.before, found.last_id, found.offset) == (GENESIS, 1, 0)
    assert found.reason == "the file has been replaced by a different segment"
    assert log.head == GENESIS


def test_boundary_lookup_rejects_same_size_batches_with_other_ids():
    mine, theirs = Forger(), Forger()
    start = mine.batch(opens=True)
    assert theirs.batch(opens=True) == start
    rest = mine.batch() + mine.batch()
    longer = Forger(theirs.hash, theirs.last_id, text="")
    theirs.text = "x" * (len(rest) - len(longer.batch()))
    disk = disk_with({path_of(1): start + rest})
    log = open_log(disk)
    assert read(log).count(b"\n") == 3
    file = disk.open(path_of(1), writable=True)
    file.write_at(len(start), theirs.batch())
    assert file.size() == len(start) + len(rest)
    file.close()
    with pytest.raises(DamagedLogError):
        lookup.batch_boundaries_around(log.segment_set, EntryId(2))
    assert log.damage[0].reason == "the file has been replaced by a different segment"


def test_repair_refuses_an_older_epoch_in_place_of_the_marked_batch():
    """The data has as many entries as the range. With fewer, it would be a partial repair."""
    forger = Forger()
    first = forger.batch(opens=True)
    stale = Forger(forger.hash, forger.last_id, text="stale")
    forger.epoch = 2
    marked = forger.batch()
    whole = disk_with({path_of(1): first + marked})
    open_log(whole).close()
    marks = whole.open(MARKS, writable=False).read_at(0, whole.size(MARKS))
    disk = disk_with({MARKS: marks, path_of(1): first})
    log = open_log(disk)
    [damage] = log.damage
    assert (damage.last_id, damage.max_possibly_acked_id) == (None, 2)
    refused(
        log,
        damage,
        stale.batch(),
        "the repair data does not contain the last batch that this node recorded as stored",
        disk,
    )
    Repairer(log).repair(damage, marked)
    assert not log.damage
