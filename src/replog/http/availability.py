"""Refuse the reads whose answer depends on entries that this node knows it lacks.

The refusals are retryable, so that clients try another node.
"""

from __future__ import annotations

from replog.http.problems import HttpError, http_error
from replog.node.node import Node
from replog.node.reading.completeness import IncompleteLog


def incomplete_log_error(incomplete: IncompleteLog) -> HttpError:
    detail = f"Try another node: {incomplete.reason}."
    if incomplete.is_damaged and incomplete.intact_id:
        detail += f" The entries up to {incomplete.intact_id} can still be read here."
    return http_error("damaged" if incomplete.is_damaged else "not-ready", detail)


def raise_if_incomplete(node: Node) -> None:
    """Raise the HttpError damaged or not-ready, unless the node can answer for the whole log."""
    if (incomplete := node.incomplete_log()) is not None:
        raise incomplete_log_error(incomplete)


async def require_log(node: Node) -> None:
    """Like `raise_if_incomplete`, but accept a damaged log, whose intact part can be recovered.

    A node of a new cluster first gets time to catch up.
    """
    await node.wait_for_log()
    incomplete = node.incomplete_log()
    if incomplete is not None and not (incomplete.is_damaged and incomplete.intact_id):
        raise incomplete_log_error(incomplete)
