"""Python's own HTTP server, quiet about clients that hang up."""

from __future__ import annotations

import sys
from http.server import ThreadingHTTPServer


class SmallServer(ThreadingHTTPServer):
    """Its threads may outlive a test, so they must not write to the next test's stderr."""

    def handle_error(self, request: object, client_address: object) -> None:
        if not isinstance(sys.exc_info()[1], ConnectionError):
            super().handle_error(request, client_address)  # type: ignore[arg-type]
