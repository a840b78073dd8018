"""Planted bug: an append whose client disconnects still counts towards the waiting limit."""

from __future__ import annotations

from replog.http.routes.append.route import AppendInProgress


def _handle_disconnect(append: AppendInProgress) -> None:
    """Treat the disconnect as a response, without releasing the slot."""
    append._request = None


AppendInProgress.handle_disconnect = _handle_disconnect  # type: ignore[method-assign]
