"""Unrepairable damage is discarded only when the operator accepts the loss (R8, R13)."""

from contextlib import closing
from itertools import product

import pytest

from replog.core.errors import OutOfSpaceError
from replog.core.types import EntryId, Epoch, LogId, NodeId
from replog.node.disk.directory import open_directory
from replog.node.monitoring.status import Role
from replog.storage.files import PosixFilesystem
from tests.support.faulty_disk import FaultyFilesystem
from tests.support.nodes import until


def opened(path, *, role=Role.MASTER, accept_loss=False, take_over=False):
    return open_directory(
        PosixFilesystem(), str(path), role=role, take_over=take_over, accept_loss=accept_loss
    )


def write_three_batches(path):
    directory = opened(path)
    directory.update_state(log_id=LogId("log"))
    directory.log.set_log_id(LogId("log"))
    for message in (b'"one"', b'"two"', b'"three"'):
        directory.log.append((message,), epoch=Epoch(1), committed_id=EntryId(0), time_ms=1)
        directory.log.sync()
    directory.close()
    (segment,) = (path / "segments").iterdir()
    return segment.read_bytes()


def flip_bit(path, word):
    (segment,) = (path / "segments").iterdir()
    data = segment.read_bytes()
    assert data.count(word) == 1
    segment.write_bytes(data.replace(word, word.swapcase()))


@pytest.mark.parametrize(
    ("rotted", "last_good"), [(b'"one"', 0), (b'"two"', 1), (b'"three"', 2), (b'"segment"', 0)]
)
def test_accepted_loss_quarantines_damaged_bytes_and_appends_resume(tmp_path, rotted, last_good):
    before = write_three_batches(tmp_path)
    flip_bit(tmp_path, rotted)
    directory = opened(tmp_path)
    assert directory.log.damage, "nothing is discarded without --accept-loss"
    directory.close()

    directory = opened(tmp_path, accept_loss=True)
    assert not directory.log.damage
    assert directory.log.durable.last_id == last_good
    assert directory.log.truncations, "the truncation is reported"
    directory.log.append((b'"new"',), epoch=Epoch(2), committed_id=EntryId(0), time_ms=2)
    assert directory.log.sync().last_id == last_good + 1
    directory.close()

    kept = b"".join(file.read_bytes() for file in (tmp_path / "quarantine").iterdir())
    assert len(kept) >= len(before) - before.index(rotted), "nothing is ever deleted"
    assert all("-accepted-loss-" in file.name for file in (tmp_path / "quarantine").iterdir())
    directory = opened(tmp_path)
    assert not directory.log.damage
    assert directory.log.durable.last_id == last_good + 1
    directory.close()


def test_secondary_ignores_accept_loss(tmp_path):
    write_three_batches(tmp_path)
    flip_bit(tmp_path, b'"one"')
    directory = opened(tmp_path, role=Role.SECONDARY, accept_loss=True)
    assert directory.log.damage
    directory.close()


def test_accept_loss_leaves_an_intact_log_unchanged(tmp_path):
    before = write_three_batches(tmp_path)
    directory = opened(tmp_path, accept_loss=True)
    assert not directory.log.truncations
    directory.close()
    (segment,) = (tmp_path / "segments").iterdir()
    assert segment.read_bytes() == before


# --- corruption inside sealed segments --------------------------------------------------


def corrupt_entries(path, *ids):
    for segment, number in product((path / "segments").iterdir(), ids):
        segment.write_bytes(
            segment.read_bytes().replace(b"entry %d " % number, b"Entry %d " % number)
        )


def write_sealed_segments(path, *corrupt_ids):
    """Write the segments 1, 4, 7 and 10. Opening the log checks only their last batches."""
    directory = open_directory(
        PosixFilesystem(), str(path), role=Role.MASTER, take_over=False, segment_bytes_max=3000
    )
    directory.update_state(log_id=LogId("log"))
    directory.log.set_log_id(LogId("log"))
    for number in range(1, 12):
        message = b'"entry %d %b"' % (number, b"x" * 900)
        directory.log.append((message,), epoch=Epoch(1), committed_id=EntryId(0), time_ms=1)
        directory.log.sync()
    directory.close()
    corrupt_entries(path, *corrupt_ids)
    with closing(opened(path)) as directory:
        assert not directory.log.damage


