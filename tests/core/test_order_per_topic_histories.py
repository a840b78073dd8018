"""Seeded histories of `order_per_topic`, with crashes, partitions, standbys and an operator."""

from __future__ import annotations

import logging

import pytest

from replog.client.consumer.held_topics import Admission, HeldTopics
from replog.core.consumers import ConsumerState, FailedEntryAction, ResolveFailedEntry
from replog.core.leader.consumer_offsets import ConsumerOffsets
from tests.core.harness.ordered_world import OrderedWorld
from tests.support.variants import repeat

SEEDS = range(1, 5)
TOPICS = [("a",), ("a",), ("b",), ("c",), ("d",), ()]
CHECKS = ("skipped", "reordered", "overlapped")


@pytest.fixture(autouse=True)
def quiet_consumer_with_a_short_list(monkeypatch):
    monkeypatch.setattr(logging.getLogger("replog.consume"), "disabled", True)
    monkeypatch.setattr("replog.client.consumer.progress.FAILED_ENTRIES_MAX", 6)


def start_nodes(world):
    for name, node in world.nodes.items():
        if node.core is None:
            world.start(name)


def heal(world):
    world.heal()
    start_nodes(world)
    for process in world.alive:
        process.is_cut_off = False


def take_step(world, number):
    rng = world.random
    name = rng.choice([*world.nodes])
    listed = sorted(world.consumer.failed) if world.consumer else []
    if not world.alive:
        world.run_process(workers=rng.choice((1, 2, 4)))
    match rng.randrange(24):
        case 0 | 1 if len(world.alive) < 3:
            world.run_process(workers=rng.choice((1, 2, 4)))
        case 2:
            rng.choice(world.alive).kill()
        case 3:
            rng.choice(world.alive).is_cut_off = True
        case 4 if world.nodes[name].core is not None:
            world.stop(name, power=rng.random() < 0.5)
        case 5:
            world.cut(name)
        case 6 | 7 | 8:
            heal(world)
        case 9 if world.consumer:
            end = min(world.handled_id + 3, len(world.committed_entries))
            world.reset_offset(rng.randint(max(0, end - 15), end))
        case 10 | 11 if listed:
            world.dismiss(rng.choice(listed))
        case 12 if listed:
            world.send_as_operator(ResolveFailedEntry(rng.choice(listed), FailedEntryAction.RETRY))
        case 13 | 14 if listed:
            world.repaired_id = max(world.repaired_id, rng.choice(listed))
        case _ if master := world.master:
            for part in range(rng.randint(1, 4)):
                world.append(master.name, b"%d.%d" % (number, part), topics=rng.choice(TOPICS))


def check_history(seed, checks=CHECKS):
    """Run a history, and then let its surviving processes deliver everything. Return its world."""
    world = OrderedWorld(seed, is_fixed=seed % 3 == 0, drift=20)

    def assert_no_violation():
        found = {check: world.violations[check] for check in checks if check in world.violations}
        assert not found, f"seed {seed}: {found}"

    def is_finished():
        assert_no_violation()
        consumer = world.consumer
        is_at_end = consumer and consumer.handled_id == len(world.committed_entries)
        return is_at_end and not consumer.failed

    try:
        for number in range(80):
            take_step(world, number)
            world.run(world.random.choice((0.0, 0.02, 0.2, 1.0, 3.0)))
            assert_no_violation()
        heal(world)
        world.repaired_id = 10**9
        world.run_process()
        world.run_until(is_finished, within_s=600.0)
        assert not world.unfinished_ids(world.handled_id)
    finally:
        for process in world.alive:
            process.kill()
    return world


def test_history_reaches_the_difficult_situations_and_keeps_every_promise():
    situations = +check_history(0).situations
    assert situations.keys() == {"waiting", "full list", "dismissal", "reset with a list"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_no_entry_is_skipped_reordered_or_run_beside_another_of_its_topic(seed):
    check_history(seed)


@pytest.mark.slow
@pytest.mark.parametrize("first", [repeat(seed, name=seed) for seed in range(1000, 1200, 50)])
def test_every_promise_is_kept_in_hundreds_of_histories(first):
    for seed in range(first, first + 50):
        check_history(seed)


def pass_entry_at_a_full_list(self, entry, error):
    if not self._progress.mark_failed(entry.id, error):
        self._progress.mark_succeeded(entry.id)
    return True


def attempt_while_draining(self, entry, *, admit=HeldTopics.admit):
    topic = self._topics.get(entry.topic)
    return Admission.ATTEMPT if topic and topic.is_running else admit(self, entry)


def restore_newest_first(self, entries, *, restore=HeldTopics.restore):
    restore(self, entries[::-1])


def reset_without_list(self, name, found, command, context):
    return ConsumerState(command.handled_id)


PLANTED_BUGS = {
    "a full list drops an entry": ("skipped", HeldTopics, "_list", pass_entry_at_a_full_list),
    "a reset forgets the list": ("skipped", ConsumerOffsets, "_reset_offset", reset_without_list),
    "a new lease holds nothing": ("reordered", HeldTopics, "restore", lambda *_: None),
    "a new lease reverses the list": ("reordered", HeldTopics, "restore", restore_newest_first),
    "a new entry joins a retry": ("overlapped", HeldTopics, "admit", attempt_while_draining),
    "a standby does not wait": (
        "overlapped",
        ConsumerOffsets,
        "_has_live_holder",
        lambda *_: False,
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "kind", "rule", "broken"), PLANTED_BUGS.values(), ids=PLANTED_BUGS
)
def test_each_check_finds_a_planted_bug(monkeypatch, check, kind, rule, broken):
    monkeypatch.setattr(kind, rule, broken)

    def check_histories():
        for seed in SEEDS:
            check_history(seed, [check])

    with pytest.raises(AssertionError, match=f"'{check}':"):
        check_histories()
