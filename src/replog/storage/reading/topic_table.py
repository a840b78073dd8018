"""The table `topics` of the topic index, with checksums that prove each read. Not thread-safe.

Conditional appends are decided from this table, and SQLite does not detect corruption. A checksum
in each row would miss a row that is gone or outdated. So the names are divided into short ranges,
and the sum of the row checksums of each range is kept in memory. Every query reads whole ranges,
which also proves that no topic is left out. Only the total is stored in the file.

A write subtracts the old row as the file has it. If that row is corrupt or missing, the sum stays
wrong, so a write never hides corruption.
"""

from __future__ import annotations

import sqlite3
from binascii import hexlify, unhexlify
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from heapq import heapify, heappop, heappush
from itertools import chain
from operator import attrgetter
from typing import Final
from zlib import crc32

import msgspec

from replog.core.types import EntryId

RANGE_ROWS: Final = 32
"""Rows per range. The ranges of a million topics take about 5 MB."""

ROWS_PER_SCAN: Final = 32 * RANGE_ROWS

ROWS_PER_STATEMENT: Final = 160
"""The most rows to read by name or to write at once. Old SQLite versions allow 999 parameters."""

_SELECT_LINES_SQL: Final = """
SELECT CAST(group_concat(hex(name) || ' ' || typeof(name) || ' ' || count || ' ' || last_id || ' '
    || piece) AS BLOB) FROM (SELECT * FROM topics WHERE {})
"""
"""Returns rows in the form of `_encode_line`."""


class TopicRow(msgspec.Struct, frozen=True, gc=False):
    """A topic's number of entries and last id. `piece` is the newest index piece that has it."""

    name: str
    count: int
    last_id: EntryId
    piece: EntryId


class _NameRange(msgspec.Struct, gc=False):
    """The rows from the name `start` to the next range. The upper bounds let queries skip it."""

    start: str
    checksum: int
    count_max: int = 0
    last_id_max: int = 0


_start_of = attrgetter("start")


class TopicTable:
    """Reads and writes the table. Every method raises `sqlite3.DatabaseError` on corruption.

    After any error, including a failed transaction, the object must not be used again.
    """

    def __init__(self, database: sqlite3.Connection, checksum: int) -> None:
        """Verify the whole table against `checksum`. A million rows take one or two seconds."""
        self._database = database
        self._ranges = [_NameRange("", checksum)]
        """Invariant: the starts ascend, and the first one is ""."""
        self._read_range("")

    @property
    def checksum(self) -> int:
        """The sum of the checksums of all rows."""
        return sum(name_range.checksum for name_range in self._ranges)

    def get(self, name: str) -> TopicRow | None:
        """Return the row of a topic, or None if it certainly has none."""
        line = self._read_range(name).get(_encode_name(name))
        return None if line is None else _decode_line(line)

    def by_name(self, prefix: str, *, after: str, first_id: EntryId) -> Iterator[TopicRow]:
        """Yield the rows with `prefix` after `after` that have an id from `first_id` on."""
        index = self._index_of(max(prefix, after))
        while index < len(self._ranges) and self._ranges[index].start[: len(prefix)] <= prefix:
            if self._ranges[index].last_id_max >= first_id:
                for row in map(_decode_line, self._read_range(self._ranges[index].start).values()):
                    if row.name > after and row.name.startswith(prefix) and row.last_id >= first_id:
                        yield row
            index += 1

    def by_count(self, prefix: str) -> Iterator[TopicRow]:
        """Yield the rows with `prefix`, largest first, and then by name.

        A range is read only when it may have the next row.
        """
        ranges = self._ranges
        stop = bisect_right(ranges, prefix, key=lambda one: one.start[: len(prefix)])
        unread = [(-one.count_max, one.start) for one in ranges[self._index_of(prefix) : stop]]
        heapify(unread)
        found: list[tuple[int, str, TopicRow]] = []
        while unread or found:
            if found and (not unread or found[0][:2] < unread[0]):
                yield heappop(found)[-1]
                continue
            _, start = heappop(unread)
            index, range_count = self._index_of(start), len(ranges)
            for row in map(_decode_line, self._read_range(start).values()):
                if row.name.startswith(prefix):
                    heappush(found, (-row.count, row.name, row))
            for split_off in ranges[index + 1 : index + 1 + len(ranges) - range_count]:
                heappush(unread, (-split_off.count_max, split_off.start))

    def take(self, names: Sequence[str]) -> dict[str, TopicRow]:
        """Delete the rows of `names`, and return them unverified so that `put` can replace them."""
        condition = f"name IN ({','.join('?' * len(names))})"
        rows = {}
        for line in select_lines(self._database, _SELECT_LINES_SQL.format(condition), names):
            row = _decode_line(line)
            rows[row.name] = row
            self._ranges[self._index_of(row.name)].checksum -= crc32(line)
        if rows:
            self._database.execute(f"DELETE FROM topics WHERE {condition}", names)  # noqa: S608
        return rows

    def put(self, rows: Sequence[TopicRow]) -> None:
        """Insert rows for topics that have none."""
        for row in rows:
            name_range = self._ranges[self._index_of(row.name)]
            name_range.checksum += crc32(_encode_line(row))
            name_range.count_max = max(name_range.count_max, row.count)
            name_range.last_id_max = max(name_range.last_id_max, row.last_id)
        insert_rows(self._database, "topics", [*map(msgspec.structs.astuple, rows)])

    def merge_empty_ranges(self) -> None:
        """Free the memory of the ranges whose topics were all deleted."""
        self._ranges[1:] = [name_range for name_range in self._ranges[1:] if name_range.checksum]

    def _index_of(self, name: str) -> int:
        return bisect_right(self._ranges, name, key=_start_of) - 1

    def _read_range(self, name: str) -> dict[bytes, bytes]:
        """Return the verified lines of the range that contains `name`, by their encoded names.

        A range that has outgrown `RANGE_ROWS` is split first.
        """
        index = self._index_of(name)
        parts, last_lines = list[_NameRange](), list[bytes]()
        for lines in self._scan_range(index):
            for start in range(0, len(lines), RANGE_ROWS):
                last_lines = lines[start : start + RANGE_ROWS]
                parts.append(_summarize(last_lines))
        by_name = {line.partition(b" ")[0]: line for line in last_lines}
        checksum = sum(part.checksum for part in parts)
        if checksum != self._ranges[index].checksum or len(by_name) < len(last_lines):
            raise sqlite3.DatabaseError("the table of topics does not match its checksum")
        if parts:
            parts[0].start = self._ranges[index].start
            self._ranges[index : index + 1] = parts
        return by_name if len(parts) <= 1 else self._read_range(name)

    def _scan_range(self, index: int) -> Iterator[list[bytes]]:
        """Yield the lines of a range in ascending order, `ROWS_PER_SCAN` at a time."""
        start, *following = (one.start.encode() for one in self._ranges[index : index + 2])
        stop = following[0] if following else b"\xff"  # UTF-8 has no such byte.
        condition = "name >= CAST(? AS TEXT) AND name < CAST(? AS TEXT) ORDER BY name LIMIT ?"
        sql = _SELECT_LINES_SQL.format(condition)
        while True:
            lines = sorted(select_lines(self._database, sql, (start, stop, ROWS_PER_SCAN)))
            yield lines
            if len(lines) < ROWS_PER_SCAN:
                return
            last_name = _decode_line(lines[-1]).name.encode()
            if last_name < start:
                raise sqlite3.DatabaseError("the table of topics is out of order")
            start = last_name + b"\0"


