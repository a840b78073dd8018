"""An application of the previous release's Python client. It prints that release's version.

`test_upgrade.py` runs it against an empty log, so it may use only what that release has.
"""

import asyncio
import os

import pytest

import replog

URLS = os.environ["REPLOG_URL"].split(",")
OPTIONS = {"token": os.environ["REPLOG_TOKEN"], "ca": os.environ["SSL_CERT_FILE"], "retry_for": 60}


def append(client: replog.Client) -> None:
    assert client.append("paid", topic="order-1", key="first", expect=0).id == 1
    assert client.append("paid", topic="order-1", key="first", expect=0).is_replayed
    with pytest.raises(replog.PreconditionFailedError):
        client.append("paid twice", topic="order-1", expect=0)
    with pytest.raises(replog.KeyReusedError):
        client.append("other", key="first")
    client.append_many(["packed", {"sent": True}], topics=["order-1", "order-2"])
    with replog.Producer(client) as producer:
        producer.append("batched")
    client.append("last", w="all")


def read(client: replog.Client) -> None:
    assert [entry.id for entry in client.read(1)] == [1, 2, 3, 4, 5]
    assert [entry.id for entry in client.read(1, topic="order-*", contains="pa")] == [1, 2]
    assert client.get(1, details=True).by == "tester"
    assert next(iter(client.follow(1, topic="order-2"))).id == 3
    with pytest.raises(replog.UnknownIdError):
        client.get(99)


def consume(client: replog.Client) -> None:
    handled = []
    client.consume("mailer", lambda entry: handled.append(entry.id), until_now=True)
    assert handled == [1, 2, 3, 4, 5]
    assert [consumer.handled_id for consumer in client.consumers()] == [5]


async def append_asynchronously() -> None:
    async with replog.AsyncClient(URLS, **OPTIONS) as client:
        assert (await client.append("async")).id == 6


def main() -> None:
    with replog.Client(URLS, **OPTIONS) as client:
        append(client)
        read(client)
        consume(client)
    asyncio.run(append_asynchronously())
    print(replog.__version__)  # noqa: T201


if __name__ == "__main__":
    main()
