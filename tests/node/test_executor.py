"""A real node performs every effect. `test_durability` covers the effects that change the disk."""

import asyncio
import logging
import threading
from itertools import product
from typing import get_args
from unittest.mock import ANY, Mock

import pytest
from msgspec.structs import replace

from replog import __version__
from replog.core import effects, events
from replog.core.consumers import ConsumerState, DeleteConsumer, Denied, DeniedReason
from replog.core.effects import AnswerRead, Effect, LogEvent, LogLevel, LogMessage, Persist, Send
from replog.core.errors import SyncFailedError
from replog.core.messages import (
    Acknowledgement,
    Batches,
    CommitUpdate,
    FetchEnd,
    Heartbeat,
    ProbeResponse,
    Welcome,
)
from replog.core.types import GENESIS
from replog.node.disk.disk_jobs import DiskEffect
from replog.node.executor import OPEN_REQUESTS_MAX
from replog.node.monitoring.status import ReadPoint
from replog.node.pending_requests import AppendCommand, NodeFailedError
from replog.node.retention import now_ms
from replog.transport.codec import Codec
from replog.transport.connection import SINGLE_WRITE_BYTES_MAX, ConnectionLostError
from tests.node.driven_node import control_messages
from tests.support.nodes import until
from tests.support.waiting import DEADLINE_S, within_deadline

TESTED_EFFECTS = set(get_args(DiskEffect))


def covers(*kinds):
    """Declare that a test checks these kinds of effect."""
    TESTED_EFFECTS.update(kinds)
    return lambda test: test


def test_every_kind_of_effect_has_a_test():
    assert set(get_args(Effect)) == TESTED_EFFECTS


@pytest.fixture
async def node(drive):
    """A node with three batches, which are in `node.frames`. Each has a key and a topic."""
    node = await drive()
    await node.perform(effects.StoreLogId("0" * 32))
    node.frames, after = [], GENESIS
    for n in (1, 2, 3):
        fields = {"keys": ((n, f"key {n}"),), "topics": {f"t{n % 2}": (n,)}}
        written, _ = await node.perform(Persist(n, (b'"entry %d"' % n,), 1, 0, **fields))
        node.frames.append(Batches(7, after, written.head, 1, written.payload))
        after = written.head
    return node


@pytest.fixture
async def peer(node):
    """One of the node's three peers. The others must receive nothing."""
    first, peer, last = [await node.connect() for _ in range(3)]
    yield peer
    assert await first.received() == await last.received() == []


async def requested(node, call):
    """Start a client's call, and return it with the request id that the core has received."""
    task = asyncio.ensure_future(call)
    await until(lambda: node.core.events, "the request reaches the core")
    return within_deadline(task), node.core.events.pop().request


# --- links --------------------------------------------------------------------------------


@covers(Send)
@pytest.mark.parametrize("can_wait_for_batch", [False, True])
async def test_every_message_is_sent_once_and_in_order(node, peer, can_wait_for_batch):
    messages = [*control_messages(), node.frames[0]]
    await node.perform(*(Send(peer.link, message, can_wait_for_batch) for message in messages))
    now = pytest.approx(now_ms(), abs=1000 * DEADLINE_S)
    annotations = {"time_ms": now, "retention_policy": ANY}
    assert await peer.received() == [
        replace(message, **annotations) if isinstance(message, Heartbeat) else message
        for message in messages
    ]


async def test_batch_replaces_a_commit_update_and_its_latency_is_measured(node, peer):
    frame, latencies = node.frames[1], node.node.timeline._current_replications
    await peer.send(Welcome("log", "peer", 7, "http://peer", (), release=__version__))
    await node.perform(Send(peer.link, CommitUpdate(7, 1)), Send(peer.link, frame))
    assert await peer.received() == [frame]
    for head, measured in ((frame.after, []), (frame.head, ["http://peer"])):
        await peer.send(Acknowledgement(head))
        assert list(latencies) == measured


@covers(effects.SendBatches)
@pytest.mark.parametrize("is_in_memory", [False, True])
async def test_batches_are_sent_and_reported(node, is_in_memory):
    frame = node.frames[2]
    node = node if is_in_memory else await node.restart()
    peer = await node.connect()
    node.executor.perform(effects.SendBatches(peer.link, frame.after, 3, 1, 7, 1))
    assert bool(node.core.events) == is_in_memory, "only a read from the disk needs a thread"
    [sent] = await node.perform()
    assert await peer.received() == [frame]
    assert sent == events.BatchesSent(peer.link, frame.head, ANY, 1, frame.after)
    assert sent.size == len(Codec().encode(frame))


