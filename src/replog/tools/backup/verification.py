"""Verify every hash in a backup or a data directory, and compare two of them.

The check writes nothing and takes no lock, so it works on a read-only disk and beside a running
node. It reads the `marks` file before the segments. Everything that the marks call durable must
then be in the segments, even if a running node appends in between.
"""

from __future__ import annotations

import glob
import os
import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from replog.core.errors import DamagedLogError, StorageError
from replog.core.messages import Damage, DamageKind
from replog.core.types import GENESIS, NO_ENTRY, EntryId, Head, LogId
from replog.node.disk.directory import LOCK_NAME, SEGMENTS_NAME
from replog.storage.files import DataFiles, File, segment_name
from replog.storage.format.batches import iter_batch_spans
from replog.storage.node_state import DurableMark, MarksFile, StoredNodeState, load_node_state
from replog.storage.recovery.recovery import (
    covers_durable_data,
    known_durable_id,
    last_trailer_committed_id,
    was_complete_batch,
)
from replog.storage.recovery.scan import SegmentFile, ValidRun
from replog.storage.recovery.survey import LogSurvey, list_segments, survey_log
from replog.tools.backup.backup import read_log_id
from replog.tools.backup.offsets import (
    OFFSETS_FILE_NAME,
    OffsetSnapshot,
    load_offsets,
    requires_offsets,
)
from replog.tools.backup.view import entry_time

CHUNK_BYTES = 1024 * 1024

LOST_MARKS_TEXT = (
    "the `marks` file, which records the log's end, is missing or unreadable, so entries may be "
    "missing from the end of the log"
)


@dataclass(frozen=True, slots=True)
class VerifiedExtent:
    """The verified prefix of one segment file. It always ends at a batch boundary."""

    name: str
    size: int


@dataclass(frozen=True, slots=True)
class IntactRange:
    """Consecutive valid entries from the start of a segment on, which can be restored."""

    first_id: EntryId
    last_id: EntryId
    first_time: bytes
    last_time: bytes


@dataclass(frozen=True, slots=True)
class VerifiedDirectory:
    """The result of checking one data directory.

    Attributes:
        name: the last component of the path, or all of it if that is ambiguous, for display.
        disk: reads the files that were checked.
        first_id: the first entry present. Missing earlier entries do not count as damage.
        trimmed_to: the log start that the last trim recorded, or 0 if the log was never trimmed.
        extents: the verified bytes from `first_id` to `head`, in order.
        damage: the ranges that fail verification, in id order.
        torn_tail_bytes: the size in bytes of an incomplete batch after the head, which is not
            damage.
        is_durable_end_known: False if the `marks` file is lost. The entries may be intact, but
            nothing shows whether later ones were durable.
        lacks_offsets: this is a backup that should have a `consumers.json`, but does not.
        time: when the batch at `head` was created, as stored, or b"" if there is none.
        ranges: the entries before, between and after the `damage`, in id order.
        state: the content of node.json, which a backup does not have.
        offsets: a backup's `consumers.json`, unless it is missing or `offsets_error` is set.
        required_from: the first entry that a backup must have, because the cluster had it when
            the backup last ran. It is None for a node, which fetches what it lacks from others.
        has_archived_start: earlier segments exist, but were not read because they are archived.
        committed_id: the last entry that is known to be committed. A backup and an archive have
            no others. In a node's directory, a later master may have replaced the later entries.
    """

    name: str
    disk: DataFiles
    log_id: LogId | None
    segments: int
    head: Head
    first_id: EntryId = EntryId(1)
    extents: tuple[VerifiedExtent, ...] = ()
    damage: tuple[Damage, ...] = ()
    torn_tail_bytes: int = 0
    is_durable_end_known: bool = True
    trimmed_to: EntryId = NO_ENTRY
    lacks_offsets: bool = False
    time: bytes = b""
    ranges: tuple[IntactRange, ...] = ()
    state: StoredNodeState | None = None
    offsets: OffsetSnapshot | None = None
    offsets_error: str = ""
    required_from: EntryId | None = None
    has_archived_start: bool = False
    committed_id: EntryId = NO_ENTRY

    @property
    def is_archive(self) -> bool:
        """Whether an erasure or a restore has written this log, and no node has started on it."""
        return _is_archive(self.state)

    @property
    def log_start(self) -> EntryId:
        """The first of these entries that the cluster had not trimmed."""
        saved_start = self.offsets.log_start if self.offsets else None
        return max(self.first_id, self.trimmed_to, saved_start or NO_ENTRY)

    @property
    def missing_ids(self) -> range:
        """The required entries before `first_id`. See `has_lost_start`."""
        return range(self.required_from or self.first_id, self.first_id)

    @property
    def has_lost_start(self) -> bool:
        """Whether `missing_ids` are certainly a loss.

        Without a recorded log start, the cluster may have trimmed them after the last entry.
        Release 1.1.0 wrote intact backups of that kind, so they must still pass.
        """
        return bool(self.missing_ids and self.offsets and self.offsets.log_start)

    @property
    def path(self) -> str:
        return self.disk.directory

    @property
    def last_extent(self) -> tuple[str, int]:
        """The name and verified size of the last segment.

        Unlike the last id, this also advances with a batch that has no entries.
        """
        return (self.extents[-1].name, self.extents[-1].size) if self.extents else ("", 0)

    @property
    def entries(self) -> int:
        return self.head.last_id - self.first_id + 1


