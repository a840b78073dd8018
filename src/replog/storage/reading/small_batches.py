"""Add the topic, the time and the author to the entries of many consecutive batches at once.

PURE. A long read of small batches spends most of its time on their trailers. One regular expression
therefore finds them all, and the usual trailer is not parsed as JSON.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from io import BytesIO
from itertools import islice
from operator import add, itemgetter
from typing import Final

import msgspec

from replog.core.topics import Topics
from replog.storage.format.entry_metadata import TOPIC_FIELD_PREFIX, MetadataFields
from replog.storage.format.lines import ENTRY_END, TOPIC_BYTES_MAX, encode_messages
from replog.storage.format.trailers import parse_topics

_TRAILER_PATTERN: Final = re.compile(
    rb'\{"batch":(?:\{"first":([0-9]++),"last":([0-9]++),"epoch":[0-9]++,"commit":[0-9]++'
    rb'(,"time":"[^"]++")(?:,"salt":"[0-9a-f]{32}"|)(,"by":"[^"\\]++"|)(?:,"keys":\{[^}]++\}|)'
    rb'(?:,"topics":(?:\{("[^"\\]{1,%d}+"):(\[[^]]++\])\}|(\{[^}]++\}))|)'
    rb',"(?:prev|consumers)":[^\n]++\n|([^\n]++\n))' % TOPIC_BYTES_MAX
)
"""Matches any verified trailer.

A usual one gives its first and last id, its time and author as JSON fields, and either the name and
the ids of its only topic, or the object with all topics. Any other gives only the rest of its line.
"""
_PARTS_PER_BATCH: Final = 1 + _TRAILER_PATTERN.groups

_SPLIT_BYTES_MIN: Final = 2048
"""For a shorter batch, `split_entries` takes longer to start than it saves."""

_without_entry_end: Final = itemgetter(slice(-len(ENTRY_END)))
_encode_json: Final = msgspec.json.Encoder().encode


def lines_with_metadata(
    batches: bytes, fields: MetadataFields, add_metadata: Callable[[bytes, bytes], bytes]
) -> bytes:
    """Return the entry lines of whole, verified `batches`, with the metadata `fields`.

    Args:
        fields: any but `salt` and `json`.
        add_metadata: does the same for one batch with an unusual trailer, such as one with several
            authors. It gets the entry lines and the trailer line.
    """
    assert not fields.salt, fields
    assert not fields.json, fields
    parts = _TRAILER_PATTERN.split(batches)
    columns = (parts[start::_PARTS_PER_BATCH] for start in range(_PARTS_PER_BATCH))
    results = []
    for entries, first, last, time, by, name, ids, topics, unusual in zip(*columns, strict=False):
        if not entries:
            continue
        if unusual:
            results.append(add_metadata(entries, b'{"batch":' + unusual))
            continue
        ending = (time if fields.time else b"") + (by if fields.by else b"") + ENTRY_END
        if not (fields.topic and (name or topics)):
            results.append(_with_ending(entries, ending))
        elif name and ids == _encode_ids(first, last):
            results.append(_with_ending(entries, TOPIC_FIELD_PREFIX + name + ending))
        else:
            encoded = topics or b"{%b:%b}" % (name, ids)
            results.append(_with_mixed_topics(entries, encoded, int(first), int(last), ending))
    return b"".join(results)


def split_entries(data: bytes, count_max: int | None = None) -> list[bytes]:
    """Return the leading entry lines without their `ENTRY_END`. An incomplete one is left out.

    `BytesIO` finds the newlines with `memchr`. For lines of 1 KB, that is three times as fast as
    `bytes.split`.
    """
    stream = BytesIO(data)
    lines = [*map(_without_entry_end, islice(stream, count_max))]
    if not data.endswith(b"\n", 0, stream.tell()):
        return lines[:-1]
    return lines


def _with_ending(entries: bytes, ending: bytes) -> bytes:
    if len(entries) < _SPLIT_BYTES_MIN:
        return entries.replace(ENTRY_END, ending)
    return ending.join(split_entries(entries)) + ending


def _encode_ids(first: bytes, last: bytes) -> bytes:
    """Return the JSON array of all ids of a batch."""
    if first == last:
        return b"[%b]" % first
    return _encode_json([*range(int(first), int(last) + 1)])


def _with_mixed_topics(
    entries: bytes, encoded_topics: bytes, first: int, last: int, ending: bytes
) -> bytes:
    topics = parse_topics(encoded_topics, first, last)
    lines = map(
        add, split_entries(entries), topic_fields_of_batch(topics, first, last), strict=True
    )
    return ending.join([*lines, b""])


def topic_fields_of_batch(topics: Topics, first: int, last: int) -> list[bytes]:
    """Return the JSON field `,"topic":"name"` of each entry, or b"" if it has no topic."""
    count = last + 1 - first
    names = encode_messages(topics)
    if len(names) == 1 and sum(map(len, topics.values())) == count:
        return [TOPIC_FIELD_PREFIX + names[0]] * count
    fields = [b""] * count
    for name, ids in zip(names, topics.values(), strict=True):
        field = TOPIC_FIELD_PREFIX + name
        for entry_id in ids:
            fields[entry_id - first] = field
    return fields
