"""Opening (architecture, section 3): what is cut, what is damage, what is written again.

Each test changes the files of a log as a crash, a lying disk or a person would, opens it, and
compares what is left with the original. How damage is named and mended: test_repair.py.
"""

import errno
from itertools import count
from random import Random

import pytest

from replog.core.errors import StorageError, TrimmedError
from replog.core.types import GENESIS, EntryId
from replog.storage import scan
from replog.storage.files import DataFiles, FileRange
from replog.storage.recovery import are_marks_lost
from tests.simulator.disk import SimFilesystem
from tests.storage.faults import Call, FaultyFilesystem, never, nth
from tests.storage.logs import (
    DIRECTORY,
    SEGMENTS,
    Original,
    append,
    append_durably,
    changed,
    disk_with,
    everything,
    files_of,
    list_of_nodes,
    missing_id,
    new_log,
    open_log,
    read,
    read_what_is_good,
    stream,
    texts,
)
from tests.storage.small_log import MARKS, MIXED, check, mixed, opened, quarantined, small
from tests.support import format1
from tests.support.sampled import some

ORIGINAL = small(is_closed=True)
FIRST, SECOND, LAST = ORIGINAL.segments
END = ORIGINAL.head
NO_MARKS = bytes(len(ORIGINAL.files[MARKS]))


def rotten(batch, content=None):
    """Return the file of a batch with one bit of that turned over."""
    changed_ = bytearray(ORIGINAL.files[batch.path] if content is None else content)
    changed_[batch.span.entries_start + len('{"id":')] ^= 8
    return bytes(changed_)


def last_of(path):
    return [batch for batch in ORIGINAL.batches if batch.path == path][-1]


# --- ends that were not acknowledged ------------------------------------------------------


def test_rot_behind_the_durable_mark_is_not_taken_for_a_torn_end():
    """What looks complete may have been acknowledged; nor is a hole before it passed over."""
    original = mixed(is_closed=False)
    for batch in original.batches:
        content = original.files[batch.path]
        spoiled = []
        for offset in some(range(batch.span.start, batch.span.stop), 4):
            flipped = bytearray(content)
            flipped[offset] ^= 1 << (offset % 8)
            spoiled.append(bytes(flipped))
        if batch.span.head != original.head:
            hole = bytes(batch.span.stop - batch.span.start)
            spoiled.append(content[: batch.span.start] + hole + content[batch.span.stop :])
        for damaged in spoiled:
            files = changed(original.files, batch.path, damaged)
            disk, log = opened(files)
            check(original, disk, log, least=original.head)
            assert log.head == batch.before
            assert files_of(disk) == {p: c for p, c in files.items() if SEGMENTS in p}


@pytest.mark.parametrize("opens_segment", [False, True], ids=["in a segment", "after a seal"])
@pytest.mark.parametrize("filling", [b"", b"\0"], ids=["short", "zeros"])
def test_a_torn_end_is_cut_at_any_byte_of_the_last_batch(opens_segment, filling):
    disk, log = new_log()
    for messages in texts(*MIXED, *((1,) if opens_segment else ())):
        append_durably(log, *messages)
    before = Original(everything(disk))
    append(log, "never", "synced")
    after = Original(everything(disk))
    assert (len(after.segments) > len(before.segments)) == opens_segment
    batch = after.batches[-1]
    content = after.files[batch.path]
    near_end = batch.span.stop - 5
    for stop in (*some(range(batch.span.start, near_end), 9), *range(near_end, batch.span.stop)):
        torn = content[:stop] + filling * (batch.span.stop - stop)
        disk, log = opened(changed(after.files, batch.path, torn))
        if filling and stop >= batch.span.stop - 4:
            # A zero in the place of the last bytes could as well be rot: it is not cut.
            assert log.damage[0].before == before.head
            continue
        assert (log.head, log.damage) == (before.head, ()), stop
        check(before, disk, log, least=before.head)
        segments = {path: content for path, content in before.files.items() if SEGMENTS in path}
        assert files_of(disk) == segments
        assert quarantined(disk) == ([torn[batch.span.start :]] if torn[batch.span.start :] else [])
        if stop > batch.span.start or opens_segment:
            assert [cut.head for cut in log.cuts] == [before.head]
        append_durably(log, "and on")
        log.close()
        again = open_log(disk)
        assert (again.head, again.damage, again.cuts) == (log.head, (), ())


