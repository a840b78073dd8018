"""Fake nodes that serve what `replog doctor` requests: tags, pages and health."""

from __future__ import annotations

import hashlib
import json
import threading
from collections.abc import Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from urllib.parse import parse_qs, urlsplit

from tests.support.quiet_server import QuietServer


@dataclass
class FakeLog:
    """A log whose batches can differ even when their messages are equal.

    Attributes:
        batches: The messages of each batch, and a string that distinguishes the batch.
    """

    batches: Sequence[tuple[Sequence[str], str]]
    log_id: str = "log"
    role: str = "secondary"
    health: dict[str, object] = field(default_factory=dict)
    members: Sequence[dict[str, object]] = ()
    consumers: Sequence[dict[str, object]] = ()
    origins: dict[str, int] = field(default_factory=dict)
    warnings: Sequence[dict[str, object]] = ()
    is_unreadable: bool = False
    url: str = ""
    advertised_url: str = ""
    peer_url: str = ""
    etag_requests: int = 0
    get_requests: int = 0

    @property
    def messages(self):
        return [message for messages, _ in self.batches for message in messages]

    def hash_at(self, id_):
        """Return the hash at the end of the batch that holds an entry."""
        chain, last = hashlib.sha256(), 0
        for messages, salt in self.batches:
            chain.update(json.dumps([list(messages), salt]).encode())
            last += len(messages)
            if last >= id_:
                break
        return chain.hexdigest()

    def default_health(self):
        last = len(self.messages)
        return {
            "role": self.role,
            "status": "ok",
            "log_id": self.log_id,
            "first_log_id": self.log_id,
            "last_id": last,
            "committed_id": last,
            "head": self.hash_at(last),
            "secondaries": [],
            **self.health,
        }


@contextmanager
def log_server(log):
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_HEAD(self):
            log.etag_requests += 1
            id_ = int(self.path.rpartition("/")[2])
            self.send_response(503 if log.is_unreadable else 200)
            if log.is_unreadable:
                self.send_header("Content-Type", "application/problem+json")
            self.send_header("ETag", f'"{log.log_id}.{id_}.{log.hash_at(id_)}"')
            self.send_header("Content-Length", "0")
            self.end_headers()

        def do_GET(self):
            log.get_requests += 1
            parts = urlsplit(self.path)
            if parts.path == "/health":
                body = json.dumps(log.default_health())
            elif parts.path == "/members":
                body = json.dumps({"nodes": log.members})
            elif parts.path == "/cluster":
                body = json.dumps({"nodes": [{"url": log.advertised_url or log.url}]})
            elif parts.path == "/health/checks":
                body = json.dumps({"peer_url": log.peer_url or log.url, "warnings": log.warnings})
            elif parts.path == "/consumers":
                body = json.dumps(log.consumers)
            elif parts.path == "/origins":
                body = json.dumps({"log_id": log.log_id, "origins": log.origins})
            else:
                query = parse_qs(parts.query)
                first, limit = int(query.get("from", [1])[0]), int(query["limit"][0])
                shown = list(enumerate(log.messages, 1))[first - 1 : first - 1 + limit]
                body = "".join(json.dumps({"id": i, "message": m}) + "\n" for i, m in shown)
            self.send_response(200)
            self.send_header("Content-Length", str(len(body.encode())))
            self.end_headers()
            self.wfile.write(body.encode())

        def log_message(self, format, *arguments):
            pass

    with QuietServer(("127.0.0.1", 0), Handler) as server:
        log.url = f"http://127.0.0.1:{server.server_address[1]}"
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield log
        finally:
            server.shutdown()
            thread.join()
