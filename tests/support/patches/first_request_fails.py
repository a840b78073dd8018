"""Planted bug: the first request to `/logs` raises an unexpected exception."""

from __future__ import annotations

from itertools import count

from starlette.types import Receive, Scope, Send

from replog.http.app import App, LogRoutes

_dispatch = App._dispatch
_numbers = count()


async def _fail_once(app: App, scope: Scope, receive: Receive, send: Send) -> None:
    assert scope["path"] != "/logs" or next(_numbers), "the defect"
    await _dispatch(app, scope, receive, send)


App._dispatch = _fail_once  # type: ignore[method-assign, assignment]
LogRoutes.serve_fast_path = lambda *_: None  # type: ignore[method-assign]
