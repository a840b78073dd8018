"""Finding idempotency keys in the trailers of the log (P6).

DISK. For any thread. What is found stands in verified bytes; no index of keys is on disk.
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
from replog.storage.lookup import OpenSegment, again, batch_of, missing
from replog.storage.reader import EntryReader
from replog.storage.segment_set import SegmentSet
from replog.storage.segments import Segment

_WINDOW_BYTES = 1024 * 1024
_KEYS = b',"keys":{'
"""Never stands inside an entry line: a quotation mark in a message is escaped there."""
_PLAIN_KEYS = re.compile(rb'\{(?:"[1-9][0-9]{0,17}":"[ !#-\[\]-~]+",?)+\}')
"""Keys in printable ASCII, which are read without the rest of their trailer. A new master reads up
to 100,000 trailers before it takes an append with a key: that takes an eighth of the time so.
"""
_decode_keys = msgspec.json.Decoder(dict[EntryId, str]).decode

BatchKeys = Callable[[EntryId], Mapping[EntryId, str]]
"""The keys of the batch that holds an entry."""


class StoredKeys:
    """The keys that stand in one log."""

    def __init__(self, contents: SegmentSet) -> None:
        self._contents = contents

    def between(self, first_id: EntryId, last_id: EntryId) -> tuple[tuple[EntryId, str], ...]:
        """Return the entries from `first_id` to `last_id` with a key, ascending, with that.

        Reads all bytes in between, a window at a time. What is missing before the first entry
        has none.

        Raises:
            DamagedLogError: they do not verify.
        """
        contents = self._contents

        def look() -> tuple[tuple[EntryId, str], ...]:
            return _keys_between(contents, max(first_id, contents.first_id), last_id)

        return again(look)

    def confirm(
        self,
        *,
        keys: Sequence[str | None],
        messages: Sequence[bytes],
        candidates: Sequence[Sequence[EntryId]],
        topics: Sequence[str | None] = (),
    ) -> tuple[tuple[EntryId, ...], bool]:
        """Return where an append's keys are stored, and whether it is what they stand for.

        The meaning of both is that of `replog.core.events.KeysConfirmed`.

        Raises:
            DamagedLogError: the bytes that would tell do not verify.
        """

        first_id = self._contents.first_id
        candidates = [[known for known in each if known >= first_id] for each in candidates]
        read: dict[EntryId, BatchSpan] = {}

        def batch(entry_id: EntryId) -> BatchSpan:
            """Read each batch once: it may hold thousands of keys, and a retry asks for each."""
            if entry_id not in read:
                found = batch_of(self._contents, entry_id)
                read.update(dict.fromkeys((*found.keys, entry_id), found))
            return read[entry_id]

        def is_stored(first_id: EntryId) -> bool:
            its_topics = _topics_in(batch(first_id).topics, first_id, len(messages))
            is_same = its_topics == (list(topics) or [None] * len(messages))
            return is_same and _holds(self._contents, first_id, messages)

        try:
            return compare(keys, candidates, lambda id_: batch(id_).keys, is_stored)
        except TrimmedError:  # just now: what was deleted has no keys
            return self.confirm(keys=keys, messages=messages, candidates=candidates, topics=topics)


def _holds(contents: SegmentSet, first_id: EntryId, messages: Sequence[bytes]) -> bool:
    """Say whether `messages` are the entries from `first_id` on, byte for byte."""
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
        entry_line(EntryId(first_id + place), message) for place, message in enumerate(messages)
    )


def _topics_in(topics: Topics, first_id: EntryId, count: int) -> list[str | None]:
    """Return the topic of each of some entries of one batch."""
    by_id = {entry_id: name for name, ids in topics.items() for entry_id in ids}
    return [by_id.get(EntryId(first_id + place)) for place in range(count)]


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
    """Yield the keys of each batch that has some, from the one of `first_id` on or earlier."""
    offset = opened.point_before(first_id).offset
    size = _WINDOW_BYTES
    while offset < segment.stop.offset:
        window = opened.read(offset, offset + size)
        whole = window.rfind(b"\n") + 1
        if not whole:
            if offset + size >= segment.stop.offset:
                raise opened.rotten()  # the last line ended there
            size *= 2
            continue
        at = window.find(_KEYS, 0, whole)
        while at != -1:
            plain = _PLAIN_KEYS.match(window, at + len(_KEYS) - 1)
            if plain is not None:
                yield _decode_keys(plain[0])
            else:
                start, stop = window.rfind(b"\n", 0, at) + 1, window.find(b"\n", at) + 1
                try:
                    yield parse_trailer(window[start:stop]).keys
                except LineError as error:
                    raise opened.rotten() from error
            at = window.find(_KEYS, at + 1, whole)
        offset += whole
        size = _WINDOW_BYTES


def compare(
    keys: Sequence[str | None],
    candidates: Sequence[Sequence[EntryId]],
    batch_keys: BatchKeys,
    is_stored: Callable[[EntryId], bool],
) -> tuple[tuple[EntryId, ...], bool]:
    """Decide for `StoredKeys.confirm`, whatever holds the log.

    Args:
        is_stored: whether the append's messages are the entries from an id on.
    """
    places = _Places(batch_keys)
    found = tuple(_place_of(keys, place, candidates[place], places) for place in range(len(keys)))
    place, known = next(((at, one) for at, one in enumerate(found) if one), (0, NO_ENTRY))
    first_id = EntryId(known - place)
    if not known or first_id < 1:
        return found, False
    last_id = EntryId(first_id + len(keys) - 1)
    in_order = all(not one or one == first_id + at for at, one in enumerate(found))
    own = set(keys)
    is_whole = all(
        first_id <= entry_id <= last_id for entry_id, key in batch_keys(known).items() if key in own
    )
    is_same = in_order and is_whole and is_stored(first_id)
    named = ((EntryId(first_id + at), key) for at, key in enumerate(keys) if key is not None)
    # The message alone may be another client's, which happens to stand beside the known one.
    return found, is_same and all(batch_keys(id_).get(id_) == key for id_, key in named)


class _Places:
    """Where each key stands in the batches that were looked at, turned around once a batch."""

    def __init__(self, batch_keys: BatchKeys) -> None:
        self._batch_keys = batch_keys
        self._turned: dict[int, tuple[Mapping[EntryId, str], dict[str, list[EntryId]]]] = {}

    def of(self, key: str, candidate: EntryId) -> list[EntryId]:
        """Return the ids of `key` in the batch of `candidate`, ascending."""
        keys = self._batch_keys(candidate)
        if id(keys) not in self._turned:
            ids: dict[str, list[EntryId]] = {}
            for entry_id in sorted(keys):
                ids.setdefault(keys[entry_id], []).append(entry_id)
            self._turned[id(keys)] = keys, ids
        return self._turned[id(keys)][1].get(key, [])


def _place_of(
    keys: Sequence[str | None], place: int, candidates: Sequence[EntryId], places: _Places
) -> EntryId:
    """Return the id at which the key of one message is stored; 0 where it is not.

    The key of several entries together stands at the first and at the last of them.
    """
    key = keys[place]
    if key is None:
        return NO_ENTRY
    is_end_of_run = place > 0 and place == len(keys) - 1 and keys[0] == key
    for candidate in reversed(candidates):
        ids = places.of(key, candidate)
        if ids and not is_end_of_run:
            return ids[0]
        if len(ids) > 1:
            return ids[-1]
    return NO_ENTRY
