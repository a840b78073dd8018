"""Reads a log through every read path, and compares the result with what was written."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from reliability.harness import Violation
from replog.core.errors import DamagedLogError
from replog.core.messages import Damage
from replog.core.types import GENESIS, EntryId, Head
from replog.storage.batches import BadBatch
from replog.storage.log import Log
from tests.simulator.disk import SimFilesystem
from tests.storage.logs import Original, files_of

_WINDOW_BYTES: Final = 16 * 1024


def serve(log: Log, original: Original) -> None:
    """Read the visible log as entries, batches and pages, until nothing new is found.

    Raises:
        Violation: A read returned wrong bytes or omitted an entry below the head.
    """
    while True:
        head = log.head
        try:
            _entries(log, original, head)
            _batches(log, original, head)
        except DamagedLogError as error:
            if not log.damage or log.head.position >= head.position:
                raise Violation(
                    f"P5: a read was aborted ({error}), and no damage is known"
                ) from error
            continue
        _page(log, original, head)
        if log.head == head:
            return


def _entries(log: Log, original: Original, head: Head) -> None:
    right, at = original.lines(head.last_id), 0
    reader = log.reader(EntryId(1), head.last_id)
    try:
        while (chunk := reader.next_chunk()) is not None:
            if right[at : at + len(chunk)] != chunk:
                raise Violation(f"P3: wrong bytes were served to a reader at offset {at}")
            at += len(chunk)
    finally:
        reader.close()
    if at != len(right):
        raise Violation(f"P5: a read of entries 1 to {head.last_id} ended early, after {at} bytes")


def _batches(log: Log, original: Original, head: Head) -> None:
    """Read as a link does."""
    right, at, after = original.payload(GENESIS, head.last_id), 0, GENESIS
    while after != head:
        found = log.read_batches(after, through=head.last_id, size_max=_WINDOW_BYTES)
        if found is None:
            raise Violation(f"P9: no batch follows {after}, although the head is {head}")
        after, payload = found
        if right[at : at + len(payload)] != payload or after not in original.heads:
            raise Violation(
                f"P7: wrong bytes would have been replicated, in the batches up to {after}"
            )
        at += len(payload)


def _page(log: Log, original: Original, head: Head) -> None:
    """Read the last entry as a small read does, once what it reads is verified."""
    if not head.last_id:
        return
    page = log.reader(head.last_id, head.last_id).page_at_hand()
    if page is not None and (
        page.lines != original.lines(head.last_id).splitlines(keepends=True)[-1]
        or page.hash != head.hash
    ):
        raise Violation(f"P3: a wrong page was served at {head}")


def expect_damage(
    log: Log, *, before: Head, segment: str, offset: int, last: EntryId | None
) -> Damage:
    """Return the log's first damage, which must be the expected one and hide what follows."""
    found = log.damage[0] if log.damage else None
    if found is None:
        raise Violation(
            f"R13: the corruption after {before} was not found; the log ends at {log.head}"
        )
    named = (found.before, found.segment, found.offset, found.last_id)
    if named != (before, segment, offset, last) or len(log.damage) != 1:
        raise Violation(
            f"R13: {log.damage} was reported instead of ids {before.last_id + 1} to {last} at byte "
            f"{offset} of {segment}"
        )
    if log.head != before or log.durable != before or log.cuts:
        raise Violation(
            f"R13: expected head {before} and no truncation, but found {log.head} and {log.cuts}"
        )
    return found


def repair(log: Log, source: Log) -> int:
    """Repair all damage from another node's log, and return the number of ranges."""
    ranges = 0
    while log.damage:
        damage, after, payload = log.damage[0], log.damage[0].before, b""
        wanted = damage.last_id or max(damage.claimed_id, damage.first_id)
        while after.last_id < wanted:
            found = source.read_batches(after, through=wanted, size_max=_WINDOW_BYTES)
            if found is None:
                raise Violation(f"R13: {damage} claims entries that no node ever had")
            after, more = found
            payload += more
        try:
            log.repair(damage, payload)
        except BadBatch as error:
            raise Violation(f"R13: the repair rejected valid batches: {error}") from error
        ranges += 1
    return ranges


def expect_whole(disk: SimFilesystem, log: Log, original: Original) -> None:
    """Check that the segment files are byte-identical to what was written."""
    right: Mapping[str, bytes] = {path: original.files[path] for path in original.segments}
    if files_of(disk) != right:
        raise Violation("R13: the repaired files differ from the original ones")
    if (log.head, log.durable, log.damage) != (original.head, original.head, ()):
        raise Violation(
            f"R13: after the repair, the head is {log.head} and the damage is {log.damage}"
        )
