"""The Merkle tree of a log (RFC 6962), kept in files of 256 hashes (c2sp.org/tlog-tiles).

DISK. A leaf is the hash of one entry; leaf N-1 is entry N.

    tile/0/000        the first 256 leaves
    tile/0/001.p/7    the next 7, while there are no more
    tile/1/000.p/1    the hash above each full tile of level 0
"""

from __future__ import annotations

import os
import shutil
from collections import OrderedDict
from collections.abc import Callable, Sequence
from hashlib import sha256
from posixpath import dirname, join
from typing import Final

from replog.notary.verify import leaf_hash, node_hash

TILE: Final = 256
HASH_BYTES: Final = 32
LEVELS: Final = 8

TILES_KEPT: Final = 64
"""In memory, 16 KiB each: a proof needs two for each level."""

SYNCED_ONE_BY_ONE_MAX: Final = 32
"""More new files are synced by one call for the whole system, which is quicker."""

Read = Callable[[str], bytes | None]
"""Returns the content of a file of a notary's folder; None where there is none."""


def tile_path(level: int, index: int, width: int = TILE) -> str:
    """Return where a tile is, below the folder."""
    digits = f"{index:03d}"
    digits = digits.zfill(-(-len(digits) // 3) * 3)
    parts = [digits[at : at + 3] for at in range(0, len(digits), 3)]
    name = "/".join([*(f"x{part}" for part in parts[:-1]), parts[-1]])
    return f"tile/{level}/{name}" + ("" if width == TILE else f".p/{width}")


def root_of(hashes: Sequence[bytes]) -> bytes:
    """Return the root of a perfect tree above 1, 2, 4, 8 … hashes."""
    while len(hashes) > 1:  # `node_hash` without its call: there are as many as entries
        pairs = zip(hashes[::2], hashes[1::2], strict=True)
        hashes = [sha256(b"\x01%b%b" % pair).digest() for pair in pairs]
    return hashes[0]


def _split(start: int, stop: int) -> int:
    """Return where the right half of the tree above the leaves `[start, stop)` begins."""
    return start + (1 << (stop - start - 1).bit_length() - 1)


class MissingTileError(Exception):
    """A tile is not there, or not whole."""


class Tree:
    """The tree of `size` leaves, and all hashes and proofs that follow from it."""

    def __init__(self, read: Read, size: int) -> None:
        self.size = size
        self._read = read
        self._known: OrderedDict[tuple[int, int], list[bytes]] = OrderedDict()

    def root(self) -> bytes:
        return self.hash(0, self.size)

    def tile(self, level: int, index: int) -> list[bytes]:
        """Return the hashes of a tile, as many as this tree has there. Raises: MissingTileError."""
        width = min(TILE, (self.size >> 8 * level) - TILE * index)
        known = self._known.get((level, index))
        if known is not None and len(known) >= width:
            return known[:width]
        data = self._read(tile_path(level, index)) or self._read(tile_path(level, index, width))
        if data is None or len(data) < width * HASH_BYTES:
            raise MissingTileError(f"{tile_path(level, index, width)} is missing")
        hashes = [data[at : at + HASH_BYTES] for at in range(0, width * HASH_BYTES, HASH_BYTES)]
        self._known[level, index] = hashes
        if len(self._known) > TILES_KEPT:
            self._known.popitem(last=False)
        return hashes

    def hash(self, start: int, stop: int) -> bytes:
        """Return the hash above the leaves `[start, stop)`, which are a subtree."""
        count = stop - start
        if not count:
            return EMPTY_ROOT
        if count & (count - 1) or start % count:
            middle = _split(start, stop)
            return node_hash(self.hash(start, middle), self.hash(middle, stop))
        level = (count.bit_length() - 1) // 8
        first = start >> 8 * level
        at = first % TILE
        return root_of(self.tile(level, first // TILE)[at : at + (count >> 8 * level)])

    def inclusion(self, index: int) -> list[bytes]:
        """Return the proof that the root contains a leaf, from the leaf up (RFC 6962, 2.1.1)."""
        return self._path(index, 0, self.size)

    def _path(self, index: int, start: int, stop: int) -> list[bytes]:
        if stop - start == 1:
            return []
        middle = _split(start, stop)
        if index < middle:
            return [*self._path(index, start, middle), self.hash(middle, stop)]
        return [*self._path(index, middle, stop), self.hash(start, middle)]

    def consistency(self, old: int) -> list[bytes]:
        """Return the proof that this tree continues that of `old` leaves (RFC 6962, 2.1.2)."""
        return self._growth(old, 0, self.size, is_known=True) if 0 < old < self.size else []

    def _growth(self, old: int, start: int, stop: int, *, is_known: bool) -> list[bytes]:
        if old == stop:
            return [] if is_known else [self.hash(start, stop)]
        middle = _split(start, stop)
        if old <= middle:
            its = self._growth(old, start, middle, is_known=is_known)
            return [*its, self.hash(middle, stop)]
        return [*self._growth(old, middle, stop, is_known=False), self.hash(start, middle)]


EMPTY_ROOT: Final = bytes.fromhex(
    "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
)
"""The root of a tree without leaves: SHA-256 of nothing."""

NO_LEAF: Final = leaf_hash(b"")
"""Stands for an entry that the log had deleted before a notary read it."""


class GrowingTree(Tree):
    """A tree on disk that takes new leaves. What it wrote counts once `flush` has returned."""

    def __init__(self, folder: str, size: int) -> None:
        """Go on behind `size` leaves. Raises: MissingTileError."""
        super().__init__(lambda path: read_file(folder, path), size)
        self._folder, self._flushed = folder, size
        self._unsynced: list[str] = []
        self._sealed: list[str] = []
        self._folders: set[str] = set()
        self._edge: list[list[bytes]] = []
        for level in range(LEVELS):
            width = (size >> 8 * level) % TILE
            self._edge.append([*self.tile(level, size >> 8 * level + 8)] if width else [])

    def extend(self, leaves: Sequence[bytes]) -> None:
        """Add the hashes of new entries."""
        edge, done = self._edge[0], 0
        while done < len(leaves):
            taken = leaves[done : done + TILE - len(edge)]
            edge.extend(taken)
            done += len(taken)
            self.size += len(taken)
            if len(edge) == TILE:
                self._seal(0)

    def _seal(self, level: int) -> None:
        """Write a full tile, and add its root to the level above."""
        hashes, above = self._edge[level], self._edge[level + 1]
        path = tile_path(level, (self.size >> 8 * level + 8) - 1)
        self._write(path, hashes)
        self._sealed.append(path)
        above.append(root_of(hashes))
        hashes.clear()
        if len(above) == TILE:
            self._seal(level + 1)

    def flush(self) -> bool:
        """Write what is not full, and return when all is durable: whether anything was new."""
        if self.size == self._flushed:
            return False
        for level, hashes in enumerate(self._edge):
            if hashes:
                index = self.size >> 8 * level + 8
                self._write(tile_path(level, index, len(hashes)), hashes)
        if len(self._unsynced) > SYNCED_ONE_BY_ONE_MAX:
            os.sync()
        else:
            for path in self._unsynced:
                _sync(path)
        self._unsynced.clear()
        self._flushed = self.size
        return True

    def drop_parts(self) -> None:
        """Delete the parts of tiles that are full now; to be called when a checkpoint says so."""
        for path in self._sealed:
            shutil.rmtree(join(self._folder, f"{path}.p"), ignore_errors=True)
        self._sealed.clear()

    def _write(self, path: str, hashes: Sequence[bytes]) -> None:
        whole = join(self._folder, path)
        folder = dirname(whole)
        if folder not in self._folders:
            os.makedirs(folder, exist_ok=True)
            self._folders.add(folder)
        with open(f"{whole}.new", "wb") as file:
            file.write(b"".join(hashes))
        os.replace(f"{whole}.new", whole)
        self._unsynced.append(whole)


def read_file(folder: str, path: str) -> bytes | None:
    """Return a file of a folder; None where it is missing."""
    try:
        with open(join(folder, path), "rb") as file:
            return file.read()
    except (FileNotFoundError, NotADirectoryError):
        return None


def _sync(path: str) -> None:
    for one in (path, dirname(path)):
        descriptor = os.open(one, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def replace_file(folder: str, path: str, data: bytes, *, mode: int = 0o644) -> None:
    """Write a file whole or not at all, durably."""
    whole = join(folder, path)
    os.makedirs(dirname(whole), exist_ok=True)
    descriptor = os.open(f"{whole}.new", os.O_CREAT | os.O_WRONLY | os.O_TRUNC, mode)
    with open(descriptor, "wb") as file:
        file.write(data)
    os.replace(f"{whole}.new", whole)
    _sync(whole)
