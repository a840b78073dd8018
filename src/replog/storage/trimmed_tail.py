"""`index/trimmed-tail`: the empty batches at the end of the last segment that was trimmed.

A node serves empty batches only once an entry follows them. If their segment is deleted first, a
backup that has every entry would lack the batches that link its hash chain to the remaining log.

The file also has the time of the last entry that was trimmed. A later period has lost no entry.
"""

from __future__ import annotations

from binascii import hexlify
from contextlib import closing
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

import msgspec
from msgspec.structs import asdict

from replog.storage.files import DerivedFiles, File
from replog.storage.format.batches import follow_chain
from replog.storage.format.lines import MalformedLineError, parse_time
from replog.storage.format.listing import ListedTail
from replog.storage.format.trailers import NEWLINE_AND_TRAILER_PREFIX, parse_trailer
from replog.storage.segment_set import SegmentSet
from replog.storage.segments import Segment

TAIL_FILE_NAME: Final = "trimmed-tail"

_FIRST_READ_BYTES: Final = 16 * 1024
_NEWLINE_AND_ENTRY_PREFIX: Final = b'\n{"id":'


@dataclass(frozen=True, slots=True)
class TrimmedTail:
    """The bytes of a sealed segment after its last batch with entries. There may be none.

    Attributes:
        last_entry_time_ms: when that batch was stored, or None if the file does not say.
    """

    listed: ListedTail
    data: bytes
    last_entry_time_ms: int | None


class _StoredTime(msgspec.Struct, frozen=True):
    """This field is stored in one JSON object with those of `ListedTail`."""

    last_entry_time_ms: int | None = None


def read_tail(segment_set: SegmentSet, segment: Segment) -> TrimmedTail | None:
    """Return the verified tail of a segment that is about to be deleted, or None if it is damaged.

    Unlike other reads, this reports no damage, because the segment needs no repair.
    """
    head = segment.stop.head
    size = segment.stop.offset
    try:
        with closing(segment_set.open(segment)) as file:
            trailer_line, newline, data = _read_from_last_entry_trailer(file, size).partition(b"\n")
        trailer = parse_trailer(trailer_line + newline)
        prev = bytes.fromhex(trailer.hash.decode())
        time_ms = parse_time(trailer.time)
    except OSError, ValueError, MalformedLineError:
        return None
    if follow_chain(prev, data) != head.hash:
        return None
    listed = ListedTail(segment.first_id, head.last_id, size, head.hash.hex(), size - len(data))
    return TrimmedTail(listed, data, time_ms)


def _read_from_last_entry_trailer(file: File, size: int) -> bytes:
    """Return the bytes from the trailer of the last batch with entries up to `size`, or b""."""
    start = size
    length = _FIRST_READ_BYTES
    while start:
        start = max(0, size - length)
        length = 8 * length
        data = file.read_at(start, size - start)
        if (entry_at := data.rfind(_NEWLINE_AND_ENTRY_PREFIX)) != -1:
            return data[data.find(NEWLINE_AND_TRAILER_PREFIX, entry_at) + 1 :]
    return b""


def store_tail(files: DerivedFiles, tail: TrimmedTail) -> None:
    """Try to write the file, which has a line with its checksum, a line of JSON, and the data.

    Unlike the other files of `index/`, it cannot be rebuilt, so it is synced.

    Raises: SyncFailedError.
    """
    fields = asdict(tail.listed) | asdict(_StoredTime(tail.last_entry_time_ms))
    content = b"%b\n%b" % (msgspec.json.encode(fields), tail.data)
    files.write_durably(TAIL_FILE_NAME, b"%b\n%b" % (_checksum(content), content))


def load_tail(files: DerivedFiles) -> TrimmedTail | None:
    """Return the stored tail, or None if the file is missing or corrupt."""
    checksum, _, content = files.read(TAIL_FILE_NAME).partition(b"\n")
    if checksum != _checksum(content):
        return None
    fields, _, data = content.partition(b"\n")
    listed = msgspec.json.decode(fields, type=ListedTail)
    time_ms = msgspec.json.decode(fields, type=_StoredTime).last_entry_time_ms
    return TrimmedTail(listed, data, time_ms)


def _checksum(content: bytes) -> bytes:
    return hexlify(sha256(content).digest())
