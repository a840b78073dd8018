"""Topic reads and conditional appends, checked against the final log."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import count
from random import Random
from typing import TYPE_CHECKING

from reliability.disks import DiskContents

if TYPE_CHECKING:
    from reliability.recording import RecordingClient

BUSY_TOPICS = ("busy-1", "busy-2")
"""The topics of unconditional appends, on which a condition usually fails."""
QUIET_TOPICS = ("quiet-1", "quiet-2")
"""The topics that only conditional appends write to."""
READ_ENTRIES = 300
"""How far before the end of the log a topic read begins."""


@dataclass(frozen=True, slots=True)
class TopicRead:
    """The messages of `topic` that `node` returned for the ids `first_id` to `last_id`."""

    node: str
    topic: str
    first_id: int
    last_id: int
    messages: Sequence[str]


@dataclass(frozen=True, slots=True)
class Condition:
    """A message that may be stored only while `topic` has no entry after `expected_id`.

    Attributes:
        conflicting_id: The entry that a final refusal named as the reason, if there was one.
    """

    message: str
    topic: str
    expected_id: int
    conflicting_id: int | None = None


class Topics:
    """What clients sent to topics and read from them. Several threads may use it.

    Attributes:
        topic_by_message: The topic of every message that was sent with one.
    """

    def __init__(self) -> None:
        self.topic_by_message: dict[str, str] = {}
        self.reads: list[TopicRead] = []
        self.conditions: list[Condition] = []
        self._numbers = count()

    def exercise(self, client: RecordingClient, random: Random) -> bool:
        """Read a topic, and append on the condition that it has not changed since.

        Returns:
            Whether the append was acknowledged.
        """
        topic = random.choice((*QUIET_TOPICS, *QUIET_TOPICS, *BUSY_TOPICS))
        read = self._read(client, random.choice(client.recording.nodes), topic)
        if read is None or read.last_id == 0:
            return False
        expected_id = random.choice((read.last_id, read.last_id, read.first_id))
        return self._append(client, random.choice(QUIET_TOPICS), topic, expected_id)

    def _read(self, client: RecordingClient, node: str, topic: str) -> TopicRead | None:
        recording = client.recording
        first_id = max(recording.trims.requested_id, recording.highest_id - READ_ENTRIES)
        response = client.request(node, "GET", f"/logs?topic={topic}&from={first_id}")
        if response is None or response.status != 200:
            return None
        read = TopicRead(
            node,
            topic,
            max(first_id, int(response.headers["log-first"])),
            int(response.headers["log-committed"]),
            [entry["message"] for entry in json.loads(response.body)],
        )
        self.reads.append(read)
        recording.count("topic reads")
        return read

    def _append(self, client: RecordingClient, target: str, topic: str, expected_id: int) -> bool:
        recording = client.recording
        message = f"conditional {next(self._numbers)}"
        expect = str(expected_id) if topic == target else f"{topic}:{expected_id}"
        append = client.append([message], w=1, topic=target, expect=expect)
        response, conflicting_id = client.last_response, None
        if response is not None and response.status == 412:
            recording.count("conditions that failed")
            # A fixed master may refuse because of an entry that it loses before its sync.
            if recording.has_failover:
                conflicting_id = json.loads(response.body)["last_id"]
        self.conditions.append(Condition(message, topic, expected_id, conflicting_id))
        if append.outcome == "ok":
            recording.count("conditions that held")
        return append.outcome == "ok"

    def violations(self, log: DiskContents) -> Iterator[str]:
        """Yield a description of everything that contradicts the final log."""
        ids = {message: entry_id for entry_id, message in enumerate(log.messages, 1)}

        def ids_of(topic: str, first_id: int, last_id: int) -> list[int]:
            return [one for one in range(first_id, last_id + 1) if log.topics.get(one) == topic]

        for message, entry_id in ids.items():
            sent, stored = self.topic_by_message.get(message), log.topics.get(entry_id)
            if sent != stored:
                yield f"entry {entry_id} was sent with topic {sent}, but is stored with {stored}"
        for read in self.reads:
            expected = ids_of(read.topic, read.first_id, read.last_id)
            actual = [ids.get(message) for message in read.messages]
            if actual != expected:
                yield (
                    f"{read.node} returned the ids {actual} for {read.topic} from {read.first_id} "
                    f"to {read.last_id}, but the log has {expected}"
                )
        for condition in self.conditions:
            topic, expected_id = condition.topic, condition.expected_id
            if missed := ids_of(topic, expected_id + 1, ids.get(condition.message, 0) - 1):
                yield f"{condition} is stored although {topic} has the entries {missed}"
            reason = condition.conflicting_id
            if reason is not None and (reason <= expected_id or log.topics.get(reason) != topic):
                yield f"{condition} was refused because of an entry that does not conflict with it"
