"""A receiver of webhooks. It runs in the survey's own process, so its CPU time is not counted."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread


@contextmanager
def running_receiver() -> Iterator[str]:
    """Yield its URL. A GET returns the number of POSTs since the previous GET."""
    bodies: list[bytes] = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            bodies.append(self.rfile.read(int(self.headers["content-length"])))
            self.send_response_only(HTTPStatus.NO_CONTENT)
            self.end_headers()

        def do_GET(self) -> None:
            count = len(bodies)
            bodies.clear()
            self.send_response_only(HTTPStatus.OK)
            self.send_header("connection", "close")
            self.end_headers()
            self.wfile.write(b"%d" % count)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()
