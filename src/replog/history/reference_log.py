"""The one log that a history is about, put together from what was seen of it.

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
    """The log, from id 1 on. What nobody saw, and nobody was told, is None.

    Attributes:
        is_final: it is what the disks held at the end; nothing was there beyond it.
        places: where each message stands, first.
    """

    def __init__(self, messages: list[str | None], *, is_final: bool) -> None:
        self.messages = messages
        self.is_final = is_final
        self.places: dict[str, int] = {
            message: place
            for place, message in zip(range(len(messages), 0, -1), reversed(messages), strict=True)
            if message is not None
        }

    def __len__(self) -> int:
        return len(self.messages)

    def at(self, place: int) -> str | None:
        return self.messages[place - 1] if 0 < place <= len(self.messages) else None

    def differs_at(self, first: int, messages: Sequence[str]) -> int | None:
        """Return the first id in which `messages`, from id `first` on, are others than these.

        Where nobody knows what stands, anything may.
        """
        stretch = self.messages[first - 1 : first - 1 + len(messages)]
        if stretch == messages:
            return None
        both = zip(messages, stretch, strict=False)
        differing = (place for place, (one, two) in enumerate(both) if two not in (one, None))
        same = next(differing, len(stretch))
        return first + same if same < len(messages) else None

    def doubles(self) -> Iterator[tuple[str, int]]:
        """Yield every message that stands in the log again, and where."""
        if len(self.places) < len(self.messages):
            for place, message in enumerate(self.messages, 1):
                if message is not None and self.places[message] != place:
                    yield message, place

    def digests(self, stretches: Iterable[tuple[int, int]]) -> dict[tuple[int, int], str]:
        """Return SHA-256 over the entry lines of each stretch (first id, last id).

        All stretches that begin at one id cost as much as the longest of them. One that ends
        beyond the log, or holds what nobody saw, has none.
        """
        found: dict[tuple[int, int], str] = {}
        encode = msgspec.json.Encoder().encode
        digest, first, done = sha256(), 0, 0
        for stretch in sorted(set(stretches)):
            if stretch[0] != first:
                first, done, digest = stretch[0], stretch[0] - 1, sha256()
            lines = []
            for place in range(done + 1, stretch[1] + 1):
                message = self.at(place)
                if message is None:
                    break
                lines.append(b'{"id":%d,"message":%b}\n' % (place, encode(message)))
            digest.update(b"".join(lines))
            done += len(lines)
            if done == stretch[1]:
                found[stretch] = digest.hexdigest()
        return found


def log_of(history: History, losses: Losses) -> ReferenceLog:
    """Return the log that a history shows.

    The fullest disk of the snapshot "end" is the log, the master's where several are. Without
    that snapshot the latest sights of the master come first, then those of other nodes; what
    nobody saw is filled with what appenders were told, and at last with what disks of
    secondaries held, which may be what never counted. What was seen or told before the master
    lost its disk may stand there no more (P3), and what a rotten disk holds may never have.
    """
    master = history.nodes[0]
    ends = [disk for disk in history.disks if disk.snapshot == END and disk.messages is not None]
    if ends:
        fullest = max(ends, key=lambda disk: (len(disk.messages or ()), disk.node == master))
        return ReferenceLog(list(fullest.messages or ()), is_final=True)
    forgot = losses.wiped_at(master)
    disks = [disk for disk in history.disks if disk.at > forgot]
    disks = [disk for disk in disks if not losses.is_rotten(disk.node, disk.at)]
    reads = [read for read in history.reads if read.invoked > forgot]
    sights: list[tuple[float, Disk | Read]] = [
        *((disk.at, disk) for disk in disks if disk.node == master),
        *((read.returned or 0.0, read) for read in reads if read.node == master),
    ]
    others = [(read.returned or 0.0, read) for read in reads if read.node != master]
    found: list[str | None] = []
    for group in (sights, others):
        for _, sight in sorted(group, key=lambda each: -each[0]):
            first = sight.first if isinstance(sight, Read) else 1
            _fill(found, first, sight.messages or ())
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
        found.extend([None] * (min(hashed) - len(found)))  # all hold it, and no line says what
    return ReferenceLog(found, is_final=bool(hashed))


def _fits(
    found: Sequence[str | None], seen: Container[str | None], first: int, messages: Sequence[str]
) -> bool:
    """Return whether all of `messages` can stand from id `first` on, and none stands elsewhere."""
    stretch = found[first - 1 : first - 1 + len(messages)]
    return all(
        there == message or (there is None and message not in seen)
        for there, message in zip_longest(stretch, messages)
    )


def _fill(found: list[str | None], first: int, messages: Sequence[str]) -> None:
    """Take from a sight what is not known better: its end, and what is missing."""
    last = first - 1 + len(messages)
    if not messages:
        return
    found.extend([None] * (first - 1 - len(found)))
    stretch = found[first - 1 : last]
    if None in stretch:
        for place, message in enumerate(messages[: len(stretch)], first - 1):
            if found[place] is None:
                found[place] = message
    found.extend(messages[len(stretch) :])
