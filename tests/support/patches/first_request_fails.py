"""Planted bug: the first request to `/logs` raises an unexpected exception."""

from __future__ import annotations

from itertools import count

from starlette.types import Receive, Scope, Send

from replog.http.app import LogRoutes

_route = LogRoutes.__call__
_numbers = count()


async def _call(routes: LogRoutes, scope: Scope, receive: Receive, send: Send) -> None:
    assert next(_numbers), "the defect"
    await _route(routes, scope, receive, send)


LogRoutes.__call__ = _call  # type: ignore[method-assign, assignment]
LogRoutes.serve_fast_path = lambda *_: None  # type: ignore[method-assign]
