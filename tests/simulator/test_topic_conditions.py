"""Histories in which clients race with conditions on several topics, under the usual faults."""

from collections import Counter

import pytest

from replog.core.append.request import Append
from replog.core.effects import Refused, Stored
from replog.core.topics import TopicLastIdCache
from tests.simulator import actions
from tests.simulator.history import run
from tests.simulator.keyed_appends import draw_write_options
from tests.simulator.payloads import unique_payloads
from tests.simulator.violation import Violation

TOPICS = ("order:1", "order:2", "stock", "price")
SEEDS = range(8)


@pytest.fixture
def sent(monkeypatch):
    """Replace the simulator's appends with conditional ones, and return the list of them."""
    appends = []

    def race(world, _):
        random, checker = world.random, world.checker
        for _ in range(random.randint(1, 3)):
            number = world.clients.next_number()
            topics = tuple(random.choices(TOPICS, k=random.randint(1, 2)))
            conditions = {
                topic: checker.keys.topic_end(topic, checker.committed_id) + (random.random() < 0.1)
                for topic in random.sample(TOPICS, random.randint(1, 3))
            }
            messages = unique_payloads(number, entries=len(topics), size=8)
            keys = (f"k{number}",) * len(topics) if random.random() < 0.5 else ()
            concern, timeout = draw_write_options(random)
            options = {"keys": keys, "topics": topics, "conditions": conditions}
            for _ in range(2 if keys else 1):
                append = world.clients.send(messages, concern=concern, timeout=timeout, **options)
                appends.extend([append] if append else [])

    monkeypatch.setitem(actions.HANDLERS, "append", race)
    return appends


def test_append_is_stored_exactly_when_all_its_conditions_hold(sent):
    for seed in SEEDS:
        run(seed)
    outcomes = [append.outcome for append in sent]
    stored = Counter(one.is_replayed for one in outcomes if isinstance(one, Stored))
    refused_by_topic_count = Counter(
        len(one.topics or ()) for one in outcomes if isinstance(one, Refused)
    )
    assert (
        min(stored[False], stored[True], refused_by_topic_count[1], refused_by_topic_count[2]) > 0
    )


def first_condition(append):
    expect = append.event.expect
    return dict(list(expect.items())[:1]) if isinstance(expect, dict) else {}


@pytest.mark.usefixtures("sent")
@pytest.mark.parametrize(
    "bug",
    [
        (Append, "topic_conditions", property(first_condition)),
        (TopicLastIdCache, "record_batch", lambda *_: None),
    ],
    ids=["only the first condition is checked", "the ends of topics are never updated"],
)
def test_simulator_finds_a_planted_bug_in_conditions(bug, monkeypatch):
    monkeypatch.setattr(*bug)
    with pytest.raises((Violation, AssertionError), match="P6"):
        list(map(run, SEEDS))
