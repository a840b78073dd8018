"""The offline check behind `replog verify`: verify every hash, and compare the directories.

The check writes nothing and takes no lock, so it works on a backup, on a read-only disk and beside
a running node. It reads the `marks` file before the segments. Everything that the marks call
durable must then be in the segments, even if a running node appends in between.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from replog.cli.output import CheckResult, ExitCode, count, fail
from replog.core.errors import DamagedLogError, StorageError
from replog.core.messages import Damage
from replog.core.types import GENESIS, NO_ENTRY, EntryId, Head, LogId
from replog.storage.backup import log_id_in_headers
from replog.storage.backup_offsets import load_offsets
from replog.storage.batches import spans
from replog.storage.files import (
    DataFiles,
    File,
    PosixFile,
    PosixFilesystem,
    segment_name,
)
from replog.storage.node_state import Marks, load_node_state
from replog.storage.recovery import durable_id, may_have_counted, reaches
from replog.storage.survey import Survey, list_segments, survey

CHUNK_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True)
class Extent:
    """The verified prefix of one segment file. It always ends at a batch boundary."""

    name: str
    size: int


@dataclass(frozen=True, slots=True)
class VerifiedDirectory:
    """The result of checking one data directory.

    Attributes:
        name: the last component of the path, for display.
        first_id: the first entry present. Missing earlier entries do not count as damage.
        kept_from: the log start that the last trim recorded, or 0 if the log was never trimmed.
        extents: the verified bytes from `first_id` to `head`, in order.
        damage: the ranges that fail verification, in id order.
        remainder: the size in bytes of an incomplete batch after the head, which is not damage.
        is_end_known: False if the `marks` file is lost. The entries may be intact, but nothing
            shows whether later ones were durable.
    """

    name: str
    path: str
    log_id: LogId | None
    segments: int
    head: Head
    first_id: EntryId = EntryId(1)
    extents: tuple[Extent, ...] = ()
    damage: tuple[Damage, ...] = ()
    remainder: int = 0
    is_end_known: bool = True
    kept_from: EntryId = NO_ENTRY

    @property
    def last_extent(self) -> tuple[str, int]:
        """The last file's name and verified size, which grow even with a batch of no entries."""
        return (self.extents[-1].name, self.extents[-1].size) if self.extents else ("", 0)

    @property
    def entries(self) -> int:
        return self.head.last_id - self.first_id + 1


@dataclass(frozen=True, slots=True)
class Difference:
    """The first byte at which two logs differ, and the entry that contains or follows it."""

    segment: str
    offset: int
    id: EntryId


class ReadingFilesystem(PosixFilesystem):
    """A filesystem that opens every file read-only."""

    def open(self, path: str, *, writable: bool, create: bool = False) -> PosixFile:
        del writable, create
        return super().open(path, writable=False)


def verify_directory(path: str) -> VerifiedDirectory:
    """Read and verify every byte of the log in `path`.

    A running node may repair, truncate or append between two reads, so damage is reported only if a
    second pass also finds damage.

    Raises:
        StorageError: there is no log to check, or it cannot be read.
        FormatError: this version does not support the log's format.
    """
    try:
        result = _verify(path)
        return _verify(path) if result.damage else result
    except OSError as error:
        raise StorageError(f"{error.filename or path} cannot be read: {error.strerror}") from error


def _hint_of_directories_below(path: str) -> str:
    below = glob.glob(os.path.join(glob.escape(path), "*", "node.json"))
    return f"; did you mean {os.path.join(path, '*')} ?" if below else ""


