"""Rebuild the notary's tiles from the log after they were lost or damaged.

The new tiles are written to a staging directory, and replace the old ones only if they
give the signed root. A log that was tampered with therefore cannot destroy the evidence.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from typing import Final

from replog.storage.format.entry_metadata import leaf_hashes
from replog.storage.format.listing import SegmentListing
from replog.tools.notary.checkpoints import Checkpoint
from replog.tools.notary.directory import BUFFERED_TILES_MAX, NotaryDirectory
from replog.tools.notary.errors import (
    DamagedTileError,
    NotaryFileError,
    TamperingError,
    TransientNotaryError,
)
from replog.tools.notary.merkle import (
    PLACEHOLDER_LEAF,
    TILE_WIDTH,
    ReadFile,
    Tree,
    TreeBuilder,
    node_hash,
    read_unverified_tile,
    split_point,
)
from replog.tools.verified_reader import VerifiedReader

STAGING_DIRECTORY: Final = "rebuild"

Gaps = list[tuple[int, int]]
"""The first and last id of each range of entries that were trimmed before they were read."""


def _stored_leaves(read: ReadFile, size: int, stop: int) -> Iterator[list[bytes] | None]:
    """Yield the unverified leaves before `stop` tile by tile, and None for a missing tile."""
    for start in range(0, stop, TILE_WIDTH):
        leaves = None
        with suppress(DamagedTileError):
            leaves = read_unverified_tile(read, size, 0, start // TILE_WIDTH)[: stop - start]
        yield leaves


def gaps_in_tiles(read: ReadFile, size: int) -> Gaps:
    """Return the id ranges of placeholder leaves in the tiles, to replace a lost `gaps` file."""
    gaps: Gaps = []
    for index, leaves in enumerate(_stored_leaves(read, size, size)):
        if leaves and PLACEHOLDER_LEAF in leaves:
            for entry_id, leaf in enumerate(leaves, index * TILE_WIDTH + 1):
                if leaf == PLACEHOLDER_LEAF:
                    first = gaps.pop()[0] if gaps and gaps[-1][1] == entry_id - 1 else entry_id
                    gaps.append((first, entry_id))
    return gaps


async def rebuild_tiles(
    directory: NotaryDirectory,
    signed: Checkpoint,
    gaps: Gaps,
    reader: VerifiedReader,
    listing: SegmentListing,
) -> None:
    """Rebuild the tiles of the checkpoint `signed` from a node that has all the signed entries.

    Raises:
        TamperingError: the node has the whole log, and it does not give the signed root.
        NotaryFileError: the log is trimmed, so a mismatch may lie in the lost hashes.
        TransientNotaryError: the node stopped short.
    """
    staging = NotaryDirectory(directory.path(STAGING_DIRECTORY))
    try:
        root = await _build_staged_tiles(directory, signed, gaps, reader, listing)
        if root != signed.root and not gaps:
            # The `gaps` file may have been lost too. A notary that started on a trimmed log has a
            # gap that ends at a segment boundary, and a restore may have brought those entries
            # back. Try each boundary as the end of such a gap.
            tree = Tree(staging.read, signed.size, root)
            for count in (segment.first - 1 for segment in listing.segments):
                if _hash_with_leading_gap(tree, count, 0, tree.size) == signed.root:
                    root = await _build_staged_tiles(
                        directory, signed, [(1, count)], reader, listing
                    )
                    break
        if root == signed.root:
            directory.move_files_from(staging)
        elif (first_id := listing.segments[0].first) > 1:
            raise NotaryFileError(
                f"cannot rebuild {directory.path('tile')}: the log starts at entry {first_id}, and "
                "the remaining hashes do not match the checkpoint. Restore tile/ from a copy, or "
                "use a node that has all entries, such as one restored from a backup"
            )
        else:
            raise TamperingError(
                f"the first {signed.size} entries of the log do not match the signed root hash"
            )
    finally:
        directory.remove_tree(STAGING_DIRECTORY)


async def _build_staged_tiles(
    directory: NotaryDirectory,
    signed: Checkpoint,
    gaps: Gaps,
    reader: VerifiedReader,
    listing: SegmentListing,
) -> bytes:
    """Write new tiles to the staging directory, and return their root hash.

    Entries that were trimmed from the log keep their old leaves.
    """
    directory.remove_tree(STAGING_DIRECTORY)
    staging = NotaryDirectory(directory.path(STAGING_DIRECTORY))
    builder = TreeBuilder()

    def add(leaves: Sequence[bytes]) -> None:
        leaves = list(leaves[: signed.size - builder.size])
        previous_size = builder.size
        for first, last in gaps:
            for entry_id in range(
                max(first, previous_size + 1), min(last, previous_size + len(leaves)) + 1
            ):
                leaves[entry_id - previous_size - 1] = PLACEHOLDER_LEAF
        builder.extend(leaves)
        if len(builder.full_tiles) >= BUFFERED_TILES_MAX:
            staging.write_full_tiles(builder)

    first_id = listing.segments[0].first
    trimmed = min(first_id - 1, signed.size)
    for leaves in _stored_leaves(directory.read, signed.size, trimmed):
        add(leaves or [PLACEHOLDER_LEAF] * min(TILE_WIDTH, trimmed - builder.size))
    reader.rewind(listing, first_id)
    while builder.size < signed.size:
        payload, batches = await reader.read_batches()
        if not batches:
            raise TransientNotaryError(
                f"the node stopped returning entries at {builder.size}, "
                "before the last signed entry"
            )
        for batch in batches:
            add(leaf_hashes(payload, batch))
    staging.write_full_tiles(builder)
    # Proofs against older checkpoints need the partial tiles of smaller trees.
    staging.write_all(builder.partial_tiles(include_smaller=True))
    return builder.root


def _hash_with_leading_gap(tree: Tree, gap: int, start: int, stop: int) -> bytes:
    """Return what `tree.hash(start, stop)` would be if the first `gap` leaves were placeholders."""
    if start >= gap:
        return tree.hash(start, stop)
    if stop <= gap:
        return _gap_hash(stop - start)
    middle = split_point(start, stop)
    left = _hash_with_leading_gap(tree, gap, start, middle)
    return node_hash(left, _hash_with_leading_gap(tree, gap, middle, stop))


@cache
def _gap_hash(count: int) -> bytes:
    if count == 1:
        return PLACEHOLDER_LEAF
    left = split_point(0, count)
    return node_hash(_gap_hash(left), _gap_hash(count - left))