@pytest.mark.parametrize(
    ("corrupt_ids", "first_id", "last_id"), [((5,), 1, 4), ((2, 8), 1, 1), ((1, 8), 4, 7)]
)
def test_accepted_loss_leaves_no_corruption_in_any_segment(
    tmp_path, corrupt_ids, first_id, last_id
):
    write_sealed_segments(tmp_path, *corrupt_ids)
    last_inode = max((tmp_path / "segments").iterdir()).stat().st_ino
    with closing(opened(tmp_path, accept_loss=True)) as directory:
        log = directory.log
        assert directory.may_discard_damage
        while log.damage:
            directory.discard_first_damage()
        log.scrubber.reverify(range(1, 12))
        assert (log.first_id, log.head.last_id, log.damage) == (first_id, last_id, ())
    kept = max((tmp_path / "quarantine").iterdir())
    assert kept.stat().st_ino == last_inode, "a copy of a long tail may not fit on the disk"


@pytest.mark.parametrize(("old_id", "lost_id"), [(2, 11), (5, 10), (5, 9), (1, 11)])
def test_accepted_loss_of_known_damage_keeps_older_corruption(tmp_path, old_id, lost_id):
    write_sealed_segments(tmp_path, old_id)
    corrupt_entries(tmp_path, lost_id)
    with closing(opened(tmp_path, accept_loss=True)) as directory:
        assert [damage.first_id for damage in directory.log.damage] == [old_id]
        assert directory.log.last_valid_head.last_id == lost_id - 1
        assert not directory.may_discard_damage


def test_known_damage_is_kept_if_the_log_would_end_in_a_corrupt_segment(tmp_path):
    write_sealed_segments(tmp_path, 5)
    corrupt_entries(tmp_path, 7, 9)
    with closing(opened(tmp_path, accept_loss=True)) as directory:
        assert (directory.log.damage[0].first_id, directory.log.last_valid_head.last_id) == (5, 11)
        assert directory.may_discard_damage, "or no later start could give up either range"


def test_take_over_finds_all_corruption_and_shows_its_progress(tmp_path, caplog):
    write_sealed_segments(tmp_path, 5, 8)
    with caplog.at_level("INFO"), closing(opened(tmp_path, take_over=True)) as directory:
        assert [damage.first_id for damage in directory.log.damage] == [5, 8]
    assert "segment 1 of 4" in caplog.text


def test_start_after_a_refused_take_over_scrubs_the_corrupt_segment_first(tmp_path):
    write_sealed_segments(tmp_path, 8)
    opened(tmp_path, take_over=True).close()
    with closing(opened(tmp_path)) as directory:
        assert directory.log.scrubber.scrub_next().first_id == 8


def test_trim_of_one_corrupt_segment_keeps_the_damage_in_a_later_one(tmp_path):
    write_sealed_segments(tmp_path, 2, 8)
    with closing(opened(tmp_path, take_over=True)) as directory:
        directory.trim(EntryId(4))
        assert [damage.first_id for damage in directory.log.damage] == [8]


def test_spent_flag_neither_reads_the_whole_log_nor_discards_anything(tmp_path):
    write_sealed_segments(tmp_path, 5)
    with closing(opened(tmp_path)) as directory:
        directory.update_state(applied_flags=("accept-loss",))
    with closing(opened(tmp_path, accept_loss=True)) as directory:
        assert (directory.log.head.last_id, directory.log.damage) == (11, ())


# --- an unsettled loss survives restarts ------------------------------------------------


def corrupt_then_repair(path, entry=b"three"):
    """Corrupt an entry, open the log, then restore the entry as a repair would."""
    whole = write_three_batches(path)
    (segment,) = (path / "segments").iterdir()
    segment.write_bytes(whole.replace(entry, entry.upper()))
    directory = opened(path)
    assert directory.log.damage
    directory.release_lock()
    segment.write_bytes(whole)


