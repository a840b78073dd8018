"""When the offset of a consumer that passes unselected entries is written to the log."""

import pytest

from replog.core.events import TrimRequested
from tests.client.consumer.handlers import Handler, fill


def start(world, **options):
    world.run_until(lambda: all(node.core.members for node in world.nodes.values()))
    handler = Handler(world)
    world.run_process(handler, topic="own", **options)
    world.run_until(lambda: world.consumer and world.consumer.lease)
    return handler


def pass_entries(world, count):
    """Append entries of another topic, and wait until the master shows the consumer at the end."""
    fill(world, count, "other")
    world.run_until(lambda: world.handled_id == len(world.committed_entries))


def stored_offset(world):
    return world.master.disk.consumers["mailer"].handled_id


def count_writes(world):
    return sum("mailer" in batch.consumers for batch in world.master.disk.log)


def fail_over(world):
    old = world.master
    world.stop(old.name, power=False)
    world.run_until(lambda: world.master is not None and world.master.core.leader.is_serving)


@pytest.mark.parametrize("options", [{}, {"order_per_topic": True}, {"after": lambda: 0}], ids=list)
def test_passing_sparse_entries_writes_nothing(world, options):
    start(world, **options)
    world.run(5.0)
    write_count = count_writes(world)
    for pause_s in (2.0, 5.0, 65.0):
        pass_entries(world, 1)
        world.run(pause_s)
    assert count_writes(world) == write_count


def test_offset_after_a_selected_entry_is_stored_within_seconds(world):
    start(world)
    pass_entries(world, 2)
    fill(world, 1, "own")
    world.run_until(lambda: stored_offset(world) == 3, within_s=3.0)
    pass_entries(world, 2)
    world.run(5.0)
    assert stored_offset(world) == 3


def test_next_master_shows_the_consumer_as_caught_up_without_a_write(world):
    start(world)
    pass_entries(world, 3)
    fail_over(world)
    world.run_until(lambda: world.handled_id == 3, within_s=7.0)
    world.run(5.0)
    assert stored_offset(world) == 0


def test_next_master_stores_an_offset_after_a_selected_entry_that_the_failover_has_lost(world):
    handler = start(world)
    fill(world, 2, "own", "other")
    world.run_until(lambda: world.handled_id >= 1)
    fail_over(world)
    assert world.handled_id == 0
    world.run_until(lambda: stored_offset(world) >= 1, within_s=10.0)
    assert handler.ids == [1]


def test_offset_is_stored_once_for_each_sealed_segment(world):
    start(world)
    pass_entries(world, 3)
    world.sealed_id = 3
    world.run_until(lambda: stored_offset(world) == 3, within_s=7.0)
    pass_entries(world, 1)
    world.run(5.0)
    assert stored_offset(world) == 3


def test_trim_is_stored_together_with_the_offsets_that_it_would_pass(world):
    start(world)
    pass_entries(world, 3)
    assert stored_offset(world) == 0
    world.deliver(world.master, TrimRequested(3))
    world.run_until(lambda: world.master.disk.members.first_id == 3)
    assert stored_offset(world) == 3


def test_offset_of_a_killed_process_is_stored(world):
    start(world)
    pass_entries(world, 3)
    world.alive[0].kill()
    world.run_until(lambda: stored_offset(world) == 3, within_s=15.0)
