"""The messages that the mirror publishes, and their protection against duplicates."""

import asyncio
import gc
import signal
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from replog.tools.mirror.jetstream import (
    LastStreamMessage,
    SequenceConflictError,
    TargetStream,
    TransientMirrorError,
    handle_loop_exception,
)
from replog.tools.verified_reader import VerifiedEntry
from tests.support.tools import needs
from tests.support.waiting import DEADLINE_S, within_deadline
from tests.tools.mirror.nats_servers import STREAM

ENTRY = VerifiedEntry(7, "paid", "2026-01-01T00:00:00.000Z", "order-17")


@pytest.fixture
def open_stream(server, monkeypatch):
    """A function that connects to an existing, empty stream, whose next entry is `ENTRY`."""
    for name in ("CONNECT_TIMEOUT_S", "RESPONSE_TIMEOUT_S"):
        monkeypatch.setattr(f"replog.tools.mirror.jetstream.{name}", DEADLINE_S)
    server.add()

    async def connect(name=STREAM):
        stream = await TargetStream.open([server.target.removesuffix(f"/{STREAM}")], name)
        stream.resume(LastStreamMessage(0), ENTRY.id)
        return stream

    return connect


def entries(*ids):
    return [replace(ENTRY, id=entry_id) for entry_id in ids]


async def fall_behind(stream, monkeypatch):
    """Store entry 7, and leave entry 8 in the library's buffer."""
    monkeypatch.setattr("replog.tools.mirror.jetstream.ONE_AT_A_TIME_S", 0)
    await stream.publish("log", entries(7, 8))
    assert stream.acknowledged_id == 7


async def last_message(stream):
    return await stream.last_message(await stream.info())


def publish_foreign_message_before(stream, monkeypatch, entry_id):
    """Use the mirror's own connection, which fixes the order of the two messages."""
    publish = stream._nats.publish

    async def publish_both(subject, payload=b"", reply="", headers=None):
        if headers and headers["Replog-Id"] == str(entry_id):
            await publish(f"{STREAM}.created", b"of another program")
        await publish(subject, payload, reply=reply, headers=headers)

    monkeypatch.setattr(stream._nats, "publish", publish_both)


@needs("nats-server")
@pytest.mark.parametrize(("one_at_a_time_s", "entry_id"), [(0, 8), (DEADLINE_S, 9)])
async def test_no_entry_follows_a_foreign_message_while_the_mirror_keeps_up(
    open_stream, monkeypatch, one_at_a_time_s, entry_id
):
    monkeypatch.setattr("replog.tools.mirror.jetstream.ONE_AT_A_TIME_S", one_at_a_time_s)
    stream = await open_stream()
    await stream.publish("log", [ENTRY])
    publish_foreign_message_before(stream, monkeypatch, entry_id)
    with pytest.raises(SequenceConflictError):
        await stream.publish("log", entries(8, 9, 10, 11))
    assert stream.acknowledged_id == entry_id - 1
    assert (await last_message(stream)).message == "of another program"
    await stream.close()


@needs("nats-server")
@pytest.mark.parametrize("displaced_id", [8, 150, 249, None])
async def test_entry_that_a_foreign_message_displaces_is_found_from_the_stream_alone(
    open_stream, monkeypatch, displaced_id
):
    monkeypatch.setattr("replog.tools.mirror.jetstream.ONE_AT_A_TIME_S", 0)
    monkeypatch.setattr("replog.tools.mirror.jetstream.MESSAGES_PER_WRITE", 1000)
    stream = await open_stream()
    publish_foreign_message_before(stream, monkeypatch, displaced_id)
    await stream.publish("log", entries(*range(7, 251)))
    with pytest.raises(SequenceConflictError) if displaced_id else nullcontext():
        await stream.flush()
    async with asyncio.timeout(DEADLINE_S):
        while (await last_message(stream)).id != 250:
            pass
    assert stream.acknowledged_id == (displaced_id or 251) - 1
    await stream.close()

    restarted = await open_stream()
    assert await restarted.find_displaced_id(await last_message(restarted)) == displaced_id
    await restarted.close()


@needs("nats-server")
def test_server_rejects_an_entry_that_another_mirror_has_stored(server, open_stream):
    async def publish_as_first_message():
        stream = await open_stream()
        try:
            await stream.publish("log", [ENTRY])
        finally:
            await stream.close()

    asyncio.run(publish_as_first_message())
    with pytest.raises(TransientMirrorError):
        asyncio.run(publish_as_first_message())
    stored = [(one.id, one.subject, one.message, one.time) for one in server.stored()]
    assert stored == [(7, f"{STREAM}.order-17", "paid", ENTRY.time)]