def _verify(path: str) -> VerifiedDirectory:
    disk = DataFiles(ReadingFilesystem(), path)
    filesystem = disk.filesystem
    name = os.path.basename(os.path.abspath(path))
    state = load_node_state(filesystem, os.path.join(path, "node.json"))
    marks = _marks_of(disk)
    has_segments = filesystem.exists(disk.segments)
    if not has_segments and state is None and marks is None:
        hint = _hint_of_directories_below(path)
        raise StorageError(f"{path} is not a data directory: it has no {disk.segments}{hint}")
    files = list_segments(disk) if has_segments else []
    log_id = state.log_id if state is not None else None
    mark = marks.durable if marks is not None else None
    # A copy of only segments/ records no end, but a node's log and a backup with marks do.
    needs_mark = log_id is not None or (marks is not None and bool(files))
    is_end_known = mark is not None or not needs_mark
    log_id = log_id or log_id_in_headers(disk)
    if log_id is None and files:
        reason = "no segment file begins with a valid header"
        if mark is None:
            raise StorageError(f"{disk.segments} cannot be checked: {reason}")
        unreadable = Damage(GENESIS, None, files[0].name, 0, reason, mark.head.last_id)
        return VerifiedDirectory(name, path, None, len(files), GENESIS, damage=(unreadable,))
    if log_id is None or not has_segments:
        lost = _all_lost(marks, "it is empty" if has_segments else "there is no such directory")
        return VerifiedDirectory(
            name, path, log_id, 0, GENESIS, damage=lost, is_end_known=is_end_known
        )
    names = {file.name for file in files}
    found = survey(disk, log_id=log_id, mark=mark, suspects=names)
    damage, remainder = _find_damage(disk, found, marks)
    return VerifiedDirectory(
        name,
        path,
        log_id,
        len(files),
        found.end.head,
        EntryId(found.beginning.head.last_id + 1),
        tuple(Extent(segment.name, segment.stop.offset) for segment in found.segments),
        damage,
        remainder,
        is_end_known,
        found.members.first_id if found.members else NO_ENTRY,
    )


def _find_damage(
    disk: DataFiles, found: Survey, marks: Marks | None
) -> tuple[tuple[Damage, ...], int]:
    """Return the damaged ranges, and the size of a torn tail that was never acknowledged."""
    tail = disk.read(found.tail.bytes) if found.tail else b""
    damage = tuple(gap.damage for gap in found.gaps)
    known = durable_id(found, marks) if marks is not None else NO_ENTRY
    end = found.end_of_last.head
    is_short = marks is not None and not reaches(found.last_good, found, marks)
    is_unchained = found.tail is not None and not found.tail.follows
    if not (is_short or is_unchained or may_have_counted(tail, after=end)):
        return damage, len(tail)
    reason = f"the log ends here, but was durable up to id {known}"
    if found.tail is not None:
        reason = found.tail.reason
    where = (found.next_name, found.next_offset)
    return (*damage, Damage(end, None, *where, reason, known)), 0


def _all_lost(marks: Marks | None, how: str) -> tuple[Damage, ...]:
    """Return the damage of a log whose segments are all gone, unless it never had an entry."""
    if marks is None or marks.durable is None:
        return ()
    known = max(marks.durable.head.last_id, marks.commit_note)
    reason = f"{how}, and the log was durable up to id {known}"
    return (Damage(GENESIS, None, "segments", 0, reason, known),) if known else ()


def _marks_of(disk: DataFiles) -> Marks | None:
    """Return the marks, or None if there is no such file, as in a copy of only segments/."""
    if not disk.filesystem.exists(disk.marks):
        return None
    marks = Marks.open(disk.filesystem, disk.marks)
    marks.close()
    return marks


def difference(one: VerifiedDirectory, other: VerifiedDirectory) -> Difference | None:
    """Return where the verified bytes of two logs first differ, or None if they agree.

    The comparison starts at the later of the two log starts. Equal heads would be enough, since
    both hash chains were verified, but comparing bytes does not rely on the hashing being right.
    """
    filesystem = ReadingFilesystem()
    first_id = max(one.first_id, other.first_id)
    last_id = EntryId(first_id - 1)
    begins_at = segment_name(first_id)
    pairs = [
        [extent for extent in each.extents if extent.name >= begins_at] for each in (one, other)
    ]
    for mine, theirs in zip(*pairs, strict=False):
        if mine.name != theirs.name:
            return Difference(min(mine.name, theirs.name), 0, EntryId(last_id + 1))
        size = min(mine.size, theirs.size)
        files = [DataFiles(filesystem, each.path).open(mine.name) for each in (one, other)]
        try:
            offset = _first_difference(files, size)
            if offset is not None:
                return Difference(mine.name, offset, _id_at(files[0], offset, mine.name))
        finally:
            for file in files:
                file.close()
        # Comparing the common prefix is enough. If the shorter log ended inside a batch of the
        # other, its trailer would already have differed.
    return None


