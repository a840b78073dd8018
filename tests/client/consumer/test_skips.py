"""What a running consumer delivers after an operator has listed an entry as failed."""

import logging
from collections import Counter

import pytest

from replog.client.consumer.progress import ConsumerProgress
from replog.client.results import LeasedConsumer
from replog.core.consumers import (
    AddFailedEntries,
    CommitOffset,
    FailedEntryAction,
    ResolveFailedEntry,
    SkipStuckEntry,
)
from tests.client.consumer.handlers import Handler, fill


@pytest.fixture(autouse=True)
def quiet(monkeypatch):
    monkeypatch.setattr(logging.getLogger("replog.consume"), "disabled", True)


def skip(world, entry_id):
    world.send_as_operator(SkipStuckEntry(entry_id))


def list_as_failed(world, entry_id):
    """Do what `consumers set NAME --failed ID` does."""
    world.send_as_operator(AddFailedEntries({entry_id: "listed"}))


BOTH_COMMANDS = pytest.mark.parametrize("command", [skip, list_as_failed])


def wait_until_stuck(world, entry_id):
    world.run_until(
        lambda: world.consumer and world.consumer.stuck and world.consumer.stuck.id == entry_id
    )


def start_blocked(world, *failing_ids, **options):
    """Run a consumer of ten entries until it reports the first of `failing_ids`."""
    fill(world, 10)
    handler = Handler(world, fails=lambda entry: entry.id in failing_ids)
    world.run_process(handler, **options)
    wait_until_stuck(world, failing_ids[0])
    return handler


@BOTH_COMMANDS
def test_entries_that_other_workers_have_finished_are_not_repeated(world, command):
    handler = start_blocked(world, 1, 5, workers=4)
    assert set(handler.ids) == set(range(1, 11))
    for entry_id in (1, 5):
        wait_until_stuck(world, entry_id)
        command(world, entry_id)
    world.run_until(lambda: world.handled_id == 10)
    assert {entry_id for entry_id, count in Counter(handler.ids).items() if count > 1} == {1, 5}
    assert world.consumer.failed.keys() == {1, 5}


@BOTH_COMMANDS
def test_newer_entries_follow_without_a_retry_of_the_failed_ones(world, command):
    handler = start_blocked(world, 1, 3)
    for entry_id, following_ids in [(1, [2, 3]), (3, list(range(4, 11)))]:
        wait_until_stuck(world, entry_id)
        call_count = len(handler.calls)
        world.run_until(lambda count=call_count: len(handler.calls) > count + 1)
        handler.calls.clear()  # The next attempt is due only after the next renewal.
        command(world, entry_id)
        world.run_until(lambda ids=following_ids: ids[-1] in handler.ids)
        assert handler.ids == following_ids


def test_listing_an_entry_twice_repeats_nothing(world):
    handler = start_blocked(world, 1, 2, workers=4)
    list_as_failed(world, 1)
    wait_until_stuck(world, 2)
    list_as_failed(world, 1)
    world.run(5.0)
    assert [handler.ids.count(entry_id) for entry_id in range(3, 11)] == [1] * 8


def test_skipped_entry_is_attempted_on_request(world):
    handler = start_blocked(world, 1)
    skip(world, 1)
    world.run_until(lambda: world.handled_id == 10)
    handler.fails = lambda _: False
    world.send_as_operator(ResolveFailedEntry(1, FailedEntryAction.RETRY))
    world.run_until(lambda: not world.consumer.failed)
    assert handler.ids[-2:] == [10, 1]


@pytest.mark.parametrize(("offset", "failed"), [(1, None), (0, {2: "listed"})])
def test_reset_replays_the_finished_entries(world, offset, failed):
    handler = start_blocked(world, 2, workers=4)
    world.send_as_operator(CommitOffset(offset, failed=failed))
    world.run(5.0)
    assert [handler.ids.count(entry_id) for entry_id in range(3, 11)] == [2] * 8


def test_listed_entry_still_holds_back_its_topic(world):
    fill(world, 3, "a")
    handler = Handler(world, takes_s=5.0, fails=lambda entry: entry.id == 2)
    world.run_process(handler, order_per_topic=True)
    world.run_until(lambda: handler.calls)
    list_as_failed(world, 2)
    world.run(30.0)
    assert (handler.ids.count(1), set(handler.ids)) == (1, {1, 2})
    assert world.consumer.failed[3] == "waits for entry 2"


# --- changes that the ended lease could not commit ----------------------------------------------


def progress_at(handled_id, **fields):
    return ConsumerProgress(LeasedConsumer(name="mailer", handled_id=handled_id, lag=0, **fields))


def passed_ids(progress, ids):
    for entry_id in ids:
        progress.mark_started(entry_id)
    return [entry_id for entry_id in ids if progress.pass_if_finished_earlier(entry_id)]


@pytest.fixture
def previous():
    """Entry 1 was retried successfully, 2 blocks, 3 has succeeded, 4 has failed, and 5 runs."""
    progress = progress_at(1, failed={1: "bad"})
    for entry_id in (2, 3, 4, 5):
        progress.mark_started(entry_id)
    progress.mark_succeeded(1)
    progress.mark_succeeded(3)
    progress.mark_failed(4, "bad")
    return progress


def test_skip_keeps_the_successes_but_passes_no_entry_whose_failure_is_not_stored(previous):
    progress = progress_at(2, failed={1: "bad", 2: "bad"})
    assert progress.continue_after_skip(previous, holds_topics=False)
    assert passed_ids(progress, [3, 4, 5]) == [3]
    assert progress.failed_ids() == {2}


def test_second_skip_keeps_what_the_first_has_taken_over(previous):
    first = progress_at(1, failed={1: "bad", 2: "bad"})
    first.continue_after_skip(previous, holds_topics=False)
    second = progress_at(1, failed={1: "bad", 2: "bad", 5: "bad"})
    second.continue_after_skip(first, holds_topics=False)
    assert passed_ids(second, [2, 3, 4, 5]) == [2, 3, 5]


@pytest.mark.parametrize(
    "fields",
    [{"failed": {1: "bad"}}, {"failed": {1: "bad", 2: "bad"}, "intact_id": 2}],
    ids=["reset", "loss"],
)
def test_nothing_is_taken_over_after_a_reset_or_a_loss(previous, fields):
    progress = progress_at(2, **fields)
    assert not progress.continue_after_skip(previous, holds_topics=False)
    assert passed_ids(progress, [3, 4, 5]) == []
