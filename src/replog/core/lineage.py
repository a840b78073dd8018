"""The ids that a log has had. Each recovery that may reuse the ids of entries gives it a new one.

Clients see the newest id. The files and the links between nodes keep the first, so a take-over
rewrites nothing. A new id is stored like a consumer, and therefore survives trims and repairs. The
name of that record is `log FIRST_ID EPOCH ID`, and its offset is the last shared entry. It cannot
collide with a consumer, whose name has no space.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol

from replog.core.types import EntryId, Epoch, LogId, Position

_RECORD_PREFIX = "log "


def record_name(first_log_id: LogId, epoch: Epoch, log_id: LogId) -> str:
    """Return the name under which the leader of `epoch` stores a new id. Names sort by age.

    Safety: the name includes the first id, because a restore by 1.13.0 copies the record into
    another log, which must ignore it.
    """
    return f"{_RECORD_PREFIX}{first_log_id} {epoch:015} {log_id}"


def is_record_name(name: str) -> bool:
    """Return whether this name belongs to a log id, and not to a consumer."""
    return name.startswith(_RECORD_PREFIX)


class _Record(Protocol):
    @property
    def handled_id(self) -> EntryId: ...


def _own_names(first_log_id: LogId, records: Mapping[str, _Record]) -> list[str]:
    """Return the names of this log's records, oldest first."""
    return sorted(name for name in records if name.startswith(_RECORD_PREFIX + first_log_id))


def list_losses(first_log_id: LogId, records: Mapping[str, _Record]) -> list[Position]:
    """Return the epoch and the last shared entry of each change of the log's id."""
    return [
        Position(Epoch(int(name.split()[2])), records[name].handled_id)
        for name in _own_names(first_log_id, records)
    ]


@dataclass(frozen=True, slots=True)
class Lineage:
    """A log's present id and its earlier ones.

    Attributes:
        shared_ids: for each earlier id, oldest first, the last entry that is known to have been the
            same under that id as it is now.
    """

    log_id: LogId
    shared_ids: Mapping[LogId, EntryId]

    @classmethod
    def parse(cls, first_log_id: LogId, records: Mapping[str, _Record]) -> Lineage:
        """Return the lineage that a log's stored consumers record."""
        lineage = cls(first_log_id, {})
        for name in _own_names(first_log_id, records):
            log_id = LogId(name.rpartition(" ")[2])
            lineage = cls(log_id, lineage.ending_at(records[name].handled_id))
        return lineage

    def restored_from(self, origins: Mapping[LogId, EntryId]) -> Lineage:
        """Return this lineage, preceded by the logs that its first log was restored from."""
        if self.shared_ids:
            limit = min(self.shared_ids.values())
            origins = {log_id: min(last_id, limit) for log_id, last_id in origins.items()}
        return Lineage(self.log_id, {**origins, **self.shared_ids})

    def ending_at(self, last_id: EntryId) -> dict[LogId, EntryId]:
        """Return the `shared_ids` of a successor that has this log's entries up to `last_id`."""
        shared_ids = {**self.shared_ids, self.log_id: last_id}
        return {log_id: min(shared_id, last_id) for log_id, shared_id in shared_ids.items()}

    def last_shared_id(self, prefix: str, seen_id: int) -> int | None:
        """Return the last entry that this log shares with a reader.

        The reader has seen the entries up to `seen_id`, under the log id that begins with `prefix`.
        It may continue if the result is `seen_id`. The result is None for an unknown log id.
        """
        for log_id, shared_id in self.ending_at(EntryId(seen_id)).items():
            if log_id.startswith(prefix):
                return shared_id
        return None
