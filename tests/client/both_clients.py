"""One interface for both clients, so that each test runs against both."""

import asyncio
from contextlib import closing
from itertools import islice

from replog.client import AsyncClient


def with_known_cluster(client):
    """Preset what a client learns on its first append: the last id and the master."""
    client.calls.nodes.last_appended_id, client.calls.nodes.has_discovered = 0, True
    return client


def follow(client, count, *start, **arguments):
    """Return the next `count` entries."""
    with closing(client.follow(*start, **arguments)) as following:
        return list(islice(following, count))


def _wait(method):
    def call(wrapper, /, *args, **kwargs):
        return wrapper.runner.run(method(wrapper.client, *args, **kwargs))

    return call


def _step(method):
    def call(wrapper, /, *args, **kwargs):
        return _advance(wrapper.runner, method(wrapper.client, *args, **kwargs))

    return call


def _advance(runner, iteration):
    async def advance():
        return await anext(iteration, None)

    try:  # `runner.run` would install a signal handler for each item, which is slow.
        while (one := runner.get_loop().run_until_complete(advance())) is not None:
            yield one
    finally:
        runner.run(iteration.aclose())


class SyncWrapper:
    """An `AsyncClient` that is called as a `Client`, each call on its own event loop."""

    def __init__(self, urls, **arguments):
        self.runner = asyncio.Runner()
        self.client = AsyncClient(urls, **arguments)

    def __enter__(self):
        return self

    def __exit__(self, kind, error, trace):
        self.runner.run(self.client.close())
        self.runner.close()

    append = _wait(AsyncClient.append)
    append_many = _wait(AsyncClient.append_many)
    acks = _wait(AsyncClient.acks)
    wait_for = _wait(AsyncClient.wait_for)
    get = _wait(AsyncClient.get)
    count = _wait(AsyncClient.count)
    status = _wait(AsyncClient.status)
    set_consumer = _wait(AsyncClient.set_consumer)
    delete_consumer = _wait(AsyncClient.delete_consumer)
    retry_failed = _wait(AsyncClient.retry_failed)
    dismiss_failed = _wait(AsyncClient.dismiss_failed)
    read = _step(AsyncClient.read)
    follow = _step(AsyncClient.follow)
    topics = _step(AsyncClient.topics)
