"""Bytes that rot, vanish or cannot be read after this process has verified them.

What is said of them is proved anew, and what is found meanwhile is not forgotten (R13).
"""

import errno
from contextlib import suppress
from itertools import count
from threading import Thread

import pytest

from replog.core.errors import DamagedLogError, StorageError
from replog.core.types import GENESIS, EntryId
from replog.storage import log as log_module
from replog.storage import lookup, repair, segments
from replog.storage.format import encode_message
from replog.storage.recovery import recover
from replog.storage.segments import read_stretch
from tests.simulator.images import Inode
from tests.storage.faults import Call, FaultyFilesystem, never, nth
from tests.storage.logs import (
    LOG_ID,
    NOTHING,
    SEGMENTS,
    TIME_MS,
    append,
    append_durably,
    disk_with,
    files_of,
    new_log,
    open_log,
    read,
    read_what_is_good,
)
from tests.storage.small_log import mixed, opened
from tests.support.waiting import DEADLINE_S

ORIGINAL = mixed(is_closed=True)
END = ORIGINAL.head.last_id
SECOND = next(
    one
    for one in ORIGINAL.batches
    if one.path == ORIGINAL.segments[1] and one.span.last_id >= one.span.first_id
)
BEFORE = next(one for one in ORIGINAL.batches if one.path == SECOND.path)
PATH = f"{SEGMENTS}/{1:020d}.ndjson"


def verified():
    """Return a log, every byte of which has been read."""
    disk, log = opened(ORIGINAL.files)
    assert read(log) == ORIGINAL.lines(END)
    return disk, log


# --- one bit ------------------------------------------------------------------------------


def test_a_log_never_says_because_of_rot_that_it_does_not_hold_a_batch():
    """A secondary would cut off what the master, too, has acknowledged (R3)."""
    for at, batch in enumerate(ORIGINAL.batches[:-1]):
        for offset in range(batch.span.entries_stop + at, batch.span.stop, 19):
            disk, log = verified()
            disk.flip_bit(batch.path, offset, offset % 8)
            try:
                assert log.contains(batch.span.head)
            except DamagedLogError:
                assert log.damage[0].before == log.head == batch.before


def test_the_ends_around_an_id_are_those_that_were_written_or_none():
    for at, batch in enumerate(ORIGINAL.batches):
        if batch.before.last_id == END:
            continue  # that is its last end, which is known
        for offset in range(batch.span.start + at, batch.span.stop, 61):
            disk, log = verified()
            disk.flip_bit(batch.path, offset, offset % 8)
            with pytest.raises(DamagedLogError):
                log.around(batch.before.last_id)
            assert log.damage[0].before == batch.before


def test_a_known_end_whose_hash_rotted_is_not_sent(monkeypatch):
    monkeypatch.setattr(segments, "SPACING_BYTES", 1)
    disk, log = verified()
    disk.flip_bit(SECOND.path, SECOND.span.stop - 6, 0)
    with pytest.raises(DamagedLogError):
        lookup.read_batches(
            log._contents, SECOND.before, through=EntryId(END), size_max=SECOND.span.stop
        )
    assert log.damage[0].before == SECOND.before


def test_a_segment_can_be_verified_again_at_once():
    for batch in ORIGINAL.batches:
        disk, log = verified()
        log.verify_again([EntryId(batch.span.first_id)])
        assert not log.damage
        disk.flip_bit(batch.path, batch.span.entries_start, 3)
        log.verify_again([EntryId(1), EntryId(batch.span.first_id)])
        assert [damage.before for damage in log.damage] == [batch.before]


def test_an_entry_whose_id_rotted_is_not_found_under_another():
    asked = [
        lambda log, batch: log.read_batches(batch.before, through=log.head.last_id, size_max=500),
        lambda log, batch: read(log, batch.span.first_id),
        lambda log, batch: log.batch_of(batch.span.first_id),
        lambda log, batch: log.reader(batch.span.first_id, batch.span.first_id).next_chunk(),
    ]
    for batch in ORIGINAL.batches:
        for ask in asked if batch.span.last_id > batch.before.last_id else asked[:1]:
            disk, log = verified()
            disk.flip_bit(batch.path, batch.span.entries_start + len('{"id":'), 3)
            with pytest.raises(DamagedLogError):
                ask(log, batch)
            assert log.damage[0].before == log.head == batch.before


