"""Planted bug: an append whose client disconnects still counts towards the waiting limit."""

from __future__ import annotations

from replog.http.routes.append import Append


def _hung_up(append: Append) -> None:
    """Treat the disconnect as a response, without releasing the slot."""
    append._request = None


Append.hang_up = _hung_up  # type: ignore[method-assign]
