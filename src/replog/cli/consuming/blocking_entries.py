"""Describes the entry that blocks a consumer, with the remedy that fits that consumer."""

from __future__ import annotations

from typing import TYPE_CHECKING

import replog
from replog.cli.consuming.deleted_entries import count_deleted_backlog, offer_restart_at_first_entry
from replog.cli.consuming.failed_entries import Suggest, is_list_full, is_running
from replog.text import printable

if TYPE_CHECKING:
    from replog.client.consumer.own_checkpoint import OwnCheckpoint


def find_own_checkpoint(consumer: replog.Consumer) -> OwnCheckpoint | None:
    """Return None unless the consumer is blocked, and reports that it keeps its own checkpoint."""
    from replog.client.consumer.own_checkpoint import parse_own_checkpoint

    return parse_own_checkpoint(consumer.last_error or "")


def blocking_error(consumer: replog.Consumer) -> str | None:
    """Return the consumer's last error, without the report of its checkpoint."""
    checkpoint = find_own_checkpoint(consumer)
    return checkpoint.error if checkpoint else consumer.last_error


def describe_last_error(consumer: replog.Consumer) -> str | None:
    """Return the entry that a consumer is stuck on, with its error if the token may read that."""
    if consumer.stuck_id is None:
        return None
    if error := blocking_error(consumer):
        return f"entry {consumer.stuck_id}: {printable(error)}"
    return f"entry {consumer.stuck_id}"


def advise_on_blocking_entry(suggest: Suggest, consumer: replog.Consumer, first_id: int) -> str:
    offer = offer_skip(suggest, consumer, first_id)
    if is_running(consumer):
        return f"fix the cause; the consumer retries by itself. {offer}"
    if count_deleted_backlog(consumer, first_id):
        return f"the consumer fails when it starts. {offer}"
    return f"fix the cause; the consumer retries when it starts. {offer}"


def offer_skip(suggest: Suggest, consumer: replog.Consumer, first_id: int) -> str:
    """Say how a blocked consumer can continue without its entry, or why it should not.

    Args:
        first_id: the first entry that the log still has.
    """
    from replog.client.consumer.checkpoint_table import update_statement
    from replog.client.consumer.waiting import parse_waiting

    entry_id = consumer.stuck_id
    assert entry_id is not None, consumer
    if count_deleted_backlog(consumer, first_id):
        return offer_restart_at_first_entry(suggest, consumer, first_id)
    if checkpoint := find_own_checkpoint(consumer):
        if checkpoint.row_value is None:
            return (
                f"To skip entry {entry_id}, stop the consumer, and move the checkpoint in its "
                "database forward to that entry"
            )
        statement = update_statement(consumer.name, old=checkpoint.row_value, new=str(entry_id))
        return (
            f"To skip entry {entry_id}, run this in the consumer's database, and a running "
            f"consumer continues within about a minute: `{statement};`"
        )
    if is_list_full(consumer.failed):
        return "The entry cannot be marked as failed while that list is full"
    if parse_waiting(consumer.last_error or ""):
        return "The entry only waits for another one, and the list has room for this entry again"
    if consumer.handled_id + 1 < entry_id:
        return (
            f"Moving past it now would also skip entry {consumer.handled_id + 1}, which is not "
            "finished"
        )
    command = suggest("consumers", "set", consumer.name, skip=entry_id)
    return f"To mark entry {entry_id} as failed and move on: `{command}`"
