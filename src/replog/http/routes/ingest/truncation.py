"""Replace an oversized record with a placeholder that a search for its small fields still finds.

Refusing the record instead would make the sender drop its whole batch.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import sha256
from itertools import islice
from typing import Final

import msgspec

from replog.http.bodies.json_text import ObjectMember, array_elements, as_container, members_at_ends
from replog.http.bodies.parser_thread import checkpoint, with_checkpoints
from replog.http.problems import http_error
from replog.http.routes.ingest.event_headers import is_headers_name, rename_reserved

VALUE_BYTES_MAX: Final = 4096
"""A larger string is dropped, and a larger object or array keeps only its own small values."""

DEPTH_MAX: Final = 6
"""Each level reads its part of the record again, so large values below this one are dropped."""

MEMBERS_PER_END_MAX: Final = 2000
"""Only this many members from the start of an object or array, and from an object's end, count."""

NESTED_MEMBERS_MAX: Final = 20_000
"""After this many nested members of one record, its remaining large values are dropped unread.

Large bodies share one parser thread, so the other senders wait while a record is examined.
"""

_SHORT_BYTES_MAX: Final = 256
"""Members of up to this size, such as names and times, get their space before all others."""

_MARK_NAMES: Final = ("truncated", "bytes", "sha256", "head")
_DROPPED_ELEMENT: Final = b"{}"
"""This meets no condition of a search, and keeps the indexes of the later elements."""


class _Marks(msgspec.Struct, frozen=True):
    """What a placeholder says about the original record."""

    size: int = msgspec.field(name="bytes")
    sha256: str
    head: str


def truncate(record: bytes, headers_field: bytes, limit: int) -> bytes:
    """Return a placeholder of at most `limit` bytes.

    Args:
        headers_field: the field `_headers` of the request's entries, or empty bytes.

    Raises:
        HttpError: too-large, if not even the marks of the truncation fit.
    """
    marks = _Marks(len(record), sha256(record).hexdigest(), _head(record, limit))
    members = (
        rename_reserved(member)
        if member.name in _MARK_NAMES or is_headers_name(member.name)
        else member
        for member in _own_members(record, headers_field)
    )
    return _placeholder(marks, members, headers_field, limit)


def truncate_further(placeholder: bytes, headers_field: bytes, limit: int) -> bytes:
    """Fit a result of `truncate` into a lower limit. It still describes the original record."""
    marks = msgspec.json.decode(placeholder, type=_Marks)
    marks = msgspec.structs.replace(marks, head=_head(marks.head.encode(), limit))
    members = (
        member
        for member in _own_members(placeholder, headers_field)
        if member.name not in _MARK_NAMES
    )
    return _placeholder(marks, members, headers_field, limit)


def _head(record: bytes, limit: int) -> str:
    return record[: limit // 16].decode(errors="ignore")


def _own_members(record: bytes, headers_field: bytes) -> Iterable[ObjectMember]:
    """Return the members of a JSON object, apart from the headers that this node has added."""
    document = as_container(record)
    if document is None or not document.startswith(b"{"):
        return ()
    members = members_at_ends(document, MEMBERS_PER_END_MAX)
    return (member for member in with_checkpoints(members) if member.text() != headers_field)


def _placeholder(
    marks: _Marks, members: Iterable[ObjectMember], headers_field: bytes, limit: int
) -> bytes:
    start = b'{"truncated":true,"bytes":%d,"sha256":"%b"' % (marks.size, marks.sha256.encode())
    end = b',"head":' + msgspec.json.encode(marks.head)
    free_bytes = limit - len(start) - len(end) - len(b"}")
    if free_bytes < 0:
        detail = f"A record exceeds the message limit of {limit} bytes, even when truncated."
        raise http_error("too-large", detail, limit=limit)
    if headers_field and len(headers_field) < free_bytes:
        end += b"," + headers_field
        free_bytes -= len(headers_field) + 1
    kept = _Pruner().small_members(members, free_bytes, depth=1)
    return b",".join([start, *kept]) + end + b"}"


class _Pruner:
    """Selects the small values of one record."""

    def __init__(self) -> None:
        self._nested_count = 0

    def small_members(
        self, members: Iterable[ObjectMember], size_max: int, depth: int
    ) -> list[bytes]:
        """Return the members to keep, as text. With a comma each, they fit into `size_max`."""
        pairs = [(member.key + b":", member.value) for member in members]
        return list(filter(None, self._share_space(pairs, size_max, depth)))

    def _small_elements(self, array: bytes, size_max: int, depth: int) -> list[bytes]:
        """Like `small_members`, but each element that is kept stays at its index."""
        dropped_size = len(_DROPPED_ELEMENT) + 1
        count = min(MEMBERS_PER_END_MAX, size_max // (2 * dropped_size))
        pairs = [(b"", element) for element in islice(array_elements(array), count)]
        kept = self._share_space(pairs, size_max - dropped_size * len(pairs), depth)
        while kept and not kept[-1]:
            kept.pop()
        return [element or _DROPPED_ELEMENT for element in kept]

    def _share_space(
        self, pairs: Sequence[tuple[bytes, bytes]], size_max: int, depth: int
    ) -> list[bytes]:
        """Return each prefix with what is kept of its value, or empty bytes if nothing is.

        Safety: whoever caused the event may control one part of it, such as the body of a request.
        That part must not crowd out the name of its author. So short members are served first, from
        both ends, and each larger one gets no more than an equal share of the rest.
        """
        if depth > 1:
            self._nested_count += len(pairs)
        order = sorted(
            (
                max(len(prefix) + len(value), _SHORT_BYTES_MAX),
                min(index, len(pairs) - 1 - index),
                index,
            )
            for index, (prefix, value) in enumerate(with_checkpoints(pairs))
        )
        kept = [b""] * len(pairs)
        free_bytes = size_max
        for served, (size, _, index) in enumerate(order):
            checkpoint()
            prefix, value = pairs[index]
            is_short = size == _SHORT_BYTES_MAX
            share = free_bytes if is_short else free_bytes // (len(pairs) - served)
            if small := self._small_value(value, share - len(prefix) - len(b","), depth):
                kept[index] = prefix + small
                free_bytes -= len(kept[index]) + len(b",")
        return kept

    def _small_value(self, value: bytes, size_max: int, depth: int) -> bytes:
        """Return the small parts of `value` in at most `size_max` bytes of JSON, or empty bytes."""
        if len(value) <= min(size_max, VALUE_BYTES_MAX):
            return value
        may_read = depth < DEPTH_MAX and self._nested_count < NESTED_MEMBERS_MAX
        if not may_read or size_max <= len(b"{}") or not value.startswith((b"{", b"[")):
            return b""
        # The closing bracket takes the place of the last comma.
        if value.startswith(b"{"):
            parts = self.small_members(
                with_checkpoints(members_at_ends(value, MEMBERS_PER_END_MAX)),
                size_max - 1,
                depth + 1,
            )
        else:
            parts = self._small_elements(value, size_max - 1, depth + 1)
        return value[:1] + b",".join(parts) + value[-1:] if parts else b""
