"""What `replog verify` finds in data directories: every hash checked, every copy compared.

DISK. Nothing is written and no lock is taken, so that it works on a backup, on a read-only
disk and beside a running node. Marks are read before segments: what they promise to be
durable must then be found, and what a running node adds meanwhile is none of it.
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
    """How much of one segment file is good: the whole of it, or up to a batch end."""

    name: str
    size: int


@dataclass(frozen=True, slots=True)
class VerifiedDirectory:
    """A data directory after its check.

    Attributes:
        name: what people call it: the last part of its path.
        first_id: the first entry that is there; what stood before is missing, and no damage.
        kept_from: with which entry a trimmed log says that it begins; 0 for any other.
        extents: the good bytes from there to `head`, in order.
        damage: what does not verify, lowest first.
        remainder: bytes behind the head of a batch that was never finished; no damage.
        is_end_known: False where the marks are lost that the log had: what is there may be good,
            and nothing says whether more was durable. A node says the same when it opens it.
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
        """The last file and how much of it is good: more for each batch, without entries too."""
        return (self.extents[-1].name, self.extents[-1].size) if self.extents else ("", 0)

    @property
    def entries(self) -> int:
        return self.head.last_id - self.first_id + 1


@dataclass(frozen=True, slots=True)
class Difference:
    """The first byte in which two logs differ, and the entry that it is in or before."""

    segment: str
    offset: int
    id: EntryId


class ReadingFilesystem(PosixFilesystem):
    """The disk, of which nothing is opened for writing."""

    def open(self, path: str, *, writable: bool, create: bool = False) -> PosixFile:
        del writable, create
        return super().open(path, writable=False)


def verify_directory(path: str) -> VerifiedDirectory:
    """Read every byte of the log in `path` and say what holds.

    A node that runs may repair, cut or go on between two reads: what seems wrong is looked
    at once more before it is said.

    Raises:
        StorageError: there is no log to check, or it cannot be read.
        FormatError: it is of a format that this version does not know.
    """
    try:
        verdict = _verify(path)
        return _verify(path) if verdict.damage else verdict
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
        raise StorageError(f"{path} is no data directory: it holds no {disk.segments}{hint}")
    files = list_segments(disk) if has_segments else []
    log_id = state.log_id if state is not None else None
    mark = marks.durable if marks is not None else None
    # A copy of segments/ alone claims no end, but a node's log and a backup with marks do.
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
    damage, remainder = _judge(disk, found, marks)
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


def _judge(disk: DataFiles, found: Survey, marks: Marks | None) -> tuple[tuple[Damage, ...], int]:
    """Return what is damaged, and the size of a torn end that never counted."""
    behind = disk.read(found.tail.bytes) if found.tail else b""
    damage = tuple(gap.damage for gap in found.gaps)
    known = durable_id(found, marks) if marks is not None else NO_ENTRY
    end = found.end_of_last.head
    is_short = marks is not None and not reaches(found.last_good, found, marks)
    is_loose = found.tail is not None and not found.tail.follows
    if not (is_short or is_loose or may_have_counted(behind, after=end)):
        return damage, len(behind)
    reason = f"the log ends here, and was durable up to id {known}"
    if found.tail is not None:
        reason = found.tail.reason
    where = (found.next_name, found.next_offset)
    return (*damage, Damage(end, None, *where, reason, known)), 0


def _all_lost(marks: Marks | None, how: str) -> tuple[Damage, ...]:
    """Return the damage of a log without its segments: none where it never had an entry."""
    if marks is None or marks.durable is None:
        return ()
    known = max(marks.durable.head.last_id, marks.commit_note)
    reason = f"{how}, and the log was durable up to id {known}"
    return (Damage(GENESIS, None, "segments", 0, reason, known),) if known else ()


def _marks_of(disk: DataFiles) -> Marks | None:
    """Return the marks; None beside a copy of segments/ alone."""
    if not disk.filesystem.exists(disk.marks):
        return None
    marks = Marks.open(disk.filesystem, disk.marks)
    marks.close()
    return marks


