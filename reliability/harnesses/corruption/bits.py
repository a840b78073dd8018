"""Row 6: flips a bit in each byte of a segment, and truncates the segment at each byte.

One node's storage is opened and read as a node would, then repaired from another's.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from random import Random
from typing import Final

from reliability.harness import Counts, Harness, Mode, Violation, always
from reliability.harnesses.corruption.read_paths import (
    check_reads,
    expect_damage,
    expect_intact,
    repair,
)
from reliability.harnesses.corruption.sample_log import (
    SEGMENT_BYTES,
    SampleDirectory,
    open_sample,
    sample_directory,
)
from replog.core.types import EntryId, Head
from replog.node.monitoring.status import Role
from replog.storage.log import Log
from tests.simulator.disk import SimFilesystem
from tests.storage.logs import QUARANTINE, Placed, changed, disk_with, files_of, stream

PER_CASE: Final = 64
CASES_EACH: Final = SEGMENT_BYTES // PER_CASE
REOPEN_EVERY: Final = 16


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
    for offset in offsets:
        bit = random.randrange(8)
        try:
            _flip(setting, offset, bit)
        except AssertionError as error:
            raise Violation(f"bit {bit} of byte {offset}, {setting}: {error}") from error
    return {"repaired": len(offsets)}


def _flip(setting: Setting, offset: int, bit: int) -> None:
    sample = sample_directory(setting.role, is_last=setting.is_last)
    path = sample.last if setting.is_last else sample.middle
    corrupt = bytearray(sample.original.files[path])
    corrupt[offset] ^= 1 << bit
    batch = sample.original.batch_at(path, offset)
    disk = disk_with(changed(sample.original.files, path, bytes(corrupt)))
    log = open_sample(disk, setting.role).log
    check_reads(log, sample.original)
    # A batch that looks complete may have been acknowledged, so even the last one is not torn.
    is_end = batch.span.head == sample.original.head
    damage = expect_damage(
        log,
        before=batch.before,
        segment=batch.segment,
        offset=batch.span.start,
        last=None if is_end else batch.span.last_id,
    )
    if damage.max_possibly_acked_id != batch.span.last_id:
        raise Violation(
            f"R13: the damage is wrongly reported to end at entry {damage.max_possibly_acked_id}"
        )
    repair(log, good_log(is_last=setting.is_last))
    if bytes(corrupt[batch.span.start : batch.span.stop]) not in _quarantined(disk):
        raise Violation("R14: the corrupt batch is not in the quarantine")
    _expect_recovered(disk, log, sample, reopens=offset % REOPEN_EVERY == 0, role=setting.role)


def truncate_segments(case: int, directory: Path) -> Counts:
    """Truncate at each byte in turn. Each loss must be reported, never served, and repaired."""
    del directory
    setting, stops = setting_of(case)
    counts: Counter[str] = Counter()
    for stop in stops:
        try:
            counts[_truncate(setting, stop)] += 1
        except AssertionError as error:
            raise Violation(f"truncated at byte {stop}, {setting}: {error}") from error
    return counts


def _truncate(setting: Setting, stop: int) -> str:
    sample = sample_directory(setting.role, is_last=setting.is_last)
    path = sample.last if setting.is_last else sample.middle
    content = sample.original.files[path][:stop]
    batch = sample.original.batch_at(path, stop)
    disk = disk_with(changed(sample.original.files, path, content))
    log = open_sample(disk, setting.role).log
    check_reads(log, sample.original)
    if setting.is_last and _is_past_durable(sample, batch.before):
        # This looks like a torn write, which no node can have acknowledged.
        _expect_quarantined_tail(disk, log, batch, content)
        _catch_up(log, is_last=setting.is_last)
        result = "truncated as torn and replicated again"
    else:
        last = None if setting.is_last else _last_of(sample, path)
        damage = expect_damage(
            log, before=batch.before, segment=batch.segment, offset=batch.span.start, last=last
        )
        if setting.is_last and damage.max_possibly_acked_id != sample.known_durable_id:
            raise Violation(
                "R13: the damage is wrongly reported to end at entry "
                f"{damage.max_possibly_acked_id}"
            )
        repair(log, good_log(is_last=setting.is_last))
        _catch_up(log, is_last=setting.is_last)
        result = "repaired"
    _expect_recovered(disk, log, sample, reopens=stop % REOPEN_EVERY == 0, role=setting.role)
    return result


def _is_past_durable(sample: SampleDirectory, before: Head) -> bool:
    """Whether nothing after `before` is known to have been durable."""
    return before.last_id >= sample.known_durable_id and before.position >= sample.mark.position


def _last_of(sample: SampleDirectory, path: str) -> EntryId:
    return max(batch.span.last_id for batch in sample.original.batches if batch.path == path)


def _expect_quarantined_tail(disk: SimFilesystem, log: Log, batch: Placed, content: bytes) -> None:
    if log.damage or log.head != batch.before:
        raise Violation(
            f"expected an intact log up to {batch.before}, but found {log.head} and damage "
            f"{log.damage}"
        )
    rest = content[batch.span.start :]
    if _quarantined(disk) != rest or [cut.head for cut in log.truncations] != (
        [log.head] if rest else []
    ):
        raise Violation(
            f"R14: {log.truncations} was truncated instead of the data after {batch.before}"
        )


def _quarantined(disk: SimFilesystem) -> bytes:
    return b"".join(files_of(disk, QUARANTINE).values())


@cache
def good_log(*, is_last: bool) -> Log:
    """Return another node's intact copy of the log."""
    sample = sample_directory(Role.MASTER, is_last=is_last)
    return open_sample(disk_with(sample.original.files), Role.MASTER).log


def _catch_up(log: Log, *, is_last: bool) -> None:
    """Append the missing tail as replication would deliver it."""
    batches = stream(good_log(is_last=is_last), log.head)
    if batches:
        log.append_batches(batches)
        log.sync()


def _expect_recovered(
    disk: SimFilesystem, log: Log, sample: SampleDirectory, *, reopens: bool, role: Role
) -> None:
    expect_intact(disk, log, sample.original)
    if not reopens:
        return
    check_reads(log, sample.original)
    log.close()
    disk.end_process()
    log = open_sample(disk, role).log
    if log.truncations or log.warnings:
        raise Violation(f"a restart after the repair reports {log.truncations}, {log.warnings}")
    expect_intact(disk, log, sample.original)
    check_reads(log, sample.original)


_CASES: Final = len(SETTINGS) * CASES_EACH

HARNESSES = (
    Harness(
        name="bit-flips",
        row=6,
        guarantee="corruption is detected, not served, and repaired",
        method="one bit is flipped in each byte of a 64 KiB segment, sealed and last, on a master "
        "and a secondary",
        unit="flips",
        cases=_CASES,
        per_case=PER_CASE,
        run=flip_bits,
        quick=partial(flip_bits, 0),
        mode_of=always(Mode.NO_CLUSTER),
        minutes=0.5,
        is_parallel=True,
    ),
    Harness(
        name="truncated-segments",
        row=6,
        guarantee="a truncated log is detected and repaired",
        method=(
            "a 64 KiB segment is truncated at each byte, sealed and "
            "last, on a master and a secondary"
        ),
        unit="truncations",
        cases=_CASES,
        per_case=PER_CASE,
        run=truncate_segments,
        quick=partial(truncate_segments, 0),
        mode_of=always(Mode.NO_CLUSTER),
        minutes=0.5,
        is_parallel=True,
    ),
)