@covers(effects.AnswerProbe, effects.AnswerFetch)
async def test_requests_of_a_peer_are_answered(node, peer):
    first, second, _ = node.frames
    for _ in range(OPEN_REQUESTS_MAX):  # Answered requests do not count towards the limit.
        await node.perform(
            effects.AnswerProbe(peer.link, 1),
            effects.AnswerFetch(peer.link, first.head, 2, 10_000, 7, 1),
            effects.AnswerFetch(peer.link, None, 1, 10_000, 7, 1),
        )
        assert await peer.received() == [
            ProbeResponse(1, first.head, second.head),
            *(second, FetchEnd(second.head, is_found=True)),
            *(first, FetchEnd(first.head, is_found=True)),
        ]


async def test_link_is_closed_when_its_peer_has_too_many_open_requests(node, peer):
    probes = [effects.AnswerProbe(peer.link, 1)] * OPEN_REQUESTS_MAX
    await node.perform(*probes)
    assert len(await peer.received()) == OPEN_REQUESTS_MAX
    for probe in (*probes, probes[0]):
        node.executor.perform(probe)
    await node.events_through(events.LinkClosed(peer.link, ANY))


async def test_link_is_closed_when_its_peer_asks_before_reading_a_large_response(node, peer):
    large = replace(node.frames[0], payload=bytes(SINGLE_WRITE_BYTES_MAX))
    node.executor.perform(Send(peer.link, large))
    node.executor.perform(effects.AnswerProbe(peer.link, 1))
    assert node.node._links.get(peer.link) is None


@covers(effects.CloseLink)
async def test_closed_link_sends_nothing_more(node, peer):
    link = peer.link
    reported = await node.perform(
        effects.AnswerProbe(link, 1),
        effects.CloseLink(link, "why"),
        effects.CloseLink(link, "again"),
        Send(link, Heartbeat(1)),
        effects.SendBatches(link, GENESIS, 3, 1, 7, 1),
        effects.AnswerProbe(link, 1),
        effects.VerifySentBatches(link),
    )
    with pytest.raises(ConnectionLostError, match="why"):
        await peer.receive()
    closed = events.LinkClosed(link, "why")
    assert (reported or await node.events_through(closed)) == [closed]
    assert await node.perform(Send(link, Heartbeat(1))) == []
    assert node.node.fatal_reason == ""


@covers(effects.Dial, effects.StopDialling)
async def test_node_dials_a_peer_until_the_core_stops_it(drive):
    node, first, second = await drive(), await drive(), await drive()
    for index, other in enumerate((first, second)):
        node.executor.perform(effects.Dial(index, other.url))
        await node.events_through(events.LinkOpened(index + 1, index))
    node.executor.perform(effects.StopDialling(1))
    await node.events_through(events.LinkClosed(2, ANY))
    await second.events_through(events.LinkClosed(1, ANY, is_abrupt=False))
    assert await first.perform() == [events.LinkOpened(1)]


# --- reads of the log ---------------------------------------------------------------------


@covers(effects.FindHeads, effects.LoadKeys, effects.CheckDuplicateKeys, effects.FindTopicLastId)
@pytest.mark.parametrize("generation", [0, 5])
async def test_lookups_are_answered(node, generation):
    head = node.frames[1].head
    heads = (head, replace(head, hash=bytes(32)))
    assert await node.perform(
        effects.FindHeads(9, heads),
        effects.LoadKeys(2, 2, generation),
        effects.CheckDuplicateKeys(8, (b'"entry 2"',), ("key 2",), ((2,),), generation, ("t0",)),
    ) == [
        events.HeadsFound(9, heads, (True, False)),
        events.KeysLoaded(((2, "key 2"),), generation),
        events.DuplicateKeysChecked(8, (2,), has_same_messages=True, generation=generation),
    ]
    node.running.directory.mkdir()  # SQLite keeps the topic index on the real disk.
    node.executor.perform(effects.FindTopicLastId("t1", 2, generation))
    await node.events_through(events.TopicLastIdFound("t1", 1, generation))


@covers(effects.VerifySentBatches)
@pytest.mark.parametrize("read", [effects.SendBatches, effects.AnswerFetch])
async def test_batches_that_a_peer_rejected_are_verified_again(node, read):
    frame, node = node.frames[1], await node.restart()
    peer = await node.connect()
    await node.perform(read(peer.link, frame.after, 2, 1, 7, 1))
    node.flip_bit(b"entry 2")
    [report] = await node.perform(effects.VerifySentBatches(peer.link))
    assert [damage.first_id for damage in report.damage] == [2]


async def test_read_error_closes_the_link_that_waits_for_the_read(node):
    node = await node.restart()
    peer = await node.connect()
    node.flip_bit(b"entry 1")
    node.executor.perform(effects.AnswerFetch(peer.link, GENESIS, 3, 10_000, 7, 1))
    report, _ = await node.events_through(events.LinkClosed(peer.link, ANY))
    assert isinstance(report, events.DamageChanged)


async def test_read_that_crashes_stops_the_node(node):
    await node.perform(effects.LoadKeys("not an id", 2))
    assert node.node.fatal_reason.startswith("TypeError")


