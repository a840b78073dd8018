"""Planted bug: the core raises an exception when it handles a stop request."""

from __future__ import annotations

from replog.core.events import StopRequested
from replog.core.raft import Raft


def _fail(self: Raft, event: StopRequested, out: object) -> None:
    del self, event, out
    raise AssertionError("planted")


setattr(Raft, "_stop", _fail)  # noqa: B010 - the signature differs
