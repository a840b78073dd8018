"""A bug: who hangs up on an append keeps its place among those that may wait.

SHELL.
"""

from __future__ import annotations

from replog.http.routes.append import Append


def _hung_up(append: Append) -> None:
    """Take the hang-up for an answer, and do not tell who counts."""
    append._request = None


Append.hang_up = _hung_up  # type: ignore[method-assign]