def _first_difference(files: Sequence[File], size: int) -> int | None:
    for start in range(0, size, CHUNK_BYTES):
        length = min(CHUNK_BYTES, size - start)
        mine, theirs = (file.read_at(start, length) for file in files)
        if mine != theirs:
            for index, (a, b) in enumerate(zip(mine, theirs, strict=False)):
                if a != b:
                    return start + index
            return start + min(len(mine), len(theirs))
    return None


def _id_at(file: File, offset: int, name: str) -> EntryId:
    """Return the id of the entry that contains or follows the byte at `offset`."""
    first_id = int(name.partition(".")[0])
    lines = 0
    for start in range(0, offset, CHUNK_BYTES):
        chunk = file.read_at(start, min(CHUNK_BYTES, offset - start))
        lines += chunk.count(b'\n{"id":')
    return EntryId(max(first_id, first_id + lines - 1))


# --- reporting -----------------------------------------------------------------------------------

HASH_DIGITS = 12
_HEAD_PATTERN = re.compile(r"([0-9]{1,16})[:; ]([0-9a-f]{4,64})…?")


@dataclass(frozen=True, slots=True)
class RecordedHead:
    """A head that the user recorded earlier: an id, and a prefix of the log's hash at that id."""

    last_id: EntryId
    hash: str

    def is_in(self, found: VerifiedDirectory) -> bool | None:
        """Return whether a verified log has this head, or None if the log starts after it."""
        if self.last_id < found.first_id - 1:
            return None
        if self.last_id > found.head.last_id:
            return False
        disk = DataFiles(ReadingFilesystem(), found.path)
        holding = [one for one in found.extents if one.name <= segment_name(self.last_id)]
        [extent] = holding[-1:] or found.extents[:1]
        file = disk.open(extent.name)
        try:
            payload = file.read_at(0, extent.size)
        finally:
            file.close()
        ends: list[tuple[int, bytes]] = [(one.last_id, one.hash) for one in spans(payload)]
        ends += [(one.first_id - 1, one.prev) for one in spans(payload)]
        return any(at == self.last_id and digest.hex().startswith(self.hash) for at, digest in ends)


def parse_head(text: str) -> RecordedHead:
    """Parse a head such as `1043:9c2a…`. Raises: CommandError."""
    found = _HEAD_PATTERN.fullmatch(text.strip().lower())
    if found is None:
        example = "an id and its hash, such as 1043:9c2a41d0"
        fail(f'--head: got "{text}", expected {example}', ExitCode.USAGE)
    return RecordedHead(EntryId(int(found[1])), found[2])


def check_directories(
    paths: Sequence[str], *, recorded: RecordedHead | None = None, is_wide: bool = False
) -> list[CheckResult]:
    """Verify data directories, and compare each with the most up-to-date intact one.

    Args:
        recorded: a head that every directory must still contain.
        is_wide: print hashes in full.

    Raises: as `verify_directory`.
    """
    found = [verify_directory(path) for path in paths]
    reference = max(found, key=lambda one: (not one.damage, one.head.position, one.last_extent))
    return [DirectoryReport(one, reference, recorded, is_wide=is_wide).result() for one in found]