def test_a_letter_that_rots_into_the_end_of_a_line_makes_no_more_entries():
    disk, log = new_log()
    append_durably(log, 'a "}J that is one bit from the end of a line')
    disk.flip_bit(PATH, files_of(disk)[PATH].index(b"J"), 6)
    with pytest.raises(DamagedLogError):
        read(log)
    assert (log.head, log.damage[0].offset) == (GENESIS, 0)


def test_a_time_that_rotted_is_found_out(monkeypatch):
    """The year of the only batch since then; the trailer by which it is found; its last byte."""
    monkeypatch.setattr(segments, "SPACING_BYTES", 1)
    for spoil, bit, asked in ((b'"time":"2', 1, 1000), (b'"batch"', 3, 0), (b"}\n", 0, 1000)):
        disk, log = new_log(segment_bytes_max=10**6)
        append(log, "one", time_ms=TIME_MS)
        append_durably(log, "two")
        append(log, "three", time_ms=TIME_MS + 1000)
        log.sync()
        content = files_of(disk)[PATH]
        at = content.rindex(spoil) if asked else content.index(spoil)
        disk.flip_bit(PATH, at + len(spoil) - 1, bit)
        with pytest.raises(DamagedLogError):
            log.first_since(TIME_MS + asked)
        assert log.damage[0].before.last_id == (2 if asked else 0)


def test_an_append_behind_which_the_log_is_damaged_is_not_said_to_be_another():
    """Its key is stored; whether all of it is, nobody can tell before the repair."""
    disk, log = new_log()
    messages = [encode_message(text) for text in ("one", "two")]
    append(log, "one", keys={EntryId(1): "key"})
    append_durably(log, "two")
    disk.flip_bit(PATH, files_of(disk)[PATH].index(b"two"), 1)
    log.verify_again([EntryId(2)])
    assert log.head.last_id == 1
    with pytest.raises(DamagedLogError, match="id 2 is in or after a damaged range"):
        log.keys.confirm(keys=["key", None], messages=messages, candidates=[[EntryId(1)], []])


# --- zeros, and files that became shorter -------------------------------------------------


def become_zeros(disk, path, start, stop=1 << 20):
    """Have a file hold zeros from `start` to `stop` or its end."""
    inode = disk.find(path)
    assert isinstance(inode, Inode)
    for image in (inode.cached, inode.durable):
        end = min(stop, len(image))
        image[start:end] = bytes(end - start)


def test_a_batch_that_became_zeros_is_missed_before_anything_is_shown():
    """Simulator seed 55975, uncapped: a disk lost a write, and the page cache forgot it."""
    for batch in ORIGINAL.batches:
        span = batch.span
        if span.entries_start == span.entries_stop:
            continue
        disk, log = verified()
        become_zeros(disk, batch.path, span.entries_start, span.stop)
        shown = []
        with pytest.raises(DamagedLogError):
            shown.extend(iter(log.reader(EntryId(1), EntryId(END)).next_chunk, None))
        assert ORIGINAL.lines(END).startswith(b"".join(shown))
        assert log.damage[0].before == batch.before
    disk, log = verified()
    first = ORIGINAL.batches[0]  # without entries: the first entry stands behind it
    become_zeros(disk, first.path, first.span.entries_stop, first.span.stop)
    with pytest.raises(DamagedLogError):
        read(log, 1, 1)
    assert log.damage[0].before == GENESIS


QUESTIONS = [
    lambda log: read(log, 1, END),
    lambda log: read(log, END, END),
    lambda log: log.keys.between(EntryId(1), END),
    lambda log: log.keys.between(END, END),
    lambda log: log.batch_of(END),
    lambda log: log.first_since(TIME_MS * 2),
    lambda log: log.around(EntryId(END - 1)),
    lambda log: log.read_batches(GENESIS, through=END, size_max=1 << 20),
]


