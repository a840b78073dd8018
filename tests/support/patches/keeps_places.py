"""Planted bug: an append whose client disconnects still counts towards the waiting limit."""

from __future__ import annotations

from replog.http.routes.append import AppendInProgress


def _hung_up(append: AppendInProgress) -> None:
    """Treat the disconnect as a response, without releasing the slot."""
    append._request = None


AppendInProgress.handle_disconnect = _hung_up  # type: ignore[method-assign]
