"""The cached and durable images of simulated files and directories.

PURE.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random

SECTOR_BYTES = 512
"""The unit that a disk writes atomically. Sectors may be written in any order."""


@dataclass(slots=True, eq=False)
class Change:
    """An unsynced write at `offset`, or a truncation to `offset` if `data` is None."""

    offset: int
    data: bytes | None


@dataclass(slots=True, eq=False)
class Inode:
    """A file. Calls see `cached`, and `durable` is certain to survive a power loss.

    Attributes:
        unsynced: The changes that lead from `durable` to `cached`, oldest first.
        rewrites: The number of changes to existing durable bytes. An incremental reader of the
            durable image starts again when this changes.
        unwritten: The bytes of the new sectors that a failed sync did not store. Whatever is
            written there is stored as zeros, until their pages are evicted or truncated.
    """

    cached: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    unsynced: list[Change] = field(default_factory=list)
    is_locked: bool = False
    rewrites: int = 0
    unwritten: range = range(0)

    def evict(self) -> None:
        """Drop the cached pages, unless some are dirty."""
        if not self.unsynced:
            self.cached = bytearray(self.durable)
            self.unwritten = range(0)


@dataclass(slots=True, eq=False)
class NameChange:
    """A change to one directory entry. A `target` of None removes the entry.

    If a rename removed the entry, `needs` is the file's new name. A file system may keep both names
    or only the old one, but it never loses a renamed file altogether.
    """

    target: Inode | Directory | None
    needs: tuple[Directory, str, NameChange] | None = None


@dataclass(slots=True, eq=False)
class Directory:
    """Names of files and directories, in the page cache and on disk."""

    cached: dict[str, Inode | Directory] = field(default_factory=dict)
    durable: dict[str, Inode | Directory] = field(default_factory=dict)
    unsynced: dict[str, list[NameChange]] = field(default_factory=dict)

    def set(self, name: str, change: NameChange) -> None:
        if change.target is None:
            del self.cached[name]
        else:
            self.cached[name] = change.target
        self.unsynced.setdefault(name, []).append(change)

    def keep(self, name: str, count: int) -> None:
        """Make the first `count` unsynced changes of `name` durable, with their prerequisites."""
        changes = self.unsynced.get(name, [])[:count]
        del self.unsynced.get(name, [])[:count]
        for change in changes:
            if change.needs is not None:
                other, other_name, needed = change.needs
                unsynced = other.unsynced.get(other_name, [])
                if needed in unsynced:
                    other.keep(other_name, unsynced.index(needed) + 1)
            if change.target is None:
                self.durable.pop(name, None)
            else:
                self.durable[name] = change.target


def apply(image: bytearray, change: Change) -> None:
    if change.data is None:
        if len(image) > change.offset:
            del image[change.offset :]
        else:
            image.extend(bytes(change.offset - len(image)))
        return
    if len(image) < change.offset:
        image.extend(bytes(change.offset - len(image)))
    image[change.offset : change.offset + len(change.data)] = change.data


def round_up_to_sector(size: int) -> int:
    return size + -size % SECTOR_BYTES


def tear_write(random: Random, offset: int, data: bytes) -> Sequence[Change]:
    """Tear a write, so that only a prefix or a subset of its sectors reaches the disk."""
    if random.random() < 0.7:
        return [Change(offset, data[: random.randint(0, len(data))])]
    parts = []
    start = offset
    while start < offset + len(data):
        stop = min(offset + len(data), (start // SECTOR_BYTES + 1) * SECTOR_BYTES)
        if random.random() < 0.5:
            parts.append(Change(start, data[start - offset : stop - offset]))
        start = stop
    return parts


def durable_copy(directory: Directory) -> Directory:
    """Return an independent copy of what a backup would contain now."""
    copy = Directory()
    for name, entry in directory.durable.items():
        if isinstance(entry, Inode):
            content = bytes(entry.durable)
            copy.durable[name] = Inode(bytearray(content), bytearray(content))
        else:
            copy.durable[name] = durable_copy(entry)
    copy.cached = dict(copy.durable)
    return copy


def directories(directory: Directory) -> Sequence[Directory]:
    """Return a directory and all its descendants in the page cache."""
    found = [directory]
    for entry in directory.cached.values():
        if isinstance(entry, Directory):
            found.extend(directories(entry))
    return found


def inodes(directory: Directory) -> Sequence[Inode]:
    """Return all files under a directory in the page cache, recursively."""
    found: list[Inode] = []
    for entry in directory.cached.values():
        if isinstance(entry, Inode):
            found.append(entry)
        else:
            found.extend(inodes(entry))
    return found
