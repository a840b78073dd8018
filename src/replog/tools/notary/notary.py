"""Follow the log, add its entries to the Merkle tree, and sign the root.

Safety: every tree that is signed extends the previous one. Each round starts from tiles
that were verified against the newest checkpoint, and only appends leaves to them.

The log's own hash chain tells cheaply whether the signed entries are still the same. If the chain
differs, as it does after a restore, every entry is compared with its leaf. Only a difference found
that way counts as tampering.

Safety: the times of signed entries never decrease. An export shows that it has a whole period by
starting with an earlier entry, so a backdated one would hide all entries before it. The reader
checks the order within the log, and the stored position carries it across a trim.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

import replog
from replog.common.text import describe_ids
from replog.storage.format.batches import BatchSpan
from replog.storage.format.entry_metadata import leaf_hashes
from replog.storage.format.lines import parse_time
from replog.storage.format.listing import SegmentListing
from replog.tools.notary.directory import BUFFERED_TILES_MAX
from replog.tools.notary.erasures import ErasureConsent
from replog.tools.notary.errors import DamagedTileError, TamperingError, TransientNotaryError
from replog.tools.notary.merkle import PLACEHOLDER_LEAF, TILE_WIDTH, Tree, TreeBuilder
from replog.tools.notary.rebuild import Gaps, gaps_in_tiles, rebuild_tiles
from replog.tools.notary.store import CheckpointStore
from replog.tools.verified_reader import ChainVerificationError, VerifiedReader

CLOCK_SKEW_S_MAX: Final = 60.0
CLOCK_WARNING_INTERVAL_S: Final = 3600.0

_POSITION_FILE: Final = "place"
_GAPS_FILE: Final = "gaps"


class _ChainChangedError(Exception):
    """The log's hash chain does not continue from the last entry that was read."""


class _NotaryPosition(msgspec.Struct, frozen=True):
    """How far the log has been read. After a crash this may be before the newest checkpoint.

    Attributes:
        hash: the log's chain hash after `last_id`, which covers every earlier entry.
        root: the Merkle root at `last_id`, which ties this record to the signed tree.
        time: the latest time of an entry up to `last_id`, in RFC 3339 format, which sorts as text.
            It is empty if a release before 1.7.0 wrote the file.
    """

    log_id: str = ""
    last_id: int = 0
    hash: str = ""
    root: str = ""
    time: str = ""

    def belongs_to(self, tree: Tree) -> bool:
        with suppress(DamagedTileError):
            return self.last_id <= tree.size and self.root == tree.hash(0, self.last_id).hex()
        return False


