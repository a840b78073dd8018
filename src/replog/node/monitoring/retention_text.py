"""States the retention settings in words, for `replog status`, `replog doctor` and the console."""

from __future__ import annotations

from collections.abc import Mapping

from replog.common.durations import describe_duration

PAUSING_CODES = frozenset({"consumer", "other"})
"""With the other codes, retention runs, and only waits for a segment to be complete or expire."""


def describe_retention_settings(settings: Mapping[str, str]) -> str:
    """Return what the `settings` of a health report delete, such as "every entry is kept"."""
    given = {name: value for name, value in settings.items() if value != "none"}
    limits = []
    if age := given.get("keep_age"):
        limits.append(f"older than {describe_duration(float(age))}")
    if size := given.get("keep_bytes"):
        limits.append(f"beyond the newest {_describe_size(int(size))}")
    if count := given.get("keep_entries"):
        limits.append(f"beyond the newest {int(count):,} by count")
    text = f"entries {' or '.join(limits)} are deleted" if limits else "every entry is kept"
    if limits and (consumers := given.get("keep_for")):
        text += f", once processed by {' and '.join(consumers.split(','))}"
    return text


def _describe_size(size: int) -> str:
    """Say a size in the largest unit that is exact, which is usually how it was written."""
    units = {"GiB": 1 << 30, "GB": 10**9, "MiB": 1 << 20, "MB": 10**6, "KB": 1000, "KiB": 1024}
    for name, factor in units.items():
        if size % factor == 0:
            return f"{size // factor:,} {name}"
    return "1 byte" if size == 1 else f"{size:,} bytes"
