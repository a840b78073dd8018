"""Proxies between nodes that can hold, drop, delay, corrupt and cut traffic.

One thread with its own event loop serves all proxies. Each call returns once the change has
taken effect.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from types import TracebackType
from typing import Self

from tests.support.proxy_streams import DirectionFaults, Stream, reset


class ProxiedConnection:
    """One connection through a proxy.

    Attributes:
        onward: The bytes from the dialler to the listener.
        back: The bytes from the listener to the dialler.
    """

    def __init__(self, proxy: Proxy) -> None:
        self._proxy = proxy
        self.onward = Stream(proxy.onward)
        self.back = Stream(proxy.back)
        self.onward.is_held = proxy.holds_new
        self.onward.opposite, self.back.opposite = self.back, self.onward
        self._dialling: asyncio.Task[None] | None = None
        self._is_cut = False
        self._open = 0

    def hold(self) -> None:
        """Buffer what the dialler sends from now on, and hide its disconnect from the listener."""
        self._proxy.do(lambda: setattr(self.onward, "is_held", True))

    def release(self) -> None:
        """Forward all buffered bytes, in order."""

        def release() -> None:
            self.onward.is_held = False
            self.flush()

        self._proxy.do(release)

    def hang_up_dialler(self) -> None:
        """Reset only the dialler's end, so that the listener does not notice."""

        def hang_up() -> None:
            self.onward.hides_close = True
            assert self.onward.source is not None
            reset(self.onward.source)

        self._proxy.do(hang_up)

    # --- on the loop of the network -------------------------------------------------------

    def flush(self) -> None:
        """Forward the bytes that may pass. The first byte opens the connection to the listener."""
        onward = self.onward
        can_dial = not onward.is_held and not onward.faults.is_held and not onward.is_dead
        if onward.sink is None and self._dialling is None and can_dial:
            self._dialling = asyncio.ensure_future(self._dial())
        onward.flush()
        self.back.flush()

    async def _dial(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            await loop.create_connection(lambda: _Listener(self), "127.0.0.1", self._proxy.target)
        except OSError:
            self.cut()

    def end_opened(self, transport: asyncio.Transport) -> bool:
        """Handle a connected end. Return whether it may stay open, and reset it otherwise."""
        self._open += 1
        if self._is_cut:
            reset(transport)
        return not self._is_cut

    def cut(self) -> None:
        """Reset both ends, now or as soon as they are connected."""
        self._is_cut = True
        for end in (self.onward.source, self.back.source):
            if end is not None:
                reset(end)
        self._proxy.open_connections.discard(self)

    def end_closed(self) -> None:
        """Record that one end has closed, and forget the connection once both have."""
        self._open -= 1
        if self._open == 0 and self.back.source is not None:
            self._proxy.open_connections.discard(self)


class _End(asyncio.Protocol):
    """One end of a proxied connection. It feeds `stream` and receives from `other`."""

    def __init__(self, connection: ProxiedConnection, stream: Stream, other: Stream) -> None:
        self._connection = connection
        self._stream = stream
        self._other = other

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._stream.source = transport
        self._other.sink = transport
        if self._connection.end_opened(transport):
            self._connection.flush()

    def data_received(self, data: bytes) -> None:
        self._stream.receive(data)

    def eof_received(self) -> bool:
        self._stream.end(is_reset=False)
        return True  # the other direction stays open

    def connection_lost(self, exc: Exception | None) -> None:
        self._stream.end(is_reset=exc is not None)
        self._connection.end_closed()

    def pause_writing(self) -> None:
        self._other.sink_is_full(True)

    def resume_writing(self) -> None:
        self._other.sink_is_full(False)


class _Dialler(_End):
    def __init__(self, proxy: Proxy) -> None:
        connection = ProxiedConnection(proxy)
        self._proxy = proxy
        super().__init__(connection, connection.onward, connection.back)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._proxy.connections += 1
        if self._proxy.refuses_new:
            self._connection.cut()
        else:
            # A connection whose first packet is lost never opens.
            self._connection.onward.is_dead = self._proxy.onward.is_lost
            self._proxy.history.append(self._connection)
            self._proxy.open_connections.add(self._connection)
        super().connection_made(transport)


class _Listener(_End):
    def __init__(self, connection: ProxiedConnection) -> None:
        super().__init__(connection, connection.back, connection.onward)


class Proxy:
    """Listens on a free port and forwards every connection to the port `target`.

    Attributes:
        url: The URL that reaches the node through this proxy.
        onward, back: The faults in each direction. Modify them through `change`.
        refuses_new: New connections are reset.
        holds_new: New connections buffer the dialler's bytes until `ProxiedConnection.release`.
        history: Every connection so far, in order.
        connections: The number of connection attempts, including refused ones.
    """

    def __init__(self, network: Network, target: int) -> None:
        self._network = network
        self.target = target
        self.onward = DirectionFaults()
        self.back = DirectionFaults()
        self.refuses_new = False
        self.holds_new = False
        self.connections = 0
        self.history: list[ProxiedConnection] = []
        self.open_connections: set[ProxiedConnection] = set()
        self._server: asyncio.Server | None = None
        self.url = ""

    async def serve(self) -> None:
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: _Dialler(self), "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    def do[T](self, action: Callable[[], T]) -> T:
        """Run `action` on the network's event loop and return its result."""
        return self._network.do(action)

    def change(self, change: Callable[[Proxy], object]) -> None:
        """Apply `change` atomically to the proxy's settings."""

        def action() -> None:
            change(self)
            self._flush()

        self.do(action)

    def pass_all(self) -> None:
        """Clear all faults. A connection that lost bytes stays dead until one end closes it."""

        def action() -> None:
            self.refuses_new = False
            for faults in (self.onward, self.back):
                faults.pass_all()
            self._flush()

        self.do(action)

    def hold(self, *, onward: bool = True, back: bool = True) -> None:
        """Hold all traffic without losing it, like a partition with TCP retransmission."""

        def action() -> None:
            self.onward.is_held, self.back.is_held = onward, back
            self._flush()

        self.do(action)

    def lose(self, *, onward: bool = True, back: bool = True, new: bool = True) -> None:
        """Drop all bytes but keep the connections open and permanently dead (a black hole).

        Args:
            new: Also drop the traffic of new connections. Otherwise they work normally.
        """

        def action() -> None:
            for connection in self.open_connections:
                connection.onward.is_dead |= onward
                connection.back.is_dead |= back
            self.onward.is_lost, self.back.is_lost = onward and new, back and new

        self.do(action)

    def cut(self) -> None:
        """Reset every connection. New ones are accepted unless `refuse` was called."""
        self.do(self._cut)

    def refuse(self) -> None:
        """Reset every connection, and new ones, until `pass_all`."""

        def action() -> None:
            self.refuses_new = True
            self._cut()

        self.do(action)

    def _cut(self) -> None:
        for connection in list(self.open_connections):
            connection.cut()

    def _flush(self) -> None:
        for connection in list(self.open_connections):
            connection.flush()

    async def close(self) -> None:
        assert self._server is not None
        self._server.close()
        self.refuses_new = True  # also covers a connection that was just accepted
        self._cut()


class Network:
    """Owns the thread and the event loop that run the proxies."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="network")
        self.proxies: list[Proxy] = []

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _close(self) -> None:
        for proxy in self.proxies:
            await proxy.close()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        await asyncio.sleep(0)

    def proxy(self, target: int) -> Proxy:
        """Return a new proxy to the port `target` of this host."""
        proxy = Proxy(self, target)
        asyncio.run_coroutine_threadsafe(proxy.serve(), self._loop).result()
        self.proxies.append(proxy)
        return proxy

    def do[T](self, action: Callable[[], T]) -> T:
        """Run `action` on this network's event loop and return its result."""

        async def run() -> T:
            return action()

        return asyncio.run_coroutine_threadsafe(run(), self._loop).result()
