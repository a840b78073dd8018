"""The JSON events of about 1 KB that the benchmarks append, and old logs of such events."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from datetime import UTC, datetime

from tests.support.old_log import OldLog

_TEMPLATE_COUNT = 1009


def old_log(entries: int, *, is_busy: bool = False) -> OldLog:
    """Return three years of appends, in segments of the default size."""
    end = datetime(2026, 12, 27, tzinfo=UTC)
    return OldLog(entries=entries, segments=1, users=15_000, end=end, is_busy=is_busy)


_TEMPLATES = [
    entry.message.replace(f"r{entry.id:09}", "r%09d").encode() for entry in old_log(_TEMPLATE_COUNT)
]


def events() -> Iterator[bytes]:
    """Yield distinct events without end, always in the same order.

    They come from templates, because the load generator shares its CPU with the servers.
    """
    for number in itertools.count():
        yield _TEMPLATES[number % _TEMPLATE_COUNT] % number


next_event = events().__next__
"""Returns an event that it has not returned before in this process."""


def dumped_events() -> Iterator[str]:
    r"""Yield `events` with a name and a URL, as `json.dumps` writes them: with spaces and `\u`."""
    for event in map(json.loads, events()):
        event["user"] |= {"name": "Zoë Müller", "page": "https://example.com/köln"}
        yield json.dumps(event)


def event_request(event: bytes, *, token: str = "", fields: bytes = b"") -> bytes:
    """Return the bytes of `POST /logs`. `fields` are more JSON members, each after a comma."""
    body = b'{"message":"%b"%b}' % (event.replace(b'"', b'\\"'), fields)
    authorization = b"authorization: Bearer %b\r\n" % token.encode() if token else b""
    return (
        b"POST /logs HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
        b"%bcontent-length: %d\r\n\r\n%b" % (authorization, len(body), body)
    )


def next_request(token: str = "") -> bytes:
    """Return a request that appends a new event."""
    return event_request(next_event(), token=token)
