"""The errors of signing, proving and exporting.

PURE. Only `TamperingError` says that the log differs from what was signed. The others mean
"cannot tell", and must never raise that alarm.
"""

from __future__ import annotations

from replog.core.errors import ReplogError


class TamperingError(ReplogError):
    """The log contradicts a signed checkpoint."""


class TransientNotaryError(ReplogError):
    """A node or a witness is unavailable or not ready, so a later attempt may succeed."""


class NotaryFileError(ReplogError):
    """One of the notary's own files is missing, unreadable or corrupt."""


class DamagedTileError(NotaryFileError):
    """A tile is missing or does not match the checkpoint. Tiles can be rebuilt from the log."""


class NotSignedError(ReplogError):
    """The requested entries are not covered by a checkpoint."""
