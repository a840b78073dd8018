"""The log's Merkle tree (RFC 6962), stored in tiles of 256 hashes (c2sp.org/tlog-tiles).

PURE. The caller reads and writes the files. Leaf N - 1 is the hash of entry N.

    tile/0/000        the first 256 leaves
    tile/0/001.p/7    a partial tile: the next 7 leaves
    tile/1/000.p/1    one hash for each full tile of level 0
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from hashlib import sha256
from typing import Final

from replog.storage.format.entry_metadata import leaf_hash
from replog.tools.notary.errors import DamagedTileError

TILE_WIDTH: Final = 256
HASH_BYTES: Final = 32
TILE_LEVELS: Final = 8
CACHED_TILES_MAX: Final = 64

ReadFile = Callable[[str], bytes | None]
"""Returns a file of the notary's directory by its relative path, or None if it does not exist."""


def node_hash(left: bytes, right: bytes) -> bytes:
    return sha256(b"\1" + left + right).digest()


EMPTY_ROOT: Final = sha256().digest()

PLACEHOLDER_LEAF: Final = leaf_hash(b"")
"""The placeholder leaf hash for an entry that was trimmed before the notary read it."""


def tile_path(level: int, index: int, width: int = TILE_WIDTH) -> str:
    *directories, name = f"{index:,}".split(",")
    path = "/".join([*(f"x{part:0>3}" for part in directories), f"{name:0>3}"])
    return f"tile/{level}/{path}" + ("" if width == TILE_WIDTH else f".p/{width}")


def perfect_tree_root(hashes: Sequence[bytes]) -> bytes:
    """Return the root hash of a perfect binary tree, given a power-of-two number of leaf hashes."""
    while len(hashes) > 1:  # `node_hash` is inlined, because this runs once per entry
        pairs = zip(hashes[::2], hashes[1::2], strict=True)
        hashes = [sha256(b"\x01%b%b" % pair).digest() for pair in pairs]
    return hashes[0]


def split_point(start: int, stop: int) -> int:
    """Return the first leaf of the right child of the subtree `[start, stop)`."""
    return start + (1 << (stop - start - 1).bit_length() - 1)


def _tile_width(size: int, level: int, index: int) -> int:
    return min(TILE_WIDTH, (size >> 8 * level) - TILE_WIDTH * index)


def _right_edge_index(size: int, level: int) -> int:
    """Return the index of the level's first tile that is not full."""
    return size >> 8 * level + 8


def read_unverified_tile(read: ReadFile, size: int, level: int, index: int) -> list[bytes]:
    """Return the hashes that a tree of `size` leaves has in one tile. Raises: DamagedTileError."""
    width = _tile_width(size, level, index)
    path = tile_path(level, index, width)
    data = read(path)
    if data is None and width < TILE_WIDTH:  # partial tiles are deleted once the tile is full
        data = read(tile_path(level, index))
    if data is None or len(data) < width * HASH_BYTES:
        raise DamagedTileError(
            f"the Merkle tree file {path} is {'missing' if data is None else 'truncated'}"
        )
    return [
        data[offset : offset + HASH_BYTES] for offset in range(0, width * HASH_BYTES, HASH_BYTES)
    ]


def _root_from_right_edge(edge: Sequence[Sequence[bytes]]) -> bytes:
    """Return the root of a tree from its partial tiles, given lowest level first."""
    root = None
    for hashes in edge:
        stop = len(hashes)
        while stop:
            start = stop & (stop - 1)
            subtree = perfect_tree_root(hashes[start:stop])
            root = subtree if root is None else node_hash(subtree, root)
            stop = start
    return root or EMPTY_ROOT


