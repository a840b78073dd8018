"""Crash or lose power inside every disk call of append, truncate, open and close.

Afterwards the log must contain everything that was acknowledged, and only data that was written.
"""

from functools import cache, partial
from itertools import count
from random import Random

import pytest

from replog.core.errors import StorageError, SyncFailedError
from replog.core.types import GENESIS, EntryId
from replog.storage.node_state import MarksFile
from tests.simulator.disk import NodeDied, SimFilesystem
from tests.storage.faults import FaultyFilesystem
from tests.storage.logs import (
    DIRECTORY,
    QUARANTINE,
    SEGMENTS,
    append,
    append_durably,
    disk_with,
    everything,
    files_of,
    new_log,
    open_log,
    read,
    stream,
    texts,
)
from tests.storage.small_log import MIXED, mixed

ALL_TEXTS = texts(*MIXED)
SEEDS = range(3)
"""Each call is crashed once per seed and kind of crash."""


original = partial(mixed, is_closed=False)


class Scenario:
    """One sequence of operations on a disk that may crash partway through."""

    def __init__(self, disk, *, receives):
        self.disk = disk
        self.receives = receives
        self.acknowledged = GENESIS

    def write_all(self):
        """Open the log, append the rest of the original, and close it."""
        log = open_log(self.disk)
        self.record_acknowledged(log)
        if not self.receives:
            for messages in ALL_TEXTS[original().heads.index(log.head) :]:
                append(log, *messages)
                log.sync()
                self.record_acknowledged(log)
                log.store_commit_mark(EntryId(log.durable.last_id))
        else:
            rest = stream(source(), log.head, size_max=400)
            for at in range(0, len(rest), 3):
                log.append_batches(rest[at : at + 3])
                log.sync()
                self.record_acknowledged(log)
        log.close()

    def record_acknowledged(self, log):
        assert original().reaches(log.durable, self.acknowledged)
        self.acknowledged = log.durable


@cache
def source():
    return open_log(disk_with(original().files))


def killed(disk):
    disk.end_process()


def without_power(disk):
    disk.lose_power()


def killed_after_write_back(disk):
    disk.write_back()
    disk.end_process()
    disk.drop_clean_pages()


CRASHES = (killed, without_power, killed_after_write_back)


def crashed_disks(run, fresh):
    """Yield the disk after crashing `run` in each of its calls, for each crash kind and seed."""
    for seed in SEEDS:
        for call in count(1):
            disk = fresh(seed)
            disk.calls_to_death = call
            try:
                run(disk)
            except NodeDied:
                CRASHES[(seed + call) % len(CRASHES)](disk)
                yield disk
                continue
            assert call > 3, "no crash was injected"
            break


def check(log, acknowledged):
    """Assert that the log is a prefix of the original and includes all acknowledged batches."""
    assert log.head in original().heads
    assert original().reaches(log.head, acknowledged)
    assert log.durable == log.head
    assert read(log) == original().lines(log.head.last_id)


@pytest.mark.slow
@pytest.mark.parametrize("receives", [False, True])
def test_crash_during_a_write_loses_nothing_acknowledged(receives):
    """A write with a hole in the middle looks complete, so it is reported as damage."""
    stories = {}

    def run(disk):
        stories[id(disk)] = scenario = Scenario(disk, receives=receives)
        scenario.write_all()

    died = torn = 0
    for disk in crashed_disks(run, lambda seed: SimFilesystem(Random(seed))):
        story = stories.pop(id(disk))
        log = open_log(disk)
        died += 1
        check(log, story.acknowledged)
        if log.damage:
            torn += 1
            log.truncate(log.head)
        story.record_acknowledged(log)
        log.close()
        story.write_all()
        assert story.acknowledged == original().head
        assert {p: c for p, c in everything(disk).items() if "/segments/" in p} == {
            p: c for p, c in original().files.items() if "/segments/" in p
        }
    assert died > 20 * len(SEEDS)
    assert torn < died / 20


def test_crash_during_recovery_does_not_change_the_result():
    disk, log = new_log()
    for messages in ALL_TEXTS[:9]:
        append_durably(log, *messages)
    acknowledged = log.head
    append(log, *ALL_TEXTS[9])
    files = everything(disk)
    path = original().batches[9].path
    whole = files[path]
    for torn in (whole, whole[:-20], whole[: original().batches[8].span.stop + 5]):
        start = {**files, path: torn}

        def fresh(seed, start=start):
            return disk_with(start, seed)

        acknowledged_heads = []

        def run(disk, acknowledged_heads=acknowledged_heads):
            acknowledged_heads.clear()
            log = open_log(disk)
            acknowledged_heads.append(log.durable)
            log.close()

        expected = original().heads[10] if torn == whole else acknowledged
        for disk in crashed_disks(run, fresh):
            log = open_log(disk)
            assert (log.head, log.damage) == (expected, ())
            check(log, acknowledged_heads[0] if acknowledged_heads else acknowledged)
            if torn != whole:
                kept = files_of(disk, QUARANTINE).values()
                assert torn[original().batches[9].span.start :] in kept


