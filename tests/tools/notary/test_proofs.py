"""Proofs from a notary's URL."""

import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from replog.tools.notary.errors import NotaryFileError
from replog.tools.notary.proofs import open_notary

RELEASED = Path(__file__).parent / "releases" / "1.0.0"


def test_only_404_means_that_a_file_is_missing():
    class Handler(SimpleHTTPRequestHandler):
        def send_error(self, code, *_):
            super().send_error(status)

    leaf = (RELEASED / "export" / "entries.jsonl").read_bytes().splitlines()[0]
    handler = partial(Handler, directory=RELEASED / "notary")
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        url = f"http://127.0.0.1:{server.server_port}"
        try:
            status = 404
            assert "\nindex 0\n" in open_notary(url).prove(1, leaf)
            status = 503
            with pytest.raises(NotaryFileError, match="HTTP 503"):
                open_notary(url).prove(1, leaf)
        finally:
            server.shutdown()