def difference(one: VerifiedDirectory, other: VerifiedDirectory) -> Difference | None:
    """Return where the good bytes of two logs first differ; None where they agree.

    Where one begins later, from there on.

    Both hash chains were checked, so equal heads would do. The bytes are compared all the
    same: this is the tool that people use because they do not take our word for it.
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
        # The shorter log ends in this file. In the middle of a batch of the other's it
        # ends differently, and the bytes above differed already.
    return None


def _first_difference(files: Sequence[File], size: int) -> int | None:
    for start in range(0, size, CHUNK_BYTES):
        length = min(CHUNK_BYTES, size - start)
        mine, theirs = (file.read_at(start, length) for file in files)
        if mine != theirs:
            for place, (a, b) in enumerate(zip(mine, theirs, strict=False)):
                if a != b:
                    return start + place
            return start + min(len(mine), len(theirs))
    return None


def _id_at(file: File, offset: int, name: str) -> EntryId:
    """Return the id of the entry that the byte at `offset` stands in, or is the next of."""
    first_id = int(name.partition(".")[0])
    lines = 0
    for start in range(0, offset, CHUNK_BYTES):
        chunk = file.read_at(start, min(CHUNK_BYTES, offset - start))
        lines += chunk.count(b'\n{"id":')
    return EntryId(max(first_id, first_id + lines - 1))


# --- what is said of it --------------------------------------------------------------------------

HASH_DIGITS = 12
_NOTED = re.compile(r"([0-9]{1,16})[:; ]([0-9a-f]{4,64})…?")


@dataclass(frozen=True, slots=True)
class NotedHead:
    """A head that somebody wrote down: an id, and how the hash of the log there begins."""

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


def parse_head(text: str) -> NotedHead:
    """Return what `1043:9c2a…` names. Raises: CommandError."""
    found = _NOTED.fullmatch(text.strip().lower())
    if found is None:
        example = "an id and the hash there, such as 1043:9c2a41d0"
        fail(f'--head: got "{text}", expected {example}', ExitCode.USAGE)
    return NotedHead(EntryId(int(found[1])), found[2])


def judge_directories(
    paths: Sequence[str], *, noted: NotedHead | None = None, is_wide: bool = False
) -> list[CheckResult]:
    """Verify data directories, and compare each with the furthest one that is whole.

    Args:
        noted: a head that each must still have.
        is_wide: whole hashes are shown.

    Raises: as `verify_directory`.
    """
    found = [verify_directory(path) for path in paths]
    reference = max(found, key=lambda one: (not one.damage, one.head.position, one.last_extent))
    return [Verdict(one, reference, noted, is_wide=is_wide).judged() for one in found]


class Verdict:
    """What is to be said of one directory beside the furthest one, the reference."""

    def __init__(
        self,
        found: VerifiedDirectory,
        reference: VerifiedDirectory,
        noted: NotedHead | None = None,
        *,
        is_wide: bool = False,
    ) -> None:
        self.found = found
        self._noted, self._is_wide = noted, is_wide
        self._has_noted = noted.is_in(found) if noted is not None else True
        self._reference = reference
        self._is_other = bool(
            found.log_id and reference.log_id and found.log_id != reference.log_id
        )
        self._difference = None
        if found is not reference and not self._is_other:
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
    def _is_other_than_reference(self) -> bool:
        return self._is_other or self._difference is not None

    @property
    def relation(self) -> str:
        """How the log stands to the reference's, in words that a table ends in."""
        name = self._reference.name
        if self.found is self._reference:
            return ""
        if self._is_other:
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
        if self._is_other_than_reference or self._has_noted is False:
            return "FAILED"
        return "ok" if self.found.is_end_known and self._has_noted else "UNSURE"

    def summary(self) -> str:
        return f"{self.outcome}, {self.relation}" if self.relation else self.outcome

    def judged(self) -> CheckResult:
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
        if self._noted is not None:
            lines.append(self._say_noted(self._noted))
        trimmed = min(self.found.kept_from, self.found.first_id)
        if trimmed > 1:
            lines.append(f"1 to {trimmed - 1} trimmed")
        if self.found.first_id > max(trimmed, 1):
            missing = f"{max(trimmed, 1)} to {self.found.first_id - 1}"
            lines.append(f"{missing} are missing: what is there is whole without them, no damage")
        if not self.found.is_end_known:
            lines.append(
                "marks was lost or cannot be read: how far the log was durable is not known, and "
                "its end may be missing"
            )
        if self.found.remainder:
            size = count(self.found.remainder, "byte")
            lines.append(f"{size} of a batch that was not finished follow the head: no damage")
        return lines

    def _say_noted(self, noted: NotedHead) -> str:
        if self._has_noted is None:
            return f"the log starts after entry {noted.last_id}, so that head cannot be checked"
        if noted.last_id > self.found.head.last_id:
            return f"the log ends before entry {noted.last_id}: it is behind, or has lost entries"
        what = "is in the log" if self._has_noted else "is not in the log: it was changed since"
        return f"the noted head {noted.last_id}:{noted.hash} {what}"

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
    """Say how many entries there are, or which where the first ones are missing."""
    if found.first_id == 1:
        return count(found.entries, "entry")
    return f"{found.first_id} to {found.head.last_id}"


def explain(damage: Damage) -> str:
    if not damage.has_entries:
        what = f"what stands before id {damage.first_id} does"
    elif damage.last_id == damage.first_id:
        what = f"id {damage.first_id} does"
    elif damage.last_id is None:
        what = f"ids {damage.first_id} on do"
    else:
        what = f"ids {damage.first_id} to {damage.last_id} do"
    return f"{what} not verify: {damage.segment} at byte {damage.offset}: {damage.reason}"