@dataclass(frozen=True, slots=True)
class LogDifference:
    """The first byte at which two logs differ, and the entry that contains or follows it."""

    segment: str
    offset: int
    id: EntryId


def _subdirectory_hint(path: str) -> str:
    """Name one data directory or backup in `path`, because only `verify` takes several."""
    found = glob.glob(os.path.join(glob.escape(path), "*", SEGMENTS_NAME))
    if not found:
        return ""
    hint = f"; did you mean {os.path.dirname(min(found))} ?"
    if len(found) > 1:
        pattern = os.path.join(shlex.quote(path), "*")
        hint += f" It is one of {len(found)}, which `replog verify {pattern}` compares"
    return hint


@dataclass(frozen=True, slots=True)
class DirectoryListing:
    """A directory's segment names and small files. `VerifiedDirectory` describes the attributes."""

    disk: DataFiles
    files: Sequence[SegmentFile]
    state: StoredNodeState | None
    marks: MarksFile | None
    offsets: OffsetSnapshot | None
    offsets_error: str
    lacks_offsets: bool
    is_plain_copy: bool

    @property
    def mark(self) -> DurableMark | None:
        return self.marks.durable if self.marks is not None else None

    @property
    def durable_id(self) -> int:
        """The highest id that the marks or the last file's name show to have been on disk."""
        ids = [
            self.mark.head.last_id if self.mark else 0,
            self.marks.commit_mark if self.marks else 0,
        ]
        return max(*ids, self.files[-1].first_id - 1 if self.files else 0)

    @property
    def is_durable_end_known(self) -> bool:
        had_entries = self.offsets is not None and self.offsets.head != GENESIS.hash.hex()
        is_node = self.state is not None and self.state.log_id is not None
        is_backup_with_entries = not self.is_plain_copy and (bool(self.files) or had_entries)
        needs_mark = is_node or is_backup_with_entries
        return self.mark is not None or not needs_mark

    def committed_id_up_to(self, last_id: EntryId) -> EntryId:
        """Return the last entry up to `last_id` that these files show to be committed."""
        is_backup = self.state is None and not self.is_plain_copy
        if is_backup or _is_archive(self.state):
            return last_id
        return min(last_id, self.marks.commit_mark) if self.marks else NO_ENTRY


def list_directory(disk: DataFiles, *, is_bucket: bool) -> DirectoryListing:
    """Read everything but the segments' contents. Raises: OSError, StorageError."""
    filesystem = disk.filesystem
    path = disk.directory
    state = load_node_state(filesystem, os.path.join(path, "node.json"))
    offsets = None
    offsets_error = ""
    try:
        offsets = load_offsets(filesystem, path)
    except DamagedLogError as error:
        offsets_error = str(error)
    marks = _load_marks(disk)
    has_segments = filesystem.exists(disk.segments)
    if not has_segments and state is None and marks is None:
        hint = _subdirectory_hint(path)
        raise StorageError(f"{path} is not a data directory: it has no {disk.segments}{hint}")
    files = list_segments(disk) if has_segments else []
    if state is not None and state.log_id is None and (files or state.is_restoring):
        raise StorageError(
            f"{path} is the result of a restore that did not finish, so it may be incomplete; "
            "repeat that restore"
        )
    # A node's directory and a backup record the log's durable end in the `marks` file. A plain copy
    # of segments/ has no such record, and needs none. It also has none of their other files.
    has_offsets = filesystem.exists(os.path.join(path, OFFSETS_FILE_NAME))
    has_other_files = has_offsets or filesystem.exists(os.path.join(path, LOCK_NAME))
    is_plain_copy = marks is None and not has_other_files and not is_bucket
    lacks_offsets = requires_offsets(disk) and not has_offsets
    return DirectoryListing(
        disk, files, state, marks, offsets, offsets_error, lacks_offsets, is_plain_copy
    )


