"""Names the tokens that use up a shared limit, for `replog doctor` and the node's log."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from replog.core.consumers import CONSUMERS_BYTES_MAX, CONSUMERS_MAX, bytes_by_owner, count_by_owner
from replog.http.routes.read.slots import SubscriberSlots
from replog.node.monitoring.status import Role
from replog.node.node import Node
from replog.node.startup.setting_checks import SetupWarning, WarningKind

WARNING_SHARE: Final = 0.9


def limit_warnings(node: Node, slots: SubscriberSlots) -> Iterator[SetupWarning]:
    advice = "close the unused ones, revoke the token that leaks them, or raise followers_max"
    yield from _warn_if_nearly_full(slots.held, slots.limit, "streams and long polls", advice)
    if node.role is Role.MASTER:
        counts = count_by_owner(node.consumers)
        sizes = bytes_by_owner(node.consumers)
        advice = "delete the unused consumers, which `replog consumers` lists"
        yield from _warn_if_nearly_full(counts, CONSUMERS_MAX, "consumers", advice)
        advice += ", or retry or dismiss their failed entries"
        yield from _warn_if_nearly_full(sizes, CONSUMERS_BYTES_MAX, "bytes for consumers", advice)


def _warn_if_nearly_full(
    usage: Counter[str] | Counter[str | None], limit: int, unit: str, advice: str
) -> Iterator[SetupWarning]:
    if usage.total() >= WARNING_SHARE * limit:
        name, used = usage.most_common(1)[0]
        yield SetupWarning(
            WarningKind.LIMIT,
            f"{usage.total()} {unit} are in use, and the limit is {limit}",
            advice,
            needs_action=usage.total() >= limit,
            admin_detail=f" (the token {name} has {used})" if name else "",
        )
