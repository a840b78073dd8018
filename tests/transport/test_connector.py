"""Resolving and connecting while a name server, an address or a peer's TLS does not work."""

import asyncio
import socket
import ssl
from contextlib import suppress
from threading import Event

import pytest
import uvloop

from replog.transport import connector
from replog.transport.connector import Connector, HostResolver, PeerAddress
from tests.support.certificates import Authority
from tests.support.nodes import until
from tests.support.waiting import DEADLINE_S, within_deadline

FIRST, SECOND = "192.0.2.1", "192.0.2.2"
PEER = PeerAddress("a.example", 8000, uses_tls=False)


class NameServer:
    def __init__(self):
        self.addresses = [FIRST]
        self.error = None
        self.lookups = 0
        self.responds = Event()
        self.responds.set()

    def getaddrinfo(self, *arguments, **options):
        self.lookups += 1
        self.responds.wait(DEADLINE_S)
        if self.error is not None:
            raise socket.gaierror(self.error, "the lookup failed")
        return [(None, None, None, "", (address, 0)) for address in 2 * self.addresses]


@pytest.fixture
def names(monkeypatch):
    names = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", names.getaddrinfo)
    monkeypatch.setattr(connector, "REFRESH_TIMEOUT_S", DEADLINE_S)
    yield names
    names.responds.set()


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
async def test_ip_address_is_not_resolved(names, address):
    assert await HostResolver(address).resolve() == [address]
    assert names.lookups == 0


async def test_changed_address_is_used_at_once(names):
    resolver = HostResolver(PEER.host)
    assert await resolver.resolve() == [FIRST]
    names.addresses = [SECOND]
    assert await resolver.resolve() == [SECOND]


async def test_hanging_lookup_runs_once_and_its_late_result_is_used(names, monkeypatch):
    resolver = HostResolver(PEER.host)
    names.responds.clear()
    with monkeypatch.context() as patch:
        patch.setattr(connector, "LOOKUP_TIMEOUT_S", 0)
        for _ in range(3):
            with pytest.raises(socket.gaierror, match="no name server responded"):
                await resolver.resolve()
    names.responds.set()
    assert await resolver.resolve() == [FIRST]
    assert names.lookups == 1


async def test_known_address_outlasts_an_outage_but_not_the_removal_of_the_name(names):
    resolver = HostResolver(PEER.host)
    await resolver.resolve()
    names.error = socket.EAI_AGAIN
    assert await resolver.resolve() == [FIRST]
    for names.error in (socket.EAI_NONAME, socket.EAI_AGAIN):
        with pytest.raises(socket.gaierror) as raised:
            await resolver.resolve()
        assert raised.value.errno == names.error


class FakeTransport:
    def __init__(self):
        self.responds = asyncio.Event()
        self.error = None
        self.is_awaited = False
        self.is_aborted = False

    def abort(self):
        self.is_aborted = True


@pytest.fixture
def transports(names, monkeypatch):
    """The connections to the name's two addresses, which open once `responds` is set."""
    transports = {FIRST: FakeTransport(), SECOND: FakeTransport()}

    async def connect(peer, new_protocol, address, **_):
        transport = transports[address]
        transport.is_awaited = True
        await transport.responds.wait()
        if transport.error is not None:
            raise transport.error
        return transport, new_protocol()

    names.addresses = list(transports)
    monkeypatch.setattr(connector, "_connect_to_address", connect)
    monkeypatch.setattr(connector, "NEXT_ADDRESS_DELAY_S", 0)
    return list(transports.values())


async def connect(through=None):
    transport, _ = await within_deadline((through or Connector()).connect(PEER, asyncio.Protocol))
    return transport


async def test_known_address_is_used_while_a_lookup_hangs(names, transports, monkeypatch):
    shared = Connector()
    transports[0].responds.set()
    await connect(shared)
    monkeypatch.setattr(connector, "REFRESH_TIMEOUT_S", 0)
    names.responds.clear()
    assert await connect(shared) is transports[0]


async def test_silent_address_does_not_block_the_next_and_is_closed_if_it_opens(transports):
    first, second = transports
    second.responds.set()
    assert await connect() is second
    first.responds.set()
    await until(lambda: first.is_aborted, "the unused connection is closed")
    assert not second.is_aborted


async def test_slow_address_is_awaited_after_the_next_has_failed(transports):
    first, second = transports
    second.error = ConnectionRefusedError()
    second.responds.set()
    connecting = asyncio.create_task(connect())
    await until(lambda: second.error.__traceback__, "the second address has refused")
    first.responds.set()
    assert await connecting is first


