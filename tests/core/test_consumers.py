"""What a master does with the places of consumers; the rules marked † of `core.consumers`."""

from __future__ import annotations

from itertools import pairwise

import pytest

from replog.core.consumers import (
    CONSUMERS_MAX,
    AcquireLease,
    CommandContext,
    CommitOffset,
    Consumer,
    ConsumerOffsets,
    DeleteConsumer,
    Denied,
    DeniedReason,
)
from replog.core.types import ticks

HELD = Consumer(5, "1-1", "a")
"""By a process that an earlier master knew."""


class Master:
    """One reign over a log of ten entries, whose disk is as fast as `store` is called."""

    def __init__(self, logged=None, *, epoch=2):
        self.places = ConsumerOffsets(logged or {}, began=0)
        self.epoch, self.now, self.batches, self.told = epoch, 0, 0, {}

    def ask(self, wish, name="mailer", *, old_id=0):
        """Return the answer, or None where it has to be committed first."""
        self.batches += 1
        at = CommandContext(self.now, self.epoch, last_id=10, old_id=old_id)
        answers = self.places.ask(self.batches, name, wish, at)
        return answers[0][1] if answers else None

    def store(self, *, has_entries=False):
        """Let a batch bring what is new; return it, and what was answered then."""
        changes = self.places.take(self.now, has_entries=has_entries)
        self.places.logged = {**self.places.logged, **changes}
        self.places.written((10, self.batches))
        return changes, [outcome for _, outcome in self.places.committed((10, self.batches))]

    def done(self, wish, name="mailer"):
        assert self.ask(wish, name) is None, "it is answered once it is committed"
        _, [outcome] = self.store()
        return outcome


def reason_of(outcome):
    assert isinstance(outcome, Denied), outcome
    return outcome.reason


# --- leases -----------------------------------------------------------------------------------


def test_only_the_newest_lease_moves_the_place():
    master = Master()
    first = master.done(AcquireLease("a", 0))
    second = master.done(AcquireLease("a", 0))
    assert reason_of(master.ask(CommitOffset(9, first.lease))) is DeniedReason.OVER
    assert master.ask(CommitOffset(7, second.lease)).handled_id == 7
    assert master.places.get("mailer").handled_id == 7


def test_no_two_leases_have_one_number_whichever_master_gives_them():
    leases = [Master(epoch=epoch).done(AcquireLease("a", 0)).lease for epoch in (1, 2, 11, 12)]
    master = Master(epoch=1)
    leases += [master.done(AcquireLease("a", 0)).lease for _ in range(12)][1:]
    assert len(set(leases)) == len(leases)


def test_a_place_that_comes_late_changes_nothing():
    master = Master()
    lease = master.done(AcquireLease("a", 0)).lease
    assert master.ask(CommitOffset(8, lease)).handled_id == 8
    assert master.ask(CommitOffset(3, lease)).handled_id == 8
    master.ask(CommitOffset(3, lease, failed={2: "late"}))
    assert master.places.get("mailer") == Consumer(8, lease, "a")


def test_what_failed_is_not_forgotten_over_a_request_that_comes_twice():
    master = Master()
    first = master.done(AcquireLease("a", 0)).lease
    second = master.done(CommitOffset(1, first, failed={3: "bad"})).lease
    master.done(CommitOffset(1, second, failed={3: "bad", 5: "bad"}))
    assert reason_of(master.ask(CommitOffset(1, first, failed={3: "bad"}))) is DeniedReason.OVER
    assert master.places.get("mailer").failed == {3: "bad", 5: "bad"}


@pytest.mark.parametrize(("silent_s", "is_held"), [(9.9, True), (10.0, False)])
def test_a_silent_holder_loses_the_name_once_another_one_asks(silent_s, is_held):
    master = Master({"mailer": HELD})
    master.now = ticks(silent_s)
    outcome = master.ask(AcquireLease("b", 0))
    assert (outcome == Denied(DeniedReason.HELD, "a", ticks(silent_s))) is is_held
    assert (master.ask(CommitOffset(6, "1-1")) == Consumer(6, "1-1", "a")) is is_held


def test_a_holder_that_lives_keeps_the_name_and_may_ask_again():
    master = Master({"mailer": HELD})
    master.now = ticks(9.0)
    assert master.ask(CommitOffset(5, "1-1")) == HELD
    master.now = ticks(18.0)
    assert reason_of(master.ask(AcquireLease("b", 0))) is DeniedReason.HELD
    assert master.done(AcquireLease("a", 0)).lease == "2-1"
    assert master.done(CommitOffset(6, "2-1", is_release=True)) == Consumer(6)
    assert master.done(AcquireLease("b", 0)).handled_id == 6


def test_leases_of_before_a_loss_are_over():
    master = Master({"mailer": HELD, "new": Consumer(3, "2-1", "b"), "free": Consumer(1)})
    master.places.end_leases(before=2)
    assert reason_of(master.ask(CommitOffset(9, "1-1"))) is DeniedReason.OVER
    assert master.ask(CommitOffset(9, "2-1"), "new").handled_id == 9
    assert master.places.get("mailer") == Consumer(5)


# --- by hand ----------------------------------------------------------------------------------