class Notary:
    """Follows one log, and writes its Merkle tree and signed checkpoints to one directory.

    Attributes:
        committed_id: the last entry that a node has reported.
        has_damaged_tile: a damaged tile was found, so the next update verifies all tiles.
    """

    def __init__(
        self,
        store: CheckpointStore,
        reader: VerifiedReader,
        warn: Callable[[str], None],
        *,
        sign_every_s: float,
        accept_gap: bool = False,
        accept_erased: bool = False,
        on_progress: Callable[[int], None] = lambda _: None,
    ) -> None:
        """`on_progress` receives the last id of each part of the log that has been read."""
        self._store = store
        self._directory = store.directory
        self._reader = reader
        self._warn = warn
        self._on_progress = on_progress
        self._sign_every_s = sign_every_s
        self._accept_gap = accept_gap
        self._consent = ErasureConsent(self._directory, warn, accept_new=accept_erased)
        self.committed_id = 0
        self._position = _NotaryPosition()
        with suppress(msgspec.DecodeError, UnicodeDecodeError):
            data = self._directory.read(_POSITION_FILE) or b""
            self._position = msgspec.json.decode(data, type=_NotaryPosition)
        self._is_reader_at_position = False
        self.has_damaged_tile = False
        self._next_tile = 0
        """The index of the first full tile that this process has not verified."""
        self._filled_tiles: list[str] = []
        self._caught_up_at: float | None = None
        self._clock_warned_at = 0.0

    async def update(self, *, tiles_max: int | None = None) -> None:
        """Read the log to its current end, and sign a checkpoint.

        During a long catch-up, a checkpoint is also signed every `sign_every_s` seconds.

        Args:
            tiles_max: how many stored tiles to check for damage. Later updates check the others.
                Signing does not depend on this check, because `Tree` verifies every tile it uses.

        Raises:
            TamperingError: the log lacks a signed entry, has a different or a backdated one, or
                has an erased one that the operator has not accepted.
            TransientNotaryError: the node is behind, damaged or without a master. Whatever new
                entries it had are signed.
            NotaryFileError: the directory cannot be used.
            replog.ClientError: the nodes refuse the requests or are unreachable.
        """
        confirmed_id = await self._reader.find_up_to_date_node()
        listing = await self._reader.listing()
        self.committed_id = max(listing.last_id, confirmed_id or 0)
        size = self._store.newest.size
        if confirmed_id is not None and self.committed_id < size:
            await self._require_intact_log()
            raise TamperingError(
                f"the log ends with entry {self.committed_id}, but the notary has signed {size} "
                "entries, so entries were lost. Keep the notary's directory as evidence, "
                "and restart the notary with a new one"
            )
        if confirmed_id and not listing.segments and await self._is_trimmed_up_to(confirmed_id):
            await self._sign_expired_log(confirmed_id)
            return
        if listing.last_id < size:
            raise TransientNotaryError(
                f"the node is behind: it has entries up to {listing.last_id}, "
                f"but the notary has already signed {size}"
            )
        if not listing.segments:
            raise TransientNotaryError("the log has no entries yet")
        try:
            await self._sign_new_entries(listing, tiles_max)
        except (ChainVerificationError, replog.TrimmedError) as error:
            raise TransientNotaryError(str(error)) from error
        except DamagedTileError as error:
            self.has_damaged_tile = True
            raise TransientNotaryError(
                f"{error}; the notary will rebuild its Merkle tree from the log"
            ) from error
        if confirmed_id is None or self._position.last_id < confirmed_id:
            raise TransientNotaryError(
                f"signed up to entry {self._store.newest.size}, but newer entries may exist: "
                "no master confirms that the log ends there"
            )
        await self._require_intact_log(allow_missing_files=True)
        if self._store.newest.size == size:
            # A fresh signature on an idle log shows an auditor that nothing was cut off its end.
            self._store.sign(size, self._store.newest.root)

    async def _is_trimmed_up_to(self, last_id: int) -> bool:
        return (await self._reader.status()).first_id == last_id + 1

    async def _sign_expired_log(self, last_id: int) -> None:
        """Renew the signature of an idle log from which retention has deleted every entry."""
        await self._require_intact_log()
        signed = self._store.newest
        if signed.size < last_id:
            raise TransientNotaryError(
                f"entries {signed.size + 1} to {last_id} were deleted before the notary read them, "
                "and the log has no later entry yet"
            )
        self._store.sign(signed.size, signed.root)

    async def _require_intact_log(self, *, allow_missing_files: bool = False) -> None:
        """Raise TransientNotaryError if the node knows that it serves only a part of the log."""
        node = await self._reader.status()
        if node.damage or (node.missing_id and not allow_missing_files):
            raise TransientNotaryError(
                f"the log of {node.url} is damaged; `replog doctor` has details"
            )

    async def _sign_new_entries(self, listing: SegmentListing, tiles_max: int | None) -> None:
        tree = await self._verified_tree(listing, tiles_max)
        if not self._position.belongs_to(tree):
            self._position = _NotaryPosition()
        if self._position.last_id < tree.size or not self._position.time:
            self._warn_if_last_signed_entry_is_trimmed(tree, listing)
        try:
            await self._read_from_position(tree, listing)
        except _ChainChangedError, ChainVerificationError:
            await self._verify_all_entries(self._store.tree(), listing)

    def _warn_if_last_signed_entry_is_trimmed(self, tree: Tree, listing: SegmentListing) -> None:
        first_id = listing.segments[0].first
        if 0 < tree.size < first_id:
            self._warn(
                f"cannot check whether entry {first_id} is backdated: the last signed entry was "
                "trimmed before its time was recorded"
            )

    async def _verified_tree(self, listing: SegmentListing, tiles_max: int | None) -> Tree:
        """Return the signed tree, after rebuilding its tiles if they are damaged."""
        signed = self._store.newest
        tiles = range((listing.segments[0].first - 1) // TILE_WIDTH, signed.size // TILE_WIDTH)
        if not self.has_damaged_tile:
            tiles = range(max(tiles.start, self._next_tile), tiles.stop)[:tiles_max]
        try:
            tree = self._store.tree()
            tree.verify_tiles(tiles)
        except DamagedTileError as error:
            self._warn(f"{error}; rebuilding the tiles from the log")
            self._is_reader_at_position = False
            await rebuild_tiles(self._directory, signed, self._gaps(), self._reader, listing)
            tree = self._store.tree()
        if (gaps := msgspec.json.encode(self._gaps())) != self._directory.read(_GAPS_FILE):
            self._directory.write(_GAPS_FILE, gaps)
        self.has_damaged_tile = False
        self._next_tile = tiles.stop
        return tree

    def _gaps(self) -> Gaps:
        """Return the id ranges in the signed tree that were trimmed before the notary read them.

        A gap beyond the tree, which an interrupted update may have recorded, is ignored.
        """
        size = self._store.newest.size
        try:
            gaps = msgspec.json.decode(self._directory.read(_GAPS_FILE) or b"", type=Gaps)
        except msgspec.DecodeError:
            return gaps_in_tiles(self._directory.read, size)
        return [(first, last) for first, last in gaps if last <= size]

    async def _read_from_position(self, tree: Tree, listing: SegmentListing) -> None:
        """Process the entries after the stored position.

        Raise `_ChainChangedError` if the log does not continue from that position.
        """
        position = self._position
        first_id = listing.segments[0].first
        if position.log_id != listing.log_id or position.last_id < first_id - 1:
            raise _ChainChangedError
        after_id = position.last_id
        if not position.time and position.last_id >= first_id:
            after_id -= 1  # Read that entry again to record its time, even if the log is idle.
        if after_id == listing.last_id:
            if position.hash != listing.segments[-1].hash:
                raise _ChainChangedError
            self._caught_up_at = time.time()
            return
        if not self._is_reader_at_position:
            # An empty batch may have sealed the segment, so the next one need not show the hash.
            self._reader.rewind(listing, max(position.last_id, first_id))
        expected_hash = None if self._is_reader_at_position else position.hash
        last_id = await self._process_entries(
            tree, TreeBuilder(tree), listing, after_id=after_id, expected_hash=expected_hash
        )
        if last_id < listing.last_id:
            # The read ended early, so a segment may have been rewritten and now be shorter than the
            # reader's byte offset.
            raise _ChainChangedError

    async def _verify_all_entries(self, tree: Tree, listing: SegmentListing) -> None:
        """Compare every entry that the log still has with its signed leaf, then add the new
        entries.
        """
        if tree.size:
            self._warn("comparing every entry of the log with what was signed")
        first_id = listing.segments[0].first
        builder = TreeBuilder(tree)
        if first_id > tree.size + 1:
            await self._add_gap(builder, first_id - 1)
        self._reader.rewind(listing, first_id)
        last_id = await self._process_entries(
            tree, builder, listing, after_id=first_id - 1, expected_hash=None
        )
        if last_id < listing.last_id:
            raise TransientNotaryError(
                f"the node stopped returning entries at {last_id}, before the end of its log"
            )

    async def _add_gap(self, builder: TreeBuilder, last_id: int) -> None:
        """Add empty leaves for the entries up to `last_id`, which the log no longer has."""
        first_id = builder.size + 1
        text = f"entries {first_id} to {last_id} were deleted before the notary read them"
        if builder.size and not self._accept_gap:
            await self._require_intact_log()
            raise TamperingError(f"{text}. Use --accept-gap to continue without them")
        self._warn(f"{text}; they cannot be proved")
        self._directory.write(_GAPS_FILE, msgspec.json.encode([*self._gaps(), (first_id, last_id)]))
        while builder.size < last_id:
            self._extend(builder, [PLACEHOLDER_LEAF] * min(TILE_WIDTH, last_id - builder.size))

    async def _process_entries(
        self,
        tree: Tree,
        builder: TreeBuilder,
        listing: SegmentListing,
        *,
        after_id: int,
        expected_hash: str | None,
    ) -> int:
        """Check signed entries and add new ones, from `after_id` to the end; return the last id.

        Args:
            expected_hash: the chain hash that must occur before the first of those entries, if any.

        Raises:
            _ChainChangedError: `expected_hash` did not occur.
        """
        self._is_reader_at_position = False
        self._consent.pending_ids.clear()
        sign_at = time.monotonic() + self._sign_every_s
        newest: BatchSpan | None = None
        while newest is None or newest.last_id < listing.last_id:
            payload, batches = await self._reader.read_batches()
            if not batches:
                break
            for batch in batches:
                if expected_hash is not None and expected_hash in {
                    batch.prev.hex(),
                    batch.hash.hex(),
                }:
                    expected_hash = None
                if batch.last_id >= max(batch.first_id, after_id + 1):
                    if expected_hash is not None:
                        raise _ChainChangedError
                    self._add_batch(tree, builder, payload, batch)
                    newest = batch
            self._on_progress(batches[-1].last_id)
            if newest is not None and time.monotonic() >= sign_at:
                self._commit(builder, listing, newest)
                sign_at = time.monotonic() + self._sign_every_s
        if newest is None:
            return after_id
        self._commit(builder, listing, newest)
        # Raise only at the end, so that the list is complete and cannot hide a changed entry.
        if self._consent.pending_ids and newest.last_id >= listing.last_id:
            raise TamperingError(
                f"someone has erased {describe_ids(self._consent.pending_ids)}. If that was "
                "agreed, run the notary with --once --accept-erased"
            )
        self._is_reader_at_position = self._position.hash == newest.hash.hex()
        if newest.last_id > tree.size:
            self._check_master_clock(parse_time(newest.time) / 1000)
        self._caught_up_at = time.time()
        return newest.last_id

    def _add_batch(
        self, tree: Tree, builder: TreeBuilder, payload: bytes, batch: BatchSpan
    ) -> None:
        leaves = leaf_hashes(payload, batch)
        if batch.erasure is not None:
            # Safety: a signed placeholder leaf would let any text replace the entry later.
            if PLACEHOLDER_LEAF in leaves:
                entry_id = batch.first_id + leaves.index(PLACEHOLDER_LEAF)
                raise TamperingError(f"the erased entry {entry_id} has a forged hash")
            self._consent.observe(batch.erasure.leaf_hashes)
        known_count = builder.size + 1 - batch.first_id
        assert known_count >= 0, (builder.size, batch.first_id)
        for entry_id, leaf in enumerate(leaves[:known_count], batch.first_id):
            # A placeholder leaf matches any entry. That entry was trimmed before it could be
            # signed, and a restore from backup has brought it back.
            if tree.leaf(entry_id - 1) not in {leaf, PLACEHOLDER_LEAF}:
                raise TamperingError(f"entry {entry_id} is not the one that was signed")
        if batch.last_id > builder.size and batch.time.decode() < self._position.time:
            raise TamperingError(
                f"entry {builder.size + 1} is backdated: its time is {batch.time.decode()}, but an "
                f"earlier entry was signed with the time {self._position.time}"
            )
        self._extend(builder, leaves[known_count:])

    def _extend(self, builder: TreeBuilder, leaves: list[bytes]) -> None:
        builder.extend(leaves)
        if len(builder.full_tiles) >= BUFFERED_TILES_MAX:
            self._filled_tiles += self._directory.write_full_tiles(builder)

    def _commit(self, builder: TreeBuilder, listing: SegmentListing, newest: BatchSpan) -> None:
        """Store the tiles, the checkpoint and the position, each durable before the next."""
        if newest.last_id < builder.size:
            return  # the comparison has not reached the end of the signed tree yet
        self._consent.accept_if_allowed()
        if self._consent.pending_ids:
            return  # after a restart, a stored position would skip the erased entries
        if builder.size > self._store.newest.size:
            self._filled_tiles += self._directory.write_full_tiles(builder)
            self._directory.write_all(builder.partial_tiles())
            self._store.sign(builder.size, builder.root)
            while self._filled_tiles:
                self._directory.remove_tree(f"{self._filled_tiles.pop()}.p")
        position = _NotaryPosition(
            log_id=listing.log_id or "",
            last_id=newest.last_id,
            hash=newest.hash.hex(),
            root=builder.root.hex(),
            # The hash of an erased entry does not cover its time, which may have been lowered.
            time=max(newest.time.decode(), self._position.time),
        )
        if position != self._position:
            self._directory.write(_POSITION_FILE, msgspec.json.encode(position))
            self._position = position

    def _check_master_clock(self, entry_time: float) -> None:
        """Warn about clock skew if a new entry's time is not between the last update and now."""
        now = time.time()
        if self._caught_up_at is None or now - self._clock_warned_at < CLOCK_WARNING_INTERVAL_S:
            return
        if not self._caught_up_at - CLOCK_SKEW_S_MAX <= entry_time <= now + CLOCK_SKEW_S_MAX:
            self._clock_warned_at = now
            self._warn(
                "the master's clock or this machine's clock is wrong: an entry that just arrived "
                f"is dated {abs(now - entry_time):.0f} s in the "
                f"{'future' if entry_time > now else 'past'}"
            )
