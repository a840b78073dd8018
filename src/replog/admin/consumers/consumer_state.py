"""Tells from a consumer's record whether it runs, what blocks it, and what a trim has deleted.

`first_id` is always the first entry that the log still has.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

import replog
from replog.admin.consumers.failed_entries import find_held_groups
from replog.admin.nodes.node_client import NodeClient
from replog.common.text import printable

if TYPE_CHECKING:
    from replog.client.consumer.own_checkpoint import OwnCheckpoint


def is_running(consumer: replog.Consumer) -> bool:
    return bool(consumer.holder) and not consumer.is_silent


def is_list_full(failed: Mapping[int, str]) -> bool:
    from replog.core.consumers import FAILED_ENTRIES_MAX

    return len(failed) >= FAILED_ENTRIES_MAX


def find_own_checkpoint(consumer: replog.Consumer) -> OwnCheckpoint | None:
    """Return None unless the consumer is blocked, and reports that it keeps its own checkpoint."""
    from replog.client.consumer.own_checkpoint import parse_own_checkpoint

    return parse_own_checkpoint(consumer.last_error or "")


def describe_last_error(consumer: replog.Consumer) -> str | None:
    """Return the entry that a consumer is stuck on, with its error if the token may read that."""
    if consumer.stuck_id is None:
        return None
    checkpoint = find_own_checkpoint(consumer)
    if error := checkpoint.error if checkpoint else consumer.last_error:
        return f"entry {consumer.stuck_id}: {printable(error)}"
    return f"entry {consumer.stuck_id}"


def count_deleted_backlog(consumer: replog.Consumer, first_id: int) -> int:
    """Return how many entries after the consumer's offset have been deleted."""
    return max(0, first_id - 1 - consumer.handled_id)


def find_lost_ids(consumer: replog.Consumer, first_id: int) -> list[int]:
    """Return the listed entries that no retry is known to deliver, in ascending order.

    A running consumer with `--order-per-topic` still has its listed entries in memory, unless they
    were deleted before it started. Only a waiting entry shows that it has this option.
    """
    deleted_ids = sorted(entry_id for entry_id in consumer.failed if entry_id < first_id)
    if is_running(consumer) and find_held_groups(consumer.failed):
        return [entry_id for entry_id in deleted_ids if is_marked_deleted(consumer, entry_id)]
    return deleted_ids


def is_marked_deleted(consumer: replog.Consumer, entry_id: int) -> bool:
    from replog.client.consumer.waiting import DELETED_ERROR

    return consumer.failed[entry_id] == DELETED_ERROR


def describe_obstacles(consumer: replog.Consumer, first_id: int) -> list[str]:
    """Return what keeps the consumer's offset from moving, as phrases that follow its name."""
    phrases = []
    if count_deleted_backlog(consumer, first_id):
        ids = f"entries {consumer.handled_id + 1} to {first_id - 1}"
        phrases.append(f"has not processed {ids}, which have been deleted")
    if last_error := describe_last_error(consumer):
        phrases.append(f"is stuck on {last_error}")
    if is_list_full(consumer.failed):
        phrases.append(f"has a full list of {len(consumer.failed)} failed and waiting entries")
    return phrases


def fetch_consumers(node: NodeClient) -> list[replog.Consumer]:
    """Return all consumers, or none if the token may not list them."""
    with suppress(replog.NotAllowedError):
        return node.client.consumers()
    return []