def test_a_copy_of_old_batches_behind_the_end_costs_nothing():
    """As `cat` or a copy in pieces leaves it: good batches that begin the last one's place anew."""
    content = ORIGINAL.files[LAST]
    for copied in (content, content[last_of(LAST).span.start :]):
        files = changed(ORIGINAL.files, LAST, content + copied)
        disk, log = opened(files)
        assert (log.head, log.damage) == (END, ())
        assert files_of(disk) == files_of(disk_with(ORIGINAL.files))
        _, log = opened(changed(files, MARKS, NO_MARKS))
        assert log.damage, "then nothing is cut that looks complete"


def test_the_quarantine_takes_what_there_is_of_a_file_that_became_shorter():
    disk = disk_with(ORIGINAL.files)
    size, name = len(ORIGINAL.files[FIRST]), FIRST.rpartition("/")[2]
    part = FileRange(name, 100, size + 5000)
    (moved,) = DataFiles(disk, DIRECTORY).copy_to_quarantine([part], reason="torn-tail")
    assert moved.size == size - 100
    assert everything(disk)[moved.path] == ORIGINAL.files[FIRST][100:]


# --- marks --------------------------------------------------------------------------------


def test_a_flipped_bit_in_the_marks_costs_nothing():
    for offset in (*range(0, 300, 19), *some(range(300, len(NO_MARKS)), 9)):
        marks = bytearray(ORIGINAL.files[MARKS])
        marks[offset] ^= 1 << (offset % 8)
        _, log = opened(changed(ORIGINAL.files, MARKS, bytes(marks)))
        assert (log.head, log.damage, log.cuts) == (END, (), ())


def test_lost_marks_are_said_and_then_nothing_that_looks_complete_is_cut():
    assert not are_marks_lost(DataFiles(disk_with(ORIGINAL.files), DIRECTORY))
    last = ORIGINAL.batches[-1]
    for marks in (None, b"", NO_MARKS):
        files = changed(ORIGINAL.files, MARKS, marks)
        assert are_marks_lost(DataFiles(disk_with(files), DIRECTORY))
        _, log = opened(files)
        assert (log.head, log.damage) == (END, ())
        assert "lost" in log.notices[0]
        disk, log = opened(changed(files, last.path, rotten(last)))
        for _ in range(2):  # and it stays so
            assert (log.head, log.cuts) == (last.before, ())
            assert log.damage[0].claimed_id == END.last_id
            log.close()
            log = open_log(disk)
        torn = ORIGINAL.files[last.path][: last.span.stop - 10]
        _, log = opened(changed(files, last.path, torn))
        assert (log.head, log.damage) == (last.before, ())


def test_a_log_that_ends_below_its_commit_note_is_damaged():
    disk, log = new_log()
    for messages in texts(1, 1, 1):
        append_durably(log, *messages)
    log.note_commit(EntryId(3))
    original = Original(everything(disk))
    last = original.batches[-1]
    files = changed(original.files, last.path, original.files[last.path][: last.span.start + 9])
    disk, log = opened(files)
    check(original, disk, log, least=original.head)
    assert files_of(disk)[last.path] == files[last.path]


