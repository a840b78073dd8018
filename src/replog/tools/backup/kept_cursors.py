"""Decide which cursors of earlier logs can stay valid in a restored or erased log.

A reader can continue in the new log if that log has every entry that the reader has seen. The
segment headers record the last such entry for each earlier log, in the form of `Origins`.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from replog.core.consumers import Consumers
from replog.core.lineage import Lineage
from replog.core.types import EntryId, LogId
from replog.storage.reading.origins import (
    Origins,
    encode_origins,
    parse_cursor_origins,
    parse_source_cursors,
)


@dataclass(slots=True)
class KeptCursors:
    """The valid cursors, up to the end of the segment that is being rewritten.

    Attributes:
        served_log_id: the source's log id, or None for an archive, which no reader has read.
        committed_id: the source's last committed entry. After that entry, a former master's
            directory can differ from the log that the readers saw.
        is_accepted: nodes accept these cursors. Otherwise they only tell a refused reader where
            to continue, and a later restore of an archive which cursors it can keep.
        limits: for each earlier log, oldest first, the last entry that a reader may have seen.
    """

    served_log_id: LogId | None
    committed_id: EntryId
    is_accepted: bool
    limits: Origins = field(default_factory=dict)
    _inherited: Origins = field(default_factory=dict)

    def extend(self, header_line: bytes, last_id: EntryId, records: Consumers) -> None:
        """Add the segment that has this header in the source, and is restored up to `last_id`.

        `records` are the source's consumers and log ids at that entry.

        Safety: only cursors that the source accepted are inherited. A restore without
        `--keep-cursors` has refused the others on purpose, so that an event store rebuilds a
        snapshot that has erased text.
        """
        recorded = parse_cursor_origins(header_line)
        if self.served_log_id is None:
            recorded = recorded or parse_source_cursors(header_line)
        self._inherited = recorded or self._inherited
        if self.served_log_id is None:
            self.limits = {log_id: min(limit, last_id) for log_id, limit in self._inherited.items()}
        else:
            lineage = Lineage.parse(self.served_log_id, records).restored_from(self._inherited)
            self.limits = lineage.ending_at(min(self.committed_id, last_id))

    def encode(self) -> bytes:
        """Return the field for the next segment's header."""
        return encode_origins(self.limits, "cursors" if self.is_accepted else "source_cursors")