async def test_scrubs_run_one_at_a_time_and_report_damage(node):
    node.flip_bit(b"entry 2")
    for damaged_ids in ([], [2]):
        node.executor.scrub()
        node.executor.scrub()
        await node.perform()
        node.executor.report_new_damage()
        assert [report.damage[0].first_id for report in await node.perform()] == damaged_ids


async def test_keys_are_prefetched_in_steps_by_one_job_until_the_node_stops(node, monkeypatch):
    keys = node.node._disk_log.keys
    monkeypatch.setattr(keys, "prefetch", step := Mock(wraps=keys.prefetch))
    node.executor.prefetch_keys(1, 3)
    node.executor.prefetch_keys(1, 3)
    for _ in range(5):
        await node.perform()
    assert step.call_count == 3, "each step reads one segment"
    node.node.request_stop()
    node.executor.prefetch_keys(1, 3)
    await node.perform()
    assert step.call_count == 3


async def test_stop_cancels_queued_reads_without_an_error(node, caplog):
    has_stopped = threading.Event()
    node.node._threads.submit(has_stopped.wait, DEADLINE_S)
    node.executor.perform(effects.LoadKeys(1, 3))
    node.executor.scrub()
    node.executor.prefetch_keys(1, 3)
    await node.running.stop()
    has_stopped.set()
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


# --- clients ------------------------------------------------------------------------------


@covers(effects.AnswerAppend, effects.AnswerConsumer)
async def test_every_outcome_reaches_its_client(node):
    refusals = [effects.Refused(reason, "why") for reason in effects.RefusalReason]
    doubts = (None, *effects.InDoubtReason)
    pending = [effects.AppendPending(1, 2, 3, (), in_doubt_reason=reason) for reason in doubts]
    stored = [effects.Stored(1, 2, 1, 3, is_replayed) for is_replayed in (False, True)]
    for outcome in (*stored, *pending, *refusals):
        response, request = await requested(node, node.node.append(AppendCommand((b"1",))))
        await node.perform(effects.AnswerAppend(request, outcome))
        assert await response == outcome
    for outcome in (None, ConsumerState(1), Denied(DeniedReason.LEASE_HELD), refusals[0]):
        call = node.node.apply_consumer_command("mailer", DeleteConsumer())
        response, request = await requested(node, call)
        await node.perform(effects.AnswerConsumer(request, outcome))
        assert await response == outcome


@covers(AnswerRead)
async def test_every_read_point_reaches_its_client(node):
    for fields in product((0, 2), (False, True), (False, True), (None, 0)):
        response, request = await requested(node, node.node.read_point())
        await node.perform(AnswerRead(request, *fields))
        assert await response == ReadPoint(*fields)


@covers(effects.StoreCommitId, effects.MakeVisible)
async def test_commit_index_is_stored_before_the_entries_become_visible(node):
    log, watcher, stored_ids = node.node._disk_log, node.node.commit_watcher, []
    watcher.subscribe(lambda *_: stored_ids.append(log.commit_mark))
    for last_id in (1, 2, 3):
        await node.perform(effects.StoreCommitId(last_id), effects.MakeVisible(last_id))
        assert watcher.visible_id == last_id
    assert stored_ids == [1, 2, 3]


@pytest.mark.parametrize("error", [SyncFailedError, OSError])
async def test_nothing_new_becomes_visible_after_the_commit_index_was_not_stored(
    node, monkeypatch, error
):
    def fail(committed_id):
        raise error("the disk failed")

    await node.perform(effects.MakeVisible(1))
    (old, old_request), (new, new_request) = [
        await requested(node, node.node.read_point()) for _ in range(2)
    ]
    monkeypatch.setattr(node.node._disk_log, "store_commit_mark", fail)
    await node.perform(
        *(effects.StoreCommitId(2), effects.MakeVisible(2)),
        *(AnswerRead(old_request, 1, True), AnswerRead(new_request, 2, True)),
    )
    assert (node.node.fatal_reason, node.node.commit_watcher.visible_id) == ("the disk failed", 1)
    assert (await old).committed_id == 1
    with pytest.raises(NodeFailedError):
        await new


@covers(LogMessage)
async def test_messages_are_logged_but_a_stopping_node_logs_only_errors(node, caplog):
    caplog.set_level(logging.DEBUG, "replog.node")
    messages = [LogMessage(level, "text", LogEvent.ELECTED, {"epoch": 3}) for level in LogLevel]
    await node.perform(*messages)
    node.node.request_stop()
    await node.perform(*messages)
    records = [record for record in caplog.records if record.message == "text"]
    assert [record.levelname for record in records] == [
        *("DEBUG", "INFO", "WARNING", "ERROR"),
        *("DEBUG", "DEBUG", "DEBUG", "ERROR"),
    ]
    assert {(record.event, record.epoch) for record in records} == {("elected", 3)}
    await node.perform(LogMessage(LogLevel.ERROR, "plain"))
    assert not hasattr(caplog.records[-1], "event")