def test_whatever_became_zeros_every_question_ends():
    """Simulator seeds 628903 and 898423, uncapped: two of them went round for ever."""
    for batch in (*ORIGINAL.batches[:2], *ORIGINAL.batches[-5:]):
        for start in (0, batch.span.start, batch.span.entries_stop, batch.span.entries_stop + 20):
            for ask in QUESTIONS:
                disk, log = verified()
                become_zeros(disk, batch.path, start)
                with suppress(DamagedLogError):
                    ask(log)


def test_batches_that_became_zeros_for_long_are_missed_before_they_are_sent():
    disk, log = new_log(segment_bytes_max=10**7)
    first = append_durably(log, "one")
    for _ in range(40):
        append(log, "x" * 5_000)
    log.close()
    log = open_log(disk, segment_bytes_max=10**7)  # it keeps what it wrote itself in memory
    assert read(log)
    become_zeros(disk, PATH, 2_000, 120_000)
    with pytest.raises(DamagedLogError):
        log.read_batches(first, through=log.head.last_id, size_max=1)
    assert log.damage[0].before == log.head == first


@pytest.mark.parametrize("is_verified", [True, False])
def test_a_file_that_became_shorter_is_damage_also_where_it_ends_with_a_batch(*, is_verified):
    """The scrubber went round for ever: no batch was bad, and the end was never reached."""

    def scrub(log, batch):
        for _ in ORIGINAL.segments:
            log.scrub_next()

    def read_on(log, batch):
        assert read_what_is_good(log) == ORIGINAL.lines(batch.before.last_id)

    def prove(log, batch):
        with pytest.raises(DamagedLogError, match="damaged from id"):
            log.around(batch.before.last_id)

    for batch in ORIGINAL.batches:
        is_end_known = batch.before.last_id == END
        for look in (
            (scrub, read_on) if is_end_known or not is_verified else (scrub, read_on, prove)
        ):
            disk, log = verified() if is_verified else opened(ORIGINAL.files)
            file = disk.open(batch.path, writable=True)
            file.truncate(batch.span.start)
            file.close()
            look(log, batch)
            damage = log.damage[0]
            assert (damage.before, damage.segment) == (batch.before, batch.segment)
            assert damage.offset == batch.span.start
            assert log.head == batch.before


def test_a_file_that_is_gone_is_named_by_the_scrubber():
    disk, log = verified()
    disk.remove(SECOND.path)
    assert log.scrub_next() is None
    found = log.scrub_next()
    assert found is not None
    assert (found.before, found.segment) == (BEFORE.before, SECOND.segment)
    assert found.reason == "the file no longer exists"


# --- reads that fail, or are wrong once ---------------------------------------------------


def faulty(*, is_verified=True):
    disk = disk_with(ORIGINAL.files)
    filesystem = FaultyFilesystem(disk)
    log = open_log(filesystem)
    if is_verified:
        read_all(log)
    return disk, filesystem, log


def always(name, error):
    """Return what fails every such call on the second segment."""
    return lambda call: error if call == Call(name, SECOND.segment) else 0


def once_at(name, act):
    """Return what acts just before the first such call, and lets all be."""
    left = [act]

    def choose(call):
        if call.name == name and left:
            left.pop()()
        return 0

    return choose


def read_all(log):
    assert read(log, 1, END) == ORIGINAL.lines(END)


@pytest.mark.parametrize("gives_again", [False, True])
def test_bytes_that_the_disk_does_not_give_are_replaced_unless_it_gives_them_again(*, gives_again):
    """They stayed damage until the next start: no repair was taken for what verifies."""
    disk, filesystem, log = faulty(is_verified=False)
    filesystem.choose_read = always("read", errno.EIO)
    with pytest.raises(DamagedLogError, match=r"cannot be read \(Input/output error\)"):
        read(log)
    (damage,) = log.damage
    assert (damage.before, damage.offset) == (BEFORE.before, 0)
    was = disk.find(SECOND.path)
    filesystem.choose_read = lambda call: (
        always("read", errno.EIO)(call) * (disk.find(SECOND.path) is was and not gives_again)
    )
    filesystem.said()
    payload = ORIGINAL.payload(damage.before, damage.last_id)
    assert log.repair(damage, payload) == ORIGINAL.head
    assert log.damage == ()
    read_all(log)
    changes = {call.name for call in filesystem.calls} & {"rename", "remove", "create"}
    assert bool(changes) != gives_again
    assert files_of(disk) == {path: ORIGINAL.files[path] for path in ORIGINAL.segments}