async def test_error_of_the_last_address_is_raised_if_all_fail(transports):
    for transport, error in zip(transports, (TimeoutError, ConnectionRefusedError), strict=True):
        transport.error = error
        transport.responds.set()
    with pytest.raises(ConnectionRefusedError):
        await connect()


async def test_cancelled_caller_lets_the_attempt_finish_and_closes_it(names, transports):
    names.addresses = [FIRST]
    connecting = asyncio.create_task(Connector().connect(PEER, asyncio.Protocol))
    await until(lambda: transports[0].is_awaited, "the attempt has started")
    connecting.cancel()
    await asyncio.wait([connecting])
    transports[0].responds.set()
    await until(lambda: transports[0].is_aborted, "the unused connection is closed")


async def test_silent_tls_peer_times_out(monkeypatch):
    monkeypatch.setattr(connector, "CONNECT_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        peer = PeerAddress(*listener.getsockname(), uses_tls=True)
        attempt = asyncio.create_task(Connector().connect(peer, asyncio.Protocol))
        await asyncio.wait([attempt], timeout=DEADLINE_S)
        assert isinstance(attempt.exception(), TimeoutError)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_handshake_ends_quietly_when_its_caller_gives_up(new_loop, caplog):
    async def scenario(listener):
        loop, shared = asyncio.get_running_loop(), Connector()
        peer = PeerAddress(*listener.getsockname(), uses_tls=True)
        attempt = asyncio.create_task(
            shared.connect(peer, asyncio.Protocol, handshake_timeout_s=2 * DEADLINE_S)
        )
        connection, _ = await loop.sock_accept(listener)
        with connection:
            assert await loop.sock_recv(connection, 1) == b"\x16"
            attempt.cancel()
            while await loop.sock_recv(connection, 4096):
                pass
            await until(lambda: not shared._unused_attempts, "the attempt has ended")

    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        asyncio.Runner(loop_factory=new_loop) as runner,
    ):
        listener.settimeout(0)
        runner.run(within_deadline(scenario(listener)))
    assert caplog.records == []


async def test_tcp_timeout_does_not_cancel_a_tls_handshake(tmp_path, monkeypatch):
    authority = Authority(tmp_path)
    authority.certify("IP:127.0.0.1")
    monkeypatch.setenv("REPLOG_CA", str(authority.file))
    monkeypatch.setattr(connector, "CONNECT_TIMEOUT_S", DEADLINE_S)
    timeouts, create_timeout = [], asyncio.timeout

    def record_timeout(seconds):
        timeouts.append(create_timeout(seconds))
        return timeouts[-1]

    def expire_timeouts(*_):
        for timeout in timeouts:
            with suppress(RuntimeError):  # Its block has ended.
                timeout.reschedule(0)

    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
    context.sni_callback = expire_timeouts
    monkeypatch.setattr(asyncio, "timeout", record_timeout)
    accepted = asyncio.Queue()
    async with await asyncio.start_server(
        lambda _, writer: accepted.put_nowait(writer), "127.0.0.1", 0, ssl=context
    ) as server:
        peer = PeerAddress(*server.sockets[0].getsockname(), uses_tls=True)
        transport, _ = await Connector().connect(peer, asyncio.Protocol)
        writer = await accepted.get()
        transport.close()
        await writer.wait_closed()
    assert timeouts


@pytest.mark.parametrize("response", [b"HTTP/1.1 400 Bad\r\n", b"HTTP/1.1 301 Moved\r\n", b""])
async def test_former_tls_peer_is_refused_until_it_serves_plain_http(response, monkeypatch):
    monkeypatch.setattr(connector, "CONNECT_TIMEOUT_S", DEADLINE_S)

    accepted = []

    async def respond(reader, writer):
        accepted.append(writer)
        await reader.readline()
        writer.write(response)
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        guarded, peer = Connector([url]), PeerAddress.from_url(url)
        with pytest.raises(ConnectionError, match="listed with https"):
            await guarded.connect(peer, asyncio.Protocol)
        response = b"HTTP/1.1 200 OK\r\n"
        transport, _ = await guarded.connect(peer, asyncio.Protocol)
        transport.close()
        await until(lambda: len(accepted) == 3, "two checks and one connection have arrived")
        await accepted[-1].wait_closed()
