"""Create a new log with the entries of a backup or a data directory, for a restore or an erasure.

Ids after the restore point will be reused, so the new log gets its own `log_id` and hashes. Nodes
and subscribers of the old log then cannot mistake it for theirs.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace

from msgspec import structs

from replog.core.consumers import Consumers
from replog.core.errors import StorageError
from replog.core.types import GENESIS, NO_ENTRY, EntryId, Head, LogId
from replog.node.startup.restore_target import RestoreTarget
from replog.storage.files import DataFiles, FileRange, PosixFilesystem
from replog.storage.format.lines import format_time, parse_time
from replog.storage.log import Log
from replog.storage.reading.origins import Origins, parse_cursor_origins, parse_source_cursors
from replog.storage.recovery.survey import list_segments
from replog.tools.backup.backup import DirectoryStore
from replog.tools.backup.erasure import ErasurePlan
from replog.tools.backup.kept_cursors import KeptCursors
from replog.tools.backup.new_backup import NewBackup
from replog.tools.backup.offsets import (
    OFFSETS_FILE_NAME,
    OffsetSnapshot,
    encode_offsets,
    list_offsets,
)
from replog.tools.backup.rewriter import BackupRewriter, RestorePoint
from replog.tools.backup.verification import IntactRange, VerifiedDirectory
from replog.tools.backup.view import entry_time


@dataclass(frozen=True, slots=True)
class RestoredLog:
    """The id and the entry range of a log that was restored from a backup.

    Attributes:
        omitted_ids: the ids up to the restore point that were omitted because their batch crosses
            it.
        dropped_consumers: the consumers that tracked backups of the old log.
        shortfalls: each reason why the log may lack the latest entries or offsets.
    """

    log_id: LogId
    entries: IntactRange
    head: Head
    omitted_ids: range
    dropped_consumers: tuple[str, ...]
    shortfalls: tuple[str, ...]


def restore_backup(
    source: VerifiedDirectory,
    target: RestoreTarget,
    point: RestorePoint,
    *,
    new_backup: NewBackup | None = None,
    erasure_plan: ErasurePlan | None = None,
    keeps_cursors: bool = False,
    progress: Callable[[EntryId], None] = lambda _: None,
) -> RestoredLog:
    """Fill `target` with the verified entries of `source`, up to `point`.

    Args:
        new_backup: gets all entries. The log in `target` then omits the trimmed ones.
        erasure_plan: the entries whose messages are left out.
        keeps_cursors: the new log accepts the cursors of earlier logs, up to the restore point.

    Raises:
        ReplogError: the restore failed, and the files that it wrote in `target` are deleted.
    """
    assert source.log_id is not None, "a directory with entries has a log id"
    log_start = source.log_start if new_backup else NO_ENTRY
    served_log_id = None if source.is_archive else source.log_id
    cursors = KeptCursors(served_log_id, source.committed_id, is_accepted=keeps_cursors)
    with ExitStack() as cleanup:
        target.begin_copy()
        cleanup.enter_context(_removing_log_on_failure(target))
        log_id = _choose_log_id(target, new_backup)
        log = Log.open(PosixFilesystem(), target.directory, log_id=None)
        cleanup.callback(log.close)
        log.set_log_id(log_id)
        rewriter = BackupRewriter(
            source.disk,
            source.log_id,
            log_id,
            point,
            source.offsets,
            log_start=log_start,
            erasure_plan=erasure_plan,
            files=[FileRange(extent.name, 0, extent.size) for extent in source.extents],
            cursors=cursors,
        )
        entries_head = GENESIS  # A backup ends with the last entry, not with a later empty batch.
        for batches in rewriter.batches():
            has_entries = batches.head.last_id > batches.after.last_id
            if new_backup and has_entries:
                new_backup.add_segment(log_id, batches)
                entries_head = batches.head
            if batches.after.last_id + 1 >= log_start:
                log.append_batches([batches])
                log.sync()
            progress(batches.head.last_id)
        _check_complete(source, rewriter, log.head)
        log.store_durable_mark()
        if new_backup:
            new_backup.finish(entries_head, _take_snapshot(source, entries_head, log.consumers.all))
        elif erasure_plan is not None and source.log_start > source.first_id:
            # An archive must tell its restore which entries were trimmed.
            snapshot = _take_snapshot(source, log.head, log.consumers.all)
            archive = DirectoryStore(PosixFilesystem(), target.directory)
            archive.write_file(OFFSETS_FILE_NAME, encode_offsets(snapshot))
        # The result of an earlier restore or erasure has no membership, so only node.json knows.
        has_failover = rewriter.had_membership or bool(source.state and source.state.has_failover)
        new_state = structs.replace(
            target.state,
            log_id=log_id,
            role=None,  # The first start then treats the log as new, as `failover = "new"` needs.
            epoch=max(target.state.epoch, log.head.epoch),
            epoch_owner=target.state.node_id,
            has_failover=has_failover,
        )
        target.store_state(new_state)
        first_id = max(source.first_id, log_start)
        return RestoredLog(
            log_id,
            _read_range(source, target.directory, first_id, log.head.last_id),
            log.head,
            rewriter.omitted_ids,
            rewriter.dropped_consumers,
            () if rewriter.has_reached_point else tuple(_shortfalls_at_end(source, point)),
        )


def _choose_log_id(target: RestoreTarget, new_backup: NewBackup | None) -> LogId:
    """Return the new log's id, and record it before a new backup can contain it."""
    log_id = LogId(secrets.token_hex(16))
    if new_backup is None:
        return log_id
    target.new_backup_log_id = new_backup.log_id or log_id
    target.mark_as_unfinished()
    return target.new_backup_log_id


