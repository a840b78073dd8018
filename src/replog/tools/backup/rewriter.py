"""Rewrite the batches of a backup as a new log, for a restore or an erasure."""

from __future__ import annotations

from binascii import unhexlify
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from replog.core.backup_names import tracks_backup
from replog.core.consumers import NO_CONSUMER_CHANGES, ConsumerChanges, Consumers, ConsumerState
from replog.core.lineage import Lineage, is_record_name
from replog.core.membership import Members
from replog.core.messages import Batches
from replog.core.types import GENESIS, NO_ENTRY, EntryId, Head, LogId
from replog.storage.files import DataFiles, FileRange
from replog.storage.format.batches import (
    BatchBoundary,
    BatchSpan,
    EncodedBatch,
    encode_batch,
    rechain_batch,
    start_boundary_of,
    verify_strictly,
)
from replog.storage.format.lines import header_line, parse_header, parse_time
from replog.storage.format.trailers import CONSUMERS_PREFIX, TrailerFields, parse_origin
from replog.storage.reading.consumers import encode_snapshot, replay_consumer_changes
from replog.storage.reading.origins import (
    Origins,
    encode_origins,
    origins_after_restore,
    parse_origins,
)
from replog.storage.recovery.survey import list_segments
from replog.tools.backup.erasure import ErasurePlan, erase_errors
from replog.tools.backup.kept_cursors import KeptCursors
from replog.tools.backup.offsets import OffsetSnapshot

_MESSAGE_FIELD = b'"message":'


@dataclass(frozen=True, slots=True)
class RestorePoint:
    """A limit for a restore, which ends with the last complete batch within the limit.

    Attributes:
        time_ms: milliseconds since 1970, by the clock of the master that created the batches.
    """

    last_id: EntryId | None = None
    time_ms: int | None = None

    def excludes(self, batch: BatchSpan) -> bool:
        """Return whether `batch` is omitted from the restore, because it ends after this point."""
        if self.last_id is not None and batch.last_id > self.last_id:
            return True
        return self.time_ms is not None and parse_time(batch.time) > self.time_ms


