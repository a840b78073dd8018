"""Producers that end early or are never closed report what must be sent again."""

import asyncio
import threading

import httpx2
import pytest

from replog.client import (
    AsyncClient,
    AsyncProducer,
    Client,
    ClosedError,
    InDoubtError,
    NotSentError,
    Producer,
    producers,
)
from tests.client.both_clients import with_known_cluster
from tests.client.fake_cluster import URLS, FakeCluster, lose_response, refuse
from tests.client.fake_server import served
from tests.client.program import run
from tests.support.waiting import DEADLINE_S, wait_until

A = URLS[0]
TEXTS = ["m1", "м2", 'm"3\n']


class SlowCluster:
    """Performs each append immediately, but responds only when released."""

    def __init__(self):
        self.cluster = FakeCluster()
        self.may_answer = asyncio.Event()
        self.has_arrived = asyncio.Event()

    async def __call__(self, request):
        response = self.cluster(request)
        self.has_arrived.set()
        await self.may_answer.wait()
        return response


def test_a_close_that_is_cancelled_loses_nothing_and_can_be_called_again():
    async def scenario():
        slow = SlowCluster()
        async with with_known_cluster(
            AsyncClient(A, transport=httpx2.MockTransport(slow))
        ) as client:
            producer = AsyncProducer(client, batch_entries=2, linger=60)
            tickets = [await producer.append(text) for text in TEXTS]
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.01):
                    await producer.close()
            slow.may_answer.set()
            await producer.close()
            assert [(await ticket).id for ticket in tickets] == [1, 2, 3]
        assert slow.cluster.messages == TEXTS

    asyncio.run(scenario())


@pytest.fixture
def _short_final_flush(monkeypatch):
    monkeypatch.setattr(producers, "FINAL_FLUSH_TIMEOUT_S", 0.05)


@pytest.mark.usefixtures("_short_final_flush")
def test_producer_reports_the_messages_and_key_to_retry_when_its_loop_ends():
    slow = []
    made = []

    async def scenario():
        slow.append(SlowCluster())
        client = with_known_cluster(AsyncClient(A, transport=httpx2.MockTransport(slow[0])))
        producer = AsyncProducer(client, batch_entries=3, linger=60)
        made.append(producer)
        for text in [*TEXTS, "behind"]:
            await producer.append(text)
        await slow[0].has_arrived.wait()

    asyncio.run(scenario())  # cancels the task that sends
    failure = made[0]._queue.failure
    assert isinstance(failure, InDoubtError)
    assert failure.messages == tuple(TEXTS)
    with with_known_cluster(Client(A, transport=httpx2.MockTransport(slow[0].cluster))) as client:
        assert client.append_many(failure.messages, key=failure.key).is_replayed
    assert slow[0].cluster.messages == TEXTS


@pytest.mark.usefixtures("_short_final_flush")
def test_cancelled_producer_fails_its_pending_tickets(capsys):
    async def scenario():
        slow = SlowCluster()
        async with with_known_cluster(
            AsyncClient(A, transport=httpx2.MockTransport(slow))
        ) as client:
            producer = AsyncProducer(client, batch_entries=2, linger=60)
            tickets = [await producer.append(text) for text in TEXTS]
            await slow.has_arrived.wait()
            assert producer._sender_task is not None
            producer._sender_task.cancel()
            with pytest.raises(InDoubtError) as caught:
                await tickets[0]
            assert caught.value.key in slow.cluster.id_of_key
            assert caught.value.messages == tuple(TEXTS[:2])
            with pytest.raises(NotSentError):
                await tickets[2]
            with pytest.raises(InDoubtError):
                await producer.close()

    asyncio.run(scenario())
    assert "not known to be stored: 3 (no response within" in capsys.readouterr().err


def test_producer_stops_immediately_when_cancelled_twice():
    async def scenario():
        slow = SlowCluster()
        async with with_known_cluster(
            AsyncClient(A, transport=httpx2.MockTransport(slow))
        ) as client:
            producer = AsyncProducer(client, batch_entries=1, linger=60)
            ticket = await producer.append("m1")
            await slow.has_arrived.wait()
            assert producer._sender_task is not None
            producer._sender_task.cancel()
            await asyncio.sleep(0.01)
            assert not ticket.is_done
            producer._sender_task.cancel()
            with pytest.raises(InDoubtError):
                await ticket
            with pytest.raises(InDoubtError):
                await producer.close()

    asyncio.run(scenario())


def test_cancelled_append_queues_nothing():
    async def scenario():
        cluster = FakeCluster()
        async with (
            with_known_cluster(AsyncClient(A, transport=httpx2.MockTransport(cluster))) as client,
            AsyncProducer(client, batch_entries=2) as producer,
        ):
            for text in ("m1", "m2", "m3", "m4"):
                append = asyncio.create_task(producer.append(text))
                await asyncio.sleep(0)
                append.cancel()
                try:
                    await append
                except asyncio.CancelledError:
                    await producer.append(text)
        assert cluster.messages == ["m1", "m2", "m3", "m4"]

    asyncio.run(scenario())


