"""Consumers as the log has them: changes in trailers, all of them in headers.

DISK. For whoever writes the log, one thread at a time. See docs/internals/storage-format.md.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import pairwise
from typing import Final

import msgspec

from replog.core.consumers import NO_CONSUMERS, Changes, Consumer, Consumers, Failed
from replog.core.errors import StorageError
from replog.core.types import EntryId
from replog.storage.lookup import OpenSegment, again
from replog.storage.scan import read_header_line
from replog.storage.segment_set import SegmentSet
from replog.storage.segments import Segment
from replog.storage.topic_index import STEP_BYTES, batches_from

_MARK: Final = b',"consumers":{'
"""Stands in trailers and headers alone: a quotation mark in a message or a key is escaped there."""


class _Written(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """A consumer as it stands in a line. `failed` is None where it is as it was."""

    lease: str = ""
    holder: str = ""
    handled: EntryId
    failed: Failed | None = None


class _Members(msgspec.Struct, frozen=True):
    consumers: dict[str, _Written | None]


class _Line(msgspec.Struct, frozen=True):
    """A trailer or a header, of which only the consumers count."""

    batch: _Members | None = None
    segment: _Members | None = None


_decode_line = msgspec.json.Decoder(_Line).decode
_encode = msgspec.json.Encoder().encode


def encode_changes(changes: Changes, before: Consumers) -> bytes:
    """Return the member of a trailer that says what has changed; b"" where nothing has."""
    if not changes:
        return b""
    written = {name: _written(one, before.get(name)) for name, one in changes.items()}
    return b',"consumers":' + _encode(written)


def _written(one: Consumer | None, before: Consumer | None) -> _Written | None:
    if one is None:
        return None
    is_as_before = one.failed == (before.failed if before else {})
    return _Written(
        lease=one.lease,
        holder=one.holder,
        handled=one.handled_id,
        failed=None if is_as_before else one.failed,
    )


def header_member(known: Consumers | None) -> bytes:
    """Return the member of a header that tells of all; b"" in a log that never had one."""
    return b"" if known is None else encode_changes(known, {}) or b',"consumers":{}'


def changes_in(lines: bytes) -> Iterator[tuple[bool, dict[str, _Written | None]]]:
    """Yield what each of some verified lines says of consumers, and whether those are all.

    What has another form is from a later release, and says nothing here.
    """
    at = lines.find(_MARK)
    while at != -1:
        stop = lines.find(b"\n", at) + 1
        try:
            line = _decode_line(lines[lines.rfind(b"\n", 0, at) + 1 : stop])
        except msgspec.DecodeError:
            line = _Line()
        if line.segment is not None:
            yield True, line.segment.consumers
        elif line.batch is not None:
            yield False, line.batch.consumers
        at = lines.find(_MARK, stop)


def behind(lines: bytes, known: Consumers | None) -> Consumers | None:
    """Return all consumers behind some lines; `known` is what was known before them."""
    for are_all, written in changes_in(lines):
        before = {} if are_all or known is None else known
        now = dict(before)
        for name, one in written.items():
            if one is None:
                now.pop(name, None)
                continue
            failed = one.failed
            if failed is None:
                failed = before[name].failed if name in before else {}
            now[name] = Consumer(one.handled, one.lease, one.holder, failed)
        known = now
    return known


class StoredConsumers:
    """What the log says of its consumers, up to its end."""

    def __init__(self, contents: SegmentSet) -> None:
        self._contents = contents
        self._is_known = False
        self._known: Consumers | None = None

    @property
    def all(self) -> Consumers:
        """All of them, by name; another object once they have changed.

        Where damage hides them, they are what was known before.
        """
        with suppress(StorageError):
            self._read()
        return self._known or NO_CONSUMERS

    @property
    def header_member(self) -> bytes:
        """See `header_member`, for the next header. Raises: DamagedLogError.

        It is written even if there is no consumer, so that a start need not search older segments.
        """
        return header_member(self._read() or NO_CONSUMERS)

    def wrote(self, lines: bytes) -> None:
        """Take what was written behind the end."""
        if self._is_known and _MARK in lines:
            self._known = behind(lines, self._known)

    def forget(self) -> None:
        """Read them again when they are asked for: the log has another end."""
        self._is_known = False

    def _read(self) -> Consumers | None:
        if not self._is_known:
            self._known, self._is_known = again(self._look), True
        return self._known

    def _look(self) -> Consumers | None:
        segments = self._contents.segments
        known: Consumers | None = None
        for segment in segments[self._first_to_read(segments) :]:
            with OpenSegment(self._contents, segment) as opened:
                place = segment.start
                while place.offset < segment.stop.offset:
                    payload, place = batches_from(opened, place, STEP_BYTES)
                    known = behind(payload, known)
        return known

    def _first_to_read(self, segments: tuple[Segment, ...]) -> int:
        """Return the index of the segment from which on the log has all consumers.

        That is the newest one whose header lists them. If older releases wrote all headers, it is
        the segment with the first consumer. The header after that segment omits the consumer, so
        another master wrote it: only segments next to a change of epoch have to be searched.
        """
        for at in reversed(range(len(segments))):
            if self._header_lists_consumers(segments[at]):
                return at
        for at, (segment, following) in enumerate(pairwise(segments)):
            has_new_epoch = segment.start.head.epoch != following.stop.head.epoch
            if has_new_epoch and self._mentions_consumers(segment):
                return at
        return max(len(segments) - 1, 0)

    def _header_lists_consumers(self, segment: Segment) -> bool:
        with suppress(OSError), closing(self._contents.open(segment)) as file:
            return _MARK in read_header_line(file)
        return False

    def _mentions_consumers(self, segment: Segment) -> bool:
        """Search the segment's bytes without verifying them, which is many times faster."""
        with suppress(OSError), closing(self._contents.open(segment)) as file:
            offsets = range(0, segment.stop.offset, STEP_BYTES)
            return any(_MARK in file.read_at(at, STEP_BYTES + len(_MARK)) for at in offsets)
        return False
