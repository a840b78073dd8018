"""A writer that reads a topic and then appends to it makes progress across trims and failovers."""

import pytest

from replog.core.effects import Stored
from replog.core.topics import TopicLastIdCache
from tests.simulator.actions import TOPICS, transfer_leadership, trim
from tests.simulator.clock import seconds
from tests.simulator.history import check_recovery
from tests.simulator.payloads import unique_payloads
from tests.simulator.scenarios import cluster, wait_until
from tests.simulator.violation import Violation, raise_violation


def read_then_append(world, topic):
    """Expect a topic's last retained id. With no other writer, a few attempts must be enough."""
    for _ in range(4):
        wait_until(world, lambda: world.is_serving)
        end = world.checker.keys.topic_end(topic, world.checker.committed_id)
        append = world.clients.send(
            unique_payloads(world.clients.next_number(), entries=1, size=8),
            concern="majority",
            topics=(topic,),
            conditions={topic: end if end >= world.master.directory.log.first_id else 0},
            node=world.master,
        )
        world.run_for(seconds(0.5))
        if isinstance(append.outcome, Stored):
            return
    raise_violation("P6", f"an append to {topic} never succeeds: {append.outcome}")


def run_with_trims(seed):
    """Read and append, while trims and changes of master change what is cached."""
    world = cluster(seed, entries=0)
    for _ in range(30):
        read_then_append(world, world.random.choice(TOPICS))
        if world.random.random() < 0.3:
            trim(world, world.checker.committed_id)
        elif world.random.random() < 0.1:
            transfer_leadership(world, world.master)
        world.run_for(seconds(0.3))
    check_recovery(world)
    return world


@pytest.mark.parametrize("seed", range(2))
def test_read_then_append_succeeds_across_trims_and_failovers(seed):
    assert run_with_trims(seed).checker.trimmed_id > 0


def test_histories_find_a_cache_that_keeps_trimmed_entries(monkeypatch):
    monkeypatch.setattr(TopicLastIdCache, "record_trim", lambda *_: None)
    with pytest.raises(Violation, match="never succeeds"):
        list(map(run_with_trims, range(8)))
