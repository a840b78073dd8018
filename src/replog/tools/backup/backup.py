"""Write a backup: decide what it lacks, verify the new bytes, and pass them to a `BackupStore`.

A backup holds a log's committed batches. Its `segments/` and `marks` have the same format as in a
data directory, so the same code verifies both. It has no node.json, so a node cannot start on it.
The segments are stored before `marks`, so a kill at any point leaves a valid, shorter backup.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from posixpath import join
from typing import Final, Protocol

from msgspec.structs import replace

from replog.core.errors import ArchivedObjectError, ReplogError, StorageError
from replog.core.lineage import Lineage
from replog.core.types import GENESIS, NO_ENTRY, EntryId, Head, LogId
from replog.storage.files import (
    DataFiles,
    FileRange,
    Filesystem,
    replace_file,
    segment_name,
    to_storage_error,
)
from replog.storage.format.batches import (
    BadBatch,
    BatchBoundary,
    BatchWalker,
    start_boundary_of,
    verify_strictly,
)
from replog.storage.format.lines import Header, MalformedLineError, parse_header
from replog.storage.format.listing import ListedSegment, SegmentListing
from replog.storage.format.trailers import LINE_END, UNHASHED_SUFFIX_BYTES
from replog.storage.node_state import DurableMark, MarksFile, encode_marks
from replog.storage.reading.consumers import replay_consumer_changes
from replog.storage.recovery.scan import SegmentFile, read_header
from replog.storage.recovery.survey import list_segments
from replog.tools.backup.offsets import (
    OFFSETS_FILE_NAME,
    REQUIRES_OFFSETS_LINE,
    OffsetSnapshot,
    encode_offsets,
    requires_offsets,
)

SEGMENTS_PER_MARK: Final = 32
"""How many segments a long run copies before it waits for the store and advances `marks`."""

SegmentFetcher = Callable[[EntryId, int], bytes]
"""A function that returns a segment's committed bytes, given its first id and a start offset."""


class CannotResumeError(ReplogError):
    """The backup cannot be extended from this log, so a new backup must be started."""


class ForeignLogError(CannotResumeError):
    """The node has another log than the backup, after a restore or because it lacks its disk."""


class DivergedHistoryError(ReplogError):
    """The node's data does not continue the hash chain in the backup."""


@dataclass(frozen=True, slots=True)
class _CopiedSegment:
    """The verified content of one segment of the backup, and the boundary after it.

    Attributes:
        data: empty if the backup has lost the segment, and knows its end only from `marks`.
        has_corrupt_end: in the store, invalid bytes follow `data`.
    """

    first_id: EntryId
    data: bytes
    stop: BatchBoundary
    is_sealed: bool
    has_corrupt_end: bool = False

    @property
    def log_id(self) -> LogId | None:
        return parse_header(self.data[: self.data.find(b"\n") + 1]).log_id if self.data else None


def read_log_id(disk: DataFiles) -> LogId | None:
    """Return the log id in the first valid segment header, or None if there is none."""
    if not disk.filesystem.exists(disk.segments):
        return None
    headers = (_read_valid_header(disk, file) for file in list_segments(disk))
    return next((header.log_id for header in headers if header is not None), None)


def describe_cursor_mismatch(
    disk: DataFiles, first_log_id: LogId, prefix: str, seen_id: int
) -> str:
    """Return why entry `seen_id` of the log `prefix` is not the one in these files, or "".

    Raises: StorageError.
    """
    try:
        last = list_segments(disk)[-1]  # Its header lists the log ids of the earlier segments.
        data = disk.read(FileRange(last.name, 0, last.size))
    except OSError as error:
        raise to_storage_error(error, f"{disk.segments} cannot be read") from error
    complete_lines = data[: data.rfind(b"\n") + 1]
    records = replay_consumer_changes(complete_lines, None) or {}
    shared_id = Lineage.parse(first_log_id, records).last_shared_id(prefix, seen_id)
    if shared_id is None:
        return (
            f"the cursor belongs to log {prefix}, but the backup has another log, in which the "
            "same ids may be different entries"
        )
    if shared_id < seen_id:
        return (
            f"the entries after {shared_id} of log {prefix} may have been lost in a recovery, and "
            "the backup has other entries under their ids"
        )
    return ""


def _read_valid_header(disk: DataFiles, segment_file: SegmentFile) -> Header | None:
    with closing(disk.open(segment_file.name)) as file, suppress(MalformedLineError):
        return read_header(file)
    return None


