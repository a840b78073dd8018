"""The reader threads of a simulated node, which serve other nodes' requests for its log.

PURE.

This module mirrors `replog.node.executor`.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from replog.core.effects import (
    AnswerFetch,
    AnswerProbe,
    CheckDuplicateKeys,
    FindHeads,
    FindTopicLastId,
    LoadKeys,
    SendBatches,
    VerifySentBatches,
)
from replog.core.errors import DamagedLogError, EntriesTrimmedError
from replog.core.events import (
    BatchesSent,
    DamageFound,
    DuplicateKeysChecked,
    HeadsFound,
    KeysLoaded,
    LogStartChanged,
    TopicLastIdFound,
)
from replog.core.messages import Batches, Damage, FetchEnd, ProbeResponse
from replog.core.types import GENESIS, EntryId
from replog.storage.log import Log
from replog.storage.lookup import batch_of
from tests.simulator.clock import seconds

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode

ReadEffect = (
    FindHeads
    | LoadKeys
    | CheckDuplicateKeys
    | FindTopicLastId
    | AnswerProbe
    | AnswerFetch
    | SendBatches
    | VerifySentBatches
)


HANG_POLL_INTERVAL = seconds(0.1)


def last_id_of_topic(log: Log, topic: str, last_id: EntryId) -> EntryId:
    """Return a topic's last id up to `last_id`, or 0, by scanning the batch trailers."""
    while last_id >= log.first_id:
        batch = batch_of(log._segment_set, last_id)
        if topic in batch.topics:
            return batch.topics[topic][-1]
        last_id = EntryId(batch.first_id - 1)
    return EntryId(0)


