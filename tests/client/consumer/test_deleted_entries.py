"""What a consumer does about entries that a trim has deleted, in a simulated cluster."""

import pytest

from replog.client.consumer.source import ConsumerSource
from replog.client.consumer.waiting import DELETED_ERROR
from replog.core.consumers import FailedEntryAction, ResolveFailedEntry
from tests.client.consumer.handlers import Handler, fill, is_over

ALL_POLICIES = pytest.mark.parametrize(
    "options",
    [{}, {"workers": 4}, {"order_per_topic": True}, {"order_per_topic": True, "workers": 4}],
    ids=str,
)


@pytest.fixture(autouse=True)
def list_of_three(monkeypatch):
    monkeypatch.setattr("replog.client.consumer.progress.FAILED_ENTRIES_MAX", 3)


def start(world, **options):
    """Start a process whose handler accepts only the topic `good`."""
    handler = Handler(world, fails=lambda entry: entry.topic != "good")
    if options.get("until_now") or not options.get("order_per_topic"):
        options["tries"] = 1
    return world.run_process(handler, **options), handler


def run_once(world, **options):
    process, handler = start(world, until_now=True, **options)
    world.run_until(lambda: is_over(process))
    process.kill()
    return handler


def wait_for_list(world, *ids):
    world.run_until(lambda: world.consumer and world.consumer.failed.keys() == set(ids))


@ALL_POLICIES
def test_deleted_entry_stays_listed_until_it_is_dismissed(world, options):
    fill(world, 2, "bad", "good")
    run_once(world, **options)
    world.first_id = 2
    for _ in range(2):
        world.send_as_operator(ResolveFailedEntry(1, FailedEntryAction.RETRY))
        assert run_once(world, **options).ids == []
        assert world.consumer.failed == {1: DELETED_ERROR}
    world.send_as_operator(ResolveFailedEntry(1, FailedEntryAction.DISMISS))
    run_once(world, **options)
    assert world.consumer.failed == {}


@ALL_POLICIES
def test_start_reads_only_one_of_the_deleted_entries(world, monkeypatch, options):
    """With a node down, each such read waits for that node."""
    fill(world, 3, "bad")
    run_once(world, **options)
    world.first_id = 4
    read_page = ConsumerSource.read_page
    read_ids = []

    def record_read(source, first_id, *arguments, **keywords):
        read_ids.append(first_id)
        return read_page(source, first_id, *arguments, **keywords)

    monkeypatch.setattr(ConsumerSource, "read_page", record_read)
    run_once(world, **options)
    assert world.consumer.failed == dict.fromkeys([1, 2, 3], DELETED_ERROR)
    assert [entry_id for entry_id in read_ids if entry_id < 4] == [1]


@ALL_POLICIES
@pytest.mark.parametrize("is_restarted", [True, False])
def test_full_list_of_deleted_entries_blocks_nothing(world, caplog, options, is_restarted):
    fill(world, 3, "bad")
    if is_restarted:
        run_once(world, **options)
        world.first_id = 4
    _, handler = start(world, **options)
    wait_for_list(world, 1, 2, 3)
    world.first_id = 4
    fill(world, 2, "other", "good")
    world.run_until(lambda: world.handled_id == 5)
    assert world.consumer.failed.keys() == {2, 3, 4}
    assert 5 in handler.ids
    assert "gives up entry 1," in caplog.text


@ALL_POLICIES
def test_blocked_consumer_continues_once_a_listed_entry_is_deleted(world, options):
    fill(world, 4, "a", "b", "c", "d")
    start(world, **options)
    world.run(30.0)
    [blocking_id] = {1, 2, 3, 4} - world.consumer.failed.keys()
    assert world.consumer.stuck.id == blocking_id > 1
    world.first_id = 2
    world.run_until(lambda: world.handled_id == 4, within_s=90.0)
    assert world.consumer.failed.keys() == {2, 3, 4}


@pytest.mark.parametrize("options", [{}, {"order_per_topic": True}], ids=str)
def test_outage_gives_up_no_entry_for_another_deleted_one(world, options):
    """Only this process still has entry 4, and delivers it once the receiver is back."""
    fill(world, 5, "bad")
    _, handler = start(world, **options)
    world.run_until(lambda: world.consumer and world.consumer.stuck)
    world.first_id = 6
    world.run(70.0)
    assert (world.consumer.failed.keys(), world.handled_id) == ({1, 2, 3}, 3)
    handler.fails = lambda _: False
    handler.calls.clear()
    world.run_until(lambda: world.handled_id == 5, within_s=90.0)
    assert {4, 5} <= set(handler.ids)


def trim_reports(caplog):
    return [text for text in caplog.messages if "has not processed the entries" in text]


@pytest.mark.parametrize(
    "options", [{}, {"workers": 4}, {"after": lambda: 0}, {"order_per_topic": True}], ids=list
)
def test_blocked_consumer_reports_each_trim_of_its_backlog_once(world, caplog, options):
    fill(world, 9, "bad")
    world.run_process(Handler(world, fails=lambda _: True), **options)
    world.run_until(lambda: world.consumer and world.consumer.stuck)
    for count, first_id in enumerate([9, 10], start=1):
        world.first_id = first_id
        world.run(7.0)
        assert len(trim_reports(caplog)) == count
    assert f"entries {world.handled_id + 1} to 9," in trim_reports(caplog)[-1]


def test_blocked_consumer_reports_no_trim_of_entries_that_it_has_processed(world, caplog):
    fill(world, 3, "good", "good", "bad")
    world.run_process(Handler(world, fails=lambda entry: entry.id == 3))
    world.run_until(lambda: world.consumer and world.consumer.stuck)
    world.first_id = 3
    world.run(7.0)
    assert trim_reports(caplog) == []


def test_report_of_a_trim_advises_no_reset(world, caplog):
    """The consumer may still finish its backlog, and a reset would then replay the log."""
    fill(world, 3, "bad")
    world.run_process(Handler(world, fails=lambda _: True))
    world.run_until(lambda: world.consumer and world.consumer.stuck)
    world.first_id = 3
    world.run_until(lambda: trim_reports(caplog))
    assert "`replog consumers`" in trim_reports(caplog)[0]
    assert "--from" not in trim_reports(caplog)[0]


def held_reports(caplog):
    return [text for text in caplog.messages if "holds back deleted entries" in text]


@pytest.mark.parametrize("workers", [1, 4])
def test_each_held_entry_is_reported_once_when_it_is_deleted(world, caplog, workers):
    fill(world, 4, "good", "bad", "bad", "bad")
    _, handler = start(world, order_per_topic=True, workers=workers)
    wait_for_list(world, 2, 3, 4)
    for first_id, count in [(2, 0), (4, 1), (5, 2)]:
        world.first_id = first_id
        world.run(70.0)
        assert len(held_reports(caplog)) == count
    assert "(2, 3)" in held_reports(caplog)[0]
    assert "(4)" in held_reports(caplog)[1]
    handler.fails = lambda _: False
    world.run_until(lambda: not world.consumer.failed, within_s=90.0)
    assert handler.ids[-3:] == [2, 3, 4]


def test_entry_that_was_deleted_before_the_start_is_not_reported_as_held(world, caplog):
    fill(world, 2, "bad")
    run_once(world, order_per_topic=True)
    world.first_id = 3
    start(world, order_per_topic=True)
    world.run(10.0)
    assert held_reports(caplog) == []
