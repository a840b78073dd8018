"""Scan the log for entries by author or by a substring of the message.

Any thread may use it. There is no index: a scan searches the stored bytes, and decodes only
the lines that can match.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from io import BytesIO
from itertools import compress, repeat
from typing import Final, cast

import msgspec

from replog.core.types import EntryId
from replog.storage.batches import TRAILER_LINE_PATTERN
from replog.storage.format import (
    ENTRY_END,
    ENTRY_PREFIX,
    HEADER_PREFIX,
    encode_message,
    entry_prefix,
    last_entry_id,
    parse_origin,
)
from replog.storage.lookup import batches_at, parse_errors_as_damage
from replog.storage.segment_set import SegmentSet

SCAN_BYTES: Final = 512 * 1024
"""A scan step reads this much, or one batch if larger. It holds the GIL for about 1 ms."""

SKIP_AHEAD_MATCHES_MAX: Final = 100
"""After this many matches in one step, it is faster to test each line than to skip ahead."""

_ENTRY_ID_PATTERN: Final = re.compile(rb'\{"id":([0-9]+),')
_TRAILER_SPLIT_PATTERN: Final = re.compile(b"(%b)" % TRAILER_LINE_PATTERN.pattern)
_JSON_ENVELOPE_FRAGMENT_PATTERN: Final = re.compile(rb"[{}]|i?d|i|:?[0-9]*,?")
_ASCII_BYTE_VALUES: Final = bytes(range(128))


class _Entry(msgspec.Struct, frozen=True, gc=False):
    message: str


_decode_entries = msgspec.json.Decoder(_Entry).decode_lines


@dataclass(frozen=True, slots=True)
class SearchFilter:
    """The conditions that an entry must meet. A field that is None matches every entry.

    Attributes:
        by: the name of the token that appended the entry.
        contains: literal text in the decoded message.
        ignores_case: `contains` is compared after Unicode case folding.
    """

    by: str | None = None
    contains: str | None = None
    ignores_case: bool = False


def scan(
    segment_set: SegmentSet,
    first: EntryId,
    last: EntryId,
    search_filter: SearchFilter,
    among: Sequence[EntryId] | None = None,
) -> tuple[bytes, EntryId]:
    """Scan one step from `first` on. Return the matching lines and the last id scanned.

    Args:
        among: if given, only these ids can match. They ascend, and none is below `first`.

    Raises:
        DamagedLogError: the entries are trimmed or fail verification.
    """
    payload, end = batches_at(segment_set, first, SCAN_BYTES)
    if payload.startswith(HEADER_PREFIX):
        payload = payload[payload.find(b"\n") + 1 :]
    last = min(last, end.head.last_id)
    with parse_errors_as_damage(segment_set, first):
        payload = payload[payload.index(entry_prefix(first)) :]
        author = search_filter.by
        has_author = author is not None and encode_message(author) in payload
        parts = (_TRAILER_SPLIT_PATTERN if has_author else TRAILER_LINE_PATTERN).split(payload)
        batches = parts[::2] if has_author else parts
        lines = b"".join(batches)
        if lines.count(ENTRY_END) != end.head.last_id + 1 - first:
            raise ValueError("entry lines are missing")
        if author is not None:
            lines = _filter_by_author(batches, parts[1::2], author) if has_author else b""
        if last < end.head.last_id:
            lines = lines_between(lines, first, last)
        if among is not None and len(among := among[: bisect_right(among, last)]) <= last - first:
            lines = lines_with_ids(lines, among)
        if search_filter.contains is not None:
            select = (
                _filter_by_text_ignoring_case if search_filter.ignores_case else _filter_by_text
            )
            lines = select(lines, search_filter.contains)
    return lines, last


def entry_ids(lines: bytes) -> Sequence[EntryId]:
    """Return the ids of entry lines that are sorted by id."""
    if lines:
        consecutive = range(_id_at(lines, 0), last_entry_id(lines) + 1)
        if len(consecutive) == lines.count(ENTRY_END):
            return cast("Sequence[EntryId]", consecutive)
    return cast("Sequence[EntryId]", [*map(int, _ENTRY_ID_PATTERN.findall(lines))])


def lines_between(lines: bytes, first: EntryId, last: EntryId) -> bytes:
    """Return the lines with ids from `first` to `last`. The lines must be sorted by id."""
    offsets, key = range(len(lines)), partial(_id_at, lines)
    return lines[bisect_left(offsets, first, key=key) : bisect_right(offsets, last, key=key)]


def lines_with_ids(lines: bytes, ids: Sequence[EntryId]) -> bytes:
    """Return the lines whose id is in `ids`. The lines must be sorted by id."""
    return b"".join(compress(BytesIO(lines), map(set(ids).__contains__, entry_ids(lines))))


def _id_at(lines: bytes, offset: int) -> EntryId:
    """Return the id of the line that contains the byte at `offset`."""
    start = lines.rfind(b"\n", 0, offset) + 1 + len(ENTRY_PREFIX)
    return EntryId(int(lines[start : lines.index(b",", start)]))


def _filter_by_author(batches: list[bytes], trailers: list[bytes], author: str) -> bytes:
    """Return the lines that `author` appended, given the lines and the trailer of each batch."""
    name = encode_message(author)
    only_author, matches = b',"by":%b,' % name, list[bytes]()
    for lines, trailer in zip(batches, trailers, strict=False):
        if trailer.find(only_author) != -1:  # On short bytes, `in` takes twice as long as `find`.
            matches.append(lines)
        elif lines and trailer.find(name) != -1:  # A batch can hold appends of several authors.
            entry_lines, runs = lines.splitlines(keepends=True), parse_origin(trailer).authors
            offsets = [max(0, run_first_id - _id_at(lines, 0)) for run_first_id, _ in runs] + [
                len(entry_lines)
            ]
            for index, (_, run_author) in enumerate(runs):
                if run_author == author:
                    matches += entry_lines[offsets[index] : offsets[index + 1]]
    return b"".join(matches)


def _filter_by_text(lines: bytes, text: str) -> bytes:
    """Return the lines whose message contains `text`.

    Messages are stored as canonical JSON, so each match contains the encoded text.
    """
    encoded = encode_message(text)[1:-1]
    found = _lines_containing(encoded, lines, searched=lines)
    if _may_be_false_match(encoded, found):
        matches = [text in entry.message for entry in _decode_entries(found)]
        return b"".join(compress(BytesIO(found), matches))
    return found


def _filter_by_text_ignoring_case(lines: bytes, text: str) -> bytes:
    folded = text.casefold()
    encoded = encode_message(folded)[1:-1]
    non_ascii = "" if lines.isascii() else lines.translate(None, _ASCII_BYTE_VALUES).decode()
    if non_ascii == non_ascii.casefold():  # `lower` suffices here, and is ten times faster.
        lowered = lines.lower()
        found = _lines_containing(encoded, lines, searched=lowered)
        if not found or not _may_be_false_match(encoded, lowered):
            return found
        lines = found
    matches = [folded in entry.message.casefold() for entry in _decode_entries(lines)]
    return b"".join(compress(BytesIO(lines), matches))


def _lines_containing(encoded: bytes, lines: bytes, *, searched: bytes) -> bytes:
    """Return the lines that contain `encoded`.

    The search runs on `searched`, which is `lines` or a case-folded copy with the same offsets.
    """
    matches, stop = list[bytes](), 0
    while len(matches) < SKIP_AHEAD_MATCHES_MAX:
        if (index := searched.find(encoded, stop)) == -1:
            return b"".join(matches)
        start, stop = lines.rfind(b"\n", 0, index) + 1, lines.index(b"\n", index) + 1
        matches.append(lines[start:stop])
    offsets = [*map(bytes.find, BytesIO(searched[stop:]), repeat(encoded))]
    if -1 not in offsets:
        return b"".join([*matches, lines[stop:]])
    return b"".join(
        [*matches, *compress(BytesIO(lines[stop:]), [index != -1 for index in offsets])]
    )


def _may_be_false_match(encoded: bytes, lines: bytes) -> bool:
    """Return whether `encoded` can occur outside a message, or start inside an escape sequence."""
    return (
        _JSON_ENVELOPE_FRAGMENT_PATTERN.fullmatch(encoded) is not None
        or encoded in b"message"
        or (encoded[0] in b"\\bfnrtu" and b"\\" + encoded in lines)
        or (encoded[0] in b"0123456789abcdef" and b"\\u00" in lines)
    )
