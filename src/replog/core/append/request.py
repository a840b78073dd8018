"""From a client's append to its answer: conditions, keys, ids, write concern (R7, R10, P6).

PURE.
"""

from __future__ import annotations

import msgspec

from replog.core.events import (
    AppendRequested,
)
from replog.core.topics import TopicConditions
from replog.core.types import NO_ENTRY, EntryId, Tick


class Append(msgspec.Struct, gc=False):
    """An append, or a question for a receipt, from its arrival to its answer.

    Attributes:
        copies: so many nodes, the master counted, must hold `last_id` durably (R10).
        deadline: when its client is told what is known by then; None for no limit.
        first_id, last_id: its entries; 0 while it is provably not stored.
        is_replayed: an earlier append with the same keys stored them (P6).
        is_gone: its client hung up, or was answered before the disk was done.
    """

    asked: AppendRequested
    copies: int
    deadline: Tick | None = None
    first_id: EntryId = NO_ENTRY
    last_id: EntryId = NO_ENTRY
    is_replayed: bool = False
    is_gone: bool = False

    @property
    def conditions(self) -> TopicConditions:
        """The conditions on topics; empty if the append expects nothing, or an end of the log."""
        expect, topics = self.asked.expect, self.asked.topics
        if not isinstance(expect, int):
            return expect or {}
        return {topics[0]: expect} if topics and topics[0] is not None else {}

    def trimmed_topic(self, start_id: EntryId) -> str | None:
        """Return a topic whose expected entry is before `start_id`, where the log now starts.

        The condition cannot be checked then: later entries of the topic may be trimmed too.
        """
        conditions = self.conditions.items()
        return next((topic for topic, expected in conditions if 0 < expected < start_id), None)

    def is_same(self, other: Append) -> bool:
        """Whether both bring the same messages, keys and topics."""
        one, two = self.asked, other.asked
        return (one.keys, one.messages, one.topics) == (two.keys, two.messages, two.topics)

    def is_late(self, by: Tick) -> bool:
        """Whether its client was to be told something by then."""
        return self.deadline is not None and self.deadline <= by

    def replays(self, first_id: EntryId, last_id: EntryId) -> Append:
        """Return it as one whose entries an earlier append has stored."""
        self.first_id, self.last_id, self.is_replayed = first_id, last_id, True
        return self