def test_an_open_after_a_clean_stop_writes_one_mark_again_and_changes_nothing():
    files = {**ORIGINAL.files}
    for name in ("notes.txt", f"{7:020d}.ndjson~", "7.ndjson", f"{0:020d}.ndjson"):
        files[f"{SEGMENTS}/{name}"] = b"somebody's"
    disk, log = opened(files)
    rewritten = {
        name: inode.rewrites
        for name, inode in (*disk.cached_files(SEGMENTS), *disk.cached_files(DIRECTORY))
        if inode.rewrites
    }
    assert rewritten == {"marks": 1}
    assert everything(disk) == files
    check(ORIGINAL, disk, log, least=END)


def test_the_name_of_the_last_file_tells_how_far_the_log_went():
    """Its maker knew that the batch before it was durable, whatever the marks say now."""
    disk = SimFilesystem(Random(0))
    append_durably(open_log(disk), *texts(1)[0])
    files = changed(ORIGINAL.files, MARKS, everything(disk)[MARKS])
    files = changed(files, LAST, b"")
    for batch in [batch for batch in ORIGINAL.batches if batch.path == SECOND]:
        short = changed(files, SECOND, ORIGINAL.files[SECOND][: batch.span.start])
        disk, log = opened(short)
        assert log.head == batch.before
        assert log.damage[0].claimed_id == last_of(SECOND).span.last_id
        assert files_of(disk) == {p: c for p, c in short.items() if p != MARKS}


# --- reads that fail ----------------------------------------------------------------------


@pytest.mark.parametrize("error", [errno.EIO, errno.EMFILE])
@pytest.mark.parametrize("name", ["read", "open"])
def test_a_read_that_fails_at_open_takes_nothing_from_the_log(name, error):
    """Whichever it is: the log does not open, names damage, or is there; and then it is whole."""
    for number in count(1):
        disk = disk_with(ORIGINAL.files)
        filesystem = FaultyFilesystem(disk)
        filesystem.choose_read = nth(name, number, error)
        try:
            log = open_log(filesystem)
        except StorageError:
            pass
        else:
            if filesystem.choose_read(Call(name, "")):  # it was not reached
                break
            filesystem.choose_read = never
            assert log.cuts == ()
            assert read_what_is_good(log) == ORIGINAL.lines(log.head.last_id)
            assert bool(log.damage) == (log.head != END)
        log = open_log(disk)
        assert (log.head, log.damage, log.cuts) == (END, (), ())
    assert number > 5


# --- files that are not as any node leaves them -------------------------------------------


def test_two_rotten_places_are_two_damaged_ranges_with_good_batches_between():
    first, _, third = [batch for batch in ORIGINAL.batches if batch.path == LAST][:3]
    _, log = opened(changed(ORIGINAL.files, LAST, rotten(first, rotten(third))))
    assert [damage.before for damage in log.damage] == [first.before, third.before]
    assert [damage.offset for damage in log.damage] == [first.span.start, third.span.start]
    assert log.damage[0].last_id == first.span.last_id


def test_a_last_segment_of_a_log_that_went_another_way_is_damage():
    disk, log = opened(ORIGINAL.files)
    log.cut(ORIGINAL.heads[-3])
    append_durably(log, "another", "way")
    append_durably(log, "to", "go")
    log.close()
    files = changed(ORIGINAL.files, LAST, files_of(disk)[LAST])
    disk, log = opened(files)
    assert read_what_is_good(log) == ORIGINAL.lines(log.head.last_id)
    assert log.damage[0].segment == LAST.rpartition("/")[2]
    assert everything(disk) == files


def test_header_and_trailer_lines_longer_than_a_read_are_read_whole():
    disk, log = new_log()
    append_durably(log, members=list_of_nodes(1, *(f"node-{number}" for number in range(99))))
    for _ in range(2):
        first = log.head.last_id + 1
        keys = {EntryId(first + place): f"{place:0255d}" for place in range(50)}
        append_durably(log, *["x"] * 50, keys=keys)
    log.close()
    again = open_log(disk)
    assert (again.head, again.members, again.damage) == (log.head, log.members, ())
    assert len(files_of(disk)) > 1


