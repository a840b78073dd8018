"""Refuse reads on a node that would otherwise present the log as empty."""

from __future__ import annotations

from replog.http.problems import http_error
from replog.node.node import Node
from replog.node.status import NO_LOG_REASON


def raise_if_log_missing(node: Node) -> None:
    """Raise the HttpError not-ready if the node has no log, so that clients try another node."""
    if node.lacks_log:
        raise http_error("not-ready", f"Try another node: {NO_LOG_REASON}.")


async def require_log(node: Node) -> None:
    """Like `raise_if_log_missing`, but first give a node of a new cluster time to catch up."""
    await node.wait_for_log()
    raise_if_log_missing(node)