class DirectoryReport:
    """The report on one directory, including how it compares with the reference directory."""

    def __init__(
        self,
        found: VerifiedDirectory,
        reference: VerifiedDirectory,
        recorded: RecordedHead | None = None,
        *,
        is_wide: bool = False,
    ) -> None:
        self.found = found
        self._recorded, self._is_wide = recorded, is_wide
        self._has_recorded = recorded.is_in(found) if recorded is not None else True
        self._reference = reference
        self._is_other_log = bool(
            found.log_id and reference.log_id and found.log_id != reference.log_id
        )
        self._difference = None
        if found is not reference and not self._is_other_log:
            self._difference = difference(found, reference)
        self._offsets_error = ""
        try:
            load_offsets(ReadingFilesystem(), found.path)
        except DamagedLogError as error:
            self._offsets_error = str(error)

    @property
    def is_good(self) -> bool:
        return self.outcome == "ok"

    @property
    def _differs_from_reference(self) -> bool:
        return self._is_other_log or self._difference is not None

    @property
    def relation(self) -> str:
        """How the log compares with the reference, as text for the table's last column."""
        name = self._reference.name
        if self.found is self._reference:
            return ""
        if self._is_other_log:
            return f"another log than {name}"
        if self._difference is not None:
            where = self._difference
            return f"differs from {name} at id {where.id}, {where.segment} byte {where.offset}"
        if self.found.head.last_id < self._reference.first_id - 1:
            return f"ends before {name} begins"
        if self.found.head == self._reference.head:
            return f"identical to {name}"
        return f"a prefix of {name}"

    @property
    def outcome(self) -> Literal["ok", "UNSURE", "FAILED", "DAMAGED"]:
        if self.found.damage or self._offsets_error:
            return "DAMAGED"
        if self._differs_from_reference or self._has_recorded is False:
            return "FAILED"
        return "ok" if self.found.is_end_known and self._has_recorded else "UNSURE"

    def summary(self) -> str:
        return f"{self.outcome}, {self.relation}" if self.relation else self.outcome

    def result(self) -> CheckResult:
        found = self.found
        digits = found.head.hash.hex()
        shown = digits if self._is_wide else f"{digits[:HASH_DIGITS]}…"
        head = f"head {found.head.last_id} {shown}"
        return CheckResult(
            cells=(found.name, count(found.segments, "segment"), entries_of(found), head),
            summary=self.summary(),
            is_good=self.is_good,
            remarks=self.problems(),
            members=self.as_json(),
            is_unsure=self.outcome == "UNSURE",
        )

    def problems(self) -> list[str]:
        lines = [explain(damage) for damage in self.found.damage]
        if self._offsets_error:
            lines.append(self._offsets_error)
        if self._recorded is not None:
            lines.append(self._describe_recorded(self._recorded))
        trimmed = min(self.found.kept_from, self.found.first_id)
        if trimmed > 1:
            lines.append(f"1 to {trimmed - 1} trimmed")
        if self.found.first_id > max(trimmed, 1):
            missing = f"{max(trimmed, 1)} to {self.found.first_id - 1}"
            lines.append(f"entries {missing} are missing; the log is valid without them")
        if not self.found.is_end_known:
            lines.append(
                "the file marks was lost or cannot be read: how far the log was durable is not "
                "known, so entries may be missing from its end"
            )
        if self.found.remainder:
            size = count(self.found.remainder, "byte")
            lines.append(f"{size} of an incomplete batch follow the head; this is not damage")
        return lines

    def _describe_recorded(self, recorded: RecordedHead) -> str:
        if self._has_recorded is None:
            return f"the log starts after entry {recorded.last_id}, so that head cannot be checked"
        if recorded.last_id > self.found.head.last_id:
            return (
                f"the log ends before entry {recorded.last_id}: it is behind, or has lost entries"
            )
        what = "is in the log" if self._has_recorded else "is not in the log: the log was changed"
        return f"the recorded head {recorded.last_id}:{recorded.hash} {what}"

    def as_json(self) -> dict[str, object]:
        found, where = self.found, self._difference
        return {
            "directory": found.path,
            "ok": self.is_good,
            "log_id": found.log_id,
            "segments": found.segments,
            "first_id": found.first_id,
            "entries": found.entries,
            "head": {"last_id": found.head.last_id, "hash": found.head.hash.hex()},
            "end_known": found.is_end_known,
            "relation": self.relation or None,
            "difference": where
            and {"id": where.id, "segment": where.segment, "offset": where.offset},
            "damage": [
                {
                    "first_id": damage.first_id,
                    "last_id": damage.last_id,
                    "segment": damage.segment,
                    "offset": damage.offset,
                    "reason": damage.reason,
                }
                for damage in found.damage
            ],
        }


def entries_of(found: VerifiedDirectory) -> str:
    """Return the number of entries, or their id range if the log does not start at 1."""
    if found.first_id == 1:
        return count(found.entries, "entry")
    return f"{found.first_id} to {found.head.last_id}"


def explain(damage: Damage) -> str:
    if not damage.has_entries:
        what = f"the data before id {damage.first_id} does"
    elif damage.last_id == damage.first_id:
        what = f"id {damage.first_id} does"
    elif damage.last_id is None:
        what = f"ids {damage.first_id} and later do"
    else:
        what = f"ids {damage.first_id} to {damage.last_id} do"
    return f"{what} not verify: {damage.segment} at byte {damage.offset}: {damage.reason}"