def _check_complete(source: VerifiedDirectory, rewriter: BackupRewriter, head: Head) -> None:
    if rewriter.has_reached_point:
        if not head.last_id:
            raise StorageError(f"{source.path} has no entries at or before the restore point")
    elif rewriter.end != source.head or head.last_id != source.head.last_id:
        raise StorageError(
            f"{source.path} has changed during the restore, or cannot be read: try again"
        )


def _take_snapshot(source: VerifiedDirectory, head: Head, consumers: Consumers) -> OffsetSnapshot:
    """Return the `consumers.json` of a rewritten log, which is as recent as that of `source`."""
    offsets = list_offsets(consumers)
    time_ms = parse_time(source.time)
    is_confirmed = False
    if source.offsets is not None and source.offsets.head == source.head.hash.hex():
        time_ms = source.offsets.time_ms
        is_confirmed = source.offsets.is_confirmed
    return OffsetSnapshot(head.hash.hex(), time_ms, offsets, is_confirmed, source.log_start)


def _read_range(
    source: VerifiedDirectory, directory: str, first_id: EntryId, last_id: EntryId
) -> IntactRange:
    """Return these ids with their times in the new log, which has no entry if all were trimmed."""
    disk = DataFiles(PosixFilesystem(), directory)
    entries = replace(source.ranges[0], first_id=first_id, last_id=last_id)
    written = [file for file in list_segments(disk) if file.first_id <= last_id]
    if not written:
        return entries
    first_time = entry_time(disk, written[0], first_id)
    last_time = entry_time(disk, written[-1], last_id)
    return replace(entries, first_time=first_time, last_time=last_time)


def read_archived_cursors(archive: VerifiedDirectory) -> Origins:
    """Return the cursors that a restore of this archive can keep. Raises: OSError."""
    extent = archive.extents[-1]
    data = archive.disk.read(FileRange(extent.name, 0, extent.size))
    header_line = data[: data.index(b"\n") + 1]
    return parse_cursor_origins(header_line) or parse_source_cursors(header_line)


@contextmanager
def _removing_log_on_failure(target: RestoreTarget) -> Iterator[None]:
    """Delete a partial copy, so that it takes no space."""
    try:
        yield
    except BaseException:
        with suppress(StorageError):
            target.mark_as_unfinished()  # The final node.json may already have been stored.
        with suppress(StorageError):
            target.delete_partial_log()
        with suppress(OSError):
            os.unlink(os.path.join(target.directory, OFFSETS_FILE_NAME))
        raise


def _shortfalls_at_end(source: VerifiedDirectory, point: RestorePoint) -> Iterator[str]:
    state = source.state
    offsets = source.offsets
    if state is not None and (state.epoch_owner or "").partition("/")[0] != state.node_id:
        yield (
            f"{source.path} is not the last master's directory, so it may lack acknowledged "
            "entries. Compare its last id with that of `replog verify` on the other nodes"
        )
    if not source.is_durable_end_known and point.last_id is None:
        yield (
            f"{source.path}/marks is missing or corrupt, so the backup may lack its last "
            "entries, and the consumer offsets that were saved with them"
        )
    if source.lacks_offsets:
        yield (
            f"{source.path}/{OFFSETS_FILE_NAME} is missing. Either the backup's first run did not "
            "finish, so that an earlier backup may have later entries, or the file was lost. "
            "Consumers may process entries again"
        )
    complete_until_ms = parse_time(source.time)
    if offsets is not None and offsets.is_confirmed and offsets.head == source.head.hash.hex():
        complete_until_ms = max(complete_until_ms, offsets.time_ms)
    if point.time_ms is not None and complete_until_ms < point.time_ms:
        yield (
            f"the backup ends before --to-time: it has the log as of "
            f"{format_time(complete_until_ms).decode()}, and lacks any entries that came later"
        )
