"""The notary refuses backdated entries, and follows a log that is sealed and trimmed by age."""

import shutil
import time

import pytest

from replog.tools.notary.errors import TamperingError, TransientNotaryError
from tests.tools.notary.fake_log import FakeLog, LocalNotary


@pytest.fixture
def log():
    return FakeLog().append("a", day=8).seal(day=8).append("b", day=9).append("c", day=10)


@pytest.fixture
def notary(log, tmp_path):
    notary = LocalNotary(tmp_path / "notary")
    notary.sign(log)
    return notary


def assert_refuses_a_backdated_entry(notary):
    with pytest.raises(TamperingError, match="entry 4 is backdated"):
        notary.sign(FakeLog("other", first_id=4).append("x", day=9).append("y", day=11))
    assert notary.size == 3


def test_backdated_start_of_another_log_is_refused_on_every_run(notary):
    assert_refuses_a_backdated_entry(notary)
    assert_refuses_a_backdated_entry(notary)


@pytest.mark.parametrize("first_id", [4, 6], ids=["next entry", "after a gap"])
def test_backdated_entry_is_refused_although_it_continues_the_hash_chain(log, notary, first_id):
    forged = FakeLog(first_id=first_id, hash=log.hash).append("x", day=9)
    with pytest.raises(TamperingError, match="backdated"):
        notary.sign(forged, accept_gap=True)
    assert notary.size == 3


def test_entry_with_the_last_signed_time_is_accepted(notary):
    notary.sign(FakeLog("restored", first_id=4).append("d", day=10))
    assert notary.size == 4


def test_signed_entries_of_a_restored_log_are_not_called_backdated(notary):
    notary.sign(FakeLog("restored").append("a", day=8).append("b", day=9).append("c", "d", day=10))
    assert notary.size == 4


def test_time_of_an_empty_batch_does_not_count_because_a_restore_drops_it(log, notary):
    notary.sign(log.append("d").seal(day=20))
    notary.sign(FakeLog("restored", first_id=5).append("e", day=11))
    assert notary.size == 5


def test_upgraded_notary_learns_the_time_from_the_last_segment_of_an_idle_log(log, notary):
    notary.forget_time()
    log.downloaded.clear()
    notary.sign(log)
    assert (log.downloaded, notary.warnings) == ([2], [])
    assert_refuses_a_backdated_entry(notary)


def test_first_run_after_an_upgrade_refuses_a_backdated_segment(log, notary):
    notary.forget_time()
    with pytest.raises(TransientNotaryError, match="time is before"):
        notary.sign(log.seal().append("x", day=9))
    assert notary.size == 3


def test_upgraded_notary_takes_the_time_only_from_the_signed_entry(log, notary):
    notary.forget_time()
    with pytest.raises(TamperingError, match="entry 3 is not the one"):
        notary.sign(FakeLog(first_id=3, hash=log.hash).append("c", "x", day=1))


def test_upgraded_notary_warns_if_the_last_signed_entry_is_gone(log, notary):
    notary.forget_time()
    notary.sign(FakeLog(first_id=4, hash=log.hash).append("d"))
    assert notary.size == 4
    assert "cannot check whether entry 4 is backdated" in notary.warnings[0]


def test_lost_position_is_recovered_with_its_time(log, notary):
    (notary.path / "place").unlink()
    notary.sign(log)
    assert_refuses_a_backdated_entry(notary)


@pytest.mark.parametrize("messages", ["xyz", "wxyz"])
def test_time_from_the_position_in_another_tree_is_ignored(log, notary, tmp_path, messages):
    other = LocalNotary(tmp_path / "other")
    other.sign(FakeLog().append(*messages, day=20))
    shutil.copy(other.path / "place", notary.path)
    notary.sign(log.append("d"))
    assert notary.size == 4


def test_erasure_cannot_lower_the_signed_time(log, notary):
    erased = FakeLog("erased", first_id=3).append_erased(log.leaf_hash(3), day=1)
    notary.sign(erased, accept_erased=True)
    assert_refuses_a_backdated_entry(notary)


def test_seal_by_an_empty_batch_causes_no_comparison_of_the_whole_log(log, notary):
    log.downloaded.clear()
    notary.sign(log.seal(day=17))
    notary.sign(log.append("d", day=18))
    assert (notary.size, log.downloaded, notary.warnings) == (4, [2, 4], [])


def test_log_whose_entries_have_all_expired_is_signed_again(notary, monkeypatch):
    before = notary.open_store().newest
    later = time.time() + 60
    monkeypatch.setattr(time, "time", lambda: later)
    notary.sign(FakeLog(first_id=4))
    after = notary.open_store().newest
    assert after.text == before.text
    assert after.signatures != before.signatures
    assert_refuses_a_backdated_entry(notary)


@pytest.mark.parametrize(
    ("first_id", "health", "cause"),
    [
        (5, {}, "deleted before the notary read them"),
        (4, {"first_id": 1}, "behind"),
        (4, {"missing_id": 3}, "damaged"),
    ],
)
def test_other_log_without_entries_is_not_signed(notary, first_id, health, cause):
    empty = FakeLog(first_id=first_id)
    empty.health = health
    with pytest.raises(TransientNotaryError, match=cause):
        notary.sign(empty)
