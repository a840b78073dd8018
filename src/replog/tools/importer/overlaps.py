"""Reads the new files of a command, and finds out which of their records the log already has.

Two files overlap if they share one record with a date, or two consecutive records. Only records
with the same topic are compared.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from functools import partial
from itertools import chain, compress, islice
from typing import IO, Final

from replog.tools.importer.dates import ANY_DATE
from replog.tools.importer.entries import EntryBatch, EntryReader
from replog.tools.importer.record_hashes import (
    CHUNK_RECORDS,
    HASH_BYTES,
    HashChunk,
    HashedFile,
    SharedRecords,
    hash_records,
)
from replog.tools.importer.records import RecordBatch, SourceRecord
from replog.tools.importer.release_1 import EndSearch, hash_end
from replog.tools.importer.state import KnownFile

_NUMERIC_TIME: Final = re.compile(
    r"(?<![\w.])(?:1\d{9}(?:\d{3}){0,3}|20\d\d[01]\d[0-3]\d(?:T?\d{6})?)(?!\d)", re.ASCII
)
"""A Unix time, or a date such as 20260324."""


class NewFile:
    """A file of this command. Its methods raise `InputError`.

    Args:
        spool: an unbuffered file at whose end the hashes are kept.
        by_end: the imports of release 1 that the file may overlap with.
        has_time: `--time` is given, so every record has a date.

    Attributes:
        hashes, end_hashes, ends: complete once `read` has ended.
    """

    def __init__(
        self,
        reader: EntryReader,
        spool: IO[bytes],
        by_end: dict[str, list[KnownFile]],
        *,
        has_time: bool,
    ) -> None:
        self.reader = reader
        self._spool = spool
        self._has_earlier_ends = bool(by_end)
        self._has_time = has_time
        self.hashes = HashedFile(reader.source.name)
        self.end_hashes: tuple[str, ...] = ()
        self.ends = EndSearch(by_end)

    def read(self) -> Iterator[EntryBatch]:
        """Yield all entries, and hash their records."""
        hashes = bytearray()
        count = 0
        first = last = None
        for batch, entries in self.reader:
            first = first or batch[0]
            last = batch[-1]
            hashes += hash_records(batch, entries.topics)
            if len(hashes) >= CHUNK_RECORDS * HASH_BYTES:
                self._keep(hashes)
                hashes.clear()
            if self._has_earlier_ends:
                self._search_ends(batch, count)
            count += len(batch)
            yield entries
        if hashes:
            self._keep(hashes)
        if first is not None and last is not None:
            self._compare_ends(first, last)

    def read_unknown(self, known: bytearray) -> Iterator[EntryBatch]:
        """Read the file again, and yield the entries whose flag in `known` is not set."""
        flags = iter(known)
        for batch, entries in self.reader:
            is_new = [not flag for flag in islice(flags, len(batch))]
            topics = list(compress(entries.topics, is_new))
            yield EntryBatch(topics, list(compress(entries.messages, is_new)))

    def find_known(self, shared: SharedRecords) -> bytearray:
        """Return a flag for each record, which is set if `shared` shows it to be the same event."""
        known = bytearray(shared.is_in_run)
        if known != shared.is_equal:
            records = chain.from_iterable(batch for batch, _ in self.reader)
            for index, record in enumerate(records):
                if shared.is_equal[index] != known[index] and self._has_date(record):
                    known[index] = shared.is_equal[index]
        return known

    def _has_date(self, record: SourceRecord) -> bool:
        if self._has_time:
            return True
        text = "\0".join(record.row.values()) if record.row else record.message.decode()
        return bool(ANY_DATE.search(text.replace("\\/", "/")) or _NUMERIC_TIME.search(text))

    def _search_ends(self, batch: RecordBatch, first_index: int) -> None:
        for index, record in enumerate(batch, first_index):
            message = self.reader.as_written(record)
            if self.ends.is_end(message):
                self.ends.add(index, message, is_distinctive=self._has_date(record))

    def _compare_ends(self, first: SourceRecord, last: SourceRecord) -> None:
        """A newer export of a growing table keeps one end, even if its records have no date."""
        messages = [self.reader.as_written(record) for record in (first, last)]
        self.end_hashes = tuple(map(hash_end, messages))
        if self._has_earlier_ends:
            indexes = (0, self.hashes.count - 1)
            for index, message, variants in zip(
                indexes, messages, self.reader.end_variants(), strict=True
            ):
                for variant in (message, *variants):
                    self.ends.add(index, variant, is_distinctive=True)

    def _keep(self, hashes: bytearray) -> None:
        try:
            offset = self._spool.seek(0, os.SEEK_END)
            with open(self._spool.fileno(), "wb", closefd=False) as file:
                file.write(hashes)
        except OSError as error:
            cause = f"the hashes of its records cannot be kept: {error.strerror}"
            raise self.reader.source.error(None, f"{cause}; free some space") from error
        load = partial(self._load, offset, len(hashes))
        self.hashes.chunks.append(HashChunk(len(hashes) // HASH_BYTES, load))

    def _load(self, offset: int, size: int) -> bytes:
        self._spool.seek(offset)
        return self._spool.read(size)
