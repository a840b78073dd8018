"""The client and the `logging` of the program that it serves."""

import asyncio
import logging

import httpx2
import pytest

from replog.client import AsyncClient, AsyncProducer, Client, Producer
from tests.client.fake_cluster import FakeCluster
from tests.client.fake_server import served


class ToTheLog(logging.Handler):
    """A logging handler that appends each record to the log."""

    def __init__(self, client):
        super().__init__()
        self._client = client

    def emit(self, record):
        self._client.append(record.getMessage())


@pytest.fixture
def root():
    return logging.getLogger()


def test_client_requests_are_not_logged(make_client, caplog):
    caplog.set_level(logging.DEBUG)
    with served(FakeCluster()) as url, make_client(url) as client:
        client.append("x")
        assert [entry.id for entry in client.read()] == [1]
        next(client.follow(1))
    names = {record.name for record in caplog.records}
    assert names <= {"asyncio"}  # asyncio logs each new event loop


def test_closing_an_idle_connection_is_not_logged(caplog):
    caplog.set_level(logging.DEBUG)
    with served(FakeCluster()) as url:
        asyncio.run(AsyncClient(url).append("x"))  # The end of the loop closes the connection.
    assert {record.name for record in caplog.records} <= {"asyncio"}


def test_other_requests_of_the_http_library_are_still_logged(caplog):
    caplog.set_level(logging.DEBUG)
    with served(FakeCluster()) as url, Client(url) as client, httpx2.Client() as own:
        client.append("x")
        own.get(f"{url}/health")
    assert [record.name for record in caplog.records if record.levelno == logging.INFO] == [
        "httpx2"
    ]
    assert any(record.name.startswith("httpcore2") for record in caplog.records)


@pytest.mark.parametrize("kind", ["Client", "Producer"])
def test_a_root_handler_may_append_to_the_log(kind, root, monkeypatch):
    cluster = FakeCluster()
    monkeypatch.setattr(root, "level", logging.DEBUG)
    with served(cluster) as url, Client(url) as client, Producer(client) as producer:
        handler = ToTheLog(client if kind == "Client" else producer)
        monkeypatch.setattr(root, "handlers", [handler])
        for number in range(10):
            root.info("order %d", number)
        producer.flush()
        monkeypatch.undo()
    assert cluster.messages == [f"order {number}" for number in range(10)]


def test_async_client_requests_are_not_logged_but_concurrent_requests_are(caplog):
    caplog.set_level(logging.INFO)

    async def scenario(url):
        async with (
            httpx2.AsyncClient() as own,
            AsyncClient(url) as client,
            AsyncProducer(client) as producer,
        ):
            await asyncio.gather(client.append("x"), own.get(f"{url}/health"))
            await producer.append("y")

    with served(FakeCluster()) as url:
        asyncio.run(scenario(url))
    assert [record.name for record in caplog.records] == ["httpx2"]