@needs("nats-server")
async def test_publishing_to_a_missing_stream_names_the_subject(open_stream):
    stream = await open_stream("deleted")
    with pytest.raises(TransientMirrorError, match="accepting messages for the subject deleted"):
        await stream.publish("log", [ENTRY])
    await stream.close()


@needs("nats-server")
async def test_server_error_that_ends_the_connection_is_quoted(open_stream):
    stream = await open_stream()
    for entry in (replace(ENTRY, topic="x" * 5000), ENTRY):  # The second finds it closed.
        with pytest.raises(TransientMirrorError, match="was lost: maximum control line exceeded"):
            await stream.publish("log", [entry])
    await stream.close()


@needs("nats-server")
@pytest.mark.parametrize("outcome", [signal.SIGCONT, signal.SIGKILL], ids=["resumes", "dies"])
async def test_hung_server_blocks_neither_publishing_nor_closing(
    server, open_stream, monkeypatch, outcome
):
    tasks_before = asyncio.all_tasks()
    stream = await open_stream()
    await fall_behind(stream, monkeypatch)
    server.send(0, signal.SIGSTOP)
    for name in ("CONNECT_TIMEOUT_S", "RESPONSE_TIMEOUT_S"):
        monkeypatch.setattr(f"replog.tools.mirror.jetstream.{name}", 0.05)
    large = replace(ENTRY, message="x" * 300_000)  # Together they exceed the socket's buffers.

    with pytest.raises(TransientMirrorError, match="has not responded"):
        await stream.publish("log", [replace(large, id=number) for number in range(9, 109)])
    await stream.close()

    assert stream.acknowledged_id == ENTRY.id
    [closing] = asyncio.all_tasks() - tasks_before
    server.send(0, outcome)
    await within_deadline(closing)
    assert asyncio.all_tasks() == tasks_before


@needs("nats-server")
async def test_server_that_dies_with_unsent_data_leaves_no_task_and_no_traceback(
    server, open_stream, monkeypatch, caplog
):
    gc.collect()  # The garbage of earlier tests must not log its errors here.
    caplog.clear()
    asyncio.get_running_loop().set_exception_handler(handle_loop_exception)
    tasks_before = asyncio.all_tasks()
    stream = await open_stream()
    await fall_behind(stream, monkeypatch)
    server.send(0, signal.SIGSTOP)
    monkeypatch.setattr("replog.tools.mirror.jetstream.RESPONSE_TIMEOUT_S", 0.05)
    large = replace(ENTRY, message="x" * 300_000)  # Together they exceed the socket's buffers.
    with pytest.raises(TransientMirrorError, match="has not responded"):
        await stream.publish("log", [replace(large, id=number) for number in range(9, 109)])

    server.send(0, signal.SIGKILL)
    async with asyncio.timeout(DEADLINE_S):
        while stream._nats.is_connected:  # noqa: ASYNC110 - the library signals nothing here
            await asyncio.sleep(0.01)
    await stream.close()

    if remaining := asyncio.all_tasks() - tasks_before:
        _, remaining = await asyncio.wait(remaining, timeout=DEADLINE_S)
    assert not remaining
    del stream
    gc.collect()  # A task's unhandled exception is logged when the task is freed.
    assert caplog.text == ""


async def test_message_has_the_entry_and_the_sequence_number_of_its_predecessor():
    """This also runs on a machine without a NATS server."""

    async def acknowledge(*_arguments, **_options):
        await connection.subscribe.call_args.kwargs["cb"](Mock(data=b'{"seq":4}'))

    connection = Mock(is_closed=False, max_payload=1000, subscribe=AsyncMock())
    connection.publish = AsyncMock(side_effect=acknowledge)
    stream = TargetStream(connection, STREAM, asyncio.Event(), [])

    stream.resume(LastStreamMessage(3), ENTRY.id)
    await stream.publish("log", [ENTRY])

    headers = connection.publish.call_args.kwargs["headers"]
    assert connection.publish.call_args.args == (f"{STREAM}.order-17", b"paid")
    assert (headers["Nats-Expected-Last-Sequence"], headers["Replog-Id"]) == ("3", "7")
    assert stream.acknowledged_id == 7
