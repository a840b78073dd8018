"""A scripted node that responds over real HTTP and records its requests."""

from __future__ import annotations

import json
import socket
import threading
import weakref
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler

from tests.cli.runner import invoke
from tests.support.quiet_server import QuietServer
from tests.support.waiting import DEADLINE_S


@dataclass(frozen=True)
class ScriptedResponse:
    """The response to one request.

    Attributes:
        size: A Content-Length larger than the body, which truncates the response.
        hangs: The response is cut off only when the test calls `release`.
        waits: The response starts only when the test calls `release`.
        committed: The Log-Committed header.
        link: The Link header.
    """

    body: bytes
    status: int = 200
    acks: str | None = None
    size: int | None = None
    hangs: bool = False
    waits: bool = False
    committed: int | None = None
    link: str | None = None


@dataclass
class ScriptedNode:
    """A node that replies from a script.

    Attributes:
        responses: The responses, in request order.
        requests: The method and path (without a batch key) and the body of each request.
        keys: The batch key of each request, or None.
        cluster, consumers: The responses to `GET /cluster` and `GET /consumers`, or 404 if
            unset. These requests are not recorded.
        health: Responses to `GET /health` that are used before any others.
        default_health: The response to any other `GET /health`, which is not recorded. If it is
            unset, the request takes the next of `responses`.
    """

    url: str
    responses: list[ScriptedResponse] = field(default_factory=list)
    health: list[ScriptedResponse] = field(default_factory=list)
    default_health: bytes = b""
    cluster: bytes = b""
    consumers: bytes = b""
    requests: list[tuple[str, bytes]] = field(default_factory=list)
    keys: list[str | None] = field(default_factory=list)
    connections: int = 0
    _released: threading.Event = field(default_factory=threading.Event)

    def is_member_list_next(self):
        """Return whether the next scripted response is a member list."""
        return bool(self.responses) and b'"nodes"' in self.responses[0].body

    def run(self, *arguments, stdin=None):
        """Run a command against this node."""
        return invoke(*arguments, "--url", self.url, stdin=stdin)

    def release(self):
        """Let the responses that hang or wait continue."""
        self._released.set()

    def wait_for_release(self):
        assert self._released.wait(DEADLINE_S)

    def script_appended(self, *ids, acks="3/3"):
        self.default_health = self.default_health or b'{"role":"master","status":"ok"}'
        for id_ in ids:
            entry = {"id": id_, "message": "m"}
            body = json.dumps({"status": "success", "log": entry}, separators=(",", ":"))
            self.responses.append(ScriptedResponse(body.encode(), acks=acks))

    def script_batch_appended(self, first, last, acks="3/3"):
        self.default_health = self.default_health or b'{"role":"master","status":"ok"}'
        body = {"status": "success", "first": first, "last": last, "count": last - first + 1}
        self.responses.append(ScriptedResponse(json.dumps(body).encode(), acks=acks))


def _without_key(path):
    """Return the path without its `key` parameter, and the key."""
    name, _, query = path.partition("?")
    parts = query.split("&") if query else []
    keys = [part.removeprefix("key=") for part in parts if part.startswith("key=")]
    rest = "&".join(part for part in parts if not part.startswith("key="))
    return f"{name}?{rest}" if rest else name, keys[0] if keys else None


@contextmanager
def scripted_node():
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def setup(self):
            super().setup()
            node.connections += 1

        def _respond(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
            path, key = _without_key(self.path)
            is_unscripted = path == "/members" and not node.is_member_list_next()
            if is_unscripted or (
                path.startswith(("/cluster", "/consumers")) and self.command == "GET"
            ):
                self._send_body(node.consumers if path == "/consumers" else node.cluster)
                return
            if path.endswith("/health") and node.default_health and not node.health:
                self._send_body(node.default_health)
                return
            node.requests.append((f"{self.command} {path}", body))
            node.keys.append(key)
            is_scripted_health = self.path == "/health" and bool(node.health)
            response = node.health.pop(0) if is_scripted_health else node.responses.pop(0)
            if response.waits:
                node.wait_for_release()
            size = len(response.body) if response.size is None else response.size
            self.send_response(response.status)
            if response.status >= 400:
                self.send_header("Content-Type", "application/problem+json")
            self.send_header("Content-Length", str(size))
            headers = {
                "Log-Acks": response.acks,
                "Log-Committed": response.committed,
                "Link": response.link,
            }
            for name, value in headers.items():
                if value is not None:
                    self.send_header(name, str(value))
            self.end_headers()
            self.wfile.write(response.body)
            if response.hangs:
                node.wait_for_release()
            self.close_connection |= size != len(response.body)

        def _send_body(self, body):
            """Send the response, or act like an older node if there is none."""
            self.send_response(200 if body else 404)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_POST = do_HEAD = do_DELETE = do_PUT = _respond  # noqa: N815 - names of http.server

        def log_message(self, format, *arguments):
            pass

    with QuietServer(("127.0.0.1", 0), Handler) as server:
        node = ScriptedNode(f"http://127.0.0.1:{server.server_address[1]}")
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield node
        finally:
            server.shutdown()
            thread.join()


def unreachable_node():
    """Return an unreachable node. Its port stays bound so that no other server takes it."""
    port = socket.socket()
    port.bind(("127.0.0.1", 0))  # and does not listen: connections are refused
    node = ScriptedNode(f"http://127.0.0.1:{port.getsockname()[1]}")
    weakref.finalize(node, port.close)
    return node
