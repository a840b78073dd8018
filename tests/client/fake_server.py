"""A fake cluster behind a real socket, for behaviour that needs real connections."""

import ssl
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler

import httpx2

from tests.client.fake_cluster import URLS
from tests.support.quiet_server import QuietServer

PORT = "x-port"
"""A header that each request gets here: the port of the client's connection."""


@contextmanager
def served(cluster, *, certificate=None):
    """Serve the first node of `cluster` on a free port and yield its URL.

    Args:
        certificate: A file with a certificate and its key, which enables TLS.
    """

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def log_message(self, format, *args):
            pass

        def do_GET(self):
            body = self.rfile.read(int(self.headers.get("content-length", "0")))
            headers = [*self.headers.items(), (PORT, str(self.client_address[1]))]
            url = URLS[0] + self.path
            request = httpx2.Request(self.command, url, headers=headers, content=body)
            response = cluster(request)
            content = response.read()
            self.send_response(response.status_code)
            for name, value in response.headers.items():
                if name.lower() not in {"content-length", "transfer-encoding"}:
                    self.send_header(name, value)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def do_POST(self):
            self.do_GET()

    with QuietServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        scheme = "http"
        if certificate is not None:
            scheme, context = "https", ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"{scheme}://127.0.0.1:{server.server_address[1]}"
        server.shutdown()
