"""Elections, commit and reads in small worlds of real cores, tried in every order (P1-P5, P7)."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from replog.core.messages import CommitUpdate, Heartbeat
from tests.core.harness.raft_orders import CLOSED, elected, fixed, log

FOR_READS = (Heartbeat, CommitUpdate, CLOSED)


def an_entry_of_an_earlier_epoch_is_spread_late() -> int:
    """Figure 8 of the Raft paper: `a` has one of epoch 2, `b` another one of epoch 3."""
    logs = (log((2, b"x")), log((3, b"y")), log())
    return elected("ac bc", logs=logs, frame=1).search(stands="abb")


def a_master_loses_power() -> int:
    world = elected(links_max=2)
    world.settle(stands="a")
    world.keep("ac ba")
    return world.search(stands="b", appends="ab", crashes="a")


def a_secondary_loses_power() -> int:
    world = elected(links_max=2)
    world.settle(stands="a")
    world.keep("ac bc")
    return world.search(stands="b", appends="ab", crashes="c")


def a_voter_of_two_masters_loses_power() -> int:
    """`a` and `b` are alike: that `b` stands first would be the same once more."""
    world = elected("ac bc", links_max=2)
    world.happen("stands", "a")
    return world.search(stands="b", appends="ab", crashes="c")


def an_old_master_reads() -> int:
    world = elected(lost=FOR_READS)
    world.settle(stands="a")
    world.keep("ac bc")
    return world.search(stands="b", appends="b", reads="a")


def a_new_master_reads() -> int:
    """It does not know yet that what its predecessor showed is committed."""
    world = elected(lost=FOR_READS)
    world.settle(stands="a")
    world.settle(appends="a")
    world.keep("bc")
    return world.search(stands="b", reads="bc")


def secondaries_read_while_appends_go_on() -> int:
    world = elected(lost=FOR_READS)
    world.settle(stands="a")
    world.keep("ab ac")
    return world.search(appends="a", reads="bc")


def two_of_three_lost_their_ends() -> int:
    """What all had is on `a` alone: the others elect nobody without it."""
    logs = (log((2, b"x")), log(), log())
    return elected("ac bc ba", logs=logs, without_end="bc").search(stands="abb", appends="ab")


WORLDS = (
    an_entry_of_an_earlier_epoch_is_spread_late,
    a_master_loses_power,
    an_old_master_reads,
    a_new_master_reads,
    secondaries_read_while_appends_go_on,
    two_of_three_lost_their_ends,
)
LARGER = (a_secondary_loses_power, a_voter_of_two_masters_loses_power)


@pytest.mark.parametrize("world", WORLDS, ids=lambda world: world.__name__)
def test_no_interleaving_violates_a_guarantee(world: Callable[[], int]) -> None:
    assert world() > 500


@pytest.mark.slow
@pytest.mark.parametrize("world", LARGER, ids=lambda world: world.__name__)
def test_no_interleaving_violates_a_guarantee_in_larger_worlds(world: Callable[[], int]) -> None:
    assert world() > 50_000


@pytest.mark.parametrize(
    ("copies", "budget"),
    [
        ("b", {"appends": "aa", "looks": "b"}),
        ("b", {"appends": "a", "looks": "b", "cuts": "b"}),
        ("b", {"appends": "a", "cuts": "bb"}),
        ("b", {"appends": "a", "looks": "b", "crashes": "b"}),
        ("b", {"appends": "a", "crashes": "ab"}),
        ("bc", {"appends": "a"}),
    ],
)
@pytest.mark.parametrize("reads_late", [False, True])
def test_no_interleaving_violates_safety_or_liveness_of_a_fixed_leader(
    copies: str, budget: dict[str, str], reads_late: bool
) -> None:
    world = fixed(copies, reads_late=reads_late)
    world.settle()
    assert world.search(**budget) > 100
    assert world.rests


@pytest.mark.parametrize(("copies", "cuts"), [("b", "b"), ("bc", "")])
def test_startup_reaches_streaming_in_every_interleaving(copies: str, cuts: str) -> None:
    world = fixed(copies)
    assert world.search(appends="a", cuts=cuts) > 100
    assert world.rests


@pytest.mark.parametrize("held", [(1, 3), (0, 2), (1, 5), (1, 2, 3)])
def test_longer_logs_are_adopted_in_every_interleaving(held: tuple[int, ...]) -> None:
    """A second report may come while the first log is being adopted: it is no divergence."""
    world = fixed("bc"[: len(held) - 1], held=held)
    assert world.search(cuts="b" if len(held) == 2 else "") > 100
    assert world.rests
