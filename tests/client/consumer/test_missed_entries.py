"""The warning about entries that other filters have passed, in a simulated cluster."""

import json
from functools import partial

import pytest

from replog.client.consumer.missed_entries import SEARCH_FOR_S
from replog.client.wire import NodeResponse
from replog.core.types import ticks
from tests.client.consumer.handlers import Handler, fill, is_over
from tests.core.harness.consumer_world import PROBLEM


@pytest.fixture
def run(world, caplog):
    """Return a function that consumes `topic` once, and returns the ids and the warnings."""

    def run(topic, **options):
        caplog.clear()
        handler = Handler(world)
        process = world.run_process(handler, topic=topic, until_now=True, **options)
        world.run_until(lambda: is_over(process), within_s=60.0)
        return handler.ids, "\n".join(caplog.messages)

    return run


def test_only_the_handler_that_misses_entries_is_warned_and_at_every_run(world, run):
    for night in range(3):
        fill(world, 2, "orders", "refunds")
        assert run("orders") == ([2 * night + 1], "")
        ids, warning = run("refunds")
        assert ids == []
        assert "starting with entry 2." in warning
        assert warning.index("separate name") < warning.index("consumers set mailer --from 2")


def test_deliberate_change_keeps_the_offset_and_is_warned_until_the_offset_moves(world, run):
    fill(world, 2, "orders", "refunds")
    run("orders")
    fill(world, 1, "refunds")
    ids, warning = run(["orders", "refunds"])
    assert ids == [3]
    assert "starting with entry 2." in warning
    assert run(["orders", "refunds"]) == ([], "")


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
def test_warning_names_the_first_entry_that_only_the_new_topics_select(
    world, run, old, new, missed_id
):
    fill(world, 3, "order-1", "order-2", "refunds")
    fill(world, 1)
    run(old)
    _, warning = run(new)
    if missed_id is None:
        assert warning == ""
    else:
        assert f"starting with entry {missed_id}." in warning


def test_entry_after_the_offset_is_delivered_without_a_warning(world, run):
    fill(world, 1, "orders")
    run("orders")
    fill(world, 1, "refunds")
    assert run("refunds") == ([2], "")


def test_entries_before_the_start_of_the_consumer_are_not_checked(world, run):
    fill(world, 2, "refunds", "orders")
    run("orders", if_new=2)
    assert run("refunds") == ([], "")
    fill(world, 1, "refunds")
    run("orders")
    assert "with entry 3. The entries before 2 were not checked." in run("refunds")[1]


def test_own_checkpoint_for_each_topic_causes_no_warning_about_filters(world, run):
    fill(world, 3, "refunds", "orders", "refunds")
    run("orders", after=lambda: 0)
    ids, warning = run("refunds", after=lambda: 1)
    assert ids == [3]
    assert "filters" not in warning


def test_warning_survives_a_power_failure_of_all_nodes(world, run):
    fill(world, 2, "orders", "refunds")
    run("orders")
    for name in world.nodes:
        world.stop(name, power=True)
    for name in world.nodes:
        world.start(name)
    assert "starting with entry 2." in run("refunds")[1]


@pytest.mark.parametrize("is_down", [True, False])
@pytest.mark.parametrize("position", range(2))
def test_unreachable_secondary_causes_no_warning(world, run, position, is_down):
    fill(world, 2, "orders")
    run("orders")
    secondary = [name for name in world.nodes if name != world.master.name][position]
    if is_down:
        world.stop(secondary, power=False)
    else:
        world.cut(secondary)
    assert run(["orders", "fees"]) == ([], "")


def test_search_that_runs_out_of_time_says_so(world, run, monkeypatch):
    fill(world, 6, "order-1")
    run("order-1")
    fill(world, 1, "order-2")
    serve = world.serve

    def slowly(call, answer):
        delay_s = 0.6 * SEARCH_FOR_S if "limit=2&" in call.request.path else 0.0
        world.after(ticks(delay_s), partial(serve, call, answer))

    monkeypatch.setattr("replog.client.consumer.missed_entries._PAGE_ENTRIES", 2)
    monkeypatch.setattr(world, "serve", slowly)
    ids, warning = run("order-*")
    assert ids == [7]
    assert "ran out of time at entry 5, and had found none" in warning


def test_search_that_fails_says_so_and_lets_the_consumer_run(world, run, monkeypatch):
    fill(world, 2, "orders")
    run("orders")
    fill(world, 1, "refunds")
    serve = world.serve

    def without_the_first_entry(call, answer):
        if "from=1&" not in call.request.path:
            return serve(call, answer)
        problem = {"type": "/problems/damaged", "detail": "A bad block.", "retryable": True}
        return answer(NodeResponse(call.url, 503, PROBLEM, json.dumps(problem).encode()))

    monkeypatch.setattr(world, "serve", without_the_first_entry)
    ids, warning = run("refunds")
    assert ids == [3]
    assert "The search for such an entry failed" in warning
    assert "A bad block" in warning
