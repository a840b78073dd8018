"""Verifies the log in a directory or a bucket, and describes what is wrong with that log."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from replog.common.exit_codes import ExitCode, fail
from replog.common.printing import ProgressLine, format_count
from replog.core.errors import ArchivedObjectError, StorageError
from replog.core.messages import Damage
from replog.storage.files import DataFiles
from replog.storage.format.lines import format_time, parse_time
from replog.tools.backup.location import is_bucket, open_view
from replog.tools.backup.rewriter import RestorePoint
from replog.tools.backup.verification import (
    IntactRange,
    VerifiedDirectory,
    verify_once,
)
from replog.tools.backup.view import BackupView, SegmentRange, find_period, find_unarchived


def verify_directory(path: str, view: BackupView | None = None) -> VerifiedDirectory:
    """Read and verify every byte of the log in `path`, which may be a bucket.

    A running node may repair, truncate or append between two reads, so damage in a directory is
    reported only if a second pass also finds damage. In a bucket, only the segments after the last
    archived one are read.

    Args:
        view: the part of `path` to check, if not all of it.

    Raises:
        StorageError: there is no log to check, or it cannot be read.
        FormatError: this version does not support the log's format.
        BucketError: a request failed.
    """
    view = view or open_view(path)
    disk = DataFiles(view, path)
    line = ProgressLine()
    try:
        result = verify_once(disk, line.show, is_bucket=is_bucket(path))
        return (
            verify_once(disk, line.show, is_bucket=is_bucket(path))
            if result.damage and not is_bucket(path)
            else result
        )
    except ArchivedObjectError:
        recent = DataFiles(view.limited_to(SegmentRange(find_unarchived(disk))), path)
        result = verify_once(recent, line.show, is_bucket=True)
        return replace(result, required_from=None, has_archived_start=True)
    except OSError as error:
        raise StorageError(f"{error.filename or path} cannot be read: {error.strerror}") from error
    finally:
        line.end()


def require_intact(source: VerifiedDirectory, point: RestorePoint) -> None:
    """Fail unless `source` is complete up to `point`, and offer the parts that can be restored."""
    is_before_damage = point.last_id is not None and point.last_id <= source.head.last_id
    problems = [] if is_before_damage else list(map(describe_damage, source.damage))
    is_damaged = bool(problems) or source.has_lost_start
    if source.has_lost_start or source.has_archived_start:
        problems.insert(0, describe_missing_start(source))
    if problems:
        verdict = "fails verification" if is_damaged else "cannot be read completely"
        text = "\n  ".join([f"{source.path} {verdict}, and nothing was written:", *problems])
        if source.ranges:
            text += "\n`replog restore` can restore an intact part with these options"
            text += ":" if point.time_ms is None else " (--to-id replaces --to-time):"
            text += "".join(f"\n  {offer}" for offer in _offers(source))
        fail(text, ExitCode.VERIFICATION_FAILED if is_damaged else ExitCode.ENVIRONMENT)
    if source.offsets_error:
        fail(source.offsets_error, ExitCode.ENVIRONMENT)


def _offers(source: VerifiedDirectory) -> Iterator[str]:
    """Yield the options for the largest intact range, and then for the newest and the oldest."""
    largest = max(reversed(source.ranges), key=lambda intact: intact.last_id - intact.first_id)
    for intact in dict.fromkeys([largest, source.ranges[-1], source.ranges[0]]):
        options = []
        if intact.first_id > source.first_id or source.has_lost_start or source.has_archived_start:
            options.append(f"--from-time {_time_that_selects(intact, source)}")
        if any(damage.first_id > intact.last_id for damage in source.damage):
            options.append(f"--to-id {intact.last_id}")
        size = format_count(intact.last_id - intact.first_id + 1, "entry")
        yield f"{' '.join(options)} keeps {size}: {describe_range(intact)}"


def _time_that_selects(intact: IntactRange, source: VerifiedDirectory) -> str:
    time_ms = parse_time(intact.first_time)
    start = find_period(source.disk, time_ms, RestorePoint()).start or source.first_id
    # The corrupt segment may end in the same millisecond in which the intact one begins.
    if start < intact.first_id:
        time_ms += 1
    return format_time(time_ms).decode()


def describe_range(intact: IntactRange) -> str:
    first = f"{intact.first_id} ({intact.first_time.decode()})"
    return f"entries {first} to {intact.last_id} ({intact.last_time.decode()})"


def describe_missing_start(backup: VerifiedDirectory) -> str:
    """Explain `has_archived_start` or `missing_ids`."""
    if backup.has_archived_start:
        return (
            f"segments before entry {backup.first_id} are archived, and cannot be checked or "
            "restored until you retrieve them from their storage class"
        )
    text = f"entries {backup.missing_ids[0]} to {backup.missing_ids[-1]} are missing"
    if backup.has_lost_start:
        text += ", although the cluster had them when the backup last ran"
    else:
        text += ", which is a loss unless the cluster had trimmed them"
    return f"{text}; another run of the backup copies what the cluster still has"


def describe_damage(damage: Damage) -> str:
    if not damage.has_entries:
        phrase = f"the data before id {damage.first_id} does"
    elif damage.last_id == damage.first_id:
        phrase = f"id {damage.first_id} does"
    elif damage.last_id is None:
        phrase = f"ids {damage.first_id} and later do"
    else:
        phrase = f"ids {damage.first_id} to {damage.last_id} do"
    return f"{phrase} not verify: {damage.segment} at byte {damage.offset}: {damage.reason}"