def verify_once(
    disk: DataFiles, progress: Callable[[Callable[[], str]], None], *, is_bucket: bool
) -> VerifiedDirectory:
    """Read the log once. Raises: OSError, StorageError."""
    listing = list_directory(disk, is_bucket=is_bucket)
    files = listing.files
    state = listing.state
    offsets = listing.offsets
    marks = listing.marks
    mark = listing.mark
    is_durable_end_known = listing.is_durable_end_known
    name = os.path.basename(os.path.abspath(disk.directory))
    result = partial(
        VerifiedDirectory,
        name,
        disk,
        state=state,
        offsets=offsets,
        offsets_error=listing.offsets_error,
    )
    has_segments = disk.filesystem.exists(disk.segments)
    log_id = (state.log_id if state is not None else None) or read_log_id(disk)
    if log_id is None and files:
        reason = "no segment file begins with a valid header"
        if mark is None:
            raise StorageError(f"{disk.segments} cannot be checked: {reason}")
        unreadable = Damage(GENESIS, None, files[0].name, 0, reason, mark.head.last_id)
        return result(None, len(files), GENESIS, damage=(unreadable,))
    if log_id is None or not has_segments:
        lost = _missing_segments_damage(
            marks, "the directory is empty" if has_segments else "the directory is missing"
        )
        return result(log_id, 0, GENESIS, damage=lost, is_durable_end_known=is_durable_end_known)
    names = {file.name for file in files}

    def show(file: SegmentFile) -> None:
        progress(lambda: f"verifying {name}: entry {file.first_id} of {files[-1].first_id}+")

    scan = survey_log(
        disk, log_id=log_id, mark=mark, suspects=names, progress=show, keeps_indexes=False
    )
    damage, torn_tail_bytes = _find_damage(disk, scan, marks)
    members = scan.membership_boundary.members
    trimmed_to = members.first_id if members else NO_ENTRY
    log_start = offsets.log_start if offsets and offsets.log_start else EntryId(1)
    extents = tuple(VerifiedExtent(segment.name, segment.stop.offset) for segment in scan.segments)
    return result(
        log_id,
        len(files),
        scan.end.head,
        EntryId(scan.log_start.head.last_id + 1),
        extents,
        damage,
        torn_tail_bytes,
        is_durable_end_known,
        trimmed_to,
        lacks_offsets=listing.lacks_offsets,
        time=scan.end.time,
        ranges=tuple(_intact_ranges(disk, scan)),
        required_from=None if state or listing.is_plain_copy else max(log_start, trimmed_to),
        committed_id=_find_committed_id(listing, scan),
    )


def _is_archive(state: StoredNodeState | None) -> bool:
    return state is not None and state.role is None


def _find_committed_id(listing: DirectoryListing, scan: LogSurvey) -> EntryId:
    last_id = scan.end.head.last_id
    known_id = listing.committed_id_up_to(last_id)
    if known_id == last_id:
        return last_id
    recorded_id = last_trailer_committed_id(listing.disk, scan)
    return min(last_id, max(known_id, recorded_id))


def _intact_ranges(disk: DataFiles, scan: LogSurvey) -> Iterator[IntactRange]:
    groups: list[list[ValidRun]] = [[]]
    for run in scan.runs:
        if any(run is gap.next_run for gap in scan.gaps):
            groups.append([])
        if run.start.offset == 0 and run.stop.head.last_id >= run.file.first_id:
            groups[-1].append(run)
    for runs in filter(None, groups):
        first_id = runs[0].file.first_id
        last_id = runs[-1].stop.head.last_id
        last_time = entry_time(disk, runs[-1].file, last_id)
        yield IntactRange(first_id, last_id, entry_time(disk, runs[0].file, first_id), last_time)


def _find_damage(
    disk: DataFiles, scan: LogSurvey, marks: MarksFile | None
) -> tuple[tuple[Damage, ...], int]:
    """Return the damaged ranges, and the size of a torn tail that was never acknowledged."""
    tail = disk.read(scan.tail.file_range) if scan.tail else b""
    damage = tuple(gap.damage for gap in scan.gaps)
    durable_up_to = known_durable_id(scan, marks) if marks is not None else NO_ENTRY
    end = scan.last_valid_end.head
    is_short = marks is not None and not covers_durable_data(scan.last_valid_mark, scan, marks)
    is_unchained = scan.tail is not None and not scan.tail.is_contiguous
    if not (is_short or is_unchained or was_complete_batch(tail, after=end)):
        return damage, len(tail)
    reason = (
        f"entries are missing from the end of the log, which was on disk up to id {durable_up_to}"
    )
    kind = DamageKind.CORRUPT
    if scan.tail is not None:
        reason = scan.tail.reason
        kind = scan.tail.kind
    where = (scan.next_segment_name, scan.next_offset)
    return (*damage, Damage(end, None, *where, reason, durable_up_to, kind)), 0