def _has_end_of(disk: DataFiles, segment: ListedSegment) -> bool:
    """Return whether the backup's file has the segment's last batch. Raises: OSError."""
    name = segment_name(segment.first)
    if not disk.filesystem.exists(disk.path(name)):
        return False
    with closing(disk.open(name)) as file:
        start = max(0, segment.bytes - UNHASHED_SUFFIX_BYTES)
        return file.read_at(start, segment.bytes - start) == segment.hash.encode() + LINE_END


class BackupStore(Protocol):
    """Where a backup is kept. A kill leaves each file with either its old or its new content.

    Attributes:
        files: reads the backup. It need not show what was written after the store was opened.
    """

    files: DataFiles

    def prepare(self) -> None:
        """Create whatever an empty backup consists of."""

    def find_missing(self, sealed: Sequence[ListedSegment]) -> list[ListedSegment]:
        """Return those of the `sealed` segments that fail a check which reads no entries."""

    def write_segment(
        self, first_id: EntryId, data: bytes, *, stored_bytes: int, is_sealed: bool
    ) -> None:
        """Store a segment, of which the store has the first `stored_bytes`, by the next `flush`."""

    def flush(self) -> None:
        """Return once all written segments are durable."""

    def write_file(self, name: str, data: bytes) -> None:
        """Durably replace a file that is not a segment."""


class DirectoryStore:
    """A `BackupStore` in a directory. Only one process at a time may use it."""

    def __init__(self, filesystem: Filesystem, directory: str) -> None:
        self.files = DataFiles(filesystem, directory)

    def prepare(self) -> None:
        self.files.filesystem.make_directory(self.files.segments)
        # An earlier run may have renamed a segment, and then failed to sync its name.
        self.files.sync_segments_directory()

    def find_missing(self, sealed: Sequence[ListedSegment]) -> list[ListedSegment]:
        return [segment for segment in sealed if not self._holds(segment)]

    def _holds(self, segment: ListedSegment) -> bool:
        name = segment_name(segment.first)
        with suppress(OSError, MalformedLineError), closing(self.files.open(name)) as file:
            has_start = read_header(file).first_id == segment.first
            return has_start and file.size() == segment.bytes and _has_end_of(self.files, segment)
        return False

    def write_segment(
        self, first_id: EntryId, data: bytes, *, stored_bytes: int, is_sealed: bool
    ) -> None:
        del stored_bytes, is_sealed
        replace_file(self.files.filesystem, self.files.path(segment_name(first_id)), data)

    def flush(self) -> None:
        """Do nothing, because each segment is synced as it is written."""

    def write_file(self, name: str, data: bytes) -> None:
        replace_file(self.files.filesystem, join(self.files.directory, name), data)


