"""Reconstruct the log from the observations in a history, as a reference for the checks.

PURE.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from hashlib import sha256
from itertools import zip_longest

import msgspec

from replog.tools.history.disk_losses import DataLosses
from replog.tools.history.parser import History
from replog.tools.history.records import DiskRecord, ReadRecord

FINAL_SNAPSHOT = "end"
"""The name of the last snapshot of all disks."""


class ReferenceLog:
    """The messages of the log from id 1 on, with None for ids whose message is unknown.

    Attributes:
        is_final: the log comes from the final disk snapshot, so no entries exist beyond it.
        ids_by_message: maps each message to the first id at which it occurs.
    """

    def __init__(self, messages: list[str | None], *, is_final: bool) -> None:
        self.messages = messages
        self.is_final = is_final
        self.ids_by_message: dict[str, int] = {
            message: entry_id
            for entry_id, message in zip(
                range(len(messages), 0, -1), reversed(messages), strict=True
            )
            if message is not None
        }

    def __len__(self) -> int:
        return len(self.messages)

    def message_at(self, entry_id: int) -> str | None:
        return self.messages[entry_id - 1] if 0 < entry_id <= len(self.messages) else None

    def first_difference(self, first: int, messages: Sequence[str]) -> int | None:
        """Return the first id at which `messages`, starting at id `first`, differ from the log.

        An unknown entry matches any message. Returns None if there is no difference.
        """
        section = self.messages[first - 1 : first - 1 + len(messages)]
        if section == messages:
            return None
        both = zip(messages, section, strict=False)
        differing = (
            entry_id
            for entry_id, (actual, expected) in enumerate(both)
            if expected not in (actual, None)
        )
        same = next(differing, len(section))
        return first + same if same < len(messages) else None

    def duplicates(self) -> Iterator[tuple[str, int]]:
        """Yield each repeated occurrence of a message, with its id."""
        if len(self.ids_by_message) < len(self.messages):
            for entry_id, message in enumerate(self.messages, 1):
                if message is not None and self.ids_by_message[message] != entry_id:
                    yield message, entry_id

    def digests(self, ranges: Iterable[tuple[int, int]]) -> dict[tuple[int, int], str]:
        """Return the SHA-256 of the entry lines in each range (first id, last id).

        Ranges with the same first id share one pass. A range is omitted if it includes an unknown
        entry or extends beyond the log.
        """
        digests: dict[tuple[int, int], str] = {}
        encode = msgspec.json.Encoder().encode
        digest = sha256()
        first = 0
        done = 0
        for section in sorted(set(ranges)):
            if section[0] != first:
                first = section[0]
                done = section[0] - 1
                digest = sha256()
            lines = []
            for entry_id in range(done + 1, section[1] + 1):
                message = self.message_at(entry_id)
                if message is None:
                    break
                lines.append(b'{"id":%d,"message":%b}\n' % (entry_id, encode(message)))
            digest.update(b"".join(lines))
            done += len(lines)
            if done == section[1]:
                digests[section] = digest.hexdigest()
        return digests


def reconstruct_log(history: History, losses: DataLosses) -> ReferenceLog:
    """Reconstruct the log from a history.

    If the snapshot "end" lists messages, its longest disk is the log, preferring the master's.
    Otherwise the sources are, in decreasing priority: the master's reads and disks (newest first),
    reads from secondaries, append responses, and the disks of secondaries, which may hold
    uncommitted entries. Corrupt disks and data that may have been lost with the master's disk are
    ignored.
    """
    master = history.master
    final_disks = [
        disk
        for disk in history.disks
        if disk.snapshot == FINAL_SNAPSHOT and disk.messages is not None
    ]
    if final_disks:
        longest = max(final_disks, key=lambda disk: (len(disk.messages or ()), disk.node == master))
        return ReferenceLog(list(longest.messages or ()), is_final=True)
    master_wiped_at = losses.master_wiped_at
    disks = [disk for disk in history.disks if disk.at > master_wiped_at]
    disks = [disk for disk in disks if not losses.is_corrupt(disk.node, disk.at)]
    reads = [read for read in history.reads if read.invoked > master_wiped_at]
    master_disks = [(disk.at, disk) for disk in disks if disk.node == master]
    master_reads = [(read.returned or 0.0, read) for read in reads if read.node == master]
    observations: list[tuple[float, DiskRecord | ReadRecord]] = [*master_disks, *master_reads]
    others = [(read.returned or 0.0, read) for read in reads if read.node != master]
    log_messages: list[str | None] = []
    for group in (observations, others):
        for _, observation in sorted(group, key=lambda item: -item[0]):
            first = observation.first if isinstance(observation, ReadRecord) else 1
            _fill_unknown(log_messages, first, observation.messages or ())
    seen = set(log_messages)
    for append in history.appends:
        if append.outcome in {"ok", "pending"} and not losses.may_have_destroyed(append):
            assert append.first_id is not None, append
            if _fits_in_log(log_messages, seen, append.first_id, append.messages):
                _fill_unknown(log_messages, append.first_id, append.messages)
                seen.update(append.messages)
    for disk in disks:
        _fill_unknown(log_messages, 1, (disk.messages or ())[: len(log_messages)])
    hashed = [
        disk.last
        for disk in history.disks
        if disk.snapshot == FINAL_SNAPSHOT and disk.last is not None
    ]
    if hashed:
        del log_messages[max(hashed) :]
        # These entries are stored, but their messages are unknown.
        log_messages.extend([None] * (min(hashed) - len(log_messages)))
    return ReferenceLog(log_messages, is_final=bool(hashed))


def _fits_in_log(
    log_messages: Sequence[str | None],
    seen: Container[str | None],
    first: int,
    messages: Sequence[str],
) -> bool:
    """Return whether `messages` fit at id `first` without a conflict or a duplicate."""
    section = log_messages[first - 1 : first - 1 + len(messages)]
    return all(
        existing == message or (existing is None and message not in seen)
        for existing, message in zip_longest(section, messages)
    )


def _fill_unknown(log_messages: list[str | None], first: int, messages: Sequence[str]) -> None:
    """Copy `messages` into `log_messages` from id `first` on, without overwriting known entries."""
    last = first - 1 + len(messages)
    if not messages:
        return
    log_messages.extend([None] * (first - 1 - len(log_messages)))
    section = log_messages[first - 1 : last]
    if None in section:
        for entry_id, message in enumerate(messages[: len(section)], first - 1):
            if log_messages[entry_id] is None:
                log_messages[entry_id] = message
    log_messages.extend(messages[len(section) :])
