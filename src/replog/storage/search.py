"""Scan the log for entries by author or by a substring of the message.

Any thread may use it. There is no index: a scan searches the stored bytes, and decodes only
the lines that can match.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

import msgspec

from replog.core.types import EntryId
from replog.storage.batches import TRAILER_LINE
from replog.storage.format import (
    ENTRY_END,
    HEADER_BEGINNING,
    encode_message,
    entry_beginning,
    origin_in,
)
from replog.storage.lookup import batches_at, parsing
from replog.storage.segment_set import SegmentSet

SCAN_BYTES: Final = 512 * 1024
"""One step reads this much, or one batch if that is larger. It holds the GIL for about 1 ms."""

_ENTRY_ID: Final = re.compile(rb'\{"id":([0-9]+),')
_ENVELOPE_BYTES: Final = frozenset(b'{"id":0123456789,"message":""}')
_decode_text = msgspec.json.Decoder(str).decode


@dataclass(frozen=True, slots=True)
class SearchTerms:
    """The conditions that an entry must meet. None is no condition.

    Attributes:
        by: the name of the token that appended the entry.
        contains: literal text in the decoded message.
        ignores_case: `contains` is compared after Unicode case folding.
    """

    by: str | None = None
    contains: str | None = None
    ignores_case: bool = False


def scan(
    contents: SegmentSet, first: EntryId, last: EntryId, terms: SearchTerms
) -> tuple[bytes, EntryId]:
    """Scan one step from `first` on. Return the matching lines and the last id scanned.

    Raises:
        DamagedLogError: the entries are trimmed or fail verification.
    """
    payload, end = batches_at(contents, first, SCAN_BYTES)
    if payload.startswith(HEADER_BEGINNING):
        payload = payload[payload.find(b"\n") + 1 :]
    last = min(last, end.head.last_id)
    with parsing(contents, first):
        start = payload.index(entry_beginning(first))
        batches = TRAILER_LINE.split(payload[start:])
        lines = b"".join(batches)
        if lines.count(ENTRY_END) != end.head.last_id + 1 - first:
            raise ValueError("entry lines are missing")
        if terms.by is not None:
            lines = _by_author(payload[start:], batches, terms.by)
        if terms.contains is not None:
            select = _containing_in_any_case if terms.ignores_case else _containing
            lines = select(lines, terms.contains)
    return (lines if last == end.head.last_id else lines_between(lines, first, last)), last


def ids_in(lines: bytes) -> list[EntryId]:
    """Return the ids of entry lines."""
    return [EntryId(int(digits)) for digits in _ENTRY_ID.findall(lines)]


def lines_between(lines: bytes, first: EntryId, last: EntryId) -> bytes:
    """Return those of the ascending entry lines whose ids are from `first` to `last`."""
    start = len(lines)
    for line in _ENTRY_ID.finditer(lines):
        entry_id = int(line[1])
        if entry_id > last:
            return lines[start : line.start()]
        if entry_id >= first:
            start = min(start, line.start())
    return lines[start:]


def _by_author(payload: bytes, batches: list[bytes], author: str) -> bytes:
    """Return the lines that `author` appended. `batches` is `payload` split at its trailers."""
    name = encode_message(author)
    if name not in payload:
        return b""
    only_author, found = b',"by":%b,' % name, list[bytes]()
    for lines, trailer in zip(batches, TRAILER_LINE.findall(payload), strict=False):
        if only_author in trailer:
            found.append(lines)
        elif lines and name in trailer:  # One batch can hold the appends of several authors.
            each, runs = lines.splitlines(keepends=True), origin_in(trailer).authors
            offsets = [max(0, since - ids_in(each[0])[0]) for since, _ in runs] + [len(each)]
            for at, (_, run_author) in enumerate(runs):
                if run_author == author:
                    found += each[offsets[at] : offsets[at + 1]]
    return b"".join(found)


def _containing(lines: bytes, text: str) -> bytes:
    """Return the lines whose message contains `text`.

    Messages are stored as canonical JSON, so each match contains the encoded text. The reverse is
    not true: the bytes can also be part of an escape sequence, or of the line's id and field names.
    """
    encoded = encode_message(text)[1:-1]
    if encoded not in lines:
        return b""
    found = [line for line in lines.split(b"\n") if encoded in line]
    if b"\\" in lines or _ENVELOPE_BYTES.issuperset(encoded):
        found = [line for line in found if text in _message_of(line)]
    return b"\n".join([*found, b""])


def _containing_in_any_case(lines: bytes, text: str) -> bytes:
    folded = text.casefold()
    if encode_message(folded)[1:-1].decode() not in lines.decode().casefold():
        return b""
    found = [line for line in lines.splitlines() if folded in _message_of(line).casefold()]
    return b"\n".join([*found, b""])


def _message_of(line: bytes) -> str:
    return _decode_text(line[line.index(b':"') + 1 : -1])
