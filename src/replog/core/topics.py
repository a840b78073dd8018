"""Topics of entries, and where they end: an append may want to be the next of its topic.

PURE.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import cast

from replog.core.types import EntryId

Topics = Mapping[str, Sequence[EntryId]]
"""The topics of a batch by name, each with its entries, ascending."""

NO_TOPICS: Topics = MappingProxyType({})

TopicConditions = Mapping[str, EntryId]
"""For each topic, an id after which that topic must have no entry; 0 requires an empty topic."""

Condition = EntryId | TopicConditions
"""What an append expects; see `AppendRequested.expect`."""

KNOWN_TOPICS_MAX = 10_000
"""3 MB at the most; whoever writes to a topic again soon needs no look at the log."""


@dataclass(slots=True)
class TopicEnds:
    """The last entries of the topics that conditional appends named lately.

    The log is asked for each of them once. From then on all that joins them is stored by this
    master, and told here.
    """

    _known: OrderedDict[str, EntryId] = field(default_factory=OrderedDict)
    _asked: dict[str, EntryId] = field(default_factory=dict)
    """With the last entry that was stored since; 0 is none."""

    def of(self, topic: str) -> EntryId | None:
        """Return the last entry of a topic, 0 where it has none; None where it is not known."""
        last_id = self._known.get(topic)
        if last_id is not None:
            self._known.move_to_end(topic)
        return last_id

    def ask(self, topic: str) -> bool:
        """Say whether the log is to be asked now for a topic that is not known."""
        if topic in self._asked:
            return False
        self._asked[topic] = EntryId(0)
        return True

    def is_asking(self, topics: Iterable[str]) -> bool:
        """Return whether the log has yet to report the end of one of `topics`."""
        return not self._asked.keys().isdisjoint(topics)

    def found(self, topic: str, last_id: EntryId | None) -> None:
        """Take in what the log said; None where it could not tell."""
        since = self._asked.pop(topic, None)
        if last_id is None or since is None:
            return
        self._known[topic] = max(last_id, since)
        if len(self._known) > KNOWN_TOPICS_MAX:
            self._known.popitem(last=False)

    def stored(self, topics: Topics) -> None:
        """Take in the entries of a batch that is durable."""
        for ends in (self._known, self._asked):
            for topic in ends.keys() & topics.keys():
                ends[topic] = topics[topic][-1]

    def forget(self) -> None:
        """The log got entries that this master did not store."""
        self._known.clear()
        self._asked.clear()


def add_topics(
    topics: dict[str, tuple[EntryId, ...] | list[EntryId]],
    first_id: EntryId,
    names: Iterable[str | None],
) -> None:
    """Add the entries from `first_id` on, which have these topics, to those of their batch."""
    for entry_id, name in cast("Iterator[tuple[EntryId, str | None]]", enumerate(names, first_id)):
        if name is None:
            continue
        ids = topics.get(name)
        if ids is None:
            topics[name] = (entry_id,)  # most have no other in the batch, and a list costs more
        elif isinstance(ids, tuple):
            topics[name] = [*ids, entry_id]
        else:
            ids.append(entry_id)
