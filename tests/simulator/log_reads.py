"""The node's `ReadJobs`, split into the read and its later completion.

PURE.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial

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
from replog.core.errors import StorageError
from replog.core.events import LinkId, TopicLastIdFound
from replog.core.types import EntryId
from replog.node.disk.read_jobs import ReadJobs, ReadOutput, ReverifyBatches
from replog.storage.log import Log
from replog.storage.reading.lookup import batch_of
from replog.transport.link import REMEMBERED_DISK_READS_MAX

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


class LogReads:
    """The reads of one process."""

    def __init__(self, log: Log) -> None:
        self.jobs = ReadJobs(log)
        self._log = log
        self._read_ids: dict[LinkId, deque[EntryId]] = defaultdict(
            partial(deque, maxlen=REMEMBERED_DISK_READS_MAX)
        )

    def read(self, effect: ReadEffect) -> Callable[[], list[ReadOutput]]:
        """Read now, as a reader thread would. Return the part that the event loop runs later."""
        if isinstance(effect, FindTopicLastId):
            found = self._find_topic_last_id(effect)
            return lambda: [*self.jobs.new_damage(), found]
        has_link = not isinstance(effect, LoadKeys | CheckDuplicateKeys)
        read_ids = self._read_ids[effect.link] if has_link else deque()
        job = ReverifyBatches(tuple(read_ids)) if isinstance(effect, VerifySentBatches) else effect
        return partial(self.jobs.finish, job, self.jobs.read(job), read_ids)

    def _find_topic_last_id(self, effect: FindTopicLastId) -> TopicLastIdFound:
        """Scan the trailers, because a node's topic index is SQLite and needs a real disk."""
        topic, last_id, generation = effect.topic, effect.last_id, effect.generation
        while last_id >= self._log.first_id:
            try:
                batch = batch_of(self._log.segment_set, last_id)
            except StorageError as error:
                return TopicLastIdFound(topic, None, generation, str(error))
            if topic in batch.topics:
                return TopicLastIdFound(topic, batch.topics[topic][-1], generation)
            last_id = EntryId(batch.first_id - 1)
        if (missing := self._log.trimmer.missing_range) is not None:
            return TopicLastIdFound(topic, missing.last_id, generation, is_upper_bound=True)
        return TopicLastIdFound(topic, EntryId(0), generation)
