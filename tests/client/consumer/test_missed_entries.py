"""The refusal of filters that would miss a passed entry, in a simulated cluster."""

import json
import re
import threading
from functools import partial

import pytest

from replog.client.errors import OptionsChangedError
from replog.client.wire import NodeResponse
from replog.core.types import ticks
from tests.client.consumer.handlers import Handler, fill, is_over
from tests.core.harness.consumer_world import PROBLEM


@pytest.fixture
def run(world):
    """Return a function that consumes `topic` once, and returns the ids and the missed entry."""

    def run(topic, **options):
        handler = Handler(world)
        process = world.run_process(handler, topic=topic, until_now=True, **options)
        try:
            world.run_until(lambda: is_over(process), within_s=60.0)
        except OptionsChangedError as error:
            return handler.ids, int(re.search(r"has passed entry (\d+) ", str(error))[1])
        finally:
            process.kill()
        return handler.ids, None

    return run


def test_only_the_handler_that_would_miss_entries_is_refused_and_at_every_run(world, run):
    for night in range(3):
        fill(world, 2, "orders", "refunds")
        assert run("orders") == ([2 * night + 1], None)
        assert run("refunds") == ([], 2)
        assert (world.handled_id, world.consumer.holder) == (2 * night + 2, "")


def test_deliberate_change_is_refused_until_the_offset_is_set(world, run):
    fill(world, 2, "orders", "refunds")
    run("orders")
    fill(world, 1, "refunds")
    assert run(["orders", "refunds"]) == ([], 2)
    world.reset_offset(2)
    assert run(["orders", "refunds"]) == ([3], None)
    assert run(["orders", "refunds"]) == ([], None)


@pytest.mark.parametrize(
    ("old", "new", "missed_id"),
    [
        (["order-1", "refunds"], "order-1", None),
        ("order-*", "order-2", None),
        ("o*", "order-*", None),
        (None, "refunds", None),
        ("order-1", ["order-1", "fees"], None),
        ("refunds", "ref*", None),
        ("order-1", "order-*", 2),
        ("order-*", ["order-*", "refunds"], 3),
        (["order-*", "refunds"], None, 4),
    ],
    ids=str,
)
def test_refusal_names_the_first_entry_that_only_the_new_topics_select(
    world, run, old, new, missed_id
):
    fill(world, 3, "order-1", "order-2", "refunds")
    fill(world, 1)
    run(old)
    assert run(new) == ([], missed_id)


def test_entry_after_the_offset_is_delivered(world, run):
    fill(world, 1, "orders")
    run("orders")
    fill(world, 1, "refunds")
    assert run("refunds") == ([2], None)


def start_rolling_deploy(world):
    """Run a holder of `orders`, and a standby that adds `refunds`."""
    fill(world, 1, "orders")
    stop = threading.Event()
    world.run_process(Handler(world), topic="orders", stop=stop)
    world.run_until(lambda: world.handled_id == 1)
    standby = Handler(world)
    world.run_process(standby, topic=["orders", "refunds"])
    world.run(2.0)
    return stop, standby


def test_standby_that_adds_an_empty_topic_takes_over(world):
    stop, standby = start_rolling_deploy(world)
    stop.set()
    world.run(2.0)
    fill(world, 2, "refunds", "orders")
    world.run_until(lambda: standby.ids == [2, 3])


def test_standby_is_refused_if_the_holder_has_meanwhile_passed_its_topic(world):
    stop, standby = start_rolling_deploy(world)
    fill(world, 2, "refunds", "orders")
    world.run_until(lambda: world.handled_id == 3)
    stop.set()
    with pytest.raises(OptionsChangedError, match="entry 2 "):
        world.run(5.0)
    assert standby.ids == []


def test_second_added_topic_is_checked_from_before_the_first_one(world, run):
    fill(world, 2, "orders", "refunds")
    run("orders")
    fill(world, 1, "orders")
    assert run(["orders", "fees"]) == ([3], None)
    assert run(["orders", "fees", "refunds"]) == ([], 2)


def test_topic_that_was_processed_and_then_dropped_may_return(world, run):
    fill(world, 2, "orders", "refunds")
    run(["orders", "refunds"])
    fill(world, 1, "orders")
    assert run("orders") == ([3], None)
    assert run(["orders", "refunds"]) == ([], None)


@pytest.mark.parametrize("second", [["orders"], ["orders", "taxes"]], ids=["dropped", "replaced"])
def test_added_topic_is_checked_from_before_another_one_was_dropped(world, run, second):
    fill(world, 2, "refunds", "orders")
    run(["orders", "fees"])
    fill(world, 1, "orders")
    assert run(second) == ([3], None)
    assert run([*second, "refunds"]) == ([], 1)


