"""Look up idempotency keys in batch trailers. Any thread may call this module.

There is no key index on disk. All results come from verified segment data.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence

import msgspec

from replog.core.errors import TrimmedError
from replog.core.topics import Topics
from replog.core.types import NO_ENTRY, EntryId
from replog.storage.batches import BatchSpan
from replog.storage.format import LineError, entry_line, parse_trailer
from replog.storage.lookup import OpenSegment, batch_of, missing, retry_if_replaced
from replog.storage.reader import EntryReader
from replog.storage.segment_set import SegmentSet
from replog.storage.segments import Segment

_WINDOW_BYTES = 1024 * 1024
_KEYS = b',"keys":{'
"""Occurs only in trailers, because a quotation mark in a message is escaped."""
_PLAIN_KEYS = re.compile(rb'\{(?:"[1-9][0-9]{0,17}":"[ !#-\[\]-~]+",?)+\}')
"""Matches printable ASCII keys, so that they can be decoded without parsing the whole trailer.

This is eight times faster, which matters because a new leader reads up to 100,000 trailers before
it accepts an append with a key.
"""
_decode_keys = msgspec.json.Decoder(dict[EntryId, str]).decode

BatchKeys = Callable[[EntryId], Mapping[EntryId, str]]
"""A function that returns the keys of the batch that contains a given entry."""


class StoredKeys:
    """Reads the idempotency keys stored in one log."""

    def __init__(self, contents: SegmentSet) -> None:
        self._contents = contents

    def between(self, first_id: EntryId, last_id: EntryId) -> tuple[tuple[EntryId, str], ...]:
        """Return the id and key of each keyed entry from `first_id` to `last_id`, in id order.

        This reads the whole range from disk, and skips any part before the log start.

        Raises:
            DamagedLogError: the range fails verification.
        """
        contents = self._contents

        def attempt() -> tuple[tuple[EntryId, str], ...]:
            return _keys_between(contents, max(first_id, contents.first_id), last_id)

        return retry_if_replaced(attempt)

    def confirm(
        self,
        *,
        keys: Sequence[str | None],
        messages: Sequence[bytes],
        candidates: Sequence[Sequence[EntryId]],
        topics: Sequence[str | None] = (),
    ) -> tuple[tuple[EntryId, ...], bool]:
        """Return the ids at which an append's keys are stored, and whether the append is a retry.

        See `replog.core.events.KeysConfirmed` for the meaning of both values.

        Raises:
            DamagedLogError: the data needed to decide fails verification.
        """

        first_id = self._contents.first_id
        candidates = [[known for known in each if known >= first_id] for each in candidates]
        read: dict[EntryId, BatchSpan] = {}

        def batch(entry_id: EntryId) -> BatchSpan:
            """Cache each batch, because a retried append may look up thousands of its keys."""
            if entry_id not in read:
                found = batch_of(self._contents, entry_id)
                read.update(dict.fromkeys((*found.keys, entry_id), found))
            return read[entry_id]

        def is_stored(first_id: EntryId) -> bool:
            stored_topics = _topics_in(batch(first_id).topics, first_id, len(messages))
            is_same = stored_topics == (list(topics) or [None] * len(messages))
            return is_same and _holds(self._contents, first_id, messages)

        try:
            return compare(keys, candidates, lambda id_: batch(id_).keys, is_stored)
        except TrimmedError:  # a concurrent trim deleted a candidate, so retry without it
            return self.confirm(keys=keys, messages=messages, candidates=candidates, topics=topics)


def _holds(contents: SegmentSet, first_id: EntryId, messages: Sequence[bytes]) -> bool:
    """Return whether the entries from `first_id` on equal `messages` byte for byte."""
    last_id = EntryId(first_id + len(messages) - 1)
    if last_id > contents.head.last_id:
        if contents.damage:
            raise missing(contents, last_id)
        return False
    reader = EntryReader(contents, first=first_id, last=last_id)
    try:
        lines = b"".join(iter(reader.next_chunk, None))
    finally:
        reader.close()
    return lines == b"".join(
        entry_line(EntryId(first_id + index), message) for index, message in enumerate(messages)
    )


def _topics_in(topics: Topics, first_id: EntryId, count: int) -> list[str | None]:
    """Return the topic, or None, of each of `count` entries from `first_id` on."""
    by_id = {entry_id: name for name, ids in topics.items() for entry_id in ids}
    return [by_id.get(EntryId(first_id + index)) for index in range(count)]


def _keys_between(
    contents: SegmentSet, first_id: EntryId, last_id: EntryId
) -> tuple[tuple[EntryId, str], ...]:
    found: list[tuple[EntryId, str]] = []
    next_id = first_id
    while next_id <= last_id:
        segment = contents.holding(next_id)
        if segment is None:
            raise missing(contents, next_id)
        with OpenSegment(contents, segment) as opened:
            for keys in _keys_of_segment(opened, segment, next_id):
                found += sorted(keys.items())
        next_id = EntryId(segment.stop.head.last_id + 1)
    return tuple(one for one in found if first_id <= one[0] <= last_id)


def _keys_of_segment(
    opened: OpenSegment, segment: Segment, first_id: EntryId
) -> Iterator[Mapping[EntryId, str]]:
    """Yield the keys of each batch that has any, starting at or before the batch of `first_id`."""
    offset = opened.point_before(first_id).offset
    size = _WINDOW_BYTES
    while offset < segment.stop.offset:
        window = opened.read(offset, offset + size)
        lines_end = window.rfind(b"\n") + 1
        if not lines_end:
            if offset + size >= segment.stop.offset:
                raise opened.corruption_error()  # the segment's last line has lost its newline
            size *= 2
            continue
        at = window.find(_KEYS, 0, lines_end)
        while at != -1:
            plain = _PLAIN_KEYS.match(window, at + len(_KEYS) - 1)
            if plain is not None:
                yield _decode_keys(plain[0])
            else:
                start, stop = window.rfind(b"\n", 0, at) + 1, window.find(b"\n", at) + 1
                try:
                    yield parse_trailer(window[start:stop]).keys
                except LineError as error:
                    raise opened.corruption_error() from error
            at = window.find(_KEYS, at + 1, lines_end)
        offset += lines_end
        size = _WINDOW_BYTES


def compare(
    keys: Sequence[str | None],
    candidates: Sequence[Sequence[EntryId]],
    batch_keys: BatchKeys,
    is_stored: Callable[[EntryId], bool],
) -> tuple[tuple[EntryId, ...], bool]:
    """Implement `StoredKeys.confirm` independently of how the log is stored.

    Args:
        is_stored: returns whether the append's messages are stored from the given id on.
    """
    key_lookup = _KeyLookup(batch_keys)
    found = tuple(
        _stored_id_of(keys, index, candidates[index], key_lookup) for index in range(len(keys))
    )
    index, known = next(((at, one) for at, one in enumerate(found) if one), (0, NO_ENTRY))
    first_id = EntryId(known - index)
    if not known or first_id < 1:
        return found, False
    last_id = EntryId(first_id + len(keys) - 1)
    in_order = all(not one or one == first_id + at for at, one in enumerate(found))
    append_keys = set(keys)
    is_complete = all(
        first_id <= entry_id <= last_id
        for entry_id, key in batch_keys(known).items()
        if key in append_keys
    )
    is_same = in_order and is_complete and is_stored(first_id)
    named = ((EntryId(first_id + at), key) for at, key in enumerate(keys) if key is not None)
    # Check the keys too: an equal message next to the known entry may be another client's.
    return found, is_same and all(batch_keys(id_).get(id_) == key for id_, key in named)


class _KeyLookup:
    """Maps a key to its entry ids. Each batch's id-to-key mapping is inverted only once."""

    def __init__(self, batch_keys: BatchKeys) -> None:
        self._batch_keys = batch_keys
        self._inverted: dict[int, tuple[Mapping[EntryId, str], dict[str, list[EntryId]]]] = {}

    def of(self, key: str, candidate: EntryId) -> list[EntryId]:
        """Return the ids that have `key` in the batch that contains `candidate`, ascending."""
        keys = self._batch_keys(candidate)
        if id(keys) not in self._inverted:
            ids: dict[str, list[EntryId]] = {}
            for entry_id in sorted(keys):
                ids.setdefault(keys[entry_id], []).append(entry_id)
            self._inverted[id(keys)] = keys, ids
        return self._inverted[id(keys)][1].get(key, [])


def _stored_id_of(
    keys: Sequence[str | None], index: int, candidates: Sequence[EntryId], key_lookup: _KeyLookup
) -> EntryId:
    """Return the id at which the key `keys[index]` is stored, or 0 if it is not stored.

    A key that covers several entries is stored with the first and the last of them.
    """
    key = keys[index]
    if key is None:
        return NO_ENTRY
    is_end_of_run = index > 0 and index == len(keys) - 1 and keys[0] == key
    for candidate in reversed(candidates):
        ids = key_lookup.of(key, candidate)
        if ids and not is_end_of_run:
            return ids[0]
        if len(ids) > 1:
            return ids[-1]
    return NO_ENTRY
