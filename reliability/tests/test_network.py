"""The fault-injecting proxy passes, blocks and corrupts traffic as configured."""

from __future__ import annotations

import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial

import pytest

from tests.support.network import Network, Proxy
from tests.support.waiting import wait_until

SILENT_S = 0.2
"""The time after which data counts as blocked. Loopback needs about a hundredth of it."""


@pytest.fixture
def network() -> Iterator[Network]:
    with Network() as network:
        yield network
    assert open_ends(network) == 0


@pytest.fixture
def echo() -> Iterator[int]:
    """The port of a server that echoes its input until the client stops sending."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve(connection: socket.socket) -> None:
            with connection, suppress(OSError):
                while data := connection.recv(4096):
                    connection.sendall(data)

        def accept() -> None:
            with suppress(OSError):
                while True:
                    threading.Thread(target=serve, args=(server.accept()[0],), daemon=True).start()

        thread = threading.Thread(target=accept)
        thread.start()
        yield server.getsockname()[1]
        server.shutdown(socket.SHUT_RDWR)
        thread.join()


def open_ends(network: Network) -> int:
    """Return the number of the proxies' transports that are still open."""
    ends = [
        transport
        for proxy in network.proxies
        for passage in proxy.history
        for transport in (passage.onward.source, passage.back.source)
    ]
    return sum(transport is not None and not transport.is_closing() for transport in ends)


def connect(proxy: Proxy) -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", int(proxy.url.rpartition(":")[2])))
    connection.settimeout(30)
    return connection


def round_trip(connection: socket.socket, data: bytes) -> bytes:
    connection.sendall(data)
    return receive(connection, len(data))


def receive(connection: socket.socket, size: int) -> bytes:
    received = b""
    while len(received) < size and (data := connection.recv(size - len(received))):
        received += data
    return received


def is_silent(connection: socket.socket) -> bool:
    connection.settimeout(SILENT_S)
    try:
        return connection.recv(1) is None
    except TimeoutError:
        return True
    finally:
        connection.settimeout(30)


def test_healthy_proxy_passes_data_of_any_size_and_forwards_a_close(
    network: Network, echo: int
) -> None:
    with closing(connect(network.proxy(echo))) as connection:
        data = bytes(range(256)) * 8192
        writer = threading.Thread(target=connection.sendall, args=(data,))
        writer.start()
        assert receive(connection, len(data)) == data
        writer.join()
        connection.shutdown(socket.SHUT_WR)
        assert connection.recv(1) == b""


@pytest.mark.parametrize("way", ["onward", "back", "both"])
def test_partition_delivers_held_data_when_it_heals(network: Network, echo: int, way: str) -> None:
    proxy = network.proxy(echo)
    with closing(connect(proxy)) as connection:
        assert round_trip(connection, b"before") == b"before"
        proxy.hold(onward=way != "back", back=way != "onward")
        connection.sendall(b"meanwhile")
        with closing(connect(proxy)) as other:
            other.sendall(b"new")
            assert is_silent(connection)
            assert is_silent(other)
            proxy.pass_all()
            assert receive(connection, 9) == b"meanwhile"
            assert receive(other, 3) == b"new"


@pytest.mark.parametrize("way", ["onward", "back", "both"])
def test_black_hole_drops_data_permanently_without_a_reset(
    network: Network, echo: int, way: str
) -> None:
    proxy = network.proxy(echo)
    with closing(connect(proxy)) as old:
        assert round_trip(old, b"before") == b"before"
        proxy.lose(onward=way != "back", back=way != "onward")
        old.sendall(b"lost")
        with closing(connect(proxy)) as new:
            new.sendall(b"lost")
            assert is_silent(new)
            proxy.pass_all()
            for dead in (old, new):
                dead.sendall(b"also lost: a byte is missing before it")
                assert is_silent(dead)
        with closing(connect(proxy)) as healed:
            assert round_trip(healed, b"passes") == b"passes"


def test_black_hole_for_existing_connections_lets_new_ones_pass(
    network: Network, echo: int
) -> None:
    proxy = network.proxy(echo)
    with closing(connect(proxy)) as old:
        assert round_trip(old, b"before") == b"before"
        proxy.lose(new=False)
        with closing(connect(proxy)) as new:
            assert round_trip(new, b"passes") == b"passes"
        old.sendall(b"lost")
        assert is_silent(old)


