"""The prefix of `last_error` by which a blocked consumer says that it keeps its own checkpoint.

Setting the cluster's offset does not move such a consumer, so operators need another remedy. Like
the texts in `waiting`, this is a format that docs/reference/consumers.md specifies. It is a prefix
because the nodes truncate long errors.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

# Safety: operators paste the value into SQL, so it may have only the characters of a checkpoint.
_PREFIX_PATTERN = re.compile(r"(?:own checkpoint|checkpoint '([0-9a-f-]{0,24})'); ")


@dataclass(frozen=True, slots=True)
class OwnCheckpoint:
    """The report of a blocked consumer that keeps its own checkpoint.

    Attributes:
        row_value: what its row in `replog_checkpoints` holds, or None if it uses `after`.
        error: the handler's error.
    """

    row_value: str | None
    error: str


def describe_own_checkpoint(row_value: str | None, error: str) -> str:
    if row_value is None:
        return f"own checkpoint; {error}"
    return f"checkpoint '{row_value}'; {error}"


def parse_own_checkpoint(last_error: str) -> OwnCheckpoint | None:
    """Return None if the text has no such prefix."""
    match = _PREFIX_PATTERN.match(last_error)
    return OwnCheckpoint(match[1], last_error[match.end() :]) if match else None