class SimReader:
    """The reader threads of one process, which also run the scrubber.

    Attributes:
        hangs_until: The time until which all reads block.
    """

    def __init__(self, node: SimNode, log: Log) -> None:
        self._node = node
        self._log = log
        self.hangs_until = 0
        self._reported_damage = log.damage
        self._reported_missing: Damage | None = None

    @property
    def hangs(self) -> bool:
        return self._node.world.clock.now < self.hangs_until

    def read_later(self, effect: ReadEffect) -> None:
        """Schedule a read after a random delay."""
        self._node.after(self._node.world.read_time(), partial(self._read_when_unblocked, effect))

    def _read_when_unblocked(self, effect: ReadEffect) -> None:
        if self.hangs:
            self._node.after(HANG_POLL_INTERVAL, partial(self._read_when_unblocked, effect))
        else:
            self.read(effect)

    def read(self, effect: ReadEffect) -> None:
        """Perform a read as a reader thread would, and report any damage to the core."""
        try:
            match effect:
                case FindHeads():
                    present = tuple(map(self._log.contains, effect.heads))
                    self._node.after(
                        self._node.world.event_time(), partial(self._report_heads, effect, present)
                    )
                case AnswerProbe():
                    below, above = self._log.batch_boundaries_around(effect.id)
                    self.report_damage()
                    equivalent_heads = self._log.earlier_heads_at_same_id(below)
                    self._node.send(
                        effect.link, ProbeResponse(effect.id, below, above, equivalent_heads)
                    )
                case AnswerFetch():
                    self._answer_fetch(effect)
                case SendBatches():
                    self._send_batches(effect)
                case LoadKeys(first_id, last_id, number):
                    keys = self._log.keys.between(first_id, last_id)
                    self._node.deliver(KeysLoaded(keys, number))
                case CheckDuplicateKeys():
                    self._confirm_keys(effect)
                case FindTopicLastId(topic, last_id, number):
                    found = last_id_of_topic(self._log, topic, last_id)
                    self._node.deliver(TopicLastIdFound(topic, found, number))
                case VerifySentBatches():
                    self._log.reverify(list(map(EntryId, range(1, self._log.head.last_id + 1))))
                    self.report_damage()
        except DamagedLogError as error:
            self.report_damage()
            if isinstance(error, EntriesTrimmedError) and isinstance(effect, AnswerFetch):
                self._node.send(effect.link, FetchEnd(effect.after or GENESIS, is_found=False))
            elif isinstance(effect, LoadKeys):
                self._node.deliver(KeysLoaded(None, effect.generation))
            elif isinstance(effect, FindTopicLastId):
                self._node.deliver(TopicLastIdFound(effect.topic, None, effect.generation))
            elif isinstance(effect, CheckDuplicateKeys):
                self._node.deliver(
                    DuplicateKeysChecked(
                        effect.request, None, has_same_messages=False, generation=effect.generation
                    )
                )
            elif not isinstance(effect, SendBatches):
                self._node.close_link(effect.link, f"the log cannot be read: {error}")

    def _report_heads(self, effect: FindHeads, present: tuple[bool, ...]) -> None:
        """Report any new damage and then a lookup's result to the core."""
        self.report_damage()
        self._node.deliver(HeadsFound(effect.link, effect.heads, present))

    def _confirm_keys(self, effect: CheckDuplicateKeys) -> None:
        found, is_same = self._log.keys.confirm(
            keys=effect.keys,
            messages=effect.messages,
            candidates=effect.candidates,
            topics=effect.topics,
        )
        self._node.deliver(DuplicateKeysChecked(effect.request, found, is_same, effect.generation))

    def report_damage(self) -> None:
        """Report newly found damage to the core (R13)."""
        missing = self._log.missing_range
        if missing != self._reported_missing:
            self._reported_missing = missing
            self._node.deliver(LogStartChanged(missing))
        damage = self._log.damage
        if damage is not self._reported_damage:
            self._reported_damage = damage
            for each in damage:
                self._node.deliver(DamageFound(each))

    def scrub(self) -> None:
        """Verify one more sealed segment again, in the background (R13)."""
        self._log.scrub_next()

    def _answer_fetch(self, effect: AnswerFetch) -> None:
        log = self._log
        after = effect.after or log.start_of_segment(effect.through)
        if after is None or not log.contains(after):
            self.report_damage()
            self._node.send(effect.link, FetchEnd(after or GENESIS, is_found=False))
            return
        bytes_left = min(effect.size_max, self._node.world.profile.window)
        while bytes_left > 0:
            run = log.read_batches(after, through=effect.through, size_max=bytes_left)
            if run is None:
                break
            head, payload = run
            self._node.send(
                effect.link, Batches(effect.epoch, after, head, effect.committed_id, payload)
            )
            bytes_left -= len(payload)
            after = head
        self._node.send(effect.link, FetchEnd(after, is_found=True))

    def _send_batches(self, effect: SendBatches) -> None:
        sim_link = self._node.links.get(effect.link)
        if sim_link is None or not sim_link.end.is_open:
            return
        try:
            run = self._log.read_batches(
                effect.after, through=effect.through, size_max=effect.size_max
            )
        except EntriesTrimmedError as error:
            self._node.close_link(effect.link, f"the log cannot be read: {error}")
            return
        except DamagedLogError:
            run = None
        if run is None:  # damage was found after the effect was issued (R13)
            assert self._log.damage, f"no batch follows {effect.after}"
            self.report_damage()
            sent = BatchesSent(effect.link, effect.after, 0, effect.committed_id, effect.after)
            self._node.deliver(sent)
            return
        head, payload = run
        self._node.send(
            effect.link,
            Batches(effect.epoch, effect.after, head, effect.committed_id, payload),
        )
        self._node.deliver(
            BatchesSent(effect.link, head, len(payload), effect.committed_id, effect.after)
        )


def read_lines(node: SimNode, last_id: int) -> bytes | None:
    """Return the lines of a read up to `last_id`, or None if the read hits damage."""
    assert node.directory is not None
    if last_id == 0:
        return b""
    reader = node.directory.log.reader(EntryId(1), EntryId(last_id))
    chunks = []
    try:
        while (chunk := reader.next_chunk()) is not None:
            chunks.append(chunk)
    except DamagedLogError:
        return None  # the next tick reports the damage to the core
    finally:
        reader.close()
    return b"".join(chunks)