@pytest.mark.parametrize("is_verified", [True, False])
@pytest.mark.parametrize(("name", "says"), [("read", "cannot read"), ("open", "cannot open")])
def test_a_reason_that_is_not_the_disks_is_no_damage(name, says, *, is_verified):
    _, filesystem, log = faulty(is_verified=is_verified)
    filesystem.choose_read = always(name, errno.EMFILE)
    with pytest.raises(StorageError, match=f"{says} {SECOND.segment}") as raised:
        read(log)
    assert not isinstance(raised.value, DamagedLogError)
    assert log.damage == ()
    filesystem.choose_read = never
    read_all(log)


def test_a_read_that_fails_once_of_what_verifies_is_to_be_tried_again():
    _, filesystem, log = faulty()
    filesystem.choose_read = nth("read", 1, errno.EIO)
    with pytest.raises(
        StorageError, match="could not be read, but passes verification now; try again"
    ):
        read(log)
    assert log.damage == ()
    reader = log.reader(EntryId(1), EntryId(1))
    filesystem.choose_read = nth("read", 1, errno.EIO)
    assert reader.page_at_hand() is None
    page = reader.page_at_hand()
    assert page is not None
    assert page.lines == read(log, 1, 1)


def test_a_digit_that_is_read_wrongly_once_does_not_deny_a_batch():
    """Its trailer, as it was read first, is another one: that is no answer, and no damage."""
    disk, filesystem, log = faulty()
    batch = next(one for one in ORIGINAL.batches if one.span.start > 0)
    offset = batch.span.stop - len('0"}}\n')
    digit = ORIGINAL.files[batch.path][offset]
    bit = next(bit for bit in range(8) if chr(digit ^ 1 << bit) in "0123456789abcdef")
    reads = 0

    def choose(call):
        nonlocal reads
        reads += call.name == "read"
        if call.name == "read" and reads <= 2:
            disk.flip_bit(batch.path, offset, bit)
        return 0

    filesystem.choose_read = choose
    with pytest.raises(StorageError, match="try again"):
        log.contains(batch.span.head)
    assert reads >= 2
    assert log.contains(batch.span.head)
    assert log.damage == ()


# --- what changes between two reads -------------------------------------------------------


def test_what_is_cut_off_while_it_is_looked_up_is_looked_up_again():
    for name in ("open", "read"):
        _, filesystem, log = faulty(is_verified=False)
        filesystem.choose_read = once_at(name, lambda log=log: log.cut(SECOND.before))
        ends = f"the log, which ends at {SECOND.before.last_id}"
        with pytest.raises(DamagedLogError, match=ends):
            log.batch_of(SECOND.span.first_id)
        assert (log.head, log.damage) == (SECOND.before, ())
    _, filesystem, log = faulty()
    filesystem.choose_read = once_at("read", lambda: log.cut(SECOND.before))
    assert log.around(SECOND.span.first_id) == (SECOND.before, None)
    assert (log.head, log.damage) == (SECOND.before, ())


def test_who_writes_does_not_wait_for_a_slow_read():
    """After a cut the end of the log is verified again, which takes as long as the disk does."""
    _, filesystem, log = faulty(is_verified=False)
    to = ORIGINAL.batches[-1].before
    log.cut(to)
    written = Thread(target=append, args=(log, "next"), kwargs={"epoch": to.epoch})

    def write_meanwhile():
        written.start()
        written.join(DEADLINE_S)
        assert not written.is_alive(), "it waits for this read"

    filesystem.choose_read = once_at("read", write_meanwhile)
    assert read(log, to.last_id, to.last_id).startswith(b'{"id":%d,' % to.last_id)
    assert read(log, to.last_id + 1) == b'{"id":%d,"message":"next"}\n' % (to.last_id + 1)