def test_batch_in_doubt_can_be_replayed_with_its_key():
    cluster = FakeCluster()
    cluster.fail(A, lose_response)
    cluster.always[A] = refuse
    with with_known_cluster(
        Client(A, retry_for=0.1, transport=httpx2.MockTransport(cluster))
    ) as client:
        producer = Producer(client, batch_entries=3, linger=60)
        tickets = [producer.append(text) for text in TEXTS]
        with pytest.raises(InDoubtError) as caught:
            producer.close()
        assert caught.value.messages == tuple(TEXTS)
        with pytest.raises(InDoubtError) as same:
            tickets[1].result(0)
        assert (same.value.key, same.value.messages) == (caught.value.key, caught.value.messages)
        cluster.always.clear()
        assert client.append_many(caught.value.messages, key=caught.value.key).is_replayed
    assert cluster.messages == TEXTS


def test_sender_crash_fails_waiters_and_reports_the_key(monkeypatch):
    cluster = FakeCluster()

    def crash(request):
        cluster(request)
        raise ZeroDivisionError

    raised = []
    monkeypatch.setattr(threading, "excepthook", lambda hook: raised.append(hook.exc_type))
    with with_known_cluster(Client(A, transport=httpx2.MockTransport(crash))) as client:
        producer = Producer(client, linger=0)
        ticket = producer.append("m1")
        with pytest.raises(InDoubtError):
            ticket.result(DEADLINE_S)
        with pytest.raises(InDoubtError) as caught:
            producer.close()
    assert wait_until(lambda: raised, "the sender thread ends") == [ZeroDivisionError]
    assert isinstance(caught.value.__cause__, ZeroDivisionError)
    assert caught.value.key in cluster.id_of_key
    assert caught.value.messages == ("m1",)


UNREACHABLE_URL = "http://127.0.0.1:1"
IN_ORDER = ["m1", "m2", "m3"]


EXITS_WITHOUT_CLOSING = """
import multiprocessing, os, sys, threading
from replog import Client, Producer
client = Client(sys.argv[1])
def work():  # its process ends without what atexit was given
    Producer(client, linger=60).append("of a process")
child = multiprocessing.get_context("fork").Process(target=work)
child.start()
child.join()
producer = Producer(client, linger=60)
producer.append("of the program")
if not os.fork():  # the child has what its parent sends
    client.append("of a child")
    client.close()
else:
    os.wait()
    def work_on():
        threading.main_thread().join()
        producer.append("of a thread that works on")
    threading.Thread(target=work_on).start()
sys.exit()
"""


def test_producers_flush_at_program_exit():
    cluster = FakeCluster()
    with served(cluster) as url:
        assert run(EXITS_WITHOUT_CLOSING, url) == ""
    assert cluster.messages == [
        "of a process",
        "of a child",
        "of the program",
        "of a thread that works on",
    ]


LOSES_APPENDS = """
import asyncio, sys
from replog import AsyncClient, AsyncProducer, Client, Producer
from replog.client import producers
producers.FINAL_FLUSH_TIMEOUT_S = 0.2
producer = Producer(Client(sys.argv[1]))
for number in range(5):
    producer.append("x")
async def append():
    await AsyncProducer(AsyncClient(sys.argv[1]), linger=60).append("x")
loop = asyncio.new_event_loop()  # it cancels nothing at its end
loop.run_until_complete(append())
loop.close()
"""


def test_program_exit_reports_the_number_of_unsent_messages():
    output = run(LOSES_APPENDS, UNREACHABLE_URL)
    assert output.count("replog: a producer was not closed") == 2
    assert "not known to be stored: 5 (" in output
    assert "not known to be stored: 1 (" in output


def test_ctrl_c_interrupts_the_final_flush_and_reports_unsent_messages(monkeypatch, capsys):
    def interrupted(is_met, timeout_s):
        raise KeyboardInterrupt

    cluster = FakeCluster(always=dict.fromkeys(URLS, refuse))
    with Client(URLS, transport=httpx2.MockTransport(cluster)) as client:
        producer = Producer(client, linger=60)
        producer.append("x")
        monkeypatch.setattr(producer, "_wait", interrupted)
        with monkeypatch.context() as at_exit:
            at_exit.setattr(producers, "_flush_at_exit_registry", producers._FlushAtExitRegistry())
            producers._flush_at_exit_registry.is_exiting = True
            assert not producer.finish()
        with pytest.raises(KeyboardInterrupt):
            client.close()
        assert client.connections.is_closed
    report = "not known to be stored: 1 (no response yet from http://a or"
    assert capsys.readouterr().err.count(report) == 2


def test_closing_the_client_flushes_its_producers():
    cluster = FakeCluster()
    with Client(URLS, transport=httpx2.MockTransport(cluster)) as client:
        producer = Producer(client, linger=60)
        for text in IN_ORDER:
            producer.append(text)
    assert cluster.messages == IN_ORDER
    with pytest.raises(ClosedError):
        producer.append("too late")


def test_closing_the_client_reports_unsent_messages(capsys):
    cluster = FakeCluster(always=dict.fromkeys(URLS, refuse))
    with Client(URLS, retry_for=0.01, transport=httpx2.MockTransport(cluster)) as client:
        Producer(client, linger=60).append("x")
    assert "not known to be stored: 1 (" in capsys.readouterr().err


@pytest.mark.parametrize("is_client_closed", [True, False])
def test_async_producers_flush_when_the_event_loop_ends(is_client_closed):
    cluster = FakeCluster()

    async def scenario():
        client = AsyncClient(URLS, transport=httpx2.MockTransport(cluster))
        producer = AsyncProducer(client, linger=60)
        for text in IN_ORDER:
            await producer.append(text)
        if is_client_closed:
            await client.close()

    asyncio.run(scenario())
    assert cluster.messages == IN_ORDER
