"""Inclusion proofs (c2sp.org/tlog-proof), built from a notary's directory or its URL.

Nothing here needs the private key or the `cryptography` package.
"""

from __future__ import annotations

import json
import os
import time
from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from typing import Final

import httpx2

from replog.common.text import mask_url_credentials
from replog.storage.format.entry_metadata import is_erased_leaf, leaf_hash
from replog.tools.notary import verify
from replog.tools.notary.checkpoints import Checkpoint, base64_line
from replog.tools.notary.directory import (
    ARCHIVE_INDEX,
    ARCHIVED_PATH_PATTERN,
    CHECKPOINT_FILE,
    COSIGNED_SUFFIX,
    FILE_BYTES_MAX,
    NEWEST_COSIGNED_FILE,
    VERIFIER_KEY_FILE,
    NotaryDirectory,
    archive_path,
)
from replog.tools.notary.errors import NotaryFileError, NotSignedError, TamperingError
from replog.tools.notary.merkle import PLACEHOLDER_LEAF, ReadFile, Tree

TIMEOUT_S: Final = 30.0

SIGNATURE_WAIT_S: Final = 15.0
"""How long to wait for a new entry's signature. It exceeds the notary's default interval."""
SIGNATURE_POLL_INTERVAL_S: Final = 0.5

ARCHIVE_SEARCH_HOURS_MAX: Final = 48
"""How many hourly checkpoints are tried when searching the archive for a cosigned one.

The limit applies if the archive cannot be listed, or if its file names do not show cosigning.
"""


def open_notary(location: str, warn: Callable[[str], None] = lambda _: None) -> Prover:
    """Open a notary by its directory or URL. Raises: NotaryFileError."""
    if location.startswith(("http://", "https://")):
        url = location.rstrip("/")
        return Prover(lambda path: _fetch(f"{url}/{path}"), mask_url_credentials(url), warn)
    if not os.path.isdir(location):
        raise NotaryFileError(f"--notary: {location} is not a directory or an http(s) URL")
    return Prover(NotaryDirectory(location).read, location, warn)


def _fetch(url: str) -> bytes | None:
    """Download a file, or return None on 404. Any other failure raises NotaryFileError."""
    body = bytearray()
    try:
        with httpx2.stream("GET", url, timeout=TIMEOUT_S, follow_redirects=True) as response:
            if response.status_code == HTTPStatus.NOT_FOUND:
                return None
            if response.status_code != HTTPStatus.OK:
                status = response.status_code
                raise NotaryFileError(f"cannot read {mask_url_credentials(url)}: HTTP {status}")
            for chunk in response.iter_bytes():
                body += chunk
                if len(body) > FILE_BYTES_MAX:
                    raise NotaryFileError(
                        f"cannot read {mask_url_credentials(url)}: it is too large"
                    )
    except (httpx2.HTTPError, httpx2.InvalidURL, OSError) as error:
        raise NotaryFileError(f"cannot read {mask_url_credentials(url)}: {error}") from error
    return bytes(body)