def test_a_stretch_is_verified_once_and_anew_if_its_segment_is_forgotten_meanwhile():
    _, filesystem, log = faulty(is_verified=False)
    segment = log._contents.holding(EntryId(1))
    assert segment is not None
    file = log._contents.open(segment)
    stop = segment.stop.offset
    read_all(log)
    filesystem.choose_read = lambda call: errno.EIO
    assert segment.verify_next(file, log_id=LOG_ID, before=stop) is None, "by another reader"
    assert segment.verify_next(file, log_id=LOG_ID, before=stop + 1) is None
    filesystem.choose_read = never
    segment.forget()
    segment.take(read_stretch(file, segment.start, stop_offset=stop, log_id=LOG_ID, size=stop // 2))
    assert segment.verified != segment.start
    filesystem.choose_read = once_at("read", segment.forget)
    stretch = segment.verify_next(file, log_id=LOG_ID, before=stop)
    assert stretch is not None
    assert stretch.start == segment.start
    file.close()


def test_damage_that_two_readers_find_is_named_once():
    disk, _, log = faulty()
    segment = log._contents.holding(SECOND.span.first_id)
    assert segment is not None
    disk.flip_bit(SECOND.path, SECOND.span.entries_start, 3)
    texts = {str(log._contents.record_damage(segment)) for _ in range(2)}
    assert len(texts) == 1
    assert [damage.before for damage in log.damage] == [SECOND.before]


def test_a_batch_that_is_written_while_damage_is_found_comes_back_with_the_repair():
    """Simulator seed 3697: the core took the end below the damage for its durable head."""
    disk, filesystem, log = faulty(is_verified=False)
    disk.flip_bit(SECOND.path, SECOND.span.entries_start, 3)

    def find(call):
        if call.name == "write" and not log.damage:
            with pytest.raises(DamagedLogError):
                read(log)
        return 0

    filesystem.choose = find
    written = log.append([b'"next"'], epoch=ORIGINAL.head.epoch, committed_id=NOTHING, time_ms=0)
    assert log.head == SECOND.before, "what is shown ends before the damage"
    assert log.sync() == written.head, "though what is counted is below the damage"
    assert log.durable == SECOND.before
    (damage,) = log.damage
    log.repair(damage, ORIGINAL.payload(damage.before, damage.last_id))
    assert (log.head, log.damage) == (written.head, ())
    assert read(log, END + 1) == b'{"id":%d,"message":"next"}\n' % (END + 1)


def find_damage_in_the_first_batch(disk, log):
    first = ORIGINAL.batches[0]
    disk.flip_bit(first.path, first.span.entries_start, 2)
    with pytest.raises(DamagedLogError):
        read(log, last=1)


@pytest.mark.parametrize("step", ["end_of", "copy_to_quarantine"])
def test_damage_that_is_found_while_a_cut_is_planned_or_made_stops_it(step, monkeypatch):
    disk, log = opened(ORIGINAL.files)
    take = getattr(repair, step)

    def while_somebody_reads(*given, **more):
        taken = take(*given, **more) if step == "end_of" else None
        find_damage_in_the_first_batch(disk, log)
        return taken or take(*given, **more)

    monkeypatch.setattr(repair, step, while_somebody_reads)
    before = files_of(disk).keys()
    with pytest.raises(DamagedLogError, match="damaged from id 1,"):
        log.cut(ORIGINAL.batches[3].span.head)
    assert [found.before for found in log.damage] == [GENESIS]
    assert log.head == GENESIS
    assert files_of(disk).keys() == before, "nothing was cut"


def test_damage_that_is_found_while_a_range_is_repaired_is_not_forgotten(monkeypatch):
    disk, log = opened(ORIGINAL.files)
    disk.flip_bit(SECOND.path, SECOND.span.entries_start, 2)
    with pytest.raises(DamagedLogError):
        read(log)
    reads = count()

    def recover_while_somebody_reads(*given, **more):
        recovered = recover(*given, **more)
        if next(reads) == 0:
            find_damage_in_the_first_batch(disk, log)
        return recovered

    monkeypatch.setattr(log_module, "recover", recover_while_somebody_reads)
    for before in (SECOND.before, GENESIS):
        [damage] = log.damage
        assert damage.before == before
        log.repair(damage, ORIGINAL.payload(damage.before, damage.last_id))
    assert (log.head, log.damage) == (ORIGINAL.head, ())
    assert files_of(disk) == {path: ORIGINAL.files[path] for path in ORIGINAL.segments}
