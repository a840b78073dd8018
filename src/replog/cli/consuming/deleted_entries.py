"""Describes what a trim has deleted before a consumer could process it, with what to do.

`first_id` is always the first entry that the log still has.
"""

from __future__ import annotations

from msgspec import structs

import replog
from replog.cli.consuming.failed_entries import Suggest, find_held_groups
from replog.cli.output import format_count
from replog.cli.reading.selection import backup_search_advice


def count_deleted_backlog(consumer: replog.Consumer, first_id: int) -> int:
    """Return how many entries after the consumer's offset have been deleted."""
    return max(0, first_id - 1 - consumer.handled_id)


def offer_restart_at_first_entry(suggest: Suggest, consumer: replog.Consumer, first_id: int) -> str:
    command = suggest("consumers", "set", consumer.name, from_="start")
    return (
        f"The entries up to {first_id - 1} have been deleted, and the consumer cannot read them "
        f"again. To give them up, and continue from entry {first_id}: `{command}`"
    )


def find_lost_ids(consumer: replog.Consumer, first_id: int) -> list[int]:
    """Return the listed entries that no retry is known to deliver, in ascending order.

    A running consumer with `--order-per-topic` still has its listed entries in memory. Only a
    waiting entry shows that it has this option.
    """
    is_running = bool(consumer.holder) and not consumer.is_silent
    if is_running and find_held_groups(consumer.failed):
        return []
    return sorted(entry_id for entry_id in consumer.failed if entry_id < first_id)


def without_entries(consumer: replog.Consumer, ids: list[int]) -> replog.Consumer:
    """Return the consumer as it will be once these entries have left its list."""
    failed = {entry_id: error for entry_id, error in consumer.failed.items() if entry_id not in ids}
    return structs.replace(consumer, failed=failed)


def explain_lost_entries(suggest: Suggest, consumer: replog.Consumer, lost_ids: list[int]) -> str:
    dismiss = suggest("consumers", "dismiss", consumer.name, *lost_ids)
    state = (
        f"{consumer.name} cannot read {format_count(len(lost_ids), 'listed entry')} again, "
        f"because the log was trimmed past entry {lost_ids[-1]}"
    )
    if consumer.holder and not consumer.is_silent:
        state += ". With --order-per-topic, it keeps retrying from memory until it stops"
    return (
        f"{state}. Its next start removes deleted entries from the list. "
        f"{backup_search_advice({})}. To give them up now: `{dismiss}`"
    )
