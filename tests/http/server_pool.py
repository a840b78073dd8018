"""A real HTTP server for a fake node, running in its own thread on a free loopback port."""

import asyncio
import threading
from collections import defaultdict
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import httpx2
import uvloop

from replog.http.app import create_app
from replog.http.limits import ClientTimeouts, Limits
from replog.http.peers.peer_client import NoResponseError, PeerClient
from replog.http.server import listener
from replog.http.server.budgets import BufferBudget, SharedBodyBudget
from replog.http.server.connection import HttpProtocol, ServerState
from replog.node.monitoring.status import Role
from tests.http.fake_node import FakeNode
from tests.http.raw import Connection, request_bytes
from tests.http.server_clock import ManualClock
from tests.support.cluster import UNUSED_TLS
from tests.support.waiting import DEADLINE_S, wait_until

TIMEOUTS = ClientTimeouts(headers_s=100, body_s=110, idle_s=120, unread_response_s=300)
"""They differ so that a test can tell which one expired. They are long because the TLS handshake
and the kernel use real time.
"""


class _CountingProtocol(HttpProtocol):
    """Records in `received_bytes` how much each plaintext connection, by client, has read."""

    def __init__(self, received_bytes, server_state):
        super().__init__(server_state)
        self._received_bytes = received_bytes

    def connection_made(self, transport):
        super().connection_made(transport)
        self._received_bytes[self.client] = 0

    def data_received(self, data):
        super().data_received(data)
        self._received_bytes[self.client] += len(data)


class _RestrictedPeerClient(PeerClient):
    """A peer client that contacts only the servers started by this test."""

    def __init__(self, allowed):
        super().__init__()
        self._allowed = allowed

    async def __call__(self, url, method, target, **options):
        if url not in self._allowed:
            raise NoResponseError(f"{url} was not started by this test")
        return await super().__call__(url, method, target, **options)


_IDLE_SERVERS = defaultdict(list)


class PooledServer:
    """A context manager that borrows a server from a pool.

    Starting a server costs more than most tests, so it is reset and reused afterwards. `stop_all`
    stops the pooled servers.
    """

    def __init__(self, role=Role.MASTER, **settings):
        self._pool_key = role, tuple(sorted(settings.items()))

    def __enter__(self):
        idle = _IDLE_SERVERS[self._pool_key]
        self._server = idle.pop() if idle else Server(self._pool_key[0], **dict(self._pool_key[1]))
        return self._server

    def __exit__(self, *error):
        if self._server.reset():
            _IDLE_SERVERS[self._pool_key].append(self._server)

    @staticmethod
    def stop_all():
        for idle in _IDLE_SERVERS.values():
            while idle:
                idle.pop().stop()