def test_unsettled_loss_persists_after_the_log_verifies_again(tmp_path):
    corrupt_then_repair(tmp_path)
    directory = opened(tmp_path)
    assert not directory.log.damage
    assert directory.state.is_loss_unsettled
    directory.update_state(is_loss_unsettled=False)
    directory.close()
    directory = opened(tmp_path)
    assert not directory.state.is_loss_unsettled, (
        "the loss is settled only after every secondary has responded"
    )
    directory.close()


def test_damage_before_intact_entries_leaves_no_unsettled_loss(tmp_path):
    """The hash chain identifies the entry and the tail is intact, so no peer must be asked."""
    corrupt_then_repair(tmp_path, b"two")
    directory = opened(tmp_path)
    assert not directory.state.is_loss_unsettled
    directory.close()


def test_unsettled_loss_is_cleared_by_following_another_master(tmp_path):
    corrupt_then_repair(tmp_path)
    directory = opened(tmp_path)
    own = directory.state.node_id
    directory.update_state(epoch=Epoch(2), epoch_owner=NodeId(f"{own}/again"))
    kept = directory.state
    directory.update_state(epoch=Epoch(3), epoch_owner=NodeId("other/run"))
    assert (kept.is_loss_unsettled, directory.state.is_loss_unsettled) == (True, False)
    directory.close()


def test_accepted_loss_is_settled(tmp_path):
    corrupt_then_repair(tmp_path)
    directory = opened(tmp_path, accept_loss=True)
    assert not directory.state.is_loss_unsettled
    directory.close()
    directory = opened(tmp_path)
    assert not directory.state.is_loss_unsettled
    directory.close()


@pytest.mark.parametrize("is_cut", [True, False])
def test_lost_marks_leave_the_end_of_the_log_unsettled(tmp_path, *, is_cut):
    corrupt_then_repair(tmp_path)
    settled = opened(tmp_path)
    settled.update_state(is_loss_unsettled=False)
    settled.close()
    (tmp_path / "marks").unlink()
    (segment,) = (tmp_path / "segments").iterdir()
    if is_cut:
        segment.unlink()
    directory = opened(tmp_path)
    assert directory.state.is_loss_unsettled, "this node cannot know where its log should end"
    directory.close()
    directory = opened(tmp_path, accept_loss=True)
    assert not directory.state.is_loss_unsettled
    directory.close()


def test_lost_marks_stay_unsettled_after_a_failed_start(tmp_path):
    """The failed start created new marks but had no space to record the loss."""
    corrupt_then_repair(tmp_path)
    settled = opened(tmp_path)
    settled.update_state(is_loss_unsettled=False)
    settled.close()
    (tmp_path / "marks").unlink()
    disk = FaultyFilesystem()
    disk.refuses = ("node.json",)
    with pytest.raises(OutOfSpaceError):
        open_directory(disk, str(tmp_path), role=Role.MASTER, take_over=False)
    directory = opened(tmp_path)
    assert directory.state.is_loss_unsettled
    directory.close()


def test_a_new_directory_has_nothing_to_settle(tmp_path):
    directory = opened(tmp_path)
    assert not directory.state.is_loss_unsettled
    directory.update_state(log_id=LogId("log"))
    directory.close()
    directory = opened(tmp_path)
    assert not directory.state.is_loss_unsettled
    directory.close()


async def test_leftover_flag_discards_nothing_on_a_node_that_never_led(nodes):
    nodes.failover = "new"
    b, _ = await nodes.secondary("b"), await nodes.secondary("c")
    a = await nodes.master("b", "c")
    await until(lambda: (voting := b.node.health().voting) and voting.voters == 3, "all vote")
    for message in ("one", "two"):
        await a.stored(message, w=3)
    for name in ("b", "c", "master"):
        await nodes.stop(name)
    await nodes.start("b", "master", accept_loss=True)
    await nodes.stop("b")
    flip_bit(b.directory, b'"one"')

    b = await nodes.start("b", "master", accept_loss=True)

    assert [damage.first_id for damage in b.node.health().damage] == [1]
    assert not (b.directory / "quarantine").exists()