def test_recovered_head_survives_an_immediate_power_loss():
    for seed in range(3 * len(ALL_TEXTS)):
        disk = SimFilesystem(Random(seed))
        log = open_log(disk)
        for at, messages in enumerate(ALL_TEXTS):
            append(log, *messages)
            if at % 3 == seed % 3:
                log.sync()
                disk.write_back()
            if at == seed % len(ALL_TEXTS):
                break
        killed(disk)
        log = open_log(disk)
        acknowledged_heads = log.durable
        assert acknowledged_heads == original().heads[at + 1]
        disk.lose_power()
        log = open_log(disk)
        assert (log.head, log.damage) == (acknowledged_heads, ())


@pytest.mark.slow
@pytest.mark.parametrize("to", [0, 1, 3, 4, 6, 8, 10])
def test_crash_during_a_truncation_leaves_a_head_between_the_old_and_the_new_one(to):
    target = original().heads[to]

    def cut(disk):
        open_log(disk).truncate(target)
        disk.calls_to_death = None

    died = 0
    for disk in crashed_disks(cut, partial(disk_with, original().files)):
        died += 1
        log = open_log(disk)
        assert log.damage == ()
        check(log, target)
        log.truncate(target)
        assert (log.head, log.durable) == (target, target)
        append_durably(log, "another", "way")
        log.close()
        log = open_log(disk)
        assert (log.head.last_id, log.damage, log.truncations) == (target.last_id + 2, (), ())
        kept = b"".join(files_of(disk, QUARANTINE).values())
        for batch in original().batches[to:]:
            assert original().content(batch) in kept, batch.span.first_id
    assert died > 3 * len(SEEDS)


@pytest.mark.parametrize("to", [0, 1, 3, 4, 6, 8, 10])
def test_truncation_survives_an_immediate_power_loss(to):
    target = original().heads[to]
    for seed in SEEDS:
        disk = disk_with(original().files, seed)
        open_log(disk).truncate(target)
        disk.lose_power()
        log = open_log(disk)
        assert (log.head, log.damage, log.truncations) == (target, (), ())


@pytest.mark.parametrize("to", [0, 3, 6, 10])
def test_truncation_survives_the_loss_of_either_mark_slot(to):
    """If the older, higher mark survived, recovery would report the truncation as damage."""
    target = original().heads[to]
    disk = disk_with(original().files)
    log = open_log(disk)
    log.store_commit_mark(EntryId(target.last_id))
    log.truncate(target)
    log.close()
    files = everything(disk)
    path = "data/marks"
    for block in range(4):
        start, stop = block * 4096, (block + 1) * 4096
        marks = files[path][:start] + bytes(4096) + files[path][stop:]
        log = open_log(disk_with({**files, path: marks}))
        assert (log.head, log.damage, log.truncations) == (target, (), ())
        assert log.commit_mark == target.last_id


def test_removal_of_a_torn_tail_survives_an_immediate_power_loss():
    torn = dict(original().files)
    path = original().segments[-1]
    torn[path] = torn[path][:-30]
    for seed in SEEDS:
        disk = disk_with(torn, seed)
        assert len(open_log(disk).truncations) == 1
        disk.lose_power()
        assert open_log(disk).truncations == ()


def test_commit_mark_survives_an_exit_after_a_failed_sync():
    """The kernel may evict pages that the failed sync marked clean without writing them."""
    for seed in range(12):
        disk = disk_with(original().files, seed)
        log = open_log(disk, segment_bytes_max=100_000)
        append_durably(log, "more")
        append_durably(log, "and more")
        log.store_commit_mark(EntryId(log.durable.last_id))
        noted = log.commit_mark
        disk.syncs_to_fail, disk.keeps_unsynced = 1, 0.0
        with pytest.raises(SyncFailedError):
            log.store_durable_mark()
        killed(disk)
        disk.drop_clean_pages()
        assert open_log(disk).commit_mark == noted


