"""Which entries a log has kept through its recoveries."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from replog.tools.importer.state import KnownFile


class LogHistory(NamedTuple):
    """The id of a log, and what it has from the time of each id.

    Attributes:
        last_ids: the last such entry for each id, oldest first, including `log_id`.
    """

    log_id: str
    last_ids: dict[str, int]

    def has_entry(self, log_id: str, entry_id: int) -> bool:
        return entry_id <= self.last_ids.get(log_id, -1)

    def has_file(self, file: KnownFile, state_log_id: str) -> bool:
        """Return whether the log has every entry that it confirmed for a finished import."""
        if file.last_entry_id is None:
            return state_log_id == self.log_id
        return self.has_entry(file.log_id or state_log_id, file.last_entry_id)


class HistorySource(Protocol):
    def fetch(self, *, needs_end: bool = False) -> LogHistory:
        """Ask the cluster. Raises: CommandError, ClientError.

        Args:
            needs_end: the result must show if the log has become shorter.
        """
