"""A producer retries through an outage, and gives up only if it can tell a waiting caller."""

import asyncio
import logging
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import httpx2
import pytest

from replog import (
    AsyncClient,
    AsyncProducer,
    Client,
    ClientError,
    InDoubtError,
    NotANodeError,
    NotSentError,
    Producer,
    UnreachableError,
)
from replog.client.retries import backoff
from tests.client.both_clients import with_known_cluster
from tests.client.fake_cluster import URLS, FakeCluster, lose_response, messages, refuse
from tests.support.waiting import wait_until

A = URLS[0]


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(backoff, "BACKOFF_S_MAX", 0.001)
    return FakeCluster(urls=(A,), always={A: refuse})


@pytest.fixture(params=["Producer", "AsyncProducer"])
def start(request, cluster):
    """Starts either producer, behind blocking functions. Each retry takes it a minute."""

    @contextmanager
    def start(retry_for, **options):
        retries, is_async = [], request.param == "AsyncProducer"
        client = (AsyncClient if is_async else Client)(
            A, retry_for=retry_for, on_retry=retries.append, transport=httpx2.MockTransport(cluster)
        )
        client.connections.clock = lambda: 60.0 * len(retries)
        producer = (AsyncProducer if is_async else Producer)(
            with_known_cluster(client), batch_entries=1, **options
        )
        with asyncio.Runner() as runner:
            run = runner.get_loop().run_until_complete if is_async else lambda result: result

            def run_until(condition):
                wait_until(lambda: runner.run(asyncio.sleep(0.005)) or condition(), "it retries")

            def wait_for_retries():
                count = len(retries) + 3
                run_until(lambda: len(retries) > count)

            try:
                yield SimpleNamespace(
                    append=lambda text: run(producer.append(text)),
                    flush=lambda *timeout: run(producer.flush(*timeout)),
                    close=lambda: run(producer.close()),
                    result=lambda ticket: run(ticket if is_async else ticket.result()),
                    run_until=run_until,
                    wait_for_retries=wait_for_retries,
                )
            finally:
                run(client.close())
                with suppress(ClientError):
                    run(producer.close())

    return start


@pytest.mark.parametrize("timeout", [None, 20])
def test_producer_outlives_an_outage_and_a_short_wait(start, cluster, timeout):
    cluster.fail(A, lose_response)
    with start(30, timeout=timeout) as producer:
        for text in messages(3):
            producer.append(text)
        producer.wait_for_retries()
        with pytest.raises(TimeoutError):
            producer.flush(0.01)
        producer.wait_for_retries()
        cluster.always.clear()
        assert producer.result(producer.append("m4")).id == 4
    assert cluster.messages == messages(4)
    assert all(float(sent.url.params["timeout"]) for sent in cluster.requests if sent.content)


def test_producer_outlives_a_proxy_that_has_no_route_to_a_stopped_node(start, cluster):
    no_route = {A: lambda *_: httpx2.Response(404)}
    with start(30) as producer:
        cluster.always = {}
        producer.result(producer.append("m1"))
        cluster.always = no_route
        producer.append("m2")
        producer.wait_for_retries()
        cluster.always = {}
        producer.run_until(lambda: cluster.messages == messages(2))
        cluster.always = no_route
        with pytest.raises(NotANodeError):
            producer.result(producer.append("m3"))


def test_batch_is_not_resent_if_its_key_expired_during_the_outage(start, cluster):
    cluster.fail(A, lose_response)
    with start(30) as producer:
        producer.append("m1")
        producer.wait_for_retries()
        cluster.messages += 100_000 * ["other"]
        cluster.id_of_key.clear()
        cluster.always.clear()
        with pytest.raises(InDoubtError, match="expired"):
            producer.close()
    assert cluster.messages.count("m1") == 1


@pytest.mark.parametrize("call", ["flush", "close", "result", "append"])
def test_waiting_caller_gets_the_error_and_nothing_is_sent_later(start, cluster, caplog, call):
    with start(0.01, buffer_bytes=200) as producer:
        first, second = map(producer.append, messages(2))
        producer.wait_for_retries()
        with pytest.raises(UnreachableError, match="create a new producer"):
            getattr(producer, call)(*{"result": [first], "append": ["m3"]}.get(call, []))
        cluster.always.clear()
        with pytest.raises(NotSentError):
            producer.result(second)
    assert cluster.messages == []
    wait_until(lambda: "dropped 2 " in caplog.text, "the loss is logged")


def test_loss_goes_to_stderr_if_logging_appends_to_the_same_producer(cluster, monkeypatch, capsys):
    with Client(A, retry_for=0, transport=httpx2.MockTransport(cluster)) as client:
        producer, handler = Producer(client), logging.Handler()
        handler.emit = lambda record: producer.append(record.getMessage())
        monkeypatch.setattr(logging.getLogger("replog.producer"), "handlers", [handler])
        producer.append("m1")
        with pytest.raises(UnreachableError):
            producer.close()
        wait_until(lambda: "dropped 1 " in capsys.readouterr().err, "the loss is reported")
