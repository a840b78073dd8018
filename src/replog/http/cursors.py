"""Cursors such as `43-1f3a9c2b`, which combine an entry id with a prefix of the log id.

After a restore, the same ids can refer to different entries, and a plain id cannot reveal that. A
cursor from another log is rejected. A cursor from this log is replaced by its plain id before the
route parses the request.
"""

from __future__ import annotations

import re
from typing import Final

from starlette.types import Scope

from replog.core.types import LogId
from replog.http.problems import refusal
from replog.http.responses import BELOW_LOGS

LOG_DIGITS: Final = 8
"""The number of log id digits in a cursor: enough to tell logs apart, and short enough to type."""

CURSOR_LOG_KEY: Final = "replog.by_place"
"""The ASGI scope key that holds the log prefix if the request used a cursor.

The response then uses cursors too.
"""

_CURSOR: Final = rf"([0-9]{{1,15}})-([0-9a-f]{{{LOG_DIGITS}}})"
_IN_PATH: Final = re.compile(rf"^({BELOW_LOGS}){_CURSOR}(?=/|$)".encode())
_IN_QUERY: Final = re.compile(
    rf"((?:^|&)(?:from=|min_id=|expect=(?:[^&]*(?::|%3[Aa]))?)){_CURSOR}(?=&|$)".encode()
)
_IN_HEADER: Final = re.compile(rf'^("?){_CURSOR}(?="?$)'.encode())
_HEADERS: Final = frozenset({b"last-event-id", b"if-match"})


def cursor_of(entry_id: int, log_id: LogId) -> bytes:
    """Return the cursor for an entry, which does not have to exist yet."""
    return b"%d-%b" % (entry_id, log_id[:LOG_DIGITS].encode())


def with_bare_ids(scope: Scope, log_id: LogId | None) -> Scope:
    """Check the request's cursors against `log_id`, and return the scope with plain ids instead.

    Raises:
        ProblemError: other-log, not-ready.
    """
    logs: set[bytes] = set()

    def bare(found: re.Match[bytes]) -> bytes:
        logs.add(found[3])
        return found[1] + found[2]

    path = _IN_PATH.sub(bare, scope["path"].encode())
    query = _IN_QUERY.sub(bare, scope["query_string"])
    headers = [
        (name, _IN_HEADER.sub(bare, value) if name in _HEADERS else value)
        for name, value in scope["headers"]
    ]
    if not logs:
        return scope
    if log_id is None:
        raise refusal("not-ready", "This node has no log yet. Retry later, or use another node.")
    own = log_id[:LOG_DIGITS]
    if logs != {own.encode()}:
        raise refusal(
            "other-log",
            f"The cursor belongs to another log. This node has log {own}, in which the same ids "
            "may be different entries. After `replog restore`, continue from the cursor that it "
            f"printed, or start from 1-{own}.",
            log=own,
        )
    asked = {"path": path.decode(), "query_string": query, "headers": headers}
    return {**scope, **asked, CURSOR_LOG_KEY: own.encode()}
