"""Shows a notary's folder over HTTP, but for its key, and figures for Prometheus.

NETWORK. Any web server can show the folder as well.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Final

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from replog.notary.checkpoints import KEPT
from replog.notary.merkle import read_file

_PUBLIC: Final = re.compile(
    rf"/(checkpoint|{KEPT}/[0-9T-]+|tile/[0-9]+/(?:x[0-9]{{3}}/)*[0-9]{{3}}(?:\.p/[0-9]{{1,3}})?)"
)
_TEXT: Final = "text/plain; charset=utf-8"
_SILENCE_S: Final = 30

Figures = Callable[[], dict[str, tuple[str, float]]]
"""Returns what each figure means, and its value."""


def serve_folder(folder: str, host: str, port: int, figures: Figures) -> ThreadingHTTPServer:
    """Serve in threads until the process ends. Raises: OSError: the port cannot be used."""

    class Told(Collector):
        def collect(self) -> Iterator[Metric]:
            for name, (meaning, value) in figures().items():
                yield GaugeMetricFamily(f"replog_notary_{name}", meaning, value)

    registry = CollectorRegistry()
    registry.register(Told())
    ProcessCollector(registry=registry)

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        timeout = _SILENCE_S

        def do_GET(self) -> None:
            """Answer a file of the tree."""
            path = self.path.partition("?")[0]
            if path == "/metrics":
                self._answer(generate_latest(registry), _TEXT, "no-store")
                return
            found = _PUBLIC.fullmatch(path)
            data = read_file(folder, found[1]) if found else None
            if data is None:
                self._answer(b"", _TEXT, "no-store", HTTPStatus.NOT_FOUND)
            elif path.startswith("/tile/"):
                caching = "public, max-age=31536000, immutable"
                self._answer(data, "application/octet-stream", caching)
            else:
                self._answer(data, _TEXT, "no-cache")

        def _answer(
            self, body: bytes, kind: str, caching: str, status: HTTPStatus = HTTPStatus.OK
        ) -> None:
            self.send_response(status)
            self.send_header("Content-Type", kind)
            self.send_header("Content-Length", str(len(body)))
            self.send_header("Cache-Control", caching)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            """Say nothing: auditors ask often."""

    server = ThreadingHTTPServer((host, port), Handler)
    Thread(target=server.serve_forever, daemon=True).start()
    return server
