"""Every effect of the core is performed, unchanged and whatever its fields are."""

from concurrent.futures import ThreadPoolExecutor
from itertools import product
from typing import get_args
from unittest.mock import ANY, Mock, call

import pytest
from msgspec import structs

from replog.core import effects
from replog.core.effects import Effect, LogLevel, LogMessage, Send
from replog.core.errors import SyncFailedError
from replog.core.events import BatchesSent
from replog.core.messages import Batches, CommitUpdate, Heartbeat, TimeoutNow, VoteResponse
from replog.core.types import GENESIS
from replog.node.disk.disk_jobs import DiskEffect
from replog.node.disk.read_jobs import BatchesRead, ReverifyBatches
from replog.node.executor import OPEN_REQUESTS_MAX, EffectExecutor
from tests.support.nodes import until

BATCHES = Batches(1, GENESIS, GENESIS, 0)
READS = ("SendBatches", "AnswerProbe", "AnswerFetch", "FindHeads", "LoadKeys", "CheckDuplicateKeys")

EXPECTED_CALLS = {
    **dict.fromkeys(get_args(DiskEffect), call.disk_worker.submit),
    **dict.fromkeys((getattr(effects, name) for name in READS), call.reads.read),
    effects.Dial: call.dial,
    effects.StopDialling: call.dial,
    effects.AnswerRead: call.clients.answer_read,
    effects.AnswerAppend: lambda one: call.clients.answer_append(one.request, one.outcome),
    effects.AnswerConsumer: lambda one: call.clients.answer_consumer(one.request, one.outcome),
    effects.StoreCommitId: lambda one: call.log.store_commit_mark(one.committed_id),
    effects.MakeVisible: lambda one: call.commit_watcher.make_visible(one.committed_id),
    effects.CloseLink: lambda one: call.link.close(one.reason),
    effects.FindTopicLastId: lambda one: call.topics.find_last_id(one, ANY),
    effects.VerifySentBatches: lambda one: call.reads.read(ReverifyBatches((7,))),
    effects.Send: lambda one: call.link.send(one.message),
}


@pytest.fixture
async def node(monkeypatch):
    """An executor, as `node.executor`, whose collaborators record their calls in `node`."""
    node = Mock()
    node.links.get = lambda link: node.link
    node.link.configure_mock(pending_request_count=0, queued_bytes=0, recent_read_ids=[7])
    node.reads.configure_mock(read_recent=lambda job: None, finish=lambda *_: [])
    node.clients.last_response_at = node.commit_watcher.visible_id = 0
    monkeypatch.setattr("replog.node.executor.ReadJobs", lambda log: node.reads)
    names = "log disk_worker clients links handle on_failure dial retention commit_watcher topics"
    with ThreadPoolExecutor(1) as threads:
        parts = {name: getattr(node, name) for name in names.split()}
        node.executor = EffectExecutor(threads=threads, **parts)
        yield node


def variants(kind):
    """Yield effects with each combination of flags, in which the other fields are empty or set."""
    fields = structs.fields(kind)
    flags = [field.name for field in fields if field.type is bool]
    for is_set, *values in product((False, True), repeat=1 + len(flags)):
        numbers = {field.name: is_set * number for number, field in enumerate(fields, 1)}
        yield kind(**numbers | dict(zip(flags, values, strict=True)))


@pytest.mark.parametrize("kind", [kind for kind in get_args(Effect) if kind is not LogMessage])
async def test_effect_reaches_the_part_that_performs_it_once(node, kind):
    for effect in variants(kind):
        node.reset_mock()
        node.executor.perform(effect)
        await until(lambda: node.mock_calls and not node.link.pending_request_count, str(effect))
        assert node.mock_calls == [EXPECTED_CALLS[kind](effect)]


