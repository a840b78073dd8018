"""Keep the HTTP library's records of the client's own requests out of the user's log."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_is_in_request: ContextVar[bool] = ContextVar("replog_request", default=False)


@contextmanager
def suppress_http_logs() -> Iterator[None]:
    """Suppress the HTTP library's log records in this thread or task.

    Each request would log a line. With a logging handler that appends to replog, each line would
    cause another request. Records of the application's own requests are not affected.
    """
    reset_token = _is_in_request.set(True)
    try:
        yield
    finally:
        _is_in_request.reset(reset_token)


for _name in ("httpx2", *(f"httpcore2.{part}" for part in
                          ("connection", "http11", "http2", "proxy", "socks"))):  # fmt: skip
    logging.getLogger(_name).addFilter(lambda _: not _is_in_request.get())
