"""Every kind of search takes its turns under the name of its token, and delays no other read."""

import asyncio
from unittest.mock import AsyncMock

import httpx2
import pytest

from replog.credentials.tokens import TokensFile, add_token
from replog.http.app import App
from replog.http.auth import Access
from replog.http.limits import Limits
from replog.http.peers.peer_client import PeerClient
from replog.http.routes.read.route import CONCURRENT_INITIAL_DISK_READS_MAX
from replog.http.routes.read.subscribers import Subscribers
from replog.node.pending_requests import AppendCommand
from replog.node.reading.read_plan import MatchRange, ReadPlan, Selection
from replog.node.reading.search import Search
from replog.storage.search.search import SearchFilter
from tests.http.fake_node import FakeNode
from tests.support.waiting import within_deadline


@pytest.mark.parametrize("roles", ["read", "read:acme/"])
@pytest.mark.parametrize("target", ["/logs?from=1", "/logs?wait=9&from=1", "/logs/stream?from=1"])
async def test_search_asks_for_the_turn_of_its_token(tmp_path, roles, target):
    token = add_token(file := str(tmp_path / "tokens"), "acme", roles)
    node, names, access = FakeNode(), asyncio.Queue(), Access(TokensFile(file))
    node.topics.search_turn = lambda name: names.put_nowait(name) or asyncio.Lock()
    app = App(node, Limits(), None, PeerClient(), access, certificate=None, self_check=None)
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app), auth=("", token)) as http:
        await node.append(AppendCommand((b'"x"',), topics=("acme/a",)), None)
        request = asyncio.create_task(http.get(f"http://node{target}&topic=acme/*&contains=x"))
        assert await within_deadline(names.get()) == "acme"
        request.cancel()
        await asyncio.gather(request, return_exceptions=True)


async def test_step_of_a_stream_is_cancelled_when_its_last_subscriber_has_left(monkeypatch):
    steps = asyncio.Queue()

    async def read_step(*_):
        steps.put_nowait(asyncio.current_task())
        await asyncio.Event().wait()

    monkeypatch.setattr(ReadPlan, "read_step", read_step)
    subscribers = Subscribers(FakeNode(), followers_max=9)

    def subscribe():
        selection = Selection(search=SearchFilter(contains="x"))
        return asyncio.create_task(subscribers.read_chunk(1, selection, last=1))

    async def leave(subscriber):
        subscriber.cancel()
        await asyncio.wait([subscriber])

    first, second = subscribe(), subscribe()
    step = await within_deadline(steps.get())
    await leave(first)
    assert not step.cancelling()
    second.cancel()
    successor = subscribe()
    assert await within_deadline(steps.get()) is not step
    assert step.cancelled()
    await leave(successor)


async def test_searches_that_wait_for_their_turn_do_not_delay_other_reads(monkeypatch):
    waiting = asyncio.Queue()

    async def entries(*_):
        waiting.put_nowait(None)
        await asyncio.Event().wait()
        yield b""

    monkeypatch.setattr(Search, "entries", entries)
    monkeypatch.setattr(ReadPlan, "find_page", AsyncMock(return_value=MatchRange(1, 1)))
    node = FakeNode()
    app = App(node, Limits(), None, PeerClient(), Access(), certificate=None, self_check=None)
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app)) as http:
        await node.append(AppendCommand((b'"x"',), topics=("a",)), None)
        searches = []
        for _ in range(CONCURRENT_INITIAL_DISK_READS_MAX):
            searches.append(asyncio.create_task(http.get("http://localhost/logs?contains=x")))
            await within_deadline(waiting.get())
        response = await within_deadline(http.get("http://localhost/logs?topic=a"))
        assert [entry["id"] for entry in response.json()] == [1]
        for search in searches:
            search.cancel()
        await asyncio.wait(searches)
