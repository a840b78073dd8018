"""The outbox table, which holds all the state of the relay.

A relay claims rows by writing a random name into their `batch` column, and uses that name as the
idempotency key. Invariant: at most one batch is claimed at a time, and its rows change only after
the log has refused it. Any relay can therefore repeat the append of a relay that died, and the log
stores it only once.

There is no cursor, because a transaction with a lower id can commit after one with a higher id.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

import msgspec

from replog.core.errors import ReplogError
from replog.tools.outbox.database import Database, DatabaseError
from replog.tools.outbox.limits import BatchLimits, RowSize

_BATCH_NAME_PATTERN: Final = re.compile(r"outbox-[0-9a-f]{24}")
_FIRST_SCAN_ROWS: Final = 32
_SCAN_GROWTH_MAX: Final = 40
_SCAN_MARGIN: Final = 1.2
"""A scan reads this many times the rows that would fill a batch at the average size so far."""


class BadRowError(ReplogError):
    """A row cannot be appended until somebody corrects or deletes it."""


class OutboxRow(msgspec.Struct, frozen=True, gc=False):
    id: int
    topic: str | None
    message: str

    @property
    def size(self) -> RowSize:
        return RowSize(len(self.message.encode()), len((self.topic or "").encode()))


@dataclass(frozen=True, slots=True)
class ClaimedBatch:
    """Rows that a relay has claimed for one append, in id order. `rows` is never empty."""

    name: str
    rows: tuple[OutboxRow, ...]

    def describe(self) -> str:
        first, last = self.rows[0].id, self.rows[-1].id
        return f"row {first}" if first == last else f"rows {first} to {last}"

    def includes(self, other: ClaimedBatch) -> bool:
        """Return whether `other` is this batch, or what is left of it."""
        return self.name == other.name and set(self.rows).issuperset(other.rows)


@dataclass(frozen=True, slots=True)
class Backlog:
    """The rows of a table that is not empty."""

    rows: int
    first_id: int
    last_id: int


class OutboxTable:
    """Claims and deletes batches of rows. Every method may raise DatabaseError.

    Statements are built as text. They contain only the table's name, integers and batch names, and
    each of those is validated first.

    In MySQL, every change must list the ids of its rows. A range would wait for an uncommitted row
    in it, or just after it.

    Args:
        sql_name: from `Database.resolve_table`.
    """

    def __init__(self, database: Database, sql_name: str) -> None:
        self._database = database
        self._name = sql_name

    def is_empty(self) -> bool:
        """Look for a row without taking a lock that the application would wait for."""
        return not self._database.execute(f"SELECT 1 FROM {self._name} LIMIT 1")

    def measure_backlog(self) -> Backlog | None:
        [(rows, first_id, last_id)] = self._database.execute(
            f"SELECT count(*), min(id), max(id) FROM {self._name}"
        )
        return Backlog(*map(_require_integer, (rows, first_id, last_id))) if rows else None

    def claim(self, limits: BatchLimits) -> ClaimedBatch | None:
        """Return the batch that is already claimed, or claim a new one. None means no rows.

        The claim is committed when this returns.

        Raises:
            BadRowError: a row has no message, or something else has written its `batch`.
        """
        self._database.begin_exclusive(self._name)
        records = self._select("batch IS NOT NULL") or self._claim_oldest(limits)
        self._database.commit()
        return _parse_claimed_batch(records) if records else None

    def read_claim(self) -> ClaimedBatch | None:
        """Return the batch that is claimed now. Raises: BadRowError: as in `claim`."""
        records = self._select("batch IS NOT NULL")
        return _parse_claimed_batch(records) if records else None

    def split(self, batch: ClaimedBatch, count: int) -> None:
        """Release all but the first `count` rows of a batch that the log has refused.

        The first rows keep the name. If an earlier attempt stored the whole batch, the log then
        refuses them because of their key, where a new name would store them twice.

        Nothing happens if another relay has split the batch first. That relay may be storing its
        part, whose last rows would be sent again if they were released.
        """
        self._database.begin_exclusive(self._name)
        if self.read_claim() == batch:
            self._set_batch("NULL", (row.id for row in batch.rows[count:]))
        self._database.commit()

    def undo_split(self, whole: ClaimedBatch) -> None:
        """Claim the released rows of a batch again, unless the batch has been deleted."""
        self._database.begin_exclusive(self._name)
        if self._has_rows_of(whole):
            self._set_batch(f"'{whole.name}'", (row.id for row in whole.rows))
        self._database.commit()

    def delete(self, batch: ClaimedBatch) -> None:
        dialect = self._database.dialect
        ids = [row.id for row in batch.rows]
        has_id = _has_id_in(ids) if dialect.needs_id_list else _has_id_between(ids[0], ids[-1])
        # Match on the batch name too, because SQLite reuses ids.
        condition = f"{has_id} AND batch = '{batch.name}'"
        self._database.execute(dialect.delete.format(table=self._name, condition=condition))
        # Check that the rows are gone. A count of deleted rows would not show that, because another
        # relay may have deleted them first.
        if self._has_rows_of(batch):
            raise DatabaseError(
                f"a DELETE from {self._name} had no effect; check its row policies and triggers"
            )

    def _has_rows_of(self, batch: ClaimedBatch) -> bool:
        # The id range lets the query use the primary key index.
        rows = f"{_has_id_between(batch.rows[0].id, batch.rows[-1].id)} AND batch = '{batch.name}'"
        return bool(self._database.execute(f"SELECT 1 FROM {self._name} WHERE {rows} LIMIT 1"))

    def _set_batch(self, literal: str, ids: Iterable[int]) -> None:
        self._database.execute(f"UPDATE {self._name} SET batch = {literal} WHERE {_has_id_in(ids)}")

    def _claim_oldest(self, limits: BatchLimits) -> Sequence[Sequence[object]]:
        ids = self._choose_oldest(limits)
        if not ids:  # Another relay has emptied the table while this one waited for the lock.
            return ()
        name = f"outbox-{secrets.token_hex(12)}"
        # A range of ids could include a row that commits late, and so exceed the limits.
        self._set_batch(f"'{name}'", ids)
        records = self._select(f"{_has_id_between(ids[0], ids[-1])} AND batch = '{name}'")
        if not records:
            raise DatabaseError(f"an UPDATE of {self._name} had no effect; check its row policies")
        return records

    def _choose_oldest(self, limits: BatchLimits) -> list[int]:
        sizes = ", ".join(
            f"coalesce({self._database.dialect.byte_length.format(column=column)}, 0)"
            for column in ("message", "topic")
        )
        # Measuring a row may read all of it. The scan starts small, so that a backlog of large
        # messages is not read in full for each batch.
        scan_rows = _FIRST_SCAN_ROWS
        while True:
            scan_rows = min(scan_rows, limits.rows_max)
            oldest = self._database.execute(
                f"SELECT id, {sizes} FROM {self._name} ORDER BY id LIMIT {scan_rows}"
            )
            measured = [
                RowSize(_require_integer(message), _require_integer(topic))
                for _, message, topic in oldest
            ]
            count = limits.count_fitting(measured)
            if count < scan_rows or count == limits.rows_max:
                return [_require_integer(record[0]) for record in oldest[:count]]
            share = sum(size.body_bytes for size in measured) / limits.body_bytes_max
            scan_rows = int(scan_rows * min(_SCAN_MARGIN / share, _SCAN_GROWTH_MAX))

    def _select(self, condition: str) -> Sequence[Sequence[object]]:
        text = self._database.dialect.text.format
        columns = f"id, {text(column='topic')}, {text(column='message')}, batch"
        return self._database.execute(f"SELECT {columns} FROM {self._name} WHERE {condition}")


def _has_id_between(first: int, last: int) -> str:
    return f"id BETWEEN {first} AND {last}"


def _has_id_in(ids: Iterable[int]) -> str:
    return f"id IN ({','.join(map(str, ids))})"


def _parse_claimed_batch(records: Sequence[Sequence[object]]) -> ClaimedBatch:
    name = str(records[0][-1])
    rows = []
    for row_id, topic, message, batch in records:
        if batch != name or _BATCH_NAME_PATTERN.fullmatch(name) is None:
            raise BadRowError(
                f"row {row_id} has {batch!r} in the column batch, which the relay did not write; "
                "set that value to NULL, and insert only topic and message"
            )
        if not isinstance(message, str):
            raise BadRowError(f"row {row_id} has no message; correct or delete the row")
        rows.append(
            OutboxRow(_require_integer(row_id), None if topic is None else str(topic), message)
        )
    return ClaimedBatch(name, tuple(sorted(rows, key=attrgetter("id"))))


def _require_integer(value: object) -> int:
    if not isinstance(value, int):
        raise BadRowError(f"a row has the id {value!r}; the column id must be an integer key")
    return value
