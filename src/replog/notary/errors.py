"""The ways in which signing, proving and exporting fail.

PURE. Only `TamperingError` says that the log differs from what was signed. The others mean
"cannot tell", and must never raise that alarm.
"""

from __future__ import annotations

from replog.core.errors import ReplogError


class TamperingError(ReplogError):
    """The log contradicts a signed checkpoint."""


class TransientNotaryError(ReplogError):
    """A node or a witness cannot do its part now; a later attempt may succeed."""


class NotaryFileError(ReplogError):
    """One of the notary's own files is missing, unreadable or corrupt."""


class DamagedTileError(NotaryFileError):
    """A tile is missing or does not match the checkpoint. Tiles can be rebuilt from the log."""


class NotSignedError(ReplogError):
    """The requested entries are not covered by a checkpoint."""
