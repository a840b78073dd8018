"""Every kind of search takes its turns under the name of its token."""

import asyncio

import httpx2
import pytest

from replog.credentials.tokens import TokensFile, add_token
from replog.http.app import App
from replog.http.auth import Access
from replog.http.limits import Limits
from replog.http.peers.peer_client import PeerClient
from replog.node.pending_requests import AppendCommand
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
