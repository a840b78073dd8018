"""Infer the kinds of damage in a `LogReport` from a node up to release 1.7.0.

PURE. Those releases have no `Damage.kind`. They take a range for a read error if its reason starts
with a fixed text, which `storage.segments.unreadable_range` still writes for them.

Safety: a leader that took a read error for corruption would tell the follower to discard a log that
may become readable again.
"""

from __future__ import annotations

from typing import Final

from msgspec import structs

from replog.core.messages import Damage, DamageKind, LogReport

_READ_ERROR_PREFIX: Final = "the file cannot be read"
"""Released nodes send and compare this text, so it must never be reworded."""


def with_inferred_kinds(report: LogReport) -> LogReport:
    """Return a received report with the kinds that an older node expresses in its reasons.

    The report of a newer node stays the same, because its reasons agree with its kinds.
    """
    return structs.replace(report, damage=tuple(map(_with_inferred_kind, report.damage)))


def _with_inferred_kind(damage: Damage) -> Damage:
    if damage.reason.startswith(_READ_ERROR_PREFIX):
        return structs.replace(damage, kind=DamageKind.READ_ERROR)
    return damage
