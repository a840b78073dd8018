"""Fetches a node's health report, and names the states in it for the user."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import replog
from replog.admin.nodes.node_client import Endpoints
from replog.common.exit_codes import CommandError
from replog.common.printing import format_cell

if TYPE_CHECKING:
    from replog.client.results import MasterStatus, Reach


CLOSED_LINK_STATES = frozenset({"diverged", "refused"})
"""The states of a replication link that the master closed because of a conflict or a refusal."""

UNREACHABLE_LABEL = "unreachable"
"""The state shown for an unreachable node."""

NOT_CHECKED_LABEL = "not-checked"
"""The state shown for a node that a command may not send its credentials to."""


def node_state(health: replog.NodeStatus) -> str:
    """Return a node's own state in one word, which is "no-master" only if it has no master."""
    detail = health.status_detail
    return health.status if detail is None or detail == "awaiting-log" else detail


def current_master(health: replog.NodeStatus) -> MasterStatus | None:
    """Return a secondary's view of its master, or None if it has no master.

    With failover, a failed master is treated like any other node.
    """
    master = health.master
    is_gone = health.voting is not None and node_state(health) == "no-master"
    return None if master is None or master.url is None or is_gone else master


def is_old_copy(master: replog.NodeStatus, secondary: replog.NodeStatus) -> bool:
    """Return whether a read-only master's log ends before this secondary's trimmed log starts.

    The master cannot compare the logs, and so reports the link as diverged. An empty data
    directory counts as the oldest copy.
    """
    if master.log_id is None:
        return master.status == "log-found-elsewhere" and secondary.log_id is not None
    return (
        master.status in {"log-found-elsewhere", "damaged"}
        and not master.damage
        and master.first_log_id == secondary.first_log_id
        and master.last_id + 1 < secondary.first_id
    )


def secondary_state(
    secondary: replog.SecondaryStatus,
    own_view: replog.NodeStatus | None = None,
    *,
    is_raw: bool = False,
) -> str:
    """Return a secondary's state in one word.

    A deliberately closed link takes precedence. A secondary that looks healthy to its master may
    still have a problem that only it knows, such as a full or hung disk.
    """
    if secondary.link in CLOSED_LINK_STATES:
        return str(secondary.link)
    health = health_label(secondary.health, secondary.link, is_raw=is_raw)
    return (
        health
        if health != "healthy" or own_view is None or own_view.status == "ok"
        else node_state(own_view)
    )


def health_label(health: object, link: str | None = None, *, is_raw: bool = False) -> str:
    """Return the table cell for a node's health, from a peer's report and its link state."""
    is_unreachable = not is_raw and (health == "UNHEALTHY" or link == "down")
    return UNREACHABLE_LABEL if is_unreachable else format_cell(health).lower()


def raw_row(row: Sequence[str]) -> list[str]:
    """Return a row of `doctor` or `top` for `-o raw`, whose words scripts depend on."""
    return ["away" if cell == UNREACHABLE_LABEL else cell for cell in row]


def describe_voters(voting: Reach) -> str:
    if voting.voters == 1:
        return "only one voter: failover is not possible until more nodes join"
    verb = "is" if voting.reachable == 1 else "are"
    return (
        f"{voting.reachable} of {voting.voters} voters {verb} reachable; appends need "
        f"{voting.required}"
    )


def fetch_health(endpoints: Endpoints, url: str) -> replog.NodeStatus | None:
    """Return a node's own health report, or None if it does not respond quickly."""
    with suppress(CommandError), endpoints.node(url, timeout_s=1.0) as node:
        return node.health()
    return None
