"""Accept a checkpoint as the condition of an append, and refuse a cursor.

After entry 42, the checkpoint is `000000000000042-1f3a9c2b` and the cursor is `43-1f3a9c2b`.
As a condition, the cursor would let one unseen entry pass.
"""

from __future__ import annotations

import re
from typing import Final

from starlette.types import Scope

from replog.http.api_schema import Parameter
from replog.http.cursor_advice import format_checkpoint
from replog.http.cursors import CURSOR_IN_HEADER, CURSOR_IN_QUERY
from replog.http.routes.append.options import EXPECT_HEADER, EXPECT_PARAMETER_DOC

_PYTHON_CLIENT: Final = b"replog/"


def shorten_checkpoints(scope: Scope) -> Scope:
    """Return the scope with each checkpoint as `42-1f3a9c2b`, for `replace_cursors_with_ids`.

    Raises:
        HttpError: bad-parameter or bad-header, if a condition is a cursor.
    """
    # The Python client refuses a cursor itself. It shortens checkpoints, as nodes of 2.0.0 require.
    if dict(scope["headers"]).get(b"user-agent", b"").startswith(_PYTHON_CLIENT):
        return scope
    query = _shorten_all(scope["query_string"], CURSOR_IN_QUERY, EXPECT_PARAMETER_DOC)
    headers = []
    for name, value in scope["headers"]:
        if name == EXPECT_HEADER.key:
            headers.append((name, _shorten_all(value, CURSOR_IN_HEADER, EXPECT_HEADER)))
        else:
            headers.append((name, value))
    if query == scope["query_string"] and headers == scope["headers"]:
        return scope  # The route leaves the topic of a refused append in it.
    return {**scope, "query_string": query, "headers": headers}


def _shorten_all[T](text: bytes, pattern: re.Pattern[bytes], parameter: Parameter[T]) -> bytes:
    def shorten(match: re.Match[bytes]) -> bytes:
        digits = match[2].decode()
        log_prefix = match[3].decode()
        position = f"{digits}-{log_prefix}"
        if position != format_checkpoint(int(digits), log_prefix):
            raise parameter.invalid_error(
                f"has {position}, which is a cursor and names the next entry. Give the id of the "
                "last entry that you read, or its checkpoint, which has that id in 15 digits."
            )
        return b"%b%d-%b" % (match[1], int(digits), match[3])

    return pattern.sub(shorten, text)