def at_sync(number, act):
    """Return a selector that calls `act` before the `number`-th sync, counted from 1."""
    left = number

    def choose(call):
        nonlocal left
        left -= call.name in ("sync", "sync_directory")
        if left == 0:
            left = -1
            act()
        return 0

    return choose


def write_the_rest(disk):
    log = open_log(disk)
    append(log, "more")
    log.sync()
    log.store_durable_mark()


def cut_at_a_seal(disk):
    open_log(disk).truncate(original().heads[3])


def cut_in_a_segment(disk):
    open_log(disk).truncate(original().heads[6])


def mark_in(disk):
    return MarksFile.open(disk, f"{DIRECTORY}/marks").durable


@pytest.mark.parametrize("run", [write_the_rest, cut_at_a_seal, cut_in_a_segment])
@pytest.mark.parametrize("is_torn", [False, True], ids=["whole", "torn"])
def test_state_recovered_after_a_failed_sync_survives_a_power_loss(run, is_torn):
    """The data left by a process that exits after a failed sync may be only in the page cache."""
    files = dict(original().files)
    if is_torn:
        files[original().segments[-1]] = files[original().segments[-1]][:-30]
    for number in count(1):
        disk = disk_with(files)
        disk.keeps_unsynced = 0.0
        faulty = FaultyFilesystem(disk)
        faulty.choose = at_sync(number, partial(setattr, disk, "syncs_to_fail", 1))
        try:
            run(faulty)
        except StorageError:
            killed(disk)
        else:
            break
        head = open_log(disk).head
        seen = files_of(disk), mark_in(disk)
        disk.keeps_unsynced = 0.0
        disk.lose_power()
        assert (files_of(disk), mark_in(disk)) == seen, number
        assert open_log(disk).head == head
    assert number > 3


open_one_segment = partial(open_log, segment_bytes_max=100_000)


def after_a_failed_sync(seed):
    """Return a disk with three acknowledged entries, and a fourth that is only cached."""
    disk = SimFilesystem(Random(seed))
    log = open_one_segment(disk)
    for text in ("first", "second", "third"):
        append_durably(log, text)
    assert mark_in(disk).head.last_id == 1
    append(log, "x" * 5000)
    disk.syncs_to_fail, disk.keeps_unsynced = 1, 0.0
    with pytest.raises(SyncFailedError):
        log.sync()
    killed(disk)
    return disk


@pytest.mark.parametrize("seed", SEEDS)
def test_entries_acknowledged_after_a_failed_sync_survive_a_power_loss(seed):
    disk = after_a_failed_sync(seed)
    head = append_durably(open_one_segment(disk), "later")
    disk.lose_power()
    log = open_one_segment(disk)
    assert (log.head, log.damage) == (head, ())


def test_log_continues_durably_after_the_torn_batch_of_a_failed_sync():
    """The durable mark is at the end of the remaining log, so nothing is rewritten."""
    disk, log = new_log()
    append_durably(log, "first")
    file = log.segment_set.disk.open(log.segment_set.segments[0].name, writable=True)
    file.write_at(file.size(), b'{"id":2,"message":"' + b"x" * 5000)
    disk.syncs_to_fail, disk.keeps_unsynced = 1, 0.0
    with pytest.raises(OSError, match="Input/output"):
        file.sync()
    killed(disk)
    log = open_one_segment(disk)
    assert len(log.truncations) == 1
    head = append_durably(log, "y" * 6000)
    disk.lose_power()
    assert open_one_segment(disk).head == head


def test_crash_during_the_rewrite_after_a_failed_sync_loses_nothing_acknowledged():
    acknowledged, last_ids = read(open_one_segment(after_a_failed_sync(0)), 1, 3), set()
    for disk in crashed_disks(open_one_segment, after_a_failed_sync):
        head = open_one_segment(disk).head
        disk.lose_power()
        log = open_one_segment(disk)
        assert (log.head, read(log, 1, 3)) == (head, acknowledged)
        last_ids.add(head.last_id)
    assert last_ids == {3, 4}


@pytest.mark.parametrize("seed", SEEDS)
def test_batch_of_a_failed_sync_is_stored_although_damage_precedes_it(seed):
    disk = after_a_failed_sync(seed)
    [(name, file)] = disk.cached_files(SEGMENTS)
    disk.flip_bit(f"{SEGMENTS}/{name}", file.cached.index(b"third"), 0)
    content = bytes(file.cached)
    log = open_one_segment(disk)
    assert (log.head.last_id, log.last_valid_head.last_id) == (2, 4)
    assert file.durable == content