class Server:
    """A running server. Access its `node` only through `on_loop`.

    Its client timeouts expire only when the test advances `clock`.
    """

    def __init__(
        self,
        role,
        *,
        limits=None,
        timeouts=TIMEOUTS,
        grace_s=0.5,
        default_timeout_s=None,
        certificate=None,
    ):
        self._role = role
        self._limits = limits or Limits()
        self._default_timeout_s = default_timeout_s
        self._serve_options = {"timeouts": timeouts, "grace_s": grace_s, "certificate": certificate}
        self._received_bytes = {}
        self._is_listening = threading.Event()
        self._is_stop_requested = False
        self.allowed_urls = set()
        """The URLs that the node may contact: those of the servers that the test started."""
        self.failure = None
        self._thread = threading.Thread(target=self._run)
        self._thread.start()
        assert self._is_listening.wait(DEADLINE_S), "the server did not start listening"
        if self.failure is not None:
            raise self.failure

    def reset(self):
        """Reset the server for the next test. Return False if it has stopped."""
        if self._is_stop_requested:
            self.stop()
            assert not self._is_busy()
        else:
            asyncio.run_coroutine_threadsafe(self._reset(), self._loop).result(DEADLINE_S)
        return not self._is_stop_requested

    @property
    def bytes_in_flight(self):
        """The size of the appends that are being received or are waiting."""
        appends = self.app.log_routes.appends
        return appends.body_budget.reserved_bytes + appends.waiting.size

    def _is_busy(self):
        appends = self.app.log_routes.appends
        return appends.waiting.count or self.bytes_in_flight or self.node.open_reads

    async def _reset(self):
        self.node.stopping.set()  # ends pending requests
        self._peer_client.close()
        for transport in self.node.transports:
            transport.abort()
        while self.state.connections or self.state.tasks or self._is_busy():
            for connection in list(self.state.connections):
                connection.abort()
            await asyncio.sleep(0.001)
        self.allowed_urls.clear()
        self._received_bytes.clear()
        self.state.app, self.state.buffer_budget = self.app, BufferBudget()
        self.state.shared_body_budget = SharedBodyBudget()
        self.app.log_routes.appends.outcomes.clear()
        subscribers = self.app.log_routes.subscribers
        # Reset these objects in place, because the routes hold references to them.
        self._peer_client.__init__(self.allowed_urls)
        vars(self.node).clear()
        self.node.__init__(self._role)
        subscribers.__init__(self.node, followers_max=self._limits.followers_max)

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port}"

    def connect(self, *, receive_buffer=None):
        return Connection(self.port, receive_buffer=receive_buffer)

    def wait_until_received(self, *connections):
        """Wait until the server has accepted these connections and read all that they sent."""
        wait_until(
            lambda: all(
                self._received_bytes.get(connection.socket.getsockname()) == connection.sent_bytes
                for connection in connections
            ),
            "the server reads what was sent",
            poll_interval_s=0.002,
        )

    def request(self, *arguments, **options):
        """Send a request on a new connection."""
        with self.connect() as connection:
            return connection.request(*arguments, **options)

    def append(self, *arguments):
        with self.connect() as connection:
            return connection.append(*arguments)

    @contextmanager
    def waiting_append(self, *, uses_fast_path):
        """Open a connection whose append waits for more nodes than are reachable.

        Args:
            uses_fast_path: Use the fast path. Otherwise the client waits for `100 Continue`.
        """
        self.on_loop(lambda: setattr(self.node, "reachable", 1))
        body = b'{"message":"x"}'
        headers = {"Content-Type": "application/json"}
        if not uses_fast_path:
            headers["Expect"] = "100-continue"
        request = request_bytes("POST", "/logs", body, headers)
        with self.connect() as connection:
            connection.send(request if uses_fast_path else request[: -len(body)])
            if not uses_fast_path:
                assert connection.read_response().status == 100
                connection.send(body)
            wait_until(lambda: self.on_loop(lambda: self.node.waiting) == 1, "the append waits")
            yield connection
        assert self.on_loop(lambda: self.node.begun_appends) == 1

    def client(self):
        return httpx2.Client(base_url=self.url, timeout=DEADLINE_S, verify=UNUSED_TLS)

    def on_loop(self, call):
        """Run `call` in the server's thread, and return its result."""

        async def run():
            return call()

        return asyncio.run_coroutine_threadsafe(run(), self._loop).result(DEADLINE_S)

    def set_secondaries(self, *urls):
        """Give the fake master secondaries at `urls`, and allow it to contact them."""
        health = self.node.health()
        template = health.secondaries[0]
        changed = replace(health, secondaries=tuple(replace(template, url=url) for url in urls))
        self.node.health = lambda: changed
        self.node.url = self.url
        self.allowed_urls |= set(urls)

    def request_stop(self):
        """Request the stop only once, since the loop may close at any time afterwards."""
        if not self._is_stop_requested:
            self._is_stop_requested = True
            self._loop.call_soon_threadsafe(self._stop.set)

    def stop(self):
        """Stop the server and wait until it is gone."""
        if self._thread.is_alive():
            self.request_stop()
        self._thread.join(DEADLINE_S)
        assert not self._thread.is_alive(), "the server does not stop"

    def _run(self):
        try:
            with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
                runner.run(self._serve())
        except BaseException as error:
            self.failure = error
            raise
        finally:
            self._is_listening.set()

    async def _serve(self):
        self._loop = asyncio.get_running_loop()
        self._stop = asyncio.Event()
        self.clock = ManualClock()
        self.node = FakeNode(self._role)
        self._peer_client = _RestrictedPeerClient(self.allowed_urls)
        self.app = create_app(
            self.node,
            limits=self._limits,
            default_timeout_s=self._default_timeout_s,
            peer_client=self._peer_client,
        )
        protocol = partial(_CountingProtocol, self._received_bytes)
        with patch.multiple(listener, ServerState=self._capture_state, HttpProtocol=protocol):
            serving = asyncio.ensure_future(
                listener.serve(
                    self.app,
                    self.node,
                    port=0,
                    stop=self._stop,
                    clock=self.clock,
                    fast_path=self.app.log_routes.serve_fast_path,
                    error_response=self.app.log_routes.error_response,
                    on_listening=self._capture_port,
                    **self._serve_options,
                )
            )
            await asyncio.sleep(0)
        with closing(self.app):
            await serving

    def _capture_state(self, *arguments, **options):
        self.state = ServerState(*arguments, **options)
        return self.state

    def _capture_port(self, port):
        self.port = port
        self._is_listening.set()