def test_returning_topic_is_checked_from_when_it_was_dropped(world, run):
    fill(world, 1, "refunds")
    run(["orders", "refunds", "fees"])
    fill(world, 1, "refunds")
    run(["orders", "fees"])
    fill(world, 1, "orders")
    assert run("orders") == ([3], None)
    assert run(["orders", "refunds"]) == ([], 2)


def test_entry_stays_checked_after_more_changes_than_the_cluster_stores(world, run):
    fill(world, 1, "refunds")
    for number in range(12):
        fill(world, 1, "orders")
        assert run(["orders", f"trial-{number}"]) == ([number + 2], None)
    assert run(["orders", "refunds"]) == ([], 1)


def test_dropped_topic_may_return_after_further_changes(world, run):
    fill(world, 3, "orders", "refunds", "fees")
    run(["orders", "refunds", "fees"])
    for entry_id, topics in enumerate([["orders", "fees"], ["orders", "taxes"], ["orders"]], 4):
        fill(world, 1, "orders")
        assert run(topics) == ([entry_id], None)
    assert run(["orders", "refunds", "fees"]) == ([], None)


def test_deploy_that_drops_one_of_many_topics_can_be_rolled_back(world, run):
    topics = ["orders", *(f"trial-{number}" for number in range(12))]
    fill(world, 2, "refunds", "orders")
    run([*topics, "refunds"])
    fill(world, 1, "orders")
    assert run(topics) == ([3], None)
    assert run([*topics, "refunds"]) == ([], None)


def test_entries_before_the_start_of_the_consumer_are_not_checked(world, run):
    fill(world, 2, "refunds", "orders")
    run("orders", if_new=2)
    assert run("refunds") == ([], None)
    fill(world, 1, "refunds")
    run("orders")
    assert run("refunds") == ([], 3)


def test_trimmed_entries_are_not_checked(world, run):
    fill(world, 5, "orders", "fees", "refunds", "orders", "refunds")
    run("orders", if_new=2)
    world.first_id = 4
    assert run("refunds") == ([], 5)
    assert run("fees") == ([], None)


def test_own_checkpoint_for_each_topic_is_not_refused(world, run):
    fill(world, 3, "refunds", "orders", "refunds")
    run("orders", after=lambda: 0)
    assert run("refunds", after=lambda: 1) == ([3], None)


def test_refusal_survives_a_power_failure_of_all_nodes(world, run):
    fill(world, 2, "orders", "refunds")
    run("orders")
    for name in world.nodes:
        world.stop(name, power=True)
    for name in world.nodes:
        world.start(name)
    assert run("refunds") == ([], 2)


@pytest.mark.parametrize("is_down", [True, False])
@pytest.mark.parametrize("position", range(2))
def test_unreachable_secondary_causes_no_refusal(world, run, position, is_down):
    fill(world, 2, "orders")
    run("orders")
    secondary = [name for name in world.nodes if name != world.master.name][position]
    if is_down:
        world.stop(secondary, power=False)
    else:
        world.cut(secondary)
    assert run(["orders", "fees"]) == ([], None)


def test_standbys_get_past_a_search_that_outlasts_the_lease(world, run, monkeypatch):
    fill(world, 16, "order-1")
    run("order-1")
    fill(world, 1, "order-2")
    serve = world.serve

    def slowly(call, answer):
        delay_s = 2.0 if "limit=2&" in call.request.path else 0.0
        world.after(ticks(delay_s), partial(serve, call, answer))

    monkeypatch.setattr("replog.client.consumer.missed_entries.PAGE_ENTRIES", 2)
    monkeypatch.setattr(world, "serve", slowly)
    handler = Handler(world)
    for _ in range(2):
        world.run_process(handler, topic="order-*")
    holders = set()
    world.run_until(lambda: holders.add(world.consumer.holder) or handler.ids, within_s=60.0)
    assert (handler.ids, len(holders - {""})) == ([17], 2)


def test_search_that_fails_delivers_nothing_until_it_is_complete(world, run, monkeypatch, caplog):
    fill(world, 2, "orders")
    run("orders")
    fill(world, 1, "refunds")
    serve = world.serve

    def without_the_first_entry(call, answer):
        if "from=1&" not in call.request.path:
            return serve(call, answer)
        problem = {"type": "/problems/bad-request", "detail": "Not now."}
        return answer(NodeResponse(call.url, 400, PROBLEM, json.dumps(problem).encode()))

    monkeypatch.setattr(world, "serve", without_the_first_entry)
    handler = Handler(world)
    world.run_process(handler, topic="refunds")
    world.run(5.0)
    assert (handler.ids, caplog.text.count("Not now.")) == ([], 1)
    monkeypatch.setattr(world, "serve", serve)
    world.run_until(lambda: handler.ids == [3])
