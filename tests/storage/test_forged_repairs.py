"""Repairs whose bytes verify, and that do not fit into the files that are there.

Hashes say which bytes follow which, and not in which file: a batch may have been put, by
whatever program, where no log has it.
"""

from __future__ import annotations

import errno
from dataclasses import dataclass
from itertools import count

import pytest

from replog.core.errors import DamagedLogError, StorageError
from replog.core.types import GENESIS, EntryId
from replog.storage.batches import BadBatch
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
    """Makes batches of one entry that follow on one another."""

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


def rotten(content):
    at = content.index(b"forged")
    return content[:at] + b"F" + content[at + 1 :]


def refused(log, damage, payload, reason, disk):
    before = files_of(disk)
    with pytest.raises(BadBatch, match=reason):
        log.repair(damage, payload)
    assert files_of(disk) == before
    assert damage in log.damage


MARK = {MARKS: ORIGINAL.files[MARKS]}
ENDS_ELSEWHERE = "the repair data and this log end a segment at different batches"


def test_segments_that_would_begin_or_end_where_those_of_the_log_do_not_are_refused():
    forger = Forger()
    first, second = forger.batch(opens=True), forger.batch(opens=True)
    disk, log = opened({**MARK, path_of(1): rotten(first)})
    refused(log, log.damage[0], first + second, "a header line appears in the middle", disk)

    forger = Forger()  # a sealing batch before more of the same file
    sealing, behind = forger.batch(opens=True, seals=True), forger.batch()
    disk, log = opened({**MARK, path_of(1): rotten(sealing) + behind})
    assert log.damage[0].last_id == 1
    refused(log, log.damage[0], sealing, ENDS_ELSEWHERE, disk)

    forger = Forger()  # a batch that would take the name of the file behind it
    sealing, opening = forger.batch(opens=True, seals=True), forger.batch(opens=True, is_empty=True)
    disk, log = opened({**MARK, path_of(1): sealing, path_of(2): forger.batch(opens=True)})
    assert (log.damage[0].before, log.damage[0].last_id) == (GENESIS, 1)
    refused(log, log.damage[0], sealing + opening, ENDS_ELSEWHERE, disk)


def test_good_batches_in_the_file_of_the_segment_before_theirs_are_refused():
    """As where somebody put two files together that both had lost their ends."""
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


def test_a_repair_is_taken_where_the_marks_are_lost():
    """Nothing says then how far the log was durable: what verifies is the best there is."""
    last = ORIGINAL.batches[-1]
    content = bytearray(ORIGINAL.files[last.path])
    content[last.span.entries_start + 15] ^= 4
    files = {**ORIGINAL.files, last.path: bytes(content), MARKS: bytes(len(ORIGINAL.files[MARKS]))}
    disk, log = opened(files)
    (damage,) = log.damage
    assert log.repair(damage, ORIGINAL.payload(damage.before, None)) == ORIGINAL.head
    assert log.damage == ()
    assert files_of(disk)[last.path] == ORIGINAL.files[last.path]


def test_a_part_of_a_repair_leaves_what_is_behind_it_for_the_rest_whatever_read_fails():
    """Its bytes still say that there were later entries, though none of them verifies."""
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
            log.repair(log.damage[0], ORIGINAL.payload(second.before, second.span.last_id))
        except (BadBatch, StorageError):
            assert log.damage
        is_over = filesystem.choose_read(Call("read", "")) != 0
        if is_over:
            assert log.head == second.span.head
            assert files_of(disk)[last.path][last.span.start :] == content[last.span.start :]
            assert log.damage[0].claimed_id == ORIGINAL.head.last_id
        log = open_log(disk)
        assert read_what_is_good(log) == ORIGINAL.lines(log.head.last_id)
        while log.damage:
            log.repair(log.damage[0], ORIGINAL.payload(log.head, log.damage[0].last_id))
        assert files_of(disk) == {path: ORIGINAL.files[path] for path in ORIGINAL.segments}
        if is_over:
            break
    assert number > 5
    assert len(quarantined(disk)) == 2


def test_a_file_that_another_log_has_under_the_same_name_is_damage_as_a_whole():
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
    found = log.scrub_next()
    assert found is not None
    assert (found.before, found.last_id, found.offset) == (GENESIS, 1, 0)
    assert found.reason == "the file has been replaced by a different segment"
    assert log.head == GENESIS


def test_batches_of_other_ids_in_as_many_bytes_do_not_answer_where_a_batch_ends():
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
        log.around(EntryId(2))
    assert log.damage[0].reason == "the file has been replaced by a different segment"


def test_an_end_of_an_older_epoch_does_not_take_the_place_of_the_marked_one():
    """It has as many entries; one that has fewer is some of the range, and taken."""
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
    assert (damage.last_id, damage.claimed_id) == (None, 2)
    refused(
        log,
        damage,
        stale.batch(),
        "the repair data lacks the batch that was recorded as durable",
        disk,
    )
    log.repair(damage, marked)
    assert not log.damage
