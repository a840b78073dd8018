"""The leader's record of one append request.

See rule R10 in docs/internals/protocol.md.
"""

from __future__ import annotations

import msgspec

from replog.core.events import AppendRequested
from replog.core.topics import TopicConditions
from replog.core.types import NO_ENTRY, EntryId, Tick


class Append(msgspec.Struct, gc=False):
    """The state of one client request that appends entries or waits for their replication.

    Attributes:
        event: the client's request.
        required_copies: how many nodes, including the leader, must hold `last_id` durably.
        deadline: when the client gets the outcome known so far; None for no limit.
        first_id, last_id: the ids of its entries; 0 while it is certainly not stored.
        is_replayed: an earlier append with the same idempotency keys stored the entries.
        is_abandoned: no response is owed, because the client disconnected or has already been told
            that the outcome is in doubt.
    """

    event: AppendRequested
    required_copies: int
    deadline: Tick | None = None
    first_id: EntryId = NO_ENTRY
    last_id: EntryId = NO_ENTRY
    is_replayed: bool = False
    is_abandoned: bool = False

    @property
    def topic_conditions(self) -> TopicConditions:
        """The append's preconditions by topic; empty if no precondition names a topic."""
        expect = self.event.expect
        topics = self.event.topics
        if not isinstance(expect, int):
            return expect or {}
        return {topics[0]: expect} if topics and topics[0] is not None else {}

    def find_trimmed_topic(self, log_start_id: EntryId) -> str | None:
        """Return a topic whose precondition names an entry that has been trimmed, if any.

        The condition cannot be checked then: later entries of the topic may be trimmed too.
        """
        conditions = self.topic_conditions.items()
        return next((topic for topic, expected in conditions if 0 < expected < log_start_id), None)

    def has_same_content(self, other: Append) -> bool:
        """Return whether both appends have the same messages, keys and topics."""
        mine = self.event
        theirs = other.event
        return (mine.keys, mine.messages, mine.topics) == (
            theirs.keys,
            theirs.messages,
            theirs.topics,
        )

    def is_expired(self, cutoff: Tick) -> bool:
        """Return whether the append's deadline is at or before `cutoff`."""
        return self.deadline is not None and self.deadline <= cutoff

    def mark_replayed(self, first_id: EntryId, last_id: EntryId) -> Append:
        """Mark this append as a duplicate of the stored entries with these ids, and return it."""
        self.first_id = first_id
        self.last_id = last_id
        self.is_replayed = True
        return self
