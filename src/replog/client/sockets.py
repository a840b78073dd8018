"""The sockets of both clients, which send the head and the body of a request in one write.

httpcore2 writes them separately, which costs both sides a second system call and TLS record. Every
failure is one of httpcore2's exceptions.
"""

from __future__ import annotations

import select
import socket
import ssl
import threading

import httpcore2

from replog.client.signals import reraise_if_from_signal_handler


def _socket_options() -> list[tuple[int, int, int]]:
    """Return socket options that detect a dead host within half a minute.

    A subscriber's connection may be idle for long, but must fail if the host has vanished.
    Keep-alive does not probe while sent data is unacknowledged, so TCP_USER_TIMEOUT (in
    milliseconds) covers that case on systems that have it.
    """
    options = [
        (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
        (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
    ]
    for name, value in (("TCP_KEEPIDLE", 15), ("TCP_KEEPALIVE", 15), ("TCP_KEEPINTVL", 5),
                        ("TCP_KEEPCNT", 3), ("TCP_USER_TIMEOUT", 30_000)):  # fmt: skip
        number: object = getattr(socket, name, None)
        if isinstance(number, int):  # macOS uses TCP_KEEPALIVE for TCP_KEEPIDLE
            options.append((socket.IPPROTO_TCP, number, value))
    return options


SOCKET_OPTIONS = _socket_options()


def interrupt_socket(sock: socket.socket) -> None:
    """Wake the thread that is blocked on a socket. Only closing the socket would not do that."""
    try:
        # Shut down the raw socket, because a TLS shutdown would block.
        socket.socket.shutdown(sock, socket.SHUT_RDWR)
    except OSError as error:  # The socket may already be closed.
        reraise_if_from_signal_handler(error)


class _HeadBuffer:
    """Holds the first write of each request until the next write or read."""

    def __init__(self) -> None:
        self._head, self._is_in_request = b"", False

    def before_write(self, data: bytes) -> bytes:
        """Return what to send now."""
        if not self._is_in_request:
            self._head, self._is_in_request = data, True
            return b""
        head, self._head = self._head, b""
        return head + data

    def before_read(self) -> bytes:
        """Return what must still be sent."""
        head, self._head, self._is_in_request = self._head, b"", False
        return head


class AsyncioSocket(httpcore2.AsyncNetworkStream):
    """The socket of an `AsyncClient`. Another task may close it at any time."""

    def __init__(self) -> None:
        self._buffer = _HeadBuffer()
        self._stream = httpcore2.AsyncNetworkStream()
        self._is_connected = self._is_closed = False

    async def connect(
        self, origin: httpcore2.Origin, tls: ssl.SSLContext, timeout_s: float | None
    ) -> None:
        backend, host = httpcore2.AnyIOBackend(), origin.host.decode()
        self._use(await backend.connect_tcp(host, origin.port, timeout_s, None, SOCKET_OPTIONS))
        if origin.scheme == b"https":
            self._use(await self._stream.start_tls(tls, host, timeout_s))

    def _use(self, stream: httpcore2.AsyncNetworkStream) -> None:
        self._stream, self._is_connected = stream, True
        if self._is_closed:
            raise httpcore2.ConnectError("the client is closed")

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:
        if data := self._buffer.before_write(buffer):
            await self._stream.write(data, timeout)

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        if data := self._buffer.before_read():
            await self._stream.write(data, timeout)
        return await self._stream.read(max_bytes, timeout)

    async def aclose(self) -> None:
        self._is_closed = True
        if self._is_connected:
            await self._stream.aclose()

    def get_extra_info(self, info: str) -> object:
        return self._stream.get_extra_info(info)


class BlockingSocket(httpcore2.NetworkStream):
    """The socket of a `Client`. Another thread or a signal handler may shut it down at any time.

    httpcore2's own socket cannot be interrupted while it connects, and it takes a signal handler's
    `OSError` for a failure of the network.
    """

    def __init__(self) -> None:
        self._buffer = _HeadBuffer()
        self._socket: socket.socket | None = None
        self._using_thread: int | None = None
        self._is_shut_down = False

    def connect(
        self, origin: httpcore2.Origin, tls: ssl.SSLContext, timeout_s: float | None
    ) -> None:
        host = origin.host.decode()
        try:
            self._connect_tcp(host, origin.port, timeout_s)
            if origin.scheme == b"https":
                self._socket = secure = tls.wrap_socket(
                    self._acquire(timeout_s), server_hostname=host, do_handshake_on_connect=False
                )
                self._acquire(timeout_s)
                secure.do_handshake()
        except OSError as error:
            raise _translate(error, httpcore2.ConnectTimeout, httpcore2.ConnectError) from error
        finally:
            self._release()

    def _connect_tcp(self, host: str, port: int, timeout_s: float | None) -> None:
        addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        for number, (family, kind, protocol, _, address) in enumerate(addresses, 1):
            try:
                self._socket = socket.socket(family, kind, protocol)
                for option in SOCKET_OPTIONS:
                    self._socket.setsockopt(*option)
                self._acquire(timeout_s).connect(address)
            except OSError as error:
                reraise_if_from_signal_handler(error)
                if number == len(addresses):
                    raise
                if self._socket is not None:
                    self._socket.close()
            else:
                return

    def _acquire(self, timeout_s: float | None) -> socket.socket:
        """Return the socket, which stays open until the caller calls `_release`."""
        self._using_thread = threading.get_ident()
        if self._is_shut_down or self._socket is None:
            raise ConnectionAbortedError("the client is closed")
        if self._socket.gettimeout() != timeout_s:  # Setting it takes a system call.
            self._socket.settimeout(timeout_s)
        return self._socket

    def _release(self) -> None:
        self._using_thread = None
        if self._is_shut_down and self._socket is not None:
            self._socket.close()

    def write(self, buffer: bytes, timeout: float | None = None) -> None:
        if data := self._buffer.before_write(buffer):
            self._send(data, timeout)

    def _send(self, data: bytes, timeout_s: float | None) -> None:
        try:
            sock, rest = self._acquire(timeout_s), memoryview(data)
            while rest:  # `sendall` would apply the timeout to all of the data.
                rest = rest[sock.send(rest) :]
        except OSError as error:
            raise _translate(error, httpcore2.WriteTimeout, httpcore2.WriteError) from error
        finally:
            self._release()

    def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        if head := self._buffer.before_read():
            self._send(head, timeout)
        try:
            data = self._acquire(timeout).recv(max_bytes)
        except OSError as error:
            raise _translate(error, httpcore2.ReadTimeout, httpcore2.ReadError) from error
        finally:
            self._release()
        if not data and self._is_shut_down:  # This must not look like the end of the response.
            raise httpcore2.ReadError("the client is closed")
        return data

    def get_extra_info(self, info: str) -> object:
        if info != "is_readable":
            return None
        if self._socket is None or (descriptor := self._socket.fileno()) < 0:
            return True
        if not hasattr(select, "poll"):  # eventlet removes it.
            return bool(select.select([descriptor], [], [], 0)[0])
        poll = select.poll()
        poll.register(descriptor, select.POLLIN)
        return bool(poll.poll(0))

    def close(self) -> None:
        """Leave it to the pool, because httpcore2 also calls this in a forked child."""

    def shut_down(self) -> None:
        """Close the socket, or interrupt another thread that uses it, which then closes it.

        If the socket were closed under that thread, a new file could take over its descriptor.
        """
        self._is_shut_down = True
        if self._socket is not None:
            interrupt_socket(self._socket)
            if self._using_thread in {None, threading.get_ident()}:
                self._socket.close()


def _translate(error: OSError, timeout: type[Exception], failure: type[Exception]) -> Exception:
    reraise_if_from_signal_handler(error)
    return (timeout if isinstance(error, TimeoutError) else failure)(error)
