"""What a node must remember beside its log: node.json and marks.

DISK. node.json says who this node is, and the highest epoch that it has promised to (R8). It is
written rarely and replaced whole: after a crash at any moment it holds what it held before or what
it was to hold. Its `check` is SHA-256 over the other members, as compact JSON in their order: an
epoch that rotted to a lower one would let two masters reign.

marks says how far the log was durable, and committed. Four lines of one fixed size, overwritten in
place:

    block 0   {"durable":{"sequence":8,"id":…,"epoch":…,"hash":"…","segment":…,"offset":…,
               "commit":…,"check":"…"}}  spaces … 0x0A
    block 1   the same, sequence 9
    block 2   {"commit":{"sequence":41,"id":…,"check":"…"}}  spaces … 0x0A
    block 3   the same, sequence 42

Of each pair the line with the lower sequence number is overwritten, so a torn write leaves
the other one. Each line fills a block of `BLOCK_BYTES` of its own, so that writing a commit
note back to the disk, at whatever moment the kernel chooses, never rewrites the bytes of a
durable mark. `check` is the first 16 hex digits of SHA-256 over the line before it.
The file never changes its size: no write in place needs the file's metadata.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Literal, Self

import msgspec

from replog.core.errors import FormatError, StorageError
from replog.core.types import GENESIS, EntryId, Epoch, Head, LogId, NodeId, Position
from replog.storage.batches import BatchBoundary
from replog.storage.files import File, Filesystem, refused_by_disk, replace_file, segment_name
from replog.storage.format import FORMAT, TRAILER_BYTES_MIN
from replog.storage.segments import Segment

# --- node.json --------------------------------------------------------------------------


_BYTES_MAX = 1024 * 1024

Role = Literal["master", "secondary"]
Decision = Literal["take-over", "accept-loss"]


class TrimPoint(msgspec.Struct, frozen=True):
    """The end of the last batch that a trim deleted; all before it may be deleted, too."""

    last_id: EntryId
    epoch: Epoch
    hash: str


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeState:
    """What a data directory knows about its node, besides the log.

    Attributes:
        log_id: the log it holds; None until it has one.
        node_id: made with the directory, so a wiped disk is a new node.
        role: what it last served as; None before its first start.
        epoch: the highest it has stored; it refuses lower ones (R8).
        epoch_owner: the node_id of that epoch's master; None while `epoch` is 0.
        members: URLs of all nodes, the master's first: what a restore asks for (R9).
        is_loss_unsettled: a master learnt that this log may lack entries, and not every secondary
            has been heard since: what was lost may be there (R8).
        accepted: where a master's log ended when it was last settled that it goes on as it is, and
            in which epoch: who knew better before is not believed (R8). None where it never was.
        spent: an operator's decisions under which this node opened an epoch as master, as far as
            their flags were given at each start since: they decide nothing more (R8).
        has_failover: the log's nodes elect their master, or will once all of them are there.
        list_number: that of the newest list in its log; it may have lost that one with its end.
        beginning: what the log follows on since it was trimmed last; None where it never was.
    """

    format: int = FORMAT
    log_id: LogId | None = None
    node_id: NodeId
    role: Role | None = None
    epoch: Epoch = Epoch(0)
    epoch_owner: NodeId | None = None
    members: tuple[str, ...] = ()
    is_loss_unsettled: bool = False
    accepted: Position | None = None
    spent: tuple[Decision, ...] = ()
    has_failover: bool = False
    list_number: int = 0
    beginning: TrimPoint | None = None


def load_node_state(filesystem: Filesystem, path: str) -> NodeState | None:
    """Return what `path` says; None where there is no such file.

    Raises:
        FormatError: it was written in a format that this version does not know.
        StorageError: it is damaged; the text names it and says what to do.
    """
    if not filesystem.exists(path):
        return None
    file = filesystem.open(path, writable=False)
    try:
        data = file.read_at(0, _BYTES_MAX)
    finally:
        file.close()
    try:
        members = msgspec.json.decode(data)
        version = members.get("format") if isinstance(members, dict) else None
        if isinstance(version, int) and version != FORMAT:  # it may have other members
            raise FormatError(
                f"{path} says format {version}, this version knows format {FORMAT}; use a newer "
                "version for this data directory"
            )
        state = msgspec.convert(members, NodeState)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise _damaged(path, str(error)) from error
    # The whole file is compared, not the check alone: spaces and names are covered too.
    if data != _encode(state):
        raise _damaged(path, "its check does not agree with its content")
    return state


def store_node_state(filesystem: Filesystem, path: str, state: NodeState) -> None:
    """Replace `path` by what `state` says; durable on return.

    Raises:
        DiskFullError, StorageError: it holds the old content.
        SyncFailedError: which content it holds is not known; the node must end.
    """
    try:
        replace_file(filesystem, path, _encode(state))
    except OSError as error:
        raise refused_by_disk(error, f"{path} cannot be written") from error


def _encode(state: NodeState) -> bytes:
    members: dict[str, object] = {
        "format": state.format,
        "log_id": state.log_id,
        "node_id": state.node_id,
        "role": state.role,
        "epoch": state.epoch,
        "epoch_owner": state.epoch_owner,
        "members": state.members,
        "is_loss_unsettled": state.is_loss_unsettled,
    }
    if state.accepted is not None:
        members["accepted"] = {"epoch": state.accepted.epoch, "last_id": state.accepted.last_id}
    if state.spent:
        members["spent"] = state.spent
    if state.has_failover:
        members["has_failover"] = True
    if state.list_number:
        members["list_number"] = state.list_number
    if state.beginning is not None:
        members["beginning"] = state.beginning
    members["check"] = sha256(msgspec.json.encode(members)).hexdigest()
    return msgspec.json.format(msgspec.json.encode(members), indent=2) + b"\n"


def _damaged(path: str, reason: str) -> StorageError:
    return StorageError(
        f"{path} is damaged: {reason}. Without it this directory's node is not known. Change "
        "nothing yet: its segments may be whole, and a start of this node says what to do"
    )


# --- marks ------------------------------------------------------------------------------


BLOCK_BYTES = 4096
_DURABLE_BLOCKS = (0, 1)
_COMMIT_BLOCKS = (2, 3)
MARKS_BYTES = 4 * BLOCK_BYTES

_NUMBER = rb"(0|[1-9][0-9]{0,18})"
_DURABLE = re.compile(
    rb'\{"durable":\{"sequence":' + _NUMBER + rb',"id":' + _NUMBER + rb',"epoch":' + _NUMBER
    + rb',"hash":"([0-9a-f]{64})","segment":' + _NUMBER + rb',"offset":' + _NUMBER
    + rb',"commit":' + _NUMBER + rb',"check":"([0-9a-f]{16})"\}\} *\n'
)  # fmt: skip
_COMMIT = re.compile(
    rb'\{"commit":\{"sequence":' + _NUMBER + rb',"id":' + _NUMBER
    + rb',"check":"([0-9a-f]{16})"\}\} *\n'
)  # fmt: skip


class DurableMark(msgspec.Struct, frozen=True):
    """A head below which this node knows that its log was durable, and where it ends.

    Attributes:
        segment_first_id: first id of the segment that holds the head's batch; 0 for none.
        end_offset: where that batch ends in the segment's file.
    """

    head: Head
    segment_first_id: EntryId
    end_offset: int

    @property
    def order(self) -> tuple[Position, str, int]:
        """What grows along a log: the offset, where batches cover no id."""
        return self.head.position, segment_name(self.segment_first_id), self.end_offset

    def may_precede(self, later: DurableMark) -> bool:
        """Say whether `later` can be an end of the same log behind this one, by all it says."""
        head, its_head = self.head, later.head
        next_end = self.segment_first_id, self.end_offset + TRAILER_BYTES_MIN
        return (
            head.epoch <= its_head.epoch
            and head.last_id <= its_head.last_id
            and next_end <= (later.segment_first_id, later.end_offset)
        )


NO_MARK = DurableMark(GENESIS, EntryId(0), 0)
"""The mark of an empty log."""


def mark_at(segments: Sequence[Segment], end: BatchBoundary) -> DurableMark:
    """Return the durable mark that says: everything up to `end`, in the last one, is durable."""
    return DurableMark(end.head, segments[-1].first_id, end.offset) if segments else NO_MARK


class Marks:
    """The open file. For the one writer thread, but for `note_commit`: the event loop calls that.

    Each has its own lines and its own count, so that they need no lock; a cut, which calls
    both, is ordered only while nothing is shown. `commit_note` may be read from any thread.

    Attributes:
        durable: the mark that was noted last. None where neither line of the file checks:
            nothing is known then about what was durable, so nothing may be cut as if it
            had not been.
        commit_note: the highest id that was noted as committed; 0 for none. A loss of power
            may lower it, as it is not synced on its own. A log that ends below it is damaged.
    """

    def __init__(
        self,
        file: File,
        durable: DurableMark | None,
        commit_note: EntryId,
        *,
        durable_sequence: int,
        commit_sequence: int,
    ) -> None:
        self._file = file
        self.durable = durable
        self.commit_note = commit_note
        self._durable_sequence = durable_sequence
        self._commit_sequence = commit_sequence

    @classmethod
    def create(cls, filesystem: Filesystem, path: str) -> Self:
        """Make the file of an empty log, durably: it says that nothing was durable yet."""
        durable = [_durable_line(NO_MARK, sequence, EntryId(0)) for sequence in (0, 1)]
        commit = [_commit_line(EntryId(0), sequence) for sequence in (0, 1)]
        replace_file(filesystem, path, b"".join(durable + commit))
        return cls.open(filesystem, path)

    @classmethod
    def open(cls, filesystem: Filesystem, path: str) -> Self:
        """Read the file; whatever stands in it is no error, see `durable`.

        Raises:
            OSError: there is no such file, or it cannot be read.
        """
        file = filesystem.open(path, writable=True)
        data = file.read_at(0, MARKS_BYTES)
        durables = [_parse_durable(_block(data, block)) for block in _DURABLE_BLOCKS]
        commits = [_parse_commit(_block(data, block)) for block in _COMMIT_BLOCKS]
        durable_sequence, durable, durable_commit = max(
            (found for found in durables if found is not None),
            key=lambda found: found[0],
            default=(1, None, EntryId(0)),
        )
        commit_sequence = max((found[0] for found in commits if found is not None), default=1)
        notes = [found[1] for found in commits if found is not None]
        return cls(
            file,
            durable,
            max((durable_commit, *notes)),
            durable_sequence=durable_sequence,
            commit_sequence=commit_sequence,
        )

    def write_again(self) -> None:
        """Make the durable mark that was read durable, without a change to a byte of it.

        That it can be read proves nothing (rule 3 of Opening): the process that wrote it may
        have ended because its sync failed, and the line be in the page cache alone.

        Raises:
            OSError: as in `File.sync`: never retried.
        """
        if self.durable is not None:
            offset = _DURABLE_BLOCKS[self._durable_sequence % 2] * BLOCK_BYTES
            self._file.write_at(offset, self._file.read_at(offset, BLOCK_BYTES))
            self._file.sync()

    def note_durable(self, mark: DurableMark) -> None:
        """Write `mark` over the older of the two and sync it, commit notes included.

        The mark carries the commit note as it is now: should a loss of power tear both
        commit lines, this one remains.

        Raises:
            OSError: as in `File.sync`: never retried.
        """
        sequence = self._durable_sequence + 1
        line = _durable_line(mark, sequence, self.commit_note)
        self._file.write_at(_DURABLE_BLOCKS[sequence % 2] * BLOCK_BYTES, line)
        try:
            self._file.sync()
        except OSError:
            self._keep_commit_note()
            raise
        # Only now: after a failure that is passed over the next one goes to the same block,
        # and the other line stays good.
        self._durable_sequence = sequence
        self.durable = mark

    def note_commit(self, committed_id: EntryId) -> None:
        """Write the commit note over the older of the two, unsynced.

        It survives the end of this process, not a loss of power.
        """
        sequence = self._commit_sequence + 1
        line = _commit_line(committed_id, sequence)
        self._file.write_at(_COMMIT_BLOCKS[sequence % 2] * BLOCK_BYTES, line)
        # In this order: see `_keep_commit_note`, which may come in between in another thread.
        self.commit_note = committed_id
        self._commit_sequence = sequence

    def _keep_commit_note(self) -> None:
        """Write the note again, unsynced: it is to outlive this process, which ends now (R7).

        A failed sync leaves pages clean that it has not written, and the kernel may forget
        those before the next start reads them.
        """
        sequence = self._commit_sequence
        line = _commit_line(self.commit_note, sequence)
        with contextlib.suppress(OSError):  # the failure of the sync is what is told
            self._file.write_at(_COMMIT_BLOCKS[sequence % 2] * BLOCK_BYTES, line)

    def close(self) -> None:
        self._file.close()


def _block(data: bytes, block: int) -> bytes:
    return data[block * BLOCK_BYTES : (block + 1) * BLOCK_BYTES]


def _check(line: bytes) -> bytes:
    return sha256(line).hexdigest()[:16].encode()


def _complete(line: bytes) -> bytes:
    line = b'%b,"check":"%b"}}' % (line, _check(line))
    return line.ljust(BLOCK_BYTES - 1) + b"\n"


def _is_whole(block: bytes, check: bytes) -> bool:
    return _check(block[: block.index(b',"check":"')]) == check


def _durable_line(mark: DurableMark, sequence: int, committed_id: EntryId) -> bytes:
    return _complete(
        b'{"durable":{"sequence":%d,"id":%d,"epoch":%d,"hash":"%b","segment":%d,"offset":%d'
        b',"commit":%d'
        % (
            sequence,
            mark.head.last_id,
            mark.head.epoch,
            mark.head.hash.hex().encode(),
            mark.segment_first_id,
            mark.end_offset,
            committed_id,
        )
    )


def _commit_line(committed_id: EntryId, sequence: int) -> bytes:
    return _complete(b'{"commit":{"sequence":%d,"id":%d' % (sequence, committed_id))


def _parse_durable(block: bytes) -> tuple[int, DurableMark, EntryId] | None:
    match = _DURABLE.fullmatch(block)
    if match is None or not _is_whole(block, match[8]):
        return None
    head = Head(Epoch(int(match[3])), EntryId(int(match[2])), bytes.fromhex(match[4].decode()))
    mark = DurableMark(head, EntryId(int(match[5])), int(match[6]))
    return int(match[1]), mark, EntryId(int(match[7]))


def _parse_commit(block: bytes) -> tuple[int, EntryId] | None:
    match = _COMMIT.fullmatch(block)
    if match is None or not _is_whole(block, match[3]):
        return None
    return int(match[1]), EntryId(int(match[2]))