class Prover:
    """Proves entries against one notary's files. Every method may raise `NotaryFileError`.

    Attributes:
        tree: the tree of `newest`. Proofs for older checkpoints are computed from it too, so they
            do not depend on old partial tiles.
    """

    def __init__(self, read: ReadFile, location: str, warn: Callable[[str], None]) -> None:
        self._read = read
        self._location = location
        self._warn = warn
        data = read(CHECKPOINT_FILE)
        if data is None:
            raise NotaryFileError(
                f"{location}/{CHECKPOINT_FILE} does not exist: "
                "check that --notary names a notary's directory or URL"
            )
        self.newest = Checkpoint.parse(data, f"{location}/{CHECKPOINT_FILE}")
        self._key = read(VERIFIER_KEY_FILE)
        if not self._has_valid_signature(self.newest):
            raise NotaryFileError(
                f"{location}/{CHECKPOINT_FILE} is not signed by {location}/{VERIFIER_KEY_FILE}: "
                "one of them is corrupt"
            )
        self.tree = Tree(read, self.newest.size, self.newest.root)

    def wait_for_signature(self, id: int) -> Prover:
        """Return a prover that covers entry `id`, or the latest one after `SIGNATURE_WAIT_S`.

        If the current checkpoint is cosigned, this also waits for the new one's cosignature, which
        arrives a moment after the notary's own.
        """
        if id <= self.newest.size:
            return self
        self._warn(f"waiting up to {SIGNATURE_WAIT_S:.0f} s for the notary to sign entry {id}")
        deadline = time.monotonic() + SIGNATURE_WAIT_S
        latest = self
        while time.monotonic() < deadline:
            time.sleep(SIGNATURE_POLL_INTERVAL_S)
            latest = Prover(self._read, self._location, self._warn)
            awaits_witness = self.newest.is_cosigned and not latest.newest.is_cosigned
            if id <= latest.newest.size and not awaits_witness:
                break
        return latest

    def _has_valid_signature(self, checkpoint: Checkpoint) -> bool:
        """Return whether the notary's published key verifies `checkpoint`.

        Corruption must be caught here, because an auditor could not distinguish it from forgery.
        """
        if self._key is None:  # Older notaries did not publish their key.
            return True
        with suppress(ValueError, verify.MismatchError):
            key = self._key.decode()
            lines = checkpoint.signature_lines
            return verify.signing_time(checkpoint.text, lines, key, CHECKPOINT_FILE) is not None
        return False

    def is_signed(self, id: int, leaf: bytes) -> bool:
        """Return whether entry `id` was signed; False means that it was trimmed before signing.

        Raise TamperingError if a different entry was signed with this id.
        """
        signed = self.tree.leaf(id - 1)
        if signed not in {PLACEHOLDER_LEAF, leaf_hash(leaf)}:
            raise TamperingError(f"entry {id} is not the one that {self.newest.origin} signed")
        return signed != PLACEHOLDER_LEAF

    def prove(self, id: int, leaf: bytes) -> str:
        """Prove an entry with the earliest cosigned checkpoint, or else with the earliest one.

        Raises:
            NotSignedError: no checkpoint contains the entry, or it was erased.
            TamperingError: the notary signed another entry with this id.
        """
        is_signed = id <= self.newest.size and self.is_signed(id, leaf)
        if is_erased_leaf(leaf):
            raise NotSignedError(f"entry {id} was erased")
        if id > self.newest.size:
            raise NotSignedError(
                f"entry {id} is not signed yet: the notary has signed up to entry "
                f"{self.newest.size}"
            )
        if not is_signed:
            raise NotSignedError(
                f"entry {id} was never signed: it was trimmed before the notary read it"
            )
        checkpoint = self.earliest_checkpoint(id, leaf)
        self.warn_unless_cosigned(id, checkpoint)
        return self.proof(id, leaf, checkpoint)

    def warn_unless_cosigned(self, id: int, checkpoint: Checkpoint) -> None:
        """Warn if `checkpoint` is not cosigned although the notary has used a witness before."""
        if not checkpoint.is_cosigned and self._read(NEWEST_COSIGNED_FILE) is not None:
            self._warn(
                f"warning: no witness has cosigned entry {id} yet. If the auditor requires a "
                "cosignature, check the notary's witnesses and try again"
            )

    def proof(self, id: int, leaf: bytes, checkpoint: Checkpoint) -> str:
        """Return an entry's inclusion proof in tlog-proof format, with the entry in its `extra`
        line.
        """
        hashes = "".join(map(base64_line, self.tree.inclusion_proof(id - 1, checkpoint.size)))
        head = f"c2sp.org/tlog-proof@v1\nextra {base64_line(leaf)}index {id - 1}\n"
        return f"{head}{hashes}\n{checkpoint.note}"

    def earliest_checkpoint(self, id: int, leaf: bytes) -> Checkpoint:
        """Return the earliest kept checkpoint that contains an entry, preferring cosigned ones."""
        earliest = None
        for path in self._archive_paths(id, leaf):
            checkpoint = self._read_archived(path)
            if checkpoint is None or not id <= checkpoint.size <= self.newest.size:
                continue
            if (
                (earliest is None or checkpoint.is_cosigned)
                and checkpoint.root == self.tree.hash(0, checkpoint.size)
                and self._has_valid_signature(checkpoint)
            ):
                if checkpoint.is_cosigned:
                    return checkpoint
                earliest = checkpoint
        return self.newest if earliest is None or self.newest.is_cosigned else earliest

    def _read_archived(self, path: str) -> Checkpoint | None:
        """Return an archived checkpoint, or None if its file is missing or corrupt."""
        data = self._read(path)
        with suppress(NotaryFileError):
            return None if data is None else Checkpoint.parse(data, path)
        return None

    def _archive_paths(self, id: int, leaf: bytes) -> Iterator[str]:
        """Yield the archived checkpoints that may contain an entry, oldest first."""
        if (index := self._read(ARCHIVE_INDEX)) is not None:
            paths = ARCHIVED_PATH_PATTERN.findall(index.decode(errors="replace"))

            def size_of(path: str) -> int:
                checkpoint = self._read_archived(path)
                return id if checkpoint is None else checkpoint.size

            del paths[: bisect_left(paths, id, key=size_of)]
            yield from paths[:ARCHIVE_SEARCH_HOURS_MAX]
            yield from (
                path for path in paths[ARCHIVE_SEARCH_HOURS_MAX:] if COSIGNED_SUFFIX in path
            )
        else:  # a static web server: guess the names from the entry's time
            stored_at = datetime.fromisoformat(json.loads(leaf)["time"]).replace(minute=0, second=0)
            for hour in (stored_at + timedelta(hours=n) for n in range(ARCHIVE_SEARCH_HOURS_MAX)):
                if hour <= datetime.now(UTC):
                    yield from (archive_path(hour), archive_path(hour) + COSIGNED_SUFFIX)
        yield NEWEST_COSIGNED_FILE
