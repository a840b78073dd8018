"""The notary's key and checkpoints: verified when they are loaded, and archived when signed.

The caller holds the directory's lock.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime

from replog.tools.notary.checkpoints import Checkpoint, Signature
from replog.tools.notary.directory import (
    CHECKPOINT_FILE,
    COSIGNED_SUFFIX,
    NEWEST_COSIGNED_FILE,
    PRIVATE_KEY_FILE,
    VERIFIER_KEY_FILE,
    NotaryDirectory,
    archive_path,
)
from replog.tools.notary.errors import NotaryFileError
from replog.tools.notary.merkle import EMPTY_ROOT, Tree
from replog.tools.notary.signing import Signer


class CheckpointStore:
    """Loads, signs and archives the notary's checkpoints.

    Every method raises `NotaryFileError` if a file cannot be read, written or trusted.

    Attributes:
        newest: the checkpoint of the largest tree that this key is known to have signed.
        has_new_key: the directory had no key, so this object created one.
    """

    def __init__(self, directory: NotaryDirectory, name: str, warn: Callable[[str], None]) -> None:
        """Open the directory, or create a key called `name` if it is new."""
        self.directory = directory
        self._warn = warn
        seed = directory.read(PRIVATE_KEY_FILE)
        self.has_new_key = seed is None
        if seed is None:
            seed = self._create_key(name)
        stored = self._read(CHECKPOINT_FILE)
        if stored is None:
            raise NotaryFileError(
                f"{directory.path(CHECKPOINT_FILE)} is missing: put the newest copy of it there, "
                "or start a new directory"
            )
        try:
            self._signer = Signer(seed, stored.origin)
        except ValueError:
            raise NotaryFileError(
                f"{directory.path(PRIVATE_KEY_FILE)} is corrupt: it has {len(seed)} bytes instead "
                "of 32. Restore the file, or start a new directory"
            ) from None
        self.verifier = self._signer.verifier
        if not self.verifier.has_signed(stored):
            raise NotaryFileError(
                f"{directory.path(CHECKPOINT_FILE)} is not signed by "
                f"{directory.path(PRIVATE_KEY_FILE)}: one of them "
                "is corrupt or belongs to another notary. Restore that file, or start a new "
                "directory"
            )
        # Safety: continuing from an old copy of `checkpoint` could sign a tree that contradicts
        # one that was signed since.
        archived = map(
            self._read_verified, [*directory.archived_paths()[-2:], NEWEST_COSIGNED_FILE]
        )
        self.newest = max([stored, *filter(None, archived)], key=lambda item: item.size)
        if self.newest != stored:
            warn(
                f"{directory.path(CHECKPOINT_FILE)} is outdated: continuing from a newer, "
                "archived checkpoint"
            )
            directory.write(CHECKPOINT_FILE, self.newest.note.encode())
        key_line = f"{self.verifier.key}\n".encode()
        if directory.read(VERIFIER_KEY_FILE) != key_line:
            directory.write(VERIFIER_KEY_FILE, key_line)

    def _create_key(self, name: str) -> bytes:
        stored = self._read(CHECKPOINT_FILE)
        if (stored is not None and stored.size) or self.directory.archived_paths():
            raise NotaryFileError(
                f"{self.directory.path(PRIVATE_KEY_FILE)} is missing: restore it, or start a new "
                "directory. Existing proofs stay valid"
            )
        if not name or not name.isprintable() or {"+", " "} & set(name):
            raise NotaryFileError(
                f"a notary's name must not be empty or contain +, spaces or control characters, "
                f"got {name!r}"
            )
        signer = Signer.generate(name)
        self.directory.write(
            CHECKPOINT_FILE, signer.sign(0, EMPTY_ROOT, int(time.time())).note.encode()
        )
        # The private key is written last, so that initialization starts over after a crash.
        self.directory.write(PRIVATE_KEY_FILE, signer.seed)
        return signer.seed

    def _read(self, name: str) -> Checkpoint | None:
        data = self.directory.read(name)
        return None if data is None else Checkpoint.parse(data, self.directory.path(name))

    def _read_verified(self, name: str) -> Checkpoint | None:
        """Return an archived checkpoint, or None unless it is intact and signed by this key."""
        with suppress(NotaryFileError):
            checkpoint = self._read(name)
            if checkpoint is not None and self.verifier.has_signed(checkpoint):
                return checkpoint
        return None

    def tree(self) -> Tree:
        """Return the tree of the newest checkpoint. Raises: DamagedTileError."""
        return Tree(self.directory.read, self.newest.size, self.newest.root)

    def sign(self, size: int, root: bytes) -> None:
        """Sign a tree whose tiles are durable, and which extends or equals the newest one."""
        previous = self.newest
        now = int(time.time())
        assert size > previous.size or root == previous.root, (size, previous.size)
        previous_time = max(self.verifier.timestamp(item) or 0 for item in previous.signatures)
        if now < previous_time:
            self._warn(
                f"this machine's clock has gone backwards: it is {previous_time - now} s before "
                "the time of the last signature. Check the clock, because signatures carry its time"
            )
        checkpoint = self._signer.sign(size, root, now)
        if size == previous.size:  # the text is the same, so its cosignatures stay valid
            checkpoint = previous.with_signatures(checkpoint.signatures)
        self.directory.write(CHECKPOINT_FILE, checkpoint.note.encode())
        self.newest = checkpoint
        self._archive_if_absent(archive_path(datetime.fromtimestamp(now, UTC)), checkpoint)

    def add_cosignatures(self, checkpoint: Checkpoint, signatures: Sequence[Signature]) -> None:
        """Store a witness's signatures on `checkpoint`, which need not be the newest any more."""
        hour = archive_path(datetime.fromtimestamp(time.time(), UTC))
        if self.newest.text == checkpoint.text:
            checkpoint = self.newest = self.newest.with_signatures(signatures)
            self.directory.write(CHECKPOINT_FILE, checkpoint.note.encode())
        cosigned = checkpoint.with_signatures(signatures)
        self._archive_if_absent(hour + COSIGNED_SUFFIX, cosigned)
        for name in (hour, hour + COSIGNED_SUFFIX):
            stored = self._read_verified(name)
            if stored is not None and stored.text == cosigned.text:
                # Prefer the archived signatures, because an earlier timestamp is stronger evidence.
                merged = cosigned.with_signatures(stored.signatures)
                if len(merged.signatures) > len(stored.signatures):
                    self.directory.write(name, merged.note.encode())
        stored = self._read_verified(NEWEST_COSIGNED_FILE)
        if stored is not None and stored.text == cosigned.text:
            cosigned = stored.with_signatures(cosigned.signatures)
        if stored is None or stored.size <= cosigned.size:
            self.directory.write(NEWEST_COSIGNED_FILE, cosigned.note.encode())

    def _archive_if_absent(self, name: str, checkpoint: Checkpoint) -> None:
        if self.directory.read(name) is None:
            self.directory.write(name, checkpoint.note.encode())
