"""Binding ports and hosts, and upgrading connections for replication."""

import asyncio
import ctypes
import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from replog.core.errors import ConfigurationError
from replog.http.app import create_app
from replog.http.server.listener import listen, listening_port, serve
from replog.transport.dialer import dial
from tests.http.fake_node import FakeNode
from tests.http.raw import request_bytes
from tests.support.prerequisites import NAMESPACES
from tests.support.skips import require
from tests.support.waiting import wait_until, within_deadline


def test_port_0_binds_a_free_port_and_queues_early_clients():
    listeners = listen("127.0.0.1", 0)
    try:
        with socket.create_connection(("127.0.0.1", listening_port(listeners))):
            pass
    finally:
        for listener in listeners:
            listener.close()


def test_every_address_of_a_host_gets_the_same_port():
    listeners = listen("localhost", 0)
    try:
        assert {listener.getsockname()[1] for listener in listeners} == {listening_port(listeners)}
    finally:
        for listener in listeners:
            listener.close()


def test_ipv6_wildcard_also_accepts_ipv4():
    """The test runs in a network namespace that is private to one thread."""
    require(NAMESPACES)

    def listen_everywhere():
        assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        with ExitStack() as stack:
            listeners = [stack.enter_context(item) for item in listen("::", 0)]
            for address in ("127.0.0.1", "::1"):
                socket.create_connection((address, listening_port(listeners))).close()

    with ThreadPoolExecutor(1) as thread:
        thread.submit(listen_everywhere).result()


def test_port_in_use_gives_a_one_line_error_with_advice():
    [listener] = listen("127.0.0.1", 0)
    with listener, pytest.raises(ConfigurationError) as raised:
        listen("127.0.0.1", listening_port([listener]))
    text = str(raised.value)
    assert "taken by another process" in text
    assert "--port" in text
    assert "\n" not in text


@pytest.mark.parametrize("host", ["no.such.host.invalid", "192.0.2.1", "x" * 300, "a..b"])
def test_foreign_host_gives_a_one_line_error(host):
    with pytest.raises(ConfigurationError) as raised:
        listen(host, 0)
    assert host in str(raised.value)
    assert "\n" not in str(raised.value)


def test_accepted_connections_have_nodelay_and_keepalive():
    [listener] = listen("127.0.0.1", 0)
    listener.settimeout(10)
    with listener, socket.create_connection(("127.0.0.1", listening_port([listener]))):
        accepted, _ = listener.accept()
        with accepted:
            assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
            assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


def test_a_port_is_free_again_after_the_stop(master):
    master.request("GET", "/logs")
    master.stop()
    for listener in listen("127.0.0.1", master.port):
        listener.close()


CLONE_NEWNET = 0x40000000
LINK = {"Connection": "Upgrade", "Upgrade": "replog-link/1"}


def test_the_replication_path_hands_the_connection_to_the_node(secondary):
    async def echo():
        link = await dial(secondary.url)
        sending = asyncio.ensure_future(link.send(frame))
        assert await link.receive() == frame
        await sending
        assert secondary.node.links == 1
        await link.close("enough")

    frame = b"o" + bytes(1 << 21)
    asyncio.run(within_deadline(echo()))
    wait_until(lambda: secondary.node.links == 0, "the node notices that the connection closed")


def test_replication_connection_does_not_delay_server_shutdown(secondary):
    with secondary.connect() as link:
        link.send(request_bytes("GET", "/replication", None, LINK))
        wait_until(lambda: secondary.node.links == 1, "the replication connection is established")
        secondary.stop()
    assert secondary.failure is None


@pytest.mark.parametrize("protocol", ["replog-link/2", "h2c"])
def test_replication_request_of_another_version_gets_upgrade_advice(secondary, protocol):
    with secondary.connect() as connection:
        response = connection.request("GET", "/replication", None, {**LINK, "Upgrade": protocol})
        assert response.status == 426
        assert response.headers["upgrade"] == "replog-link/1"
        assert "stop all nodes, upgrade them, start them again" in response.problem()["detail"]
        assert connection.request("GET", "/logs").status == 200


def test_server_installs_no_signal_handlers():
    seen = []

    async def run():
        node = FakeNode()
        stop = asyncio.Event()

        def record_handlers(port):
            del port
            seen.extend(signal.getsignal(s) for s in (signal.SIGTERM, signal.SIGINT))
            stop.set()

        await serve(create_app(node), node, port=0, stop=stop, on_listening=record_handlers)
        seen.append(node.stopping.is_set())

    with asyncio.Runner() as runner:
        runner.run(run())
    assert seen == [signal.SIG_DFL, seen[1], True]