@pytest.mark.parametrize("can_wait", [False, True])
async def test_message_is_sent_in_the_way_that_its_type_needs(node, can_wait):
    update, vote = CommitUpdate(1, 2), VoteResponse(1, can_wait, can_wait, 1)
    for message in (BATCHES, update, Heartbeat(1), vote, TimeoutNow(1)):
        node.executor.perform(Send(1, message, can_wait))
    node.retention.annotate_heartbeat.assert_called_once_with(Heartbeat(1))
    assert node.link.mock_calls == [
        call.send_batches(BATCHES),
        call.send_commit_update(update, can_wait_for_batch=can_wait),
        call.send(node.retention.annotate_heartbeat.return_value),
        call.send(vote),
        call.send(TimeoutNow(1)),
    ]


async def test_results_of_a_read_reach_the_link_and_the_core(node):
    request, event = effects.SendBatches(1, GENESIS, 0, 1, 1, 0), object()
    outputs = [event, BatchesRead(request, BATCHES), Send(1, "end"), effects.CloseLink(1, "why")]
    node.reads.finish = Mock(return_value=outputs)
    node.link.send_batches.return_value = 9
    node.executor.perform(request)
    await until(lambda: node.link.close.called, "the read has finished")
    node.reads.finish.assert_called_once_with(request, node.reads.read.return_value, [7])
    node.link.send_batches.assert_called_once_with(BATCHES, fragment_delay_s=ANY)
    node.link.send.assert_called_once_with("end")
    assert node.handle.mock_calls == [call(event), call(BatchesSent(1, GENESIS, 9, 0, GENESIS))]


async def test_recent_batches_and_new_damage_need_no_thread(node):
    request = effects.SendBatches(1, GENESIS, 0, 1, 1, 0)
    node.reads.read_recent = lambda job: BatchesRead(job, BATCHES)
    node.reads.new_damage.return_value = ["start", "damage"]
    node.executor.perform(request)
    node.executor.report_new_damage()
    node.link.send_batches.assert_called_once_with(BATCHES, fragment_delay_s=ANY)
    assert node.handle.mock_calls == [call(ANY), call("start"), call("damage")]


async def test_read_that_crashes_stops_the_node(node):
    node.reads.read.side_effect = KeyError("a bug")
    node.executor.perform(effects.LoadKeys(1, 2))
    await until(lambda: node.on_failure.called, "the node stops")


async def test_scrubs_run_one_at_a_time(node):
    node.executor.scrub()
    node.executor.scrub()
    await until(lambda: not node.executor._is_scrubbing, "the scrub has finished")
    assert node.log.scrubber.scrub_next.call_count == 1


async def test_effects_for_a_closed_link_are_dropped(node):
    node.links.get = lambda link: None
    for name in ("Send", "CloseLink", "VerifySentBatches", *READS[:3]):
        node.executor.perform(next(variants(getattr(effects, name))))
    assert node.mock_calls == []


async def test_link_is_closed_when_its_peer_has_too_many_open_requests(node):
    for _ in range(OPEN_REQUESTS_MAX + 1):
        assert not node.link.close.called
        node.executor.perform(effects.AnswerProbe(1, 1))
    assert node.link.close.called
    await until(lambda: not node.link.pending_request_count, "the requests are served")
    assert node.reads.read.call_count == OPEN_REQUESTS_MAX


async def test_nothing_new_becomes_visible_after_the_commit_index_was_not_stored(node):
    node.log.store_commit_mark.side_effect = SyncFailedError("the disk failed")
    old, new = effects.AnswerRead(1, 0, True), effects.AnswerRead(2, 1, True)
    for effect in (effects.StoreCommitId(1), effects.MakeVisible(1), old, new):
        node.executor.perform(effect)
    assert node.mock_calls[1:] == [
        call.on_failure("the disk failed"),
        call.clients.answer_read(old),
        call.clients.fail_read(2, ANY),
    ]


async def test_stopping_node_logs_only_the_errors_of_the_core(node, caplog):
    for node.executor.is_quiet, level in product((False, True), (LogLevel.WARNING, LogLevel.ERROR)):
        node.executor.perform(LogMessage(level, "text"))
    levels = [record.levelname for record in caplog.records if record.levelname != "DEBUG"]
    assert levels == ["WARNING", "ERROR", "ERROR"]
