"""A change of the tokens applies to open connections and running requests."""

import asyncio
from unittest.mock import Mock

import pytest

from replog.credentials.tokens import TokensFile, generate_token
from replog.http.access_log import AccessLog
from replog.http.app import App
from replog.http.auth import Access
from replog.http.limits import ClientTimeouts, Limits
from replog.http.peers.peer_client import PeerClient
from replog.http.request_parser import parse_head
from replog.http.server.connection import HttpProtocol, ServerState
from tests.http.fake_node import FakeNode
from tests.http.raw import request_bytes

BODY = b'{"message":"paid","topic":"order-17"}'


class OpenConnection:
    """A connection to a fake node that has one token.

    Attributes:
        outcomes: The status of each response, and None when the connection is aborted.
    """

    def __init__(self, directory, roles):
        self._path = directory / "tokens"
        self._token = generate_token()
        self._path.write_text(f"shop {roles} {self._token}\n")
        self._file = TokensFile(self._path)
        access = Access(self._file)
        app = App(
            FakeNode(), Limits(), None, PeerClient(), access, certificate=None, self_check=None
        )
        self.state = ServerState(
            app,
            app.log_routes.serve_fast_path,
            Mock(),
            ClientTimeouts(),
            1,
            access,
            AccessLog(access),
        )
        access.on_change = self.state.reauthorize
        self.outcomes = asyncio.Queue()
        self.transport = Mock(
            write=lambda response: self.outcomes.put_nowait(response.split()[1]),
            abort=Mock(side_effect=lambda: self.outcomes.put_nowait(None)),
            is_closing=lambda: self.transport.abort.called,
        )
        protocol = HttpProtocol(self.state)
        protocol.connection_made(self.transport)
        self.send = protocol.data_received

    def request(self, method, target, body=None):
        return request_bytes(method, target, body, {"Authorization": f"Bearer {self._token}"})

    def change_roles(self, roles):
        self._path.write_text(f"shop {roles} {self._token}\n")
        assert self._file.reload()
        self.state.access.apply_tokens()


@pytest.mark.parametrize(
    ("roles", "outcome"), [("append:order-", b"200"), ("append:stock-", b"403"), ("read", None)]
)
async def test_append_has_the_roles_that_apply_when_its_body_arrives(tmp_path, roles, outcome):
    connection = OpenConnection(tmp_path, "append")
    request = connection.request("POST", "/logs", BODY)
    connection.send(request)
    assert await connection.outcomes.get() == b"200"

    connection.send(request.removesuffix(BODY))
    connection.change_roles(roles)
    connection.send(BODY)

    assert await connection.outcomes.get() == outcome


async def test_repeated_request_is_authorized_again(tmp_path):
    connection = OpenConnection(tmp_path, "append")
    for roles, outcome in (("append:order-", b"200"), ("append:stock-", b"403")):
        connection.change_roles(roles)
        connection.send(connection.request("POST", "/logs", BODY))
        assert await connection.outcomes.get() == outcome


async def test_waiting_read_is_aborted_when_its_token_loses_the_topic(tmp_path):
    connection = OpenConnection(tmp_path, "read")
    connection.send(connection.request("GET", "/logs?topic=order-17&from=1&wait=30"))
    await asyncio.sleep(0)
    connection.change_roles("read:order-")
    assert not connection.transport.abort.called
    connection.change_roles("read:stock-")
    assert connection.transport.abort.called


@pytest.mark.parametrize(
    ("before", "after", "is_aborted"),
    [
        ("read", "read:a/", True),
        ("read:a/,read:b/", "read:a/", True),
        ("read:a/", "read:a/,read:b/", True),
        ("read:a/,read:b/", "read:b/,read:a/,append", False),
        ("read", "admin,read:a/", False),
    ],
)
async def test_read_without_a_topic_is_aborted_when_the_prefixes_of_its_token_change(
    tmp_path, before, after, is_aborted
):
    connection = OpenConnection(tmp_path, before)
    connection.send(connection.request("GET", "/logs?from=1&wait=30"))
    await asyncio.sleep(0)
    connection.change_roles(after)
    assert connection.transport.abort.called is is_aborted


async def test_replication_link_is_aborted_when_its_token_loses_the_node_role(tmp_path):
    connection = OpenConnection(tmp_path, "node")
    link = Mock()
    connection.state.register_link(link, parse_head(connection.request("GET", "/replication")))
    connection.change_roles("admin")
    assert link.abort.called