@pytest.mark.parametrize("fault", [Proxy.cut, Proxy.refuse], ids=["cut", "refuse"])
def test_reset_reaches_the_peer_as_a_connection_reset(
    network: Network, echo: int, fault: Callable[[Proxy], None]
) -> None:
    proxy = network.proxy(echo)
    with closing(connect(proxy)) as connection:
        assert round_trip(connection, b"before") == b"before"
        fault(proxy)
        with pytest.raises(ConnectionResetError):
            connection.recv(1)
    proxy.pass_all()
    with closing(connect(proxy)) as connection:
        assert round_trip(connection, b"after") == b"after"


def test_corruption_flips_one_bit_at_the_requested_position(network: Network, echo: int) -> None:
    proxy = network.proxy(echo)

    def corrupt(proxy: Proxy) -> None:
        proxy.back.corrupt_after, proxy.back.bit = 3, 5

    proxy.change(corrupt)
    with closing(connect(proxy)) as connection:
        assert round_trip(connection, b"abcdef") == b"abcDef"
        assert round_trip(connection, b"abcdef") == b"abcdef"
    assert (proxy.onward.corrupted, proxy.back.corrupted) == (0, 1)


def test_close_can_be_hidden_from_the_peer(network: Network, echo: int) -> None:
    proxy = network.proxy(echo)

    def keep(proxy: Proxy) -> None:
        proxy.onward.hides_closes = proxy.back.hides_closes = True

    with closing(connect(proxy)) as connection:
        assert round_trip(connection, b"before") == b"before"
        proxy.change(keep)
        connection.shutdown(socket.SHUT_WR)
        assert is_silent(connection)
        proxy.pass_all()
        assert connection.recv(1) == b""


def test_proxy_applies_a_delay_and_a_bandwidth_limit(network: Network, echo: int) -> None:
    proxy = network.proxy(echo)

    def delay(proxy: Proxy) -> None:
        proxy.onward.delay_s = proxy.back.delay_s = 0.1

    def slow(proxy: Proxy) -> None:
        proxy.onward.bytes_per_s = 20_000

    with closing(connect(proxy)) as connection:
        proxy.change(delay)
        started_at = time.monotonic()
        assert round_trip(connection, b"there and back") == b"there and back"
        assert time.monotonic() - started_at >= 0.2
        proxy.pass_all()
        proxy.change(slow)
        started_at = time.monotonic()
        assert round_trip(connection, b"x" * 5_000) == b"x" * 5_000
        assert time.monotonic() - started_at >= 0.15


def test_proxy_buffers_a_bounded_amount_for_a_peer_that_does_not_read(
    network: Network, echo: int
) -> None:
    proxy = network.proxy(echo)
    proxy.hold()
    with closing(connect(proxy)) as connection:
        connection.settimeout(SILENT_S)
        with pytest.raises(TimeoutError):
            connection.sendall(bytes(64 << 20))
        wait_until(lambda: proxy.history[-1].onward.held_bytes > 1 << 20, "the proxy buffers data")
        assert proxy.history[-1].onward.held_bytes < 8 << 20


def test_half_open_connection_is_closed_with_the_network() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, Network() as network:
        proxy = network.proxy(server.getsockname()[1])
        with closing(connect(proxy)) as connection:
            connection.sendall(b"x")
            accepted, _ = server.accept()
            with closing(accepted):
                assert accepted.recv(1) == b"x"
                proxy.lose()
                connection.shutdown(socket.SHUT_WR)
                (passage,) = proxy.history
                wait_until(lambda: passage.onward.has_ended, "the client has finished sending")
                accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            wait_until(lambda: passage.back.has_ended, "the listener is gone")
    assert open_ends(network) == 0


def test_connection_is_released_once_both_ends_close(network: Network) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        proxy = network.proxy(server.getsockname()[1])
        with closing(connect(proxy)) as connection:
            connection.sendall(b"x")
            accepted, _ = server.accept()
            with closing(accepted):
                connection.shutdown(socket.SHUT_WR)
                accepted.shutdown(socket.SHUT_WR)
                wait_until(lambda: open_ends(network) == 0, "both ends are closed")


def test_closing_the_network_during_a_connect_leaves_nothing_open() -> None:
    for _ in range(50):
        with socket.create_server(("127.0.0.1", 0)) as server, Network() as network:
            proxy = network.proxy(server.getsockname()[1])
            with closing(connect(proxy)) as connection:
                connection.sendall(b"x")
                wait_until(partial(bool, proxy.history), "the proxy connects")
        assert open_ends(network) == 0