def test_a_stray_file_behind_damage_is_damage_of_its_own():
    batch = last_of(SECOND)
    files = changed(ORIGINAL.files, SECOND, rotten(batch))
    stray = f"{SEGMENTS}/{END.last_id:020d}.ndjson"
    disk, log = opened({**files, stray: b"stray\n"})
    first, second = log.damage
    assert (first.before, first.last_id) == (batch.before, batch.span.last_id)
    assert (second.before, second.last_id) == (END, None)
    assert second.reason == "the segment does not continue the log"
    assert (log.cuts, files_of(disk)[stray]) == ((), b"stray\n")


def test_junk_behind_a_seal_is_damage_though_the_last_file_begins_badly_too():
    """Junk behind the seal that the mark names, and then a last file that begins badly."""
    batches = [batch for batch in ORIGINAL.batches if batch.path == LAST]
    sealed = last_of(SECOND)
    files = {path: content for path, content in ORIGINAL.files.items() if path not in (LAST, MARKS)}
    closed = disk_with(files | {MARKS: NO_MARKS})
    open_log(closed).close()  # notes a mark at the seal
    files = everything(closed) | {
        SECOND: ORIGINAL.files[SECOND] + b"junk",
        LAST: rotten(batches[0]),
    }
    disk, log = opened(files)
    (damage,) = log.damage
    assert (damage.before, damage.segment, damage.offset) == (
        sealed.span.head, sealed.segment, sealed.span.stop,
    )  # fmt: skip
    assert log.cuts == ()
    assert files_of(disk)[LAST] == files[LAST]


def test_rot_in_the_first_id_of_the_last_batch_of_a_segment_is_seen_at_open():
    for path in (FIRST, SECOND):
        batch = last_of(path)
        _, log = opened(changed(ORIGINAL.files, path, rotten(batch)))
        (damage,) = log.damage
        assert (damage.before, damage.offset) == (batch.before, batch.span.start)


def test_bytes_behind_a_seal_are_named_whether_or_not_they_are_read_with_it(monkeypatch):
    content = ORIGINAL.files[FIRST]
    junk = ORIGINAL.files[SECOND][:500]
    for _ in range(2):
        _, log = opened({MARKS: ORIGINAL.files[MARKS], FIRST: content + junk})
        (damage,) = log.damage
        assert damage.offset == len(content)
        assert damage.reason == "there is data after the batch that seals the segment"
        monkeypatch.setattr(scan, "STRETCH_BYTES", len(content))


def test_nothing_is_looked_for_behind_damage_in_a_file_larger_than_any(monkeypatch):
    """All of it would have to be in memory: the damage goes to the end of the file."""
    batch = next(batch for batch in ORIGINAL.batches if batch.path == SECOND)
    files = changed(ORIGINAL.files, SECOND, rotten(last_of(SECOND), rotten(batch)))
    _, log = opened(files)
    assert log.damage[0].last_id == batch.span.last_id
    monkeypatch.setattr(scan, "_SEARCH_BYTES_MAX", 100)
    _, log = opened(files)
    (damage,) = log.damage
    assert (damage.before, damage.last_id) == (batch.before, last_of(SECOND).span.last_id)


@pytest.mark.parametrize(
    ("epoch", "time", "reason"),
    [
        (1, "2100-01-01T00:00:00.000Z", "the batch's epoch 1 is below the previous epoch 2"),
        (2, "2000-01-01T00:00:00.000Z", "the batch's time is before"),
    ],
)
def test_a_batch_that_goes_back_is_damage_up_to_a_good_one_though_its_hash_is_right(
    epoch, time, reason
):
    """No disk makes one: it takes a faulty program or a forger."""
    disk, log = new_log()
    append_durably(log, "one")
    end = append_durably(log, "two", epoch=2)
    log.close()
    [(path, good)] = files_of(disk).items()
    back = format1.batch(
        format1.entries(3, "three"), first=3, last=3, prev=end.hash, epoch=epoch, time=time
    )
    later = "2100-01-01T00:00:00.000Z"
    behind = format1.batch(
        format1.entries(4, "four"), first=4, last=4, prev=back.hash, epoch=2, time=later
    )
    for payload, last_id in ((back.payload, None), (back.payload + behind.payload, 3)):
        _, log = opened({**everything(disk), path: good + payload})
        (damage,) = log.damage
        assert (damage.before, damage.last_id, damage.offset) == (end, last_id, len(good))
        assert damage.reason.startswith(reason)
        assert read(log).count(b"\n") == 2


