"""The operator's consent to erased entries.

An erased entry keeps its leaf hash, so it matches the signed tree. Safety: without consent to
each id, an administrator could destroy any entry and the notary would keep signing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import msgspec

from replog.common.text import describe_ids
from replog.tools.notary.directory import NotaryDirectory

_ERASED_FILE: Final = "erased"


class ErasureConsent:
    """Compares the erased entries of the log with those that the operator has accepted.

    Attributes:
        pending_ids: the erased entries that were seen, and are not stored as accepted.
    """

    def __init__(
        self, directory: NotaryDirectory, warn: Callable[[str], None], *, accept_new: bool
    ) -> None:
        self._directory = directory
        self._warn = warn
        self._accept_new = accept_new
        self.pending_ids: set[int] = set()
        self._accepted_ids: set[int] = set()
        # If the file is lost or corrupt, the operator is asked again.
        with suppress(msgspec.DecodeError, UnicodeDecodeError):
            data = directory.read(_ERASED_FILE) or b""
            self._accepted_ids = msgspec.json.decode(data, type=set[int])

    def observe(self, erased_ids: Iterable[int]) -> None:
        self.pending_ids |= set(erased_ids) - self._accepted_ids

    def accept_if_allowed(self) -> None:
        """Store the pending ids as accepted, if that is allowed. Raises: NotaryFileError."""
        if self.pending_ids and self._accept_new:
            accepted_ids = self._accepted_ids | self.pending_ids
            self._directory.write(_ERASED_FILE, msgspec.json.encode(sorted(accepted_ids)))
            self._warn(f"accepted the erasure of {describe_ids(self.pending_ids)}")
            self._accepted_ids = accepted_ids
            self.pending_ids = set()
