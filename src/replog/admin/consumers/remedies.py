"""Chooses the one command that helps a consumer next. The manual explains the alternatives.

`first_id` is always the first entry that the log still has.
"""

from __future__ import annotations

from typing import Final, Protocol

import replog
from replog.admin.consumers.consumer_state import (
    count_deleted_backlog,
    find_lost_ids,
    find_own_checkpoint,
    is_list_full,
)

MANUAL_SECTION: Final = "docs/operations/troubleshooting.md#a-consumer-needs-help"


class Suggest(Protocol):
    """Formats a command, like `NodeClient.suggest`."""

    def __call__(self, name: str, *arguments: object, **options: object) -> str: ...


def advise(suggest: Suggest, consumer: replog.Consumer, first_id: int) -> str:
    """Return the next step for a consumer that is blocked, or has failed or deleted entries."""
    from replog.client.consumer.waiting import parse_waiting

    name = consumer.name
    if count_deleted_backlog(consumer, first_id):
        command = suggest("consumers", "set", name, from_="start")
        return _offer(f"To give up the deleted entries, and continue from {first_id}", command)
    is_held_by_list = is_list_full(consumer.failed) or parse_waiting(consumer.last_error or "")
    if consumer.stuck_id is not None and not is_held_by_list:
        return _offer_skip(suggest, consumer, consumer.stuck_id)
    if lost_ids := find_lost_ids(consumer, first_id):
        return offer_dismissal(suggest, name, lost_ids)
    command = suggest("consumers", "retry", name, all=True)
    return _offer("To retry the listed entries once the cause is fixed", command)


def offer_dismissal(suggest: Suggest, name: str, lost_ids: list[int]) -> str:
    command = suggest("consumers", "dismiss", name, *lost_ids)
    return _offer("To give up the listed entries that were deleted from the log", command)


def _offer_skip(suggest: Suggest, consumer: replog.Consumer, entry_id: int) -> str:
    from replog.client.consumer.checkpoint_table import update_statement

    purpose = f"Fix the cause, or skip entry {entry_id}"
    checkpoint = find_own_checkpoint(consumer)
    if checkpoint is None:
        return _offer(purpose, suggest("consumers", "set", consumer.name, skip=entry_id))
    if checkpoint.row_value is None:
        return f"{purpose}: move the checkpoint in the consumer's database. See {MANUAL_SECTION}"
    statement = update_statement(consumer.name, old=checkpoint.row_value, new=str(entry_id))
    return _offer(f"{purpose} in the consumer's database", f"{statement};")


def _offer(purpose: str, command: str) -> str:
    return f"{purpose}: `{command}`. See {MANUAL_SECTION}"
