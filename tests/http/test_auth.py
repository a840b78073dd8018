"""What a token may do and see, at a master and through a secondary that forwards to it."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import httpx2
import pytest

from replog.core.effects import RefusalReason, Refused
from replog.credentials.shared_tokens import SharedTokens
from replog.credentials.tokens import Right, TokensFile
from replog.http.app import create_app
from replog.http.auth import Access, key_scope_headers
from replog.http.peers.peer_client import PeerClient
from replog.http.problems import HttpError
from replog.http.refused_appends import AppendSource, RefusedAppends
from replog.http.request_parser import HEAD_BYTES_MAX, parse_head
from replog.http.responses import CompleteResponse
from replog.http.routes.administration.checks import checks_routes
from replog.http.routes.read.request import selection_for
from replog.node.monitoring.status import Role
from replog.node.startup.setting_checks import SetupWarning, WarningKind
from replog.query.topic_filter import TopicFilter
from tests.http.fake_node import URLS, FakeNode
from tests.http.raw import request_bytes

ACME = "acme%41"
"""A name and a prefix that change if they are forwarded without being encoded."""

ROLES = {
    ACME: f"read:acme/,read:news/,append:acme/,append:{ACME},consume",
    "beta": "read:beta/,consume",
    "writer": "append",
    "limited-reader": "append,read:acme/",
    "admin": "admin",
    "nodes": "node",
}


def login(name):
    return {"authorization": f"Bearer the-token-of-{name}"}


def head_of(name, target="/", method="GET", headers=None):
    request = request_bytes(method, target, None, login(name) | (headers or {}))
    return parse_head(request)


def write_tokens(directory, *more_lines):
    lines = [f"{name} {roles} the-token-of-{name}" for name, roles in ROLES.items()]
    (directory / "tokens").write_text("\n".join([*lines, *more_lines]))
    return TokensFile(directory / "tokens")


class SecuredNode:
    """The routes of a fake node with tokens. It is a secondary if it has a `master`."""

    def __init__(self, access, master=None):
        self.access = access
        self.master = master or self
        self.node = FakeNode(Role.SECONDARY if master else Role.MASTER)
        self.node.has_failover = master is not None
        self.node.master_url = URLS[1] if master else None
        peer_client = AsyncMock(PeerClient, side_effect=self._forward)
        self._app = create_app(self.node, access=access, peer_client=peer_client)

    async def ask(self, name, method, target, body=None, headers=None):
        self.access.check(head_of(name, target, method))
        headers = login(name) | (headers or {})
        return await self._send(method, target, json=body, headers=headers)

    async def _send(self, method, target, **options):
        async with httpx2.AsyncClient(transport=httpx2.ASGITransport(self._app)) as client:
            return await client.request(method, URLS[0] + target, **options)

    async def _forward(self, url, method, target, *, headers, body, on_send):
        headers = [*login("nodes").items(), *headers]
        response = await self.master._send(method, target, content=body, headers=headers)
        return CompleteResponse(response.status_code, response.headers.raw, response.content)


@pytest.fixture
def secured(tmp_path):
    return SecuredNode(Access(write_tokens(tmp_path)))


@pytest.fixture(params=["master", "secondary"])
def any_node(request, secured):
    return secured if request.param == "master" else SecuredNode(secured.access, secured)


def test_limited_token_reads_only_its_topics_and_empty_pages(secured):
    expected = {
        "/logs?topic=acme/*&where=a=1&where=b=2": True,
        "/logs/stream?topic=acme/a": True,
        "/logs?limit=0&since=2026-01-01": True,
        "/logs": True,  # These routes apply the token's prefixes.
        "/logs?limit=1": True,
        "/logs/stream": True,
        "/logs/1": True,
        "/topics": True,
        "/logs?with=leaf": False,
        "/logs?with=leaf&topic=acme/a": True,
        "/logs?topic=acme*": False,
        "/logs?topic=beta/acme/a": False,
        "/logs?topic=beta/a&topic=acme/a": False,
        "/logs?topic=acme/a&topic=beta/a": False,
        "/logs?topic=acme/a&%74opic=beta/a": False,
        "/logs?topic=acme/a&topic=news/*": True,
        "/logs/stream?topic=acme/a&topic=news/*": True,
        "/logs/stream?topic=acme/a&topic=beta/a&topic=news/*": False,
        "/logs?topic=acme/a&topic=*": False,
        "/logs?topic=acme/a&topic=": False,
        "/logs?topic=": False,
        "/logs?topic=*": False,
        "/logs?topic=beta/a&limit=x": False,
        "/logs?topic=acme/a&limit=x": True,  # The route refuses these three with 400.
        "/logs?topic=acme/%ff": True,
        "/logs?topic=acme/*x": True,
        "/logs?topic=acme/a&limit=1&limit=2": False,
        "/logs?limit=0&topic=beta/a": False,
        "/segments?topic=acme/a": False,
    }
    assert {target: secured.access.allows(head_of(ACME, target)) for target in expected} == expected


def test_append_role_permits_no_read_and_no_administration(secured):
    assert not secured.access.allows(head_of("writer", "/logs?limit=0"))
    assert not secured.access.allows(head_of("writer", "/trim", "POST"))


def test_only_a_revocation_continues_after_its_token_is_revoked(tmp_path):
    access = SecuredNode(Access(write_tokens(tmp_path), SharedTokens(tmp_path))).access
    assert access.may_continue(head_of("revoked", "/tokens/revoke", "POST"))
    assert not access.may_continue(head_of("revoked", "/tokens", "POST"))


def test_starting_node_tells_clients_to_retry_and_shows_them_no_other_topics(tmp_path):
    access = SecuredNode(Access(write_tokens(tmp_path), SharedTokens(tmp_path))).access
    head = head_of(ACME, "/logs?topic=acme/a")
    with pytest.raises(HttpError) as refusal:
        access.check(head)
    assert refusal.value.problem.status == 503
    assert not access.holder(head.fields).sees_other_topics


@pytest.mark.parametrize(("name", "status"), [("unknown", 401), ("writer", 403)])
async def test_open_token_file_lets_nobody_else_manage_tokens(tmp_path, name, status):
    access = Access(write_tokens(tmp_path, "open"), SharedTokens(tmp_path))
    access.is_catching_up = False
    secured = SecuredNode(access)
    assert (await secured.ask(name, "GET", "/tokens")).status_code == status
    for path in ("/tokens", "/tokens/revoke", "/tokens/exchange"):
        assert (await secured.ask(name, "POST", path, {})).status_code == status
    assert not access.has_token_with(head_of(name).fields, Right.ADMIN)


def test_client_cannot_pose_as_a_forwarding_node(secured):
    claims = {"replog-passed-on": "1", "replog-by": "beta", "replog-caller": "unlimited:beta"}
    access = secured.access
    fields = head_of(ACME, headers=claims).fields
    assert access.author(fields) == access.holder(fields)
    assert access.caller(fields) == access.caller(head_of(ACME).fields)
    assert access.sender(fields).name == ACME


async def test_limited_token_appends_nothing_that_involves_another_topic(any_node):
    own = {"message": "x", "topic": "acme/a"}
    for target, body in (
        ("/logs", {"message": "x"}),
        ("/logs", [own, {"message": "x", "topic": "news/a"}]),
        ("/logs", [own, {"message": "x"}]),
        ("/logs?expect=acme/a:0&expect=beta/a:0", own),
        (f"/logs?key=ingest-{'0' * 32}", own),
        ("/ingest/beta/a", own),
        ("/ingest/beta/a", []),
    ):
        response = await any_node.ask(ACME, "POST", target, body)
        assert response.status_code == 403, (target, response.text)
    assert any_node.master.node.lines == []


async def test_master_gets_the_name_and_the_key_scope_of_the_clients_token(any_node):
    master = any_node.master.node
    master.append = AsyncMock(wraps=master.append)
    master.has_key = AsyncMock(return_value=True)
    await any_node.ask(ACME, "POST", "/logs?topic=acme/a&key=k", {"message": "x"})
    await any_node.ask(ACME, "GET", "/logs/1/acks?key=k")
    command = master.append.call_args.args[0]
    assert (command.author, command.key_scope) == (ACME, ("acme/", ACME))
    master.has_key.assert_called_once_with(1, "k", command.key_scope)


def test_key_scope_that_does_not_fit_into_a_request_is_left_out():
    assert key_scope_headers(("a" * HEAD_BYTES_MAX,), "/logs") == []


async def test_limited_token_sees_no_hash_of_the_log(secured):
    await secured.ask(ACME, "POST", "/logs?topic=acme/a", {"message": "x"})
    log_hash = secured.node.head.hash.hex()
    health = replace(secured.node.health(), head=log_hash)
    secured.node.health = lambda: health
    for target in ("/logs?limit=0", "/logs/1/acks", "/health", "/cluster?self=1"):
        for name in (ACME, "admin"):
            response = await secured.ask(name, "GET", target)
            assert response.status_code == 200
            assert (log_hash in f"{response.headers}{response.text}") is (name == "admin"), target


async def test_limited_token_cannot_monitor_other_customers(secured):
    health = replace(secured.node.health(), settings={"keep_for": "beta"}, trim_paused="beta")
    secured.node.health = lambda: health
    assert "beta" in (await secured.ask("admin", "GET", "/health")).text
    assert "beta" not in (await secured.ask(ACME, "GET", "/health")).text
    assert (await secured.ask(ACME, "GET", "/metrics")).status_code == 403


async def test_full_disk_names_the_awaited_backup_unless_the_token_is_limited(secured, any_node):
    health = replace(secured.node.health(), trim_paused="backup:nas", trim_paused_code="consumer")
    secured.node.health = lambda: health
    secured.node.refusal = Refused(RefusalReason.DISK_FULL, "the disk is full")
    for name in (ACME, "limited-reader", "admin"):
        response = await any_node.ask(name, "POST", "/logs?topic=acme/a", {"message": "x"})
        assert response.status_code == 507
        assert ("backup:nas" in response.text) is (name == "admin")


async def test_reasons_for_not_being_ready_need_a_token(secured):
    secured.node.reasons = ("a private reason",)
    assert "private" in (await secured.ask("admin", "GET", "/readyz")).text
    assert "private" not in (await secured.ask("unknown", "GET", "/readyz")).text


def test_search_hides_other_topics_from_a_limited_token(secured):
    holder = secured.access.holder(head_of(ACME).fields)
    assert selection_for(holder, TopicFilter.parse("acme/*"), Mock(), Mock()).hides_other_topics


def test_token_that_is_revoked_after_its_authorization_selects_nothing(secured):
    holder = secured.access.holder(head_of("revoked").fields)
    with pytest.raises(HttpError):
        selection_for(holder, None, Mock(), None)


async def test_limited_token_can_neither_change_nor_find_the_consumer_of_another(any_node):
    path = "/consumers/mailer"
    assert (await any_node.ask(ACME, "PUT", path, {"handled_id": 0})).json()["owner"] == ACME
    before = any_node.master.node.consumers
    claim = {"replog-caller": "unlimited:admin"}
    for method, body, status in (
        ("POST", {"holder": "thief"}, 403),
        ("PUT", {"handled_id": 0}, 403),
        ("GET", None, 404),
        ("HEAD", None, 404),
        ("DELETE", None, 404),
    ):
        assert (await any_node.ask("beta", method, path, body, claim)).status_code == status, method
    assert any_node.master.node.consumers == before


async def test_consumer_keeps_its_owner_while_an_administrator_runs_it(secured):
    path = "/consumers/mailer"
    await secured.ask(ACME, "PUT", path, {"handled_id": 0})
    lease = (await secured.ask("admin", "POST", path, {"holder": "laptop"})).json()["lease"]
    response = await secured.ask("admin", "PUT", path, {"handled_id": 0, "lease": lease})
    assert response.json()["owner"] == ACME


async def test_self_check_shows_each_token_only_its_share(secured):
    warning = SetupWarning(WarningKind.LIMIT, "text", "advice", admin_detail="private")
    check = Mock(warnings=AsyncMock(return_value=[warning]))
    check.setup.return_value.peer_url = URLS[0]
    checks, _ = checks_routes(check, RefusedAppends(), secured.access)

    async def ask(name):
        return (await checks.handler(Mock(scope={"headers": head_of(name).headers}))).body

    assert b"private" in await ask("admin")
    assert b"private" not in await ask("writer")
    with pytest.raises(HttpError):
        await ask(ACME)


@pytest.mark.parametrize("has_token_file", [True, False])
async def test_anonymous_caller_sees_refused_topics_only_without_tokens(tmp_path, has_token_file):
    check, refused = Mock(warnings=AsyncMock(return_value=[])), RefusedAppends()
    check.setup.return_value.peer_url = URLS[0]
    refused.record(AppendSource("private", None), CompleteResponse(400, [], b""))
    access = Access(write_tokens(tmp_path, "open") if has_token_file else None)
    checks, _ = checks_routes(check, refused, access)
    body = (await checks.handler(Mock(scope={"headers": []}))).body
    assert (b"refused 1 append" in body, b"private" in body) == (True, not has_token_file)


async def test_open_token_file_does_not_show_the_setup_for_nodes_to_a_client(tmp_path):
    check = Mock(setup=Mock(return_value={}))
    _, setup = checks_routes(check, RefusedAppends(), Access(write_tokens(tmp_path, "open")))
    await setup.handler(Mock(scope={"headers": head_of("admin").headers}))
    check.setup.assert_called_once_with(for_node=False)


async def test_limited_token_cannot_ask_about_the_key_of_a_delivery(secured):
    response = await secured.ask(ACME, "GET", f"/logs/1/acks?key=ingest-{'0' * 32}")
    assert response.status_code == 403