def select_lines(
    database: sqlite3.Connection, sql: str, parameters: Sequence[object] | Mapping[str, object] = ()
) -> list[bytes]:
    """Run a query that joins its rows with `group_concat`, and return them as lines.

    Python releases the GIL for each row that it fetches, which is slow beside a busy event loop.
    """
    lines: bytes | None = database.execute(sql, parameters).fetchone()[0]
    return lines.split(b",") if lines else []


def insert_rows(database: sqlite3.Connection, table: str, rows: Sequence[Sequence[object]]) -> None:
    """Insert up to `ROWS_PER_STATEMENT` rows with one statement."""
    if rows:
        placeholders = ",".join([f"({','.join('?' * len(rows[0]))})"] * len(rows))
        sql = f"INSERT INTO {table} VALUES {placeholders}"  # noqa: S608 - placeholders
        database.execute(sql, [*chain.from_iterable(rows)])


def _summarize(lines: list[bytes]) -> _NameRange:
    fields = b" ".join(lines).split(b" ")
    try:
        count_max, last_id_max = max(map(int, fields[2::5])), max(map(int, fields[3::5]))
    except ValueError as error:
        raise sqlite3.DatabaseError("a row in the table of topics is malformed") from error
    return _NameRange(_decode_line(lines[0]).name, sum(map(crc32, lines)), count_max, last_id_max)


def _encode_name(name: str) -> bytes:
    """Return the start of a topic's line. Lines sort in the same order as names."""
    return hexlify(name.encode()).upper()


def _encode_line(row: TopicRow) -> bytes:
    return b"%b text %d %d %d" % (_encode_name(row.name), row.count, row.last_id, row.piece)


def _decode_line(line: bytes) -> TopicRow:
    try:
        name, _, count, last_id, piece = line.split(b" ")
        return TopicRow(
            unhexlify(name).decode(), int(count), EntryId(int(last_id)), EntryId(int(piece))
        )
    except ValueError as error:
        raise sqlite3.DatabaseError("a row in the table of topics is malformed") from error
