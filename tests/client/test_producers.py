"""Both producers, tested against a fake cluster."""

import asyncio
import threading
import time
from contextlib import aclosing
from unittest.mock import Mock

import httpx2
import pytest

from replog.client import (
    AsyncClient,
    AsyncProducer,
    Client,
    ClosedError,
    KeyReusedError,
    NotSentError,
    Producer,
    producers,
)
from tests.client.fake_cluster import URLS, FakeCluster, lose_response, problem, respond_with
from tests.support.waiting import DEADLINE_S, wait_until

TEXTS = [f"m{number}" for number in range(1, 26)]


@pytest.fixture
def cluster():
    return FakeCluster()


def blocking(cluster, *, retry_for=30.0):
    return Client(URLS, retry_for=retry_for, transport=httpx2.MockTransport(cluster))


def on_asyncio(cluster):
    return AsyncClient(URLS, transport=httpx2.MockTransport(cluster))


class Gate:
    """Holds the requests of a cluster back until it is opened."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.is_open = threading.Event()

    def __call__(self, request):
        assert self.is_open.wait(DEADLINE_S)
        return self._cluster(request)


def test_producer_batches_appends_in_order(cluster):
    with blocking(cluster) as client:
        with Producer(client, batch_entries=10, linger=60) as producer:
            tickets = [producer.append(text) for text in TEXTS]
        assert [ticket.result(0).id for ticket in tickets] == list(range(1, 26))
        assert {ticket.result(0).key for ticket in tickets} == set(cluster.id_of_key)
    assert cluster.messages == TEXTS
    assert [request.method for request in cluster.requests] == ["GET", "POST", "POST", "POST"]


def test_partial_batch_is_sent_after_the_linger_time(cluster):
    with blocking(cluster) as client, Producer(client, linger=0.001) as producer:
        assert producer.append("m1").result(DEADLINE_S).id == 1
        assert producer.append("m2").result(DEADLINE_S).id == 2


def test_default_batch_fits_a_proxy_limit_of_one_mebibyte(cluster):
    with blocking(cluster) as client, Producer(client, linger=60) as producer:
        for _ in range(3000):
            producer.append('"' * 400)  # each becomes two bytes
    sizes = [len(request.content) for request in cluster.requests if request.method == "POST"]
    assert len(cluster.messages) == 3000
    assert 900_000 < max(sizes) < 1 << 20


def test_a_flush_waits_for_everything_before_it(cluster):
    with blocking(cluster) as client, Producer(client, batch_entries=10, linger=60) as producer:
        producer.flush()
        tickets = [producer.append(text) for text in TEXTS]
        producer.flush(DEADLINE_S)
        assert all(ticket.is_done for ticket in tickets)
        assert cluster.messages == TEXTS


def test_lost_responses_cause_no_duplicates(cluster):
    cluster.fail(URLS[0], lose_response, lose_response)
    with blocking(cluster) as client:
        with Producer(client, batch_entries=10, linger=60) as producer:
            tickets = [producer.append(text) for text in TEXTS]
        assert tickets[0].result(0).is_replayed
        assert not tickets[-1].result(0).is_replayed
    assert cluster.messages == TEXTS


def test_an_append_waits_while_the_buffer_is_full(cluster):
    gate = Gate(cluster)
    taken = []

    def append_all(producer):
        for text in TEXTS:
            producer.append(text)
            taken.append(text)

    with (
        Client(URLS, transport=httpx2.MockTransport(gate)) as client,
        Producer(client, batch_entries=1, linger=0, buffer_bytes=500) as producer,
    ):
        appending = threading.Thread(target=append_all, args=(producer,))
        appending.start()
        # Each append counts as 104 or 105 bytes.
        wait_until(lambda: len(taken) >= 5, "the buffer is full")
        appending.join(0.1)
        assert len(taken) == 5
        gate.is_open.set()
        appending.join(DEADLINE_S)
    assert cluster.messages == TEXTS


@pytest.mark.parametrize(("batch_bytes", "pauses"), [(20, True), (10_000, False)])
def test_blocked_append_pauses_only_if_the_sender_has_a_full_batch(
    cluster, monkeypatch, batch_bytes, pauses
):
    sleep = Mock()
    monkeypatch.setattr(producers, "time", Mock(wraps=time, sleep=sleep))
    gate = Gate(cluster)
    with (
        Client(URLS, transport=httpx2.MockTransport(gate)) as client,
        Producer(client, batch_bytes=batch_bytes, linger=0, buffer_bytes=500) as producer,
    ):
        for text in TEXTS[:5]:
            producer.append(text)
        # The buffer is full, and the wait ends as if a batch had just been stored.
        with monkeypatch.context() as patch:
            patch.setattr(producer, "_wait", lambda _: True)
            producer.append(TEXTS[5])
        gate.is_open.set()
    assert sleep.called == pauses
    assert cluster.messages == TEXTS[:6]


def test_no_batch_is_sent_after_one_fails(cluster):
    gate = Gate(cluster)
    cluster.fail(URLS[0], respond_with(problem("idempotency-key-reused", id=1)))
    with Client(URLS[0], transport=httpx2.MockTransport(gate)) as client:
        producer = Producer(client, batch_entries=10, linger=60)
        tickets = [producer.append(text) for text in TEXTS]
        gate.is_open.set()
        with pytest.raises(KeyReusedError):
            producer.flush(DEADLINE_S)
        with pytest.raises(KeyReusedError):
            tickets[9].result(DEADLINE_S)
        with pytest.raises(NotSentError):
            tickets[10].result(DEADLINE_S)
        with pytest.raises(KeyReusedError):
            producer.append("x")
        with pytest.raises(KeyReusedError):
            producer.close()
    assert cluster.messages == []


def test_closed_producer_refuses_appends(cluster):
    with blocking(cluster) as client:
        producer = Producer(client)
        producer.close()
        producer.close()
        with pytest.raises(ClosedError):
            producer.append("x")


def test_result_and_flush_raise_when_they_time_out(cluster):
    gate = Gate(cluster)
    with (
        Client(URLS, transport=httpx2.MockTransport(gate)) as client,
        Producer(client, linger=0) as producer,
    ):
        ticket = producer.append("x")
        with pytest.raises(TimeoutError):
            ticket.result(0.01)
        with pytest.raises(TimeoutError):
            producer.flush(0.01)
        gate.is_open.set()


# --- on asyncio ---------------------------------------------------------------------------------


def test_async_producer_batches_appends_in_order(cluster):
    async def scenario():
        async with on_asyncio(cluster) as client:
            async with AsyncProducer(client, batch_entries=10, linger=60) as producer:
                tickets = [await producer.append(text) for text in TEXTS]
            return [(await ticket).id for ticket in tickets]

    assert asyncio.run(scenario()) == list(range(1, 26))
    assert cluster.messages == TEXTS
    assert [request.method for request in cluster.requests] == ["GET", "POST", "POST", "POST"]


def test_async_producer_supports_flush_and_linger(cluster):
    async def scenario():
        async with on_asyncio(cluster) as client:
            async with AsyncProducer(client, linger=0.001) as producer:
                assert (await (await producer.append("m1"))).id == 1
            async with AsyncProducer(client, linger=60) as producer:
                ticket = await producer.append("m2")
                await producer.flush()
                assert ticket.is_done
            with pytest.raises(ClosedError):
                await producer.append("m3")

    asyncio.run(scenario())
    assert cluster.messages == ["m1", "m2"]


def test_async_flush_times_out_while_sending_continues(cluster):
    async def scenario():
        is_open = asyncio.Event()

        async def held_back(request):
            await is_open.wait()
            return cluster(request)

        async with on_asyncio(held_back) as client, AsyncProducer(client, linger=60) as producer:
            ticket = await producer.append("m1")
            with pytest.raises(TimeoutError, match="not stored yet"):
                await producer.flush(timeout=0.01)
            is_open.set()
            assert (await ticket).id == 1
            await producer.flush(timeout=0)

    asyncio.run(scenario())


def test_async_append_waits_while_the_buffer_is_full(cluster):
    async def scenario():
        async with (
            on_asyncio(cluster) as client,
            AsyncProducer(client, batch_entries=1, linger=0, buffer_bytes=500) as producer,
        ):
            tickets = [await producer.append(text) for text in TEXTS]
            assert tickets[15].is_done

    asyncio.run(scenario())
    assert cluster.messages == TEXTS


def test_async_producer_refuses_all_calls_after_a_batch_fails(cluster):
    cluster.fail(URLS[0], respond_with(problem("idempotency-key-reused", id=1)))

    async def scenario():
        async with AsyncClient(URLS[0], transport=httpx2.MockTransport(cluster)) as client:
            producer = AsyncProducer(client, batch_entries=30, linger=60)
            tickets = [await producer.append(text) for text in TEXTS]
            with pytest.raises(KeyReusedError):
                await producer.flush()
            with pytest.raises(KeyReusedError):
                await tickets[0]
            with pytest.raises(KeyReusedError):
                await producer.append("x")
            with pytest.raises(KeyReusedError):
                await producer.close()

    asyncio.run(scenario())


@pytest.mark.parametrize("closed", ["client", "producer"])
def test_aclose_sends_the_accepted_appends_and_refuses_later_ones(cluster, closed):
    async def scenario():
        async with on_asyncio(cluster) as client:
            producer = AsyncProducer(client, linger=60)
            async with aclosing(client if closed == "client" else producer) as appender:
                await producer.append("accepted")
            assert cluster.messages == ["accepted"]
            with pytest.raises(ClosedError):
                await appender.append("late")

    asyncio.run(scenario())


def test_a_cancelled_wait_for_a_ticket_cancels_nothing_else(cluster):
    async def scenario():
        async with on_asyncio(cluster) as client:
            async with AsyncProducer(client, linger=60) as producer:
                ticket = await producer.append("m1")
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.01):
                        await ticket
            assert (await ticket).id == 1

    asyncio.run(scenario())
