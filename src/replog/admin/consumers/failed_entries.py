"""Describes a consumer's failed entries and those that wait for them."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from replog.admin.nodes.node_client import NodeClient
from replog.admin.nodes.node_reports import ClusterReport
from replog.common.exit_codes import CommandError
from replog.common.printing import format_count
from replog.common.text import printable


@dataclass(frozen=True, slots=True)
class FailedGroup:
    """An entry on the list of failed entries, and the later ones of its topic that wait for it.

    Attributes:
        error: "" if the token may not read it.
        has_failed: False if the entry itself has only waited, and is now the next of its topic.
    """

    first_id: int
    error: str
    has_failed: bool
    waiting_ids: list[int]

    @property
    def ids(self) -> list[int]:
        return [self.first_id, *self.waiting_ids]

    @property
    def is_held(self) -> bool:
        """Whether it has a waiting entry, which only `--order-per-topic` creates."""
        return bool(self.waiting_ids) or not self.has_failed

    def describe(self, topic: str | None) -> str:
        name = f"entry {self.first_id}" + ("" if topic is None else f" of {printable(topic)}")
        if not self.error:  # Only the errors tell which entries wait.
            return f"{name} is listed as failed or waiting ({describe_error(self.error)})"
        state = f"has failed ({describe_error(self.error)})" if self.has_failed else "is next"
        waiting = format_count(len(self.waiting_ids), "entry")
        return f"{name} {state}, with {waiting} waiting behind it"


def describe_error(error: str | None) -> str:
    return printable(error or "") or "no error is shown"


def find_groups(failed: Mapping[int, str]) -> list[FailedGroup]:
    """Return every entry of `failed` in one group, with the oldest group first."""
    from replog.client.consumer.waiting import group_failed, parse_waiting

    return [
        FailedGroup(first_id, failed[first_id], not parse_waiting(failed[first_id]), waiting_ids)
        for first_id, *waiting_ids in group_failed(failed)
    ]


def find_held_groups(failed: Mapping[int, str]) -> list[FailedGroup]:
    return [group for group in find_groups(failed) if group.is_held]


def describe_counts(failed: Mapping[int, str]) -> str:
    """Return, for example, "1 entry as failed and 3 as waiting"."""
    total = format_count(len(failed), "entry")
    if not all(failed.values()):  # Only the errors tell which entries wait.
        return f"{total} as failed or waiting"
    failed_count = sum(group.has_failed for group in find_groups(failed))
    waiting_count = len(failed) - failed_count
    if not waiting_count:
        return f"{total} as failed"
    if not failed_count:
        return f"{total} as waiting"
    return f"{format_count(failed_count, 'entry')} as failed and {waiting_count} as waiting"


def describe_failed_entries(
    node: NodeClient | None, failed: Mapping[int, str], count_max: int
) -> list[str]:
    """Describe up to `count_max` groups, the held ones first, and count the others.

    Each group's topic costs a request to `node`. Without a node, the topics are left out.
    """
    groups = sorted(find_groups(failed), key=lambda group: not group.is_held)
    lines = []
    for group in groups[:count_max]:
        topic = _fetch_topic(node, group) if node else None
        lines.append(group.describe(topic))
    if remaining_count := sum(len(group.ids) for group in groups[count_max:]):
        lines.append(f"the list has {format_count(remaining_count, 'more entry')}")
    return lines


def _fetch_topic(node: NodeClient, group: FailedGroup) -> str | None:
    """Return a group's topic, or None if it has none or the entry cannot be read."""
    entry_id = group.ids[-1]  # Retention deletes this one last.
    with suppress(CommandError):
        # Unlike a read by id, this also works with a token that is limited to some topics.
        view = node.fetch(f"/cluster?self=1&from={entry_id}&last=1&cut=0", ClusterReport)
        entries = (entry for row in view.nodes for entry in row.entries or ())
        return next((entry.topic for entry in entries if entry.id == entry_id), None)
    return None
