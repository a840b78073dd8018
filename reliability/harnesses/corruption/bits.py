"""Row 6: flips a bit in each byte of a segment, and truncates the segment at each byte.

One node's storage is opened and read as a node would, then repaired from another's.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from random import Random
from typing import Final

from reliability.harness import Counts, Harness, Violation
from reliability.harnesses.corruption.read_paths import expect_damage, expect_whole, repair, serve
from reliability.harnesses.corruption.sample_log import SEGMENT_BYTES, Written, opened, written
from replog.core.types import EntryId, Head
from replog.node.status import Role
from replog.storage.log import Log
from tests.simulator.disk import SimFilesystem
from tests.storage.logs import QUARANTINE, Placed, changed, disk_with, files_of, stream

PER_CASE: Final = 64
CASES_EACH: Final = SEGMENT_BYTES // PER_CASE
OPENED_AGAIN_EVERY: Final = 16


@dataclass(frozen=True, slots=True)
class Setting:
    """The node and the segment to corrupt."""

    role: Role
    is_last: bool

    def __str__(self) -> str:
        return f"{'last' if self.is_last else 'sealed'} segment of a {self.role.value}"


SETTINGS: Final = tuple(Setting(role, is_last) for is_last in (False, True) for role in Role)


def setting_of(case: int) -> tuple[Setting, range]:
    """Return a case's setting and the segment bytes that it corrupts."""
    start = case % CASES_EACH * PER_CASE
    return SETTINGS[case // CASES_EACH], range(start, start + PER_CASE)


def flip_bits(case: int, directory: Path) -> Counts:
    """Flip a bit in each byte in turn. Each must be reported, never served, and repaired."""
    del directory
    setting, offsets = setting_of(case)
    random = Random(f"flip {case}")
    counts: Counter[str] = Counter()
    for offset in offsets:
        bit = random.randrange(8)
        try:
            counts[_flip(setting, offset, bit)] += 1
        except AssertionError as error:
            raise Violation(f"bit {bit} of byte {offset}, {setting}: {error}") from error
    return counts


def _flip(setting: Setting, offset: int, bit: int) -> str:
    was = written(setting.role, is_last=setting.is_last)
    path = was.last if setting.is_last else was.middle
    rotten = bytearray(was.original.files[path])
    rotten[offset] ^= 1 << bit
    hit = was.original.batch_at(path, offset)
    disk = disk_with(changed(was.original.files, path, bytes(rotten)))
    log = opened(disk, setting.role).log
    serve(log, was.original)
    if _was_unproved(was, setting, hit.before):
        _expect_remainder(disk, log, hit, bytes(rotten))
        _catch_up(log, is_last=setting.is_last)
        what = "truncated as unacknowledged and replicated again"
    else:
        is_end = hit.span.head == was.original.head
        damage = expect_damage(
            log,
            before=hit.before,
            segment=hit.segment,
            offset=hit.span.start,
            last=None if is_end else hit.span.last_id,
        )
        if damage.claimed_id != (was.original.head.last_id if is_end else hit.span.last_id):
            raise Violation(
                f"R13: the damage is wrongly reported to end at entry {damage.claimed_id}"
            )
        repair(log, good_log(is_last=setting.is_last))
        what = "repaired"
        if bytes(rotten[hit.span.start : hit.span.stop]) not in _quarantined(disk):
            raise Violation("R14: the corrupt batch is not in the quarantine")
    _expect_good_end(disk, log, was, again=offset % OPENED_AGAIN_EVERY == 0, role=setting.role)
    return what


def cut_off(case: int, directory: Path) -> Counts:
    """Truncate at each byte in turn. Each loss must be reported, never served, and repaired."""
    del directory
    setting, stops = setting_of(case)
    counts: Counter[str] = Counter()
    for stop in stops:
        try:
            counts[_cut_off(setting, stop)] += 1
        except AssertionError as error:
            raise Violation(f"truncated at byte {stop}, {setting}: {error}") from error
    return counts


def _cut_off(setting: Setting, stop: int) -> str:
    was = written(setting.role, is_last=setting.is_last)
    path = was.last if setting.is_last else was.middle
    content = was.original.files[path][:stop]
    hit = was.original.batch_at(path, stop)
    disk = disk_with(changed(was.original.files, path, content))
    log = opened(disk, setting.role).log
    serve(log, was.original)
    if setting.is_last and _is_beyond(was, hit.before):
        # What a torn write leaves: nothing of it had ever counted, on a master neither.
        _expect_remainder(disk, log, hit, content)
        _catch_up(log, is_last=setting.is_last)
        what = "truncated as torn and replicated again"
    else:
        last = None if setting.is_last else _last_of(was, path)
        damage = expect_damage(
            log, before=hit.before, segment=hit.segment, offset=hit.span.start, last=last
        )
        if setting.is_last and damage.claimed_id != was.known:
            raise Violation(
                f"R13: the damage is wrongly reported to end at entry {damage.claimed_id}"
            )
        repair(log, good_log(is_last=setting.is_last))
        _catch_up(log, is_last=setting.is_last)
        what = "repaired"
    _expect_good_end(disk, log, was, again=stop % OPENED_AGAIN_EVERY == 0, role=setting.role)
    return what


def _was_unproved(was: Written, setting: Setting, before: Head) -> bool:
    """Whether a secondary may truncate after `before`, because it never acknowledged that.

    On a master, a batch that looks complete may have been acknowledged.
    """
    return setting.is_last and setting.role is Role.SECONDARY and _is_beyond(was, before)


def _is_beyond(was: Written, before: Head) -> bool:
    """Say whether all that is known to have been durable ends at `before` or below."""
    return before.last_id >= was.known and before.position >= was.mark.position


def _last_of(was: Written, path: str) -> EntryId:
    return max(batch.span.last_id for batch in was.original.batches if batch.path == path)


def _expect_remainder(disk: SimFilesystem, log: Log, hit: Placed, content: bytes) -> None:
    if log.damage or log.head != hit.before:
        raise Violation(
            f"expected an intact log up to {hit.before}, but found {log.head} and damage "
            f"{log.damage}"
        )
    rest = content[hit.span.start :]
    if _quarantined(disk) != rest or [cut.head for cut in log.cuts] != ([log.head] if rest else []):
        raise Violation(f"R14: {log.cuts} was truncated instead of the data after {hit.before}")


def _quarantined(disk: SimFilesystem) -> bytes:
    return b"".join(files_of(disk, QUARANTINE).values())


@cache
def good_log(*, is_last: bool) -> Log:
    """Return the log of another node, which holds the same bytes."""
    was = written(Role.MASTER, is_last=is_last)
    return opened(disk_with(was.original.files), Role.MASTER).log


def _catch_up(log: Log, *, is_last: bool) -> None:
    """Append the missing tail as replication would deliver it."""
    batches = stream(good_log(is_last=is_last), log.head)
    if batches:
        log.append_batches(batches)
        log.sync()


def _expect_good_end(
    disk: SimFilesystem, log: Log, was: Written, *, again: bool, role: Role
) -> None:
    expect_whole(disk, log, was.original)
    if not again:
        return
    serve(log, was.original)
    log.close()
    disk.end_process()
    log = opened(disk, role).log
    if log.cuts or log.notices:
        raise Violation(f"a restart after the repair reports {log.cuts}, {log.notices}")
    expect_whole(disk, log, was.original)
    serve(log, was.original)


_CASES: Final = len(SETTINGS) * CASES_EACH

HARNESSES = (
    Harness(
        name="bit-flips",
        row=6,
        promise="corruption is detected, not served, and repaired",
        how="one bit is flipped in each byte of a 64 KiB segment, sealed and last, on a master "
        "and a secondary",
        unit="flips",
        cases=_CASES,
        per_case=PER_CASE,
        run=flip_bits,
        sample=(0,),
        is_parallel=True,
    ),
    Harness(
        name="truncated-segments",
        row=6,
        promise="a truncated log is detected and repaired",
        how=(
            "a 64 KiB segment is truncated at each byte, sealed and "
            "last, on a master and a secondary"
        ),
        unit="truncations",
        cases=_CASES,
        per_case=PER_CASE,
        run=cut_off,
        sample=(),  # reliability/tests/test_planted.py runs some with a bug
        is_parallel=True,
    ),
)
