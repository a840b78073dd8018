"""Reconstruct the log from the observations in a history, as a reference for the checks.

PURE.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from hashlib import sha256
from itertools import zip_longest

import msgspec

from replog.history.disk_losses import Losses
from replog.history.parser import History
from replog.history.records import Disk, Read

END = "end"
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

    def at(self, entry_id: int) -> str | None:
        return self.messages[entry_id - 1] if 0 < entry_id <= len(self.messages) else None

    def differs_at(self, first: int, messages: Sequence[str]) -> int | None:
        """Return the first id at which `messages`, starting at id `first`, differ from the log.

        An unknown entry matches any message. Returns None if there is no difference.
        """
        section = self.messages[first - 1 : first - 1 + len(messages)]
        if section == messages:
            return None
        both = zip(messages, section, strict=False)
        differing = (entry_id for entry_id, (one, two) in enumerate(both) if two not in (one, None))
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
        found: dict[tuple[int, int], str] = {}
        encode = msgspec.json.Encoder().encode
        digest, first, done = sha256(), 0, 0
        for section in sorted(set(ranges)):
            if section[0] != first:
                first, done, digest = section[0], section[0] - 1, sha256()
            lines = []
            for entry_id in range(done + 1, section[1] + 1):
                message = self.at(entry_id)
                if message is None:
                    break
                lines.append(b'{"id":%d,"message":%b}\n' % (entry_id, encode(message)))
            digest.update(b"".join(lines))
            done += len(lines)
            if done == section[1]:
                found[section] = digest.hexdigest()
        return found


def log_of(history: History, losses: Losses) -> ReferenceLog:
    """Reconstruct the log from a history.

    If the snapshot "end" lists messages, its longest disk is the log, preferring the master's.
    Otherwise the sources are, in decreasing priority: the master's reads and disks (newest first),
    reads from secondaries, append responses, and the disks of secondaries, which may hold
    uncommitted entries. Corrupt disks and data that may have been lost with the master's disk are
    ignored.
    """
    master = history.nodes[0]
    ends = [disk for disk in history.disks if disk.snapshot == END and disk.messages is not None]
    if ends:
        fullest = max(ends, key=lambda disk: (len(disk.messages or ()), disk.node == master))
        return ReferenceLog(list(fullest.messages or ()), is_final=True)
    master_wiped_at = losses.wiped_at(master)
    disks = [disk for disk in history.disks if disk.at > master_wiped_at]
    disks = [disk for disk in disks if not losses.is_corrupt(disk.node, disk.at)]
    reads = [read for read in history.reads if read.invoked > master_wiped_at]
    observations: list[tuple[float, Disk | Read]] = [
        *((disk.at, disk) for disk in disks if disk.node == master),
        *((read.returned or 0.0, read) for read in reads if read.node == master),
    ]
    others = [(read.returned or 0.0, read) for read in reads if read.node != master]
    found: list[str | None] = []
    for group in (observations, others):
        for _, observation in sorted(group, key=lambda each: -each[0]):
            first = observation.first if isinstance(observation, Read) else 1
            _fill(found, first, observation.messages or ())
    seen = set(found)
    for append in history.appends:
        if append.outcome in {"ok", "pending"} and not losses.may_have_taken(append):
            assert append.first_id is not None, append
            if _fits(found, seen, append.first_id, append.messages):
                _fill(found, append.first_id, append.messages)
                seen.update(append.messages)
    for disk in disks:
        _fill(found, 1, (disk.messages or ())[: len(found)])
    hashed = [disk.last for disk in history.disks if disk.snapshot == END and disk.last is not None]
    if hashed:
        del found[max(hashed) :]
        found.extend([None] * (min(hashed) - len(found)))  # stored, but with unknown messages
    return ReferenceLog(found, is_final=bool(hashed))


def _fits(
    found: Sequence[str | None], seen: Container[str | None], first: int, messages: Sequence[str]
) -> bool:
    """Return whether `messages` fit at id `first` without a conflict or a duplicate."""
    section = found[first - 1 : first - 1 + len(messages)]
    return all(
        there == message or (there is None and message not in seen)
        for there, message in zip_longest(section, messages)
    )


def _fill(found: list[str | None], first: int, messages: Sequence[str]) -> None:
    """Copy `messages` into `found` from id `first` on, without overwriting known entries."""
    last = first - 1 + len(messages)
    if not messages:
        return
    found.extend([None] * (first - 1 - len(found)))
    section = found[first - 1 : last]
    if None in section:
        for entry_id, message in enumerate(messages[: len(section)], first - 1):
            if found[entry_id] is None:
                found[entry_id] = message
    found.extend(messages[len(section) :])
