"""Revocations and expiries on three nodes that exchange their tokens in memory."""

import asyncio
import threading
from collections import Counter
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from replog.core.membership import Member
from replog.credentials.shared_tokens import SharedTokens, new_record
from replog.credentials.tokens import TokensFile
from replog.http.auth import Access
from replog.http.peers import token_exchange
from replog.http.peers.peer_client import NoResponseError
from replog.http.peers.token_exchange import ExchangeRequest, TokenExchange
from replog.http.responses import json_response
from replog.node.monitoring.status import Role
from tests.support.waiting import DEADLINE_S

EXPIRY = datetime(2100, 1, 1, tzinfo=UTC)
VALID = new_record("secret", "job", "read", EXPIRY)
REVOKED = replace(VALID, revoked=True)


class Peer:
    """A node that has the token `VALID`. It reaches the nodes that are in `network`."""

    def __init__(self, directory, network):
        directory.mkdir()
        (directory / "tokens").write_text("nodes node the-token-of-the-nodes")
        self.shared = SharedTokens(directory)
        self.shared.merge([VALID])
        self.shared.save(self.shared.encode())
        self.access = Access(TokensFile(directory / "tokens"), self.shared)
        roster = [Member(name, name, name, has_vote=True) for name in "abc"]
        self.node = SimpleNamespace(
            node_id=directory.name,
            log_id="log",
            first_log_id="log",
            role=Role.SECONDARY,
            members="abc",
            roster=roster,
        )
        self.exchange = TokenExchange(self.node, self._send, self.access, self.shared)
        self.requests = Counter()
        self._network = network

    async def _send(self, url, method, path, *, headers, body):
        self.requests[url] += 1
        if url not in self._network:
            raise NoResponseError("it is down")
        request = msgspec.json.decode(body, type=ExchangeRequest)
        return json_response(await self._network[url].exchange.respond(request))

    @property
    def accepts_token(self):
        return bool(self.access.valid_tokens.identify("secret").rights)

    @asynccontextmanager
    async def running(self):
        task = asyncio.create_task(self.exchange.run())
        try:
            yield
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task


@pytest.fixture
def network(tmp_path, monkeypatch):
    for name in ("STARTUP_INTERVAL_S", "EXCHANGE_INTERVAL_S"):
        monkeypatch.setattr(token_exchange, name, 0.001)
    for name in ("STARTUP_WAIT_S", "EXCHANGE_TIMEOUT_S"):
        monkeypatch.setattr(token_exchange, name, DEADLINE_S)
    peers = {}
    for name in "abc":
        peers[name] = Peer(tmp_path / name, peers)
    return peers


async def until(condition):
    async with asyncio.timeout(DEADLINE_S):
        while not condition():  # noqa: ASYNC110 - no event signals this
            await asyncio.sleep(0.001)


async def test_confirmed_revocation_is_applied_and_on_disk_at_every_node(network, tmp_path):
    network["a"].exchange.merge([REVOKED])
    assert sorted((await network["a"].exchange.exchange_with_all()).confirmed) == [*"abc"]
    for name, peer in network.items():
        assert not peer.accepts_token
        assert [*SharedTokens(tmp_path / name).records.values()] == [REVOKED]


@pytest.mark.parametrize(
    ("role", "members", "log_id"),
    [(Role.MASTER, "b", "log"), (Role.MASTER, "abc", "restored"), (Role.SECONDARY, "b", None)],
    ids=["left-alone", "restored", "empty"],
)
async def test_revocation_reaches_a_node_during_a_recovery(network, role, members, log_id):
    vars(network["b"].node).update(role=role, members=members, log_id=log_id, first_log_id=log_id)
    network["a"].exchange.merge([REVOKED])
    await network["a"].exchange.exchange_with_all()
    assert not network["b"].accepts_token


async def test_node_applies_a_revocation_but_confirms_it_only_once_it_is_saved(
    network, monkeypatch
):
    exchange = network["a"].exchange
    with monkeypatch.context() as patch:
        patch.setattr("replog.credentials.shared_tokens.write_secret", Mock(side_effect=OSError))
        exchange.merge([REVOKED])
        for _ in range(2):
            assert (await exchange.exchange_with_all()).confirmed == []
        assert not network["b"].accepts_token
    await exchange.exchange_with_all()  # This waits for the last failing attempts.
    assert (await exchange.exchange_with_all()).unconfirmed == {}


async def test_revocation_during_the_save_of_a_cancelled_request_is_saved_after_it(
    network, tmp_path
):
    peer = network["a"]
    may_write = threading.Event()
    save = peer.shared.save
    peer.shared.save = Mock(side_effect=lambda data: may_write.wait(DEADLINE_S) and save(data))
    peer.shared.encode = Mock(wraps=peer.shared.encode)
    creation = ExchangeRequest("", [new_record("new", "new", "read")])
    cancelled = asyncio.create_task(peer.exchange.respond(creation))
    await until(lambda: peer.shared.save.called)
    cancelled.cancel()
    await asyncio.wait([cancelled])

    peer.exchange.merge([REVOKED])
    peer.shared.encode.reset_mock()
    await asyncio.sleep(0)
    has_second_writer = peer.shared.encode.called
    may_write.set()

    assert not has_second_writer
    assert (await peer.exchange.respond(ExchangeRequest(""))).is_saved
    assert REVOKED in SharedTokens(tmp_path / "a").records.values()


async def test_stranger_at_the_address_of_a_member_does_not_confirm_for_it(network):
    network["b"].node.node_id = "stranger"
    assert [*(await network["a"].exchange.exchange_with_all()).unconfirmed] == ["b"]


@pytest.mark.parametrize("known_members", [1, 3])
async def test_starting_node_admits_clients_only_after_a_majority_has_responded(
    network, known_members
):
    peer, informed, _ = network.values()
    informed.shared.merge([REVOKED])
    network.clear()
    peer.node.members = peer.node.members[:known_members]
    peer.node.roster = peer.node.roster[:known_members]
    rounds = Mock(wraps=peer.exchange.exchange_with_all)
    peer.exchange.exchange_with_all = rounds
    async with peer.running():
        await until(lambda: rounds.call_count > 1 or not peer.access.is_catching_up)
        assert peer.access.is_catching_up
        peer.node.members = informed.node.members
        peer.node.roster = informed.node.roster
        network["b"] = informed
        await until(lambda: not peer.access.is_catching_up)
        assert not peer.accepts_token


async def test_running_node_learns_a_revocation_that_it_missed(network):
    peer = network["a"]
    async with peer.running():
        await until(lambda: peer.requests["b"] > 2)
        network["b"].shared.merge([REVOKED])
        await until(lambda: not peer.accepts_token)


async def test_node_that_exchanges_nothing_refuses_a_token_from_its_expiry_on(network, monkeypatch):
    peer = network["a"]
    peer.node.log_id = None
    monkeypatch.setattr(token_exchange, "datetime", Mock(now=lambda _: EXPIRY))
    async with peer.running():
        await until(lambda: not peer.accepts_token)
