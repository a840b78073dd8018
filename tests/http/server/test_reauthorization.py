"""A change of the tokens applies to a request whose body has not arrived yet."""

import asyncio
from unittest.mock import Mock

import pytest

from replog.credentials.tokens import TokensFile, generate_token
from replog.http.access_log import AccessLog
from replog.http.app import App
from replog.http.auth import Access
from replog.http.limits import ClientTimeouts, Limits
from replog.http.peers.peer_client import PeerClient
from replog.http.server.connection import HttpProtocol, ServerState
from tests.http.fake_node import FakeNode
from tests.http.raw import request_bytes

BODY = b'{"message":"paid","topic":"order-17"}'


@pytest.mark.parametrize(
    ("roles", "outcome"), [("append:order-", b"200"), ("append:stock-", b"403"), ("read", None)]
)
async def test_append_has_the_roles_that_apply_when_its_body_arrives(tmp_path, roles, outcome):
    path, token = tmp_path / "tokens", generate_token()
    path.write_text(f"shop append {token}\n")
    access = Access(file := TokensFile(path))
    app = App(FakeNode(), Limits(), None, PeerClient(), access, certificate=None, self_check=None)
    state = ServerState(
        app, app.log_routes.serve_fast_path, Mock(), ClientTimeouts(), 1, access, AccessLog(access)
    )
    access.on_change = state.reauthorize
    outcomes = asyncio.Queue()
    transport = Mock(
        write=lambda response: outcomes.put_nowait(response.split()[1]),
        abort=Mock(side_effect=lambda: outcomes.put_nowait(None)),
        is_closing=lambda: transport.abort.called,
    )
    connection = HttpProtocol(state)
    connection.connection_made(transport)
    request = request_bytes("POST", "/logs", BODY, {"Authorization": f"Bearer {token}"})
    connection.data_received(request)
    assert await outcomes.get() == b"200"

    connection.data_received(request.removesuffix(BODY))
    path.write_text(f"shop {roles} {token}\n")
    assert file.reload()
    access.apply_tokens()
    connection.data_received(BODY)

    assert await outcomes.get() == outcome
