"""Group commit: forms batches from queued appends and checks their conditions.

See rule R7 in docs/internals/protocol.md.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field

import msgspec

from replog.core.events import RequestId
from replog.core.leader.append.deduplication import pair_keys_with_ids
from replog.core.leader.append.request import Append
from replog.core.topics import NO_TOPICS, TopicLastIdCache, Topics, add_topics
from replog.core.types import NO_ENTRY, Authors, EntryId

BATCH_BYTES_TARGET = 1024 * 1024
"""The size at which group commit closes a batch, unless one request alone is larger."""
ENTRY_OVERHEAD_BYTES = 32
"""An upper bound for the bytes of JSON that wrap each stored message."""
KEY_OVERHEAD_BYTES = 24
"""An upper bound for the bytes of JSON that wrap each key or topic in a batch trailer."""


def encoded_size(
    messages: tuple[bytes, ...],
    keys: tuple[str | None, ...] = (),
    topics: tuple[str | None, ...] = (),
) -> int:
    """Return an upper bound for the stored size of `messages` with their keys and topics."""
    size = ENTRY_OVERHEAD_BYTES * len(messages)
    size += len(messages[0]) if len(messages) == 1 else sum(map(len, messages))
    for names in (keys, topics):
        if names:
            size += KEY_OVERHEAD_BYTES * len(names) + len(msgspec.json.encode(names))
    return size


@dataclass(slots=True)
class Batcher:
    """The queue of appends, and the batch that is being persisted.

    Attributes:
        queue: appends that have no ids and are not stored, in order of arrival. They are keyed by
            request, so that removing one is O(1).
        in_flight: the appends of the batch being persisted, with their ids.
        keys, topics, authors: the metadata of that batch.
        topic_last_ids: the cached last id of each topic.
    """

    queue: OrderedDict[RequestId, Append] = field(default_factory=OrderedDict)
    in_flight: dict[RequestId, Append] = field(default_factory=dict)
    keys: tuple[tuple[EntryId, str], ...] = ()
    topics: Topics = field(default_factory=dict)
    authors: Authors = ()
    topic_last_ids: TopicLastIdCache = field(default_factory=TopicLastIdCache)

    def meets_conditions(
        self, append: Append, last_id: EntryId, batch_topics: Topics = NO_TOPICS
    ) -> bool:
        """Return whether the append's preconditions are known to hold for a log up to `last_id`."""
        if append.event.expect is None:
            return True
        if not append.topic_conditions:
            return append.event.expect == last_id
        return self.failed_topic_conditions(append, last_id, batch_topics) == {}

    def failed_topic_conditions(
        self, append: Append, last_id: EntryId, batch_topics: Topics = NO_TOPICS
    ) -> dict[str, EntryId] | None:
        """Return the last id of each topic whose precondition fails; None if one is not cached.

        Args:
            batch_topics: the topics of the batch being formed, whose entries follow all known ones.
        """
        failed = {}
        for topic, expected_id in append.topic_conditions.items():
            topic_last_id = (
                batch_topics[topic][-1] if topic in batch_topics else self.topic_last_ids.get(topic)
            )
            if topic_last_id is None:
                return None
            if not topic_last_id <= expected_id <= last_id:
                failed[topic] = topic_last_id
        return failed

    def take_appends_with_unmet_conditions(
        self, last_id: EntryId, first_id: EntryId
    ) -> Iterator[Append]:
        """Pop appends from the front of the queue while their preconditions fail or are unknown.

        No batch may be in flight, so that `last_id` is the durable end of the log. A condition on
        an entry before `first_id`, the log start, cannot be checked.
        """
        assert not self.in_flight, f"a batch after entry {last_id} is still in flight"
        while self.queue:
            oldest = next(iter(self.queue.values()))
            if oldest.find_trimmed_topic(first_id) is None and self.meets_conditions(
                oldest, last_id
            ):
                return
            yield self.queue.popitem(last=False)[1]

    def form_batch(self, first_id: EntryId, log_start_id: EntryId = NO_ENTRY) -> tuple[bytes, ...]:
        """Assign ids to the oldest queued appends, and return the messages of the batch.

        The queue must not be empty, and no batch may be in flight. The batch ends before an append
        whose condition fails, because that failure is certain only once the earlier appends are
        durable. It also ends before one that expects an entry before `log_start_id`, the log start.
        """
        assert self.queue, f"no append is queued for a batch at entry {first_id}"
        assert not self.in_flight, f"{len(self.in_flight)} appends are still in flight"
        messages: list[bytes] = []
        keys: list[tuple[EntryId, str]] = []
        topics: dict[str, tuple[EntryId, ...] | list[EntryId]] = {}
        authors: list[tuple[EntryId, str | None]] = []
        author = None
        size = 0
        next_id = first_id
        for request, append in self.queue.items():
            event = append.event
            size += encoded_size(event.messages, event.keys, event.topics)
            if messages and size > BATCH_BYTES_TARGET:
                break
            if event.expect is not None and (
                append.find_trimmed_topic(log_start_id) is not None
                or not self.meets_conditions(append, EntryId(next_id - 1), topics)
            ):
                break
            messages.extend(event.messages)
            if event.keys:
                keys += pair_keys_with_ids(next_id, event.keys)
            if event.topics:
                add_topics(topics, next_id, event.topics)
            if event.author != author:
                author = event.author
                authors.append((next_id, author))
            append.first_id = next_id
            next_id = EntryId(next_id + len(event.messages))
            append.last_id = EntryId(next_id - 1)
            self.in_flight[request] = append
        for _ in self.in_flight:
            self.queue.popitem(last=False)
        self.keys = tuple(keys)
        self.topics = topics
        self.authors = tuple(authors)
        return tuple(messages)

    def take_in_flight(self) -> list[Append]:
        """Remove and return the appends of the batch in flight, once its outcome is known."""
        appends = self.in_flight
        self.in_flight = {}
        return list(appends.values())

    def take_appends_with_keys(self) -> list[Append]:
        """Remove and return the queued appends that have idempotency keys."""
        keyed = [append for append in self.queue.values() if append.event.keys]
        for append in keyed:
            del self.queue[append.event.request]
        return keyed

    def take_queue(self) -> list[Append]:
        """Remove and return all queued appends, which will not be stored."""
        queue = self.queue
        self.queue = OrderedDict()
        return list(queue.values())

    def abandon(self, request: RequestId) -> Append | None:
        """Handle a client's disconnect. An append that already has ids is still stored.

        Returns the append if it was removed from the queue.
        """
        if request in self.in_flight:
            self.in_flight[request].is_abandoned = True
        return self.queue.pop(request, None)