class BackupRewriter:
    """Re-encodes the entries of a backup as batches of a new log, up to a restore point.

    Ids, times, epochs, topics, idempotency keys, authors, salts, segment boundaries and consumer
    offsets are preserved. Consumer leases, the consumers of backups and memberships are dropped,
    because they belong to the old cluster. If the first entries are missing, the new log is marked
    as trimmed. Earlier erasures are preserved, and `erasure_plan` adds more.

    Attributes:
        end: the last batch of the old log that was restored.
        has_reached_point: the rewrite stopped at the restore point, before the end of the old log.
        omitted_ids: ids within the limit that were omitted because their batch crosses it.
        had_membership: the old log had a membership, and so used automatic failover.
    """

    def __init__(
        self,
        disk: DataFiles,
        old_log_id: LogId,
        new_log_id: LogId,
        point: RestorePoint,
        offsets: OffsetSnapshot | None = None,
        *,
        log_start: EntryId = NO_ENTRY,
        erasure_plan: ErasurePlan | None = None,
        files: Sequence[FileRange] | None = None,
        cursors: KeptCursors | None = None,
    ) -> None:
        """Prepare to rewrite `files`, or else all segments that `disk` has now.

        Args:
            log_start: the first entry of a segment. The new log marks the earlier ones as trimmed.
            cursors: is extended with each file, and recorded in the new headers.
        """
        self._log_start = log_start
        self._files = files or [FileRange(file.name, 0, file.size) for file in list_segments(disk)]
        self._erasure_plan = erasure_plan
        self._has_erasures = erasure_plan is not None
        self._cursors = cursors
        self._offsets = offsets
        self._disk = disk
        self._old_log_id = old_log_id
        self._new_log_id = new_log_id
        self._point = point
        self._opens_segment = True
        self._trim_record: Members | None = None
        self._topics_from = NO_ENTRY
        self._inherited_origins: Origins = {}
        self._origins: Origins = {}
        """The origins of the new log's entries, up to the end of the file being rewritten."""
        self._consumers: Consumers | None = None
        """The consumer state of the backed-up log, as of the last batch that was rewritten."""
        self._written_consumers: Consumers | None = None
        """The consumer state written to the new log so far."""
        self._encoded_consumers: Consumers | None = None
        """The value of `_consumers` from which `_written_consumers` was derived."""
        self.end = GENESIS
        self._time_ms = 0
        self.has_reached_point = False
        self.omitted_ids = range(0)
        self.had_membership = False

    @property
    def dropped_consumers(self) -> tuple[str, ...]:
        """The names of the backups' consumers that the old log had at `end`, in order."""
        return tuple(sorted(filter(tracks_backup, self._consumers or ())))

    def batches(self) -> Iterator[Batches]:
        """Yield the new batches file by file, stopping at the first one that fails verification."""
        before: BatchBoundary | None = None
        after = GENESIS
        for file in self._files:
            payload = self._disk.read(file)
            if before is None:
                before = start_boundary_of(payload)
                after = before.head
                if after.last_id:
                    self._trim_record = Members(0, (), EntryId(after.last_id + 1))
            run = verify_strictly(payload, before, self._old_log_id)
            self.had_membership |= (
                run.stop.members is not None and run.stop.members.sequence_number > 0
            )
            if run.batches:
                self._has_erasures |= parse_header(
                    payload[: run.batches[0].entries_start]
                ).has_erasures
            encoded = self._rewrite_file(payload, run.batches, after)
            if encoded:
                data = b"".join(batch.payload for batch in encoded)
                head = encoded[-1].head
                yield Batches(head.epoch, after, head, after.last_id, data)
                after = head
                if after.last_id + 1 == self._log_start:
                    self._trim_record = Members(0, (), self._log_start)
            if self.has_reached_point or run.fault is not None:
                break
            before = replace(run.stop, offset=0)
        yield from self._final_offsets_batch(after)

    def _extend_origins(self, payload: bytes, restored: Sequence[BatchSpan]) -> None:
        """Extend the origins and the cursors to the last entry that is restored from this file."""
        header = payload[: restored[0].entries_start]
        last_id = restored[-1].last_id
        self._inherited_origins = parse_origins(header) or self._inherited_origins
        records = replay_consumer_changes(payload[: restored[-1].stop], self._consumers) or {}
        lineage = Lineage.parse(self._old_log_id, records).restored_from(self._inherited_origins)
        self._origins = origins_after_restore(lineage.shared_ids, lineage.log_id, last_id)
        if self._cursors is not None:
            self._cursors.extend(header, last_id, records)

    def _final_offsets_batch(self, after: Head) -> Iterator[Batches]:
        """Yield a batch with each consumer's last offset, and the log's end as its `intact_id`."""
        header = self._header(after)
        offsets = self._offsets
        until_ms = self._point.time_ms
        is_at_snapshot = offsets is not None and offsets.head == self.end.hash.hex()
        if offsets and is_at_snapshot and (until_ms is None or offsets.time_ms <= until_ms):
            self._consumers = offsets.consumers(after.last_id)
        if self._consumers:
            # A plain id does not name its log, so only the master can refuse one that was lost.
            self._consumers = {
                name: consumer.after_loss(after.last_id)
                for name, consumer in self._consumers.items()
            }
        before = self._written_consumers or {}
        changes = self._take_consumer_changes()
        is_all_trimmed = after.last_id + 1 == self._log_start
        if changes or is_all_trimmed:
            encoded = encode_batch(
                after=after,
                messages=(),
                epoch=after.epoch,
                committed_id=after.last_id,
                time_ms=self._time_ms,
                header=header,
                fields=TrailerFields(
                    members=self._trim_record or Members(0, (), EntryId(1)), consumers=changes
                ),
                consumers_before=before,
            )
            yield Batches(after.epoch, after, encoded.head, after.last_id, encoded.payload)

    def _header(self, after: Head) -> bytes:
        """Return a segment header if the next batch starts a segment, or else b""."""
        if not self._opens_segment:
            return b""
        origins = encode_origins(self._origins)
        if self._cursors is not None:
            origins += self._cursors.encode()
        return header_line(
            self._new_log_id,
            EntryId(after.last_id + 1),
            after.hash,
            self._trim_record,
            restored_from=self._old_log_id,
            origins=origins,
            topics_from=self._topics_from,
            consumers=encode_snapshot(self._written_consumers),
            has_erasures=self._has_erasures,
        )

    def _take_consumer_changes(self) -> ConsumerChanges:
        """Return the consumer changes for the next trailer, and count them as written.

        Safety: leases are cleared, so that a consumer of the old log cannot commit offsets for
        entries that differ in the new one. The checksums of filters are dropped, because they could
        confirm a guess at an erased value.
        """
        # Most batches change no consumer, and must not cost a comparison of all consumers.
        if self._consumers is None or self._consumers is self._encoded_consumers:
            return NO_CONSUMER_CHANGES
        previous = self._encoded_consumers or {}
        self._encoded_consumers = self._consumers
        before = self._written_consumers or {}
        current = {}
        changes: dict[str, ConsumerState | None] = {}
        for name, consumer in self._consumers.items():
            if tracks_backup(name):
                continue  # The new log is in no backup, so retention must not trust the offset.
            if is_record_name(name):
                continue  # The new headers have the earlier ids.
            if consumer is previous.get(name):
                current[name] = before[name]
                continue
            current[name] = replace(consumer, lease="", holder="", filters="")
            if self._erasure_plan is not None:
                current[name] = erase_errors(current[name], self._erasure_plan)
            if current[name] != before.get(name):
                changes[name] = current[name]
        changes |= dict.fromkeys(sorted(before.keys() - current.keys()))
        self._written_consumers = current
        return changes

    def _rewrite_file(
        self, payload: bytes, batches: Sequence[BatchSpan], after: Head
    ) -> list[EncodedBatch]:
        """Re-encode one file's batches up to the restore point, continuing the hash chain."""
        restored = batches[: bisect_left(batches, 1, key=self._point.excludes)]
        if len(restored) < len(batches):
            self.has_reached_point = True
            if self._point.last_id is not None:
                self.omitted_ids = range(batches[len(restored)].first_id, self._point.last_id + 1)
        if restored:
            self._extend_origins(payload, restored)
            self.end, self._time_ms = restored[-1].head, parse_time(restored[-1].time)
        # Empty batches are dropped, so their seal moves to the last batch with entries.
        sealed_id = batches[-1].last_id if batches and batches[-1].seal else None
        encoded: list[EncodedBatch] = []
        for batch in restored:
            if not batch.start or CONSUMERS_PREFIX in payload[batch.entries_stop : batch.stop]:
                lines = payload[batch.start : batch.stop]
                self._consumers = replay_consumer_changes(lines, self._consumers)
            if batch.last_id < batch.first_id:
                continue
            seal = batch.last_id in {sealed_id, self._log_start - 1}
            if seal or self._needs_encoding(batch):
                encoded.append(self._rewrite_batch(payload, batch, after, seal=seal))
            else:
                encoded.append(rechain_batch(payload, batch, after))
            after = encoded[-1].head
        return encoded

    def _needs_encoding(self, batch: BatchSpan) -> bool:
        """Return whether more than the hashes changes, in this batch or in later headers."""
        has_first_topics = not self._topics_from and bool(batch.encoded_topics)
        return (
            self._opens_segment
            or not batch.start
            or self._consumers is not self._encoded_consumers
            or has_first_topics
            or (self._erasure_plan is not None and self._erasure_plan.affects(batch))
        )

    def _rewrite_batch(
        self, payload: bytes, batch: BatchSpan, after: Head, *, seal: bool
    ) -> EncodedBatch:
        """Re-encode one batch with the same entries, continuing the hash chain at `after`."""
        header = self._header(after)
        topics = batch.topics
        if topics and not self._topics_from:
            self._topics_from = min(ids[0] for ids in topics.values())
        self._opens_segment = seal
        lines = payload[batch.entries_start : batch.entries_stop].split(b"\n")[:-1]
        origin = parse_origin(payload[batch.entries_stop : batch.stop])
        consumers_before = self._written_consumers or {}
        messages = [line[line.index(_MESSAGE_FIELD) + len(_MESSAGE_FIELD) : -1] for line in lines]
        fields = TrailerFields(
            keys=batch.keys,
            topics=topics,
            authors=origin.authors,
            salt=unhexlify(origin.salt),
            consumers=self._take_consumer_changes(),
            erasure=batch.erasure,
        )
        if self._erasure_plan is not None:
            messages, fields = self._erasure_plan.erase_batch(payload, batch, messages, fields)
        return encode_batch(
            after=after,
            messages=messages,
            epoch=batch.epoch,
            committed_id=batch.committed_id,
            time_ms=parse_time(batch.time),
            seal=seal,
            header=header,
            fields=fields,
            consumers_before=consumers_before,
        )