# --- oldest segments that were removed ----------------------------------------------------


def without_first(number):
    """Return the files without so many segments, and the last id that is missing then."""
    lost = ORIGINAL.segments[:number]
    files = {path: content for path, content in ORIGINAL.files.items() if path not in lost}
    return files, last_of(lost[-1]).span.last_id


@pytest.mark.parametrize("number", [1, 2])
def test_a_log_without_its_oldest_segments_opens_serves_and_goes_on(number):
    files, missing = without_first(number)
    disk, log = opened(files)
    assert (log.damage, log.cuts, missing_id(log)) == ((), (), missing)
    assert log.head == log.durable == END
    assert read(log) == ORIGINAL.lines(END.last_id, behind=missing)
    with pytest.raises(TrimmedError, match=f"begins with entry {missing + 1}"):
        read(log, missing)
    for at in range(missing):
        below, above = log.around(EntryId(at))
        assert (below.last_id, above) == (missing, ORIGINAL.heads[ORIGINAL.heads.index(below) + 1])
    for head in ORIGINAL.heads[1:]:
        assert log.contains(head) == (head.last_id >= missing)
    assert log.keys.between(EntryId(1), END.last_id) == ()
    append_durably(log, "and on")
    log.close()
    log = open_log(disk)
    assert (log.damage, log.head.last_id) == ((), END.last_id + 1)


def test_a_log_does_not_begin_with_a_file_whose_first_line_does_not_say_so():
    files, _ = without_first(1)
    for good, bad in ((b'"segment"', b'"sEgment"'), (b'"log-1"', b'"log-2"')):
        spoiled = changed(files, SECOND, files[SECOND].replace(good, bad, 1))
        disk, log = opened(spoiled)
        assert (log.head, log.damage[0].before, log.cuts) == (GENESIS, GENESIS, ())
        assert everything(disk) == spoiled


def test_files_that_are_removed_under_a_running_log_are_noticed():
    _, missing = without_first(2)
    disk, log = opened(ORIGINAL.files)
    for path in (FIRST, SECOND):
        disk.remove(path)
    assert log.scrub_next() is None
    assert (log.damage, missing_id(log)) == ((), missing)
    append_durably(log, "and on")
    assert read(log).startswith(ORIGINAL.lines(END.last_id, behind=missing))


def test_an_empty_log_begins_where_it_is_told_to():
    files, missing = without_first(1)
    _, source = opened(files)
    disk, log = new_log()
    log.append_batches(stream(source))
    log.sync()
    assert files_of(disk) == {path: files[path] for path in files if path.startswith(SEGMENTS)}
    assert (log.head, missing_id(log)) == (source.head, missing)
    log.cut(log.around(missing)[0])  # and a cut back to that empties it
    assert files_of(disk) == {}
    assert open_log(disk).head == GENESIS


def test_giving_up_a_rotten_beginning_keeps_what_is_behind_it():
    spoiled = changed(ORIGINAL.files, FIRST, b"!" + ORIGINAL.files[FIRST][1:])
    _, missing = without_first(1)
    disk, log = opened(spoiled)
    assert log.damage
    log.give_up_damage()
    assert (log.damage, log.head, missing_id(log)) == ((), END, missing)
    assert read(log) == ORIGINAL.lines(END.last_id, behind=missing)
    assert spoiled[FIRST] in everything(disk).values(), "in the quarantine"