class Backup:
    """A backup that can be extended repeatedly. After an error of its store, open it again.

    Only its last segment is read, so older ones may be archived, expired or corrupt.

    Attributes:
        log_id: the id of the backed-up log, or None while the backup has no readable segment.
        copied_bytes: the number of bytes that this object has added.
    """

    def __init__(self, store: BackupStore) -> None:
        """Open the backup, which may be empty. Raises: StorageError, CannotResumeError."""
        self._store = store
        disk = self._disk = store.files
        filesystem = disk.filesystem
        self.copied_bytes = 0
        self._copied_listing: Sequence[ListedSegment] = ()
        self._mark: DurableMark | None = None
        """Invariant: it never moves back, so that the loss of the last file stays detectable."""
        try:
            if filesystem.exists(join(disk.directory, "node.json")):
                raise CannotResumeError(
                    f"{disk.directory} is the data directory of a node, not a backup"
                )
            files = list_segments(disk) if filesystem.exists(disk.segments) else []
            if filesystem.exists(disk.marks):
                with closing(MarksFile.open(filesystem, disk.marks)) as marks:
                    self._mark = marks.durable
            self._stored_mark = self._mark if requires_offsets(disk) else None
            self._last = self._read_last_segment(files)
            self.log_id: LogId | None = None
            with suppress(ArchivedObjectError):
                self.log_id = (self._last.log_id if self._last else None) or read_log_id(disk)
        except OSError as error:
            raise to_storage_error(error, f"the backup {disk.directory} cannot be read") from error
        self._first_id = files[0].first_id if files else None
        stop_id = self._last.first_id if self._last else NO_ENTRY
        self._sealed_at_open = range(self.first_id, stop_id)
        """The ids in the segments that `_disk` shows in their final state."""

    def _read_last_segment(self, files: Sequence[SegmentFile]) -> _CopiedSegment | None:
        """Return the segment at which the backup continues, or None if the backup is empty."""
        mark = self._mark
        marked = (mark.segment_first_id, mark.end_offset) if mark else (0, 0)
        for file in reversed([file for file in files if file.first_id >= marked[0]]):
            try:
                data = self._disk.read(FileRange(file.name, 0, file.size))
            except ArchivedObjectError:
                if mark is None:
                    raise  # Nothing else can show that the node has the same log.
                continue
            start = start_boundary_of(data)
            run = BatchWalker(data, start, log_id=None, starts_segment=True).verify_all()
            size = run.stop.offset
            if size and start.head.last_id + 1 == file.first_id and (file.first_id, size) >= marked:
                return _CopiedSegment(
                    file.first_id, data[:size], run.stop, run.seals_segment, size < len(data)
                )
        if mark is None:
            return None
        stop = BatchBoundary(mark.end_offset, mark.head, b"")
        return _CopiedSegment(mark.segment_first_id, b"", stop, is_sealed=True)

    @property
    def head(self) -> Head:
        """The last batch in the backup."""
        return self._last.stop.head if self._last else GENESIS

    @property
    def first_id(self) -> EntryId:
        """The id of the first entry in the backup, or 1 if it is empty."""
        return self._first_id or EntryId(1)

    def extend(
        self,
        listing: SegmentListing,
        fetch: SegmentFetcher,
        *,
        progress: Callable[[Head], None] = lambda _: None,
        on_missing: Callable[[EntryId], None] = lambda _: None,
    ) -> None:
        """Copy the parts of the listed segments that are missing or damaged in the backup.

        Args:
            on_missing: is given the first id that the backup lacks, before anything is copied.

        Raises:
            CannotResumeError: the backup is of another log, or would have a gap. It is unchanged.
            DivergedHistoryError: the node's log has diverged. Earlier copies remain valid.
            StorageError: a disk operation failed. Earlier copies remain valid.
        """
        log_id = listing.log_id
        listed = listing.segments
        assert log_id is not None, listing
        if self.log_id not in {None, log_id}:
            raise ForeignLogError(
                f"the backup belongs to the log {self.log_id}, but the node has the log {log_id}"
            )
        try:
            # Create the directory only now. Otherwise a run that reaches no node would leave an
            # empty backup that looks valid.
            self._store.prepare()
            if (last := self._last) is not None and last.first_id < listing.first_id:
                self._seal_trimmed_segment(log_id, last, listing, fetch)
            if listed and listed != self._copied_listing:
                self._extend(log_id, listed, fetch, progress, on_missing)
                self._copied_listing = listed
        except OSError as error:
            raise self._write_error(error) from error
        self.log_id = log_id

    def store_offsets(self, snapshot: OffsetSnapshot) -> None:
        """Store the consumer offsets that belong to `head`. Raises: StorageError."""
        try:
            self._store.write_file(OFFSETS_FILE_NAME, encode_offsets(snapshot))
        except OSError as error:
            raise self._write_error(error) from error

    def _write_error(self, error: OSError) -> StorageError:
        return to_storage_error(error, f"the backup {self._disk.directory} cannot be written")

    def _seal_trimmed_segment(
        self, log_id: LogId, last: _CopiedSegment, listing: SegmentListing, fetch: SegmentFetcher
    ) -> None:
        """Complete the backup's `last` segment, which starts before the log does."""
        last_id = last.stop.head.last_id
        log_start = listing.first_id
        tail = listing.trimmed
        if last_id + 1 < log_start:
            raise CannotResumeError(
                f"entries {last_id + 1} to {log_start - 1} are missing: the backup ends before "
                "them, and the log starts after them"
            )
        if last_id >= log_start:  # The log starts a segment in the middle of the backup's.
            raise _diverged_at(log_start)
        if tail is not None and tail.last != last_id:  # The node trimmed again during the request.
            tail = None
        if last.is_sealed:
            if tail is not None and last.data and tail.hash != last.stop.head.hash.hex():
                raise _diverged_at(last_id)
        elif tail is not None:
            if tail.first != last.first_id or not tail.start <= len(last.data) < tail.bytes:
                raise _diverged_at(last_id)
            self._last = self._copy_segment(log_id, tail, last, fetch)
            self._advance_mark(self._last)
            self._store_mark()
        elif listing.segments:  # Otherwise nothing follows yet, so the backup is complete.
            # Safety: only these batches prove that the log continues the backup. It could have
            # replaced the backup's last entries with equally many others.
            raise CannotResumeError(
                f"the backup has the entries up to {last_id}, but the node has trimmed the batch "
                "that seals their segment, and has no copy of that batch"
            )

    def _extend(
        self,
        log_id: LogId,
        listed: Sequence[ListedSegment],
        fetch: SegmentFetcher,
        progress: Callable[[Head], None],
        on_missing: Callable[[EntryId], None],
    ) -> None:
        last = self._last
        end = listed[-1]
        sealed = listed[:0]
        pending = listed
        if last is not None:
            if (end.first, end.bytes) < (last.first_id, last.stop.offset):
                self._check_contains(end, last)
                return
            sealed = [segment for segment in listed if segment.first < last.first_id]
            pending = listed[len(sealed) :]
            if last.is_sealed and pending[0].hash == self.head.hash.hex() and last.data:
                sealed.append(pending[0])
        missing = self._store.find_missing(sealed)
        next_id = EntryId(self.head.last_id + 1) if last and last.data else pending[0].first
        on_missing(missing[0].first if missing else next_id)
        for number, segment in enumerate(pending, 1):
            last = self._last = self._copy_segment(log_id, segment, self._last, fetch)
            self.log_id = log_id
            self._advance_mark(last)
            if self._stored_mark is None or number % SEGMENTS_PER_MARK == 0:
                self._store_mark()
            progress(self.head)
        assert last is not None
        self._check_contains(end, last)
        # Safety: older segments are replaced only now that the node's log is known to continue the
        # backup. A diverged log would otherwise overwrite the only copy of what it has lost.
        for segment in missing:
            self._copy_segment(log_id, segment, None, fetch)
        self._store_mark()

    def _copy_segment(
        self,
        log_id: LogId,
        segment: ListedSegment,
        last: _CopiedSegment | None,
        fetch: SegmentFetcher,
    ) -> _CopiedSegment:
        """Complete one segment up to its listed size.

        Args:
            last: the same segment as the backup has it, or the one before it, or None to trust the
                segment's header.
        """
        same = last if last is not None and last.first_id == segment.first else None
        stored = same.data if same else b""
        if same and len(stored) >= segment.bytes:
            return same
        fetched = fetch(segment.first, len(stored))
        if last is None or (same and not stored):
            after = start_boundary_of(fetched)
        else:
            after = replace(last.stop, offset=len(stored))
        try:
            run = verify_strictly(fetched, after, log_id).require_valid()
        except BadBatch as error:
            raise DivergedHistoryError(
                f"the node's data after entry {after.head.last_id}, at byte {error.offset} of "
                f"{segment_name(segment.first)}, does not continue the backup: {error.reason}"
            ) from error
        data = stored + fetched
        if same and not _has_batch_end(data, same.stop.offset, same.stop.head.hash.hex()):
            raise _diverged_at(same.stop.head.last_id)
        stored_bytes = 0 if same and same.has_corrupt_end else len(stored)
        self._store.write_segment(
            segment.first, data, stored_bytes=stored_bytes, is_sealed=run.seals_segment
        )
        self.copied_bytes += len(fetched)
        self._first_id = min(self._first_id or segment.first, segment.first)
        return _CopiedSegment(segment.first, data, run.stop, run.seals_segment)

    def _advance_mark(self, last: _CopiedSegment) -> None:
        mark = DurableMark(last.stop.head, last.first_id, last.stop.offset)
        if self._mark is None or self._mark.order < mark.order:
            self._mark = mark

    def _store_mark(self) -> None:
        """Wait for the written segments, and then record where they end."""
        self._store.flush()
        if self._mark is not None and self._mark != self._stored_mark:
            self._store.write_file("marks", encode_marks(self._mark) + REQUIRES_OFFSETS_LINE)
            self._stored_mark = self._mark

    def _check_contains(self, end: ListedSegment, last: _CopiedSegment) -> None:
        """Check that the node's last batch is in the backup, which may be ahead of the node."""
        if not last.data:
            raise CannotResumeError(
                f"the backup's entries {last.first_id} to {self.head.last_id} cannot be read, and "
                f"the log ends at entry {end.last}"
            )
        if end.first == last.first_id and not _has_batch_end(last.data, end.bytes, end.hash):
            raise _diverged_at(end.last)
        # If the node's last segment cannot be read here, it is checked when it has caught up.
        with suppress(ArchivedObjectError):
            if end.first in self._sealed_at_open and not _has_end_of(self._disk, end):
                raise _diverged_at(end.last)


def _has_batch_end(data: bytes, offset: int, hash_hex: str) -> bool:
    return data.endswith(hash_hex.encode() + LINE_END, 0, offset)


def _diverged_at(entry_id: EntryId) -> DivergedHistoryError:
    return DivergedHistoryError(f"entry {entry_id} differs between the node and the backup")