class Tree:
    """The Merkle tree of one checkpoint. Every hash that it returns is verified against the root.

    The partial tiles on the right edge must give the root, and each full tile must give its hash
    in the tile above. The constructor and every method raise `DamagedTileError` otherwise.
    """

    def __init__(self, read: ReadFile, size: int, root: bytes) -> None:
        self.size = size
        self._read = read
        self._full_tile = lru_cache(CACHED_TILES_MAX)(self._read_full_tile)
        self.edge: list[list[bytes]] = [[] for _ in range(TILE_LEVELS)]
        paths = []
        for level in range(TILE_LEVELS):
            index = _right_edge_index(size, level)
            if width := _tile_width(size, level, index):
                self.edge[level] = read_unverified_tile(read, size, level, index)
                paths.append(tile_path(level, index, width))
        if _root_from_right_edge(self.edge) != root:
            raise DamagedTileError(
                f"the Merkle tree file {' or '.join(paths)} does not match the checkpoint"
            )

    def _tile(self, level: int, index: int) -> list[bytes]:
        is_edge = index == _right_edge_index(self.size, level)
        return self.edge[level] if is_edge else self._full_tile(level, index)

    def _read_full_tile(self, level: int, index: int) -> list[bytes]:
        hashes = read_unverified_tile(self._read, self.size, level, index)
        if (
            perfect_tree_root(hashes)
            != self._tile(level + 1, index // TILE_WIDTH)[index % TILE_WIDTH]
        ):
            raise DamagedTileError(
                f"the Merkle tree file {tile_path(level, index)} does not match the checkpoint"
            )
        return hashes

    def verify_tiles(self, indexes: range) -> None:
        """Verify these tiles of level 0, and the tiles above them."""
        for index in indexes:
            self._tile(0, index)

    def leaf(self, index: int) -> bytes:
        return self._tile(0, index // TILE_WIDTH)[index % TILE_WIDTH]

    def hash(self, start: int, stop: int) -> bytes:
        """Return the hash of the subtree `[start, stop)`; `hash(0, n)` is the root at size n."""
        assert 0 <= start <= stop <= self.size, (start, stop, self.size)
        count = stop - start
        if not count:
            return EMPTY_ROOT
        if count & (count - 1) or start % count:
            middle = split_point(start, stop)
            return node_hash(self.hash(start, middle), self.hash(middle, stop))
        level = (count.bit_length() - 1) // 8
        index, offset = divmod(start >> 8 * level, TILE_WIDTH)
        return perfect_tree_root(self._tile(level, index)[offset : offset + (count >> 8 * level)])

    def inclusion_proof(self, index: int, size: int) -> list[bytes]:
        """Prove that the tree of the first `size` leaves contains a leaf (RFC 6962, 2.1.1)."""
        proof = []
        start = 0
        stop = size
        while stop - start > 1:
            middle = split_point(start, stop)
            if index < middle:
                proof.append(self.hash(middle, stop))
                stop = middle
            else:
                proof.append(self.hash(start, middle))
                start = middle
        return proof[::-1]

    def consistency_proof(self, old_size: int) -> list[bytes]:
        """Prove that this tree extends the tree of `old_size` leaves (RFC 6962, 2.1.2)."""
        proof = []
        start = 0
        stop = self.size
        while 0 < old_size < stop:
            middle = split_point(start, stop)
            if old_size <= middle:
                proof.append(self.hash(middle, stop))
                stop = middle
            else:
                proof.append(self.hash(start, middle))
                start = middle
        if start:
            proof.append(self.hash(start, stop))
        return proof[::-1]


class TreeBuilder:
    """Appends leaves to a Merkle tree, keeping only its right edge and unsaved tiles in memory.

    Attributes:
        full_tiles: the contents of the tiles that were filled, by path. The caller stores and
            clears them.
    """

    def __init__(self, tree: Tree | None = None) -> None:
        self.size = tree.size if tree else 0
        self._edge = [list(tree.edge[level]) if tree else [] for level in range(TILE_LEVELS)]
        self.full_tiles: dict[str, bytes] = {}

    @property
    def root(self) -> bytes:
        return _root_from_right_edge(self._edge)

    def extend(self, leaves: Sequence[bytes]) -> None:
        edge = self._edge[0]
        done = 0
        while done < len(leaves):
            added = leaves[done : done + TILE_WIDTH - len(edge)]
            edge.extend(added)
            done += len(added)
            self.size += len(added)
            level = 0
            while len(hashes := self._edge[level]) == TILE_WIDTH:
                path = tile_path(level, _right_edge_index(self.size, level) - 1)
                self.full_tiles[path] = b"".join(hashes)
                level += 1
                self._edge[level].append(perfect_tree_root(hashes))
                hashes.clear()

    def partial_tiles(self, *, include_smaller: bool = False) -> dict[str, bytes]:
        """Return the partial tiles by path; `include_smaller` adds those of every smaller tree."""
        return {
            tile_path(level, _right_edge_index(self.size, level), width): b"".join(hashes[:width])
            for level, hashes in enumerate(self._edge)
            for width in range(1, len(hashes) + 1)
            if include_smaller or width == len(hashes)
        }