def _missing_segments_damage(marks: MarksFile | None, cause: str) -> tuple[Damage, ...]:
    """Report the loss of all segment files as damage, unless the log never had an entry."""
    if marks is None or marks.durable is None:
        return ()
    durable_up_to = max(marks.durable.head.last_id, marks.commit_mark)
    reason = f"{cause}, but the log was on disk up to id {durable_up_to}"
    return (Damage(GENESIS, None, "segments", 0, reason, durable_up_to),) if durable_up_to else ()


def _load_marks(disk: DataFiles) -> MarksFile | None:
    """Read the `marks` file, which records the log's durable end. Return None if it is missing."""
    if not disk.filesystem.exists(disk.marks):
        return None
    marks = MarksFile.open(disk.filesystem, disk.marks)
    marks.close()
    return marks


def find_difference(left: VerifiedDirectory, right: VerifiedDirectory) -> LogDifference | None:
    """Return where the verified bytes of two logs first differ, or None if they agree.

    The comparison starts at the later of the two log starts. Equal heads would be enough, since
    both hash chains were verified, but comparing bytes does not rely on the hashing being right.
    """
    first_id = max(left.first_id, right.first_id)
    last_id = EntryId(first_id - 1)
    begins_at = segment_name(first_id)
    pairs = [
        [extent for extent in directory.extents if extent.name >= begins_at]
        for directory in (left, right)
    ]
    for ours, theirs in zip(*pairs, strict=False):
        if ours.name != theirs.name:
            return LogDifference(min(ours.name, theirs.name), 0, EntryId(last_id + 1))
        size = min(ours.size, theirs.size)
        files = [directory.disk.open(ours.name) for directory in (left, right)]
        try:
            offset = _first_differing_byte(files, size)
            if offset is not None:
                return LogDifference(
                    ours.name, offset, _entry_id_at_offset(files[0], offset, ours.name)
                )
        finally:
            for file in files:
                file.close()
        # Only the bytes that both logs have are compared. If the logs split their entries into
        # batches differently, a batch trailer within those bytes already differs.
    return None


def _first_differing_byte(files: Sequence[File], size: int) -> int | None:
    for start in range(0, size, CHUNK_BYTES):
        length = min(CHUNK_BYTES, size - start)
        ours, theirs = (file.read_at(start, length) for file in files)
        if ours != theirs:
            for index, (a, b) in enumerate(zip(ours, theirs, strict=False)):
                if a != b:
                    return start + index
            return start + min(len(ours), len(theirs))
    return None


def _entry_id_at_offset(file: File, offset: int, name: str) -> EntryId:
    """Return the id of the entry that contains or follows the byte at `offset`."""
    first_id = int(name.partition(".")[0])
    lines = 0
    for start in range(0, offset, CHUNK_BYTES):
        chunk = file.read_at(start, min(CHUNK_BYTES, offset - start))
        lines += chunk.count(b'\n{"id":')
    return EntryId(max(first_id, first_id + lines - 1))


@dataclass(frozen=True, slots=True)
class RecordedHead:
    """The value of `--head`: an entry id, and a prefix of the log's hash at that id."""

    last_id: EntryId
    hash: str

    def is_contained_in(self, directory: VerifiedDirectory) -> bool | None:
        """Return whether a verified log has this head, or None if the log starts after it."""
        if self.last_id < directory.first_id - 1:
            return None
        if self.last_id > directory.head.last_id:
            return False
        if not directory.extents:
            return directory.head.hash.hex().startswith(self.hash)
        extents = [item for item in directory.extents if item.name <= segment_name(self.last_id)]
        [extent] = extents[-1:] or directory.extents[:1]
        file = directory.disk.open(extent.name)
        try:
            payload = file.read_at(0, extent.size)
        finally:
            file.close()
        ends: list[tuple[int, bytes]] = [
            (item.last_id, item.hash) for item in iter_batch_spans(payload)
        ]
        ends += [(item.first_id - 1, item.prev) for item in iter_batch_spans(payload)]
        return any(
            end_id == self.last_id and digest.hex().startswith(self.hash) for end_id, digest in ends
        )