def test_a_place_that_is_set_by_hand_ends_the_lease_and_keeps_what_failed():
    master = Master({"mailer": Consumer(5, "1-1", "a", {4: "bad"})})
    assert master.done(CommitOffset(2)) == Consumer(2, failed={4: "bad"})
    assert reason_of(master.ask(CommitOffset(6, "1-1"))) is DeniedReason.OVER


def test_a_consumer_that_is_deleted_is_unknown():
    master = Master({"mailer": HELD})
    assert master.done(DeleteConsumer()) is None
    assert reason_of(master.ask(DeleteConsumer())) is DeniedReason.UNKNOWN
    assert reason_of(master.ask(CommitOffset(6, "1-1"))) is DeniedReason.OVER
    assert master.done(AcquireLease("b", 3)).handled_id == 3


@pytest.mark.parametrize(
    "wish", [CommitOffset(11), CommitOffset(11, "1-1"), AcquireLease("a", 0, 11)]
)
def test_no_place_is_behind_the_end_of_the_log(wish):
    assert reason_of(Master({"mailer": HELD}).ask(wish)) is DeniedReason.BEYOND


def test_where_a_new_one_begins_does_not_matter_to_a_known_one():
    assert Master({"mailer": HELD}).done(AcquireLease("a", 99)).handled_id == 5
    assert reason_of(Master().ask(AcquireLease("a", 99))) is DeniedReason.BEYOND


# --- limits -----------------------------------------------------------------------------------


def test_of_too_many_the_one_goes_whose_next_entry_has_waited_for_longest():
    known = {f"c{at}": Consumer(5) for at in range(CONSUMERS_MAX - 2)}
    known |= {"old": Consumer(2), "held": Consumer(1, "1-1", "a")}
    master = Master(known)
    assert reason_of(master.ask(AcquireLease("b", 0), old_id=3)) is DeniedReason.TOO_MANY
    assert master.ask(AcquireLease("b", 5), old_id=4) is None
    assert master.places.get("old") is None
    assert len(master.places.all()) == CONSUMERS_MAX
    master.now = ticks(10.0)
    assert master.ask(AcquireLease("b", 5), "another", old_id=4) is None
    assert master.places.get("held") is None


def test_all_together_take_a_mebibyte():
    errors = dict.fromkeys(range(1, 101), "x" * 100)
    known = {f"c{at}": Consumer(5, "1-1", "a", errors) for at in range(98)}
    master = Master(known | {"mailer": HELD})
    assert reason_of(master.ask(CommitOffset(5, "1-1", failed=errors))) is DeniedReason.TOO_MANY
    assert master.ask(CommitOffset(6, "1-1")).handled_id == 6


def test_nobody_makes_room_for_one_that_there_is_no_room_for():
    errors = dict.fromkeys(range(1, 101), "x" * 100)
    known = {f"c{at}": Consumer(5, failed=errors if at < 99 else {}) for at in range(999)}
    master = Master(known | {"old": Consumer(2)})
    assert reason_of(master.ask(AcquireLease("b", 5), old_id=4)) is DeniedReason.TOO_MANY
    assert master.places.get("old") is not None


# --- into the log -----------------------------------------------------------------------------


def test_a_place_alone_is_stored_with_the_next_entries_or_a_second_later():
    master = Master({"mailer": HELD})
    assert master.ask(CommitOffset(6, "1-1")).handled_id == 6
    assert not master.places.is_due(ticks(0.9))
    assert master.places.is_due(ticks(1.0))
    master.now = ticks(1.0)
    assert master.store(has_entries=True) == ({"mailer": Consumer(6, "1-1", "a")}, [])
    master.ask(CommitOffset(7, "1-1"))
    master.now = ticks(1.5)
    assert master.store(has_entries=True) == ({}, [])
    master.now = ticks(2.0)
    assert master.store(has_entries=True)[0]["mailer"].handled_id == 7


def test_while_nobody_appends_places_are_stored_less_and_less_often():
    master = Master({"mailer": Consumer(0, "1-1", "a")})
    stored_at = []
    for second in range(200):
        master.now = ticks(second)
        master.ask(CommitOffset(second % 2 + len(stored_at), "1-1"))
        if master.places.is_due(master.now):
            master.store()
            stored_at.append(second)
    pauses = [later - earlier for earlier, later in pairwise(stored_at)]
    assert pauses == sorted(pauses)
    assert pauses[0] <= 2
    assert pauses[-1] == 60


def test_what_a_full_disk_refused_comes_with_a_later_batch():
    master = Master()
    assert master.ask(AcquireLease("a", 0)) is None
    master.places.take(0, has_entries=False)
    assert not master.places.is_due(0)
    master.places.refused()
    assert master.places.is_due(0)
    changes, [outcome] = master.store()
    assert changes == {"mailer": outcome}


def test_nobody_is_told_of_a_change_that_no_majority_has():
    master = Master()
    assert master.ask(AcquireLease("a", 0)) is None
    master.places.take(0, has_entries=True)
    master.places.written((10, 1))
    assert [*master.places.committed((10, 0))] == []
    assert master.places.give_up() == [1]
    assert [*master.places.committed((10, 1))] == []
