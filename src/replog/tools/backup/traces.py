"""Find the traces of a text in stored lines: in messages, topics, keys, errors and names.

The ids, times and hashes of a log contain every short number, so the lines that replog wrote
are parsed, and a short text is searched only in the fields that users fill. Any other line,
including a torn or corrupt one, is searched as it is.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

import msgspec

from replog.core.types import Authors
from replog.storage.format.entry_metadata import ERASED_MESSAGE
from replog.storage.format.lines import ENTRY_PREFIX, HEADER_PREFIX
from replog.storage.format.trailers import TRAILER_PREFIX, StoredConsumer
from replog.tools.backup.erasure import quotes_nothing
from replog.tools.backup.offsets import OffsetSnapshot
from replog.tools.backup.text_search import TextSearch

_METADATA_PREFIXES: Final = (HEADER_PREFIX, TRAILER_PREFIX, b'{"snapshot":{')
STORED_LINE_PREFIXES: Final = (ENTRY_PREFIX, *_METADATA_PREFIXES)

_STRING: Final = rb'"(?:[^"\\]++|\\.)*+"'
_ENTRY_LINE_PATTERN: Final = re.compile(
    rb'\{"id":(?P<id>[0-9]{1,16}),"message":(?P<message>%b)(?:,"topic":(?P<topic>%b))?'
    rb'(?:,"time":"[0-9T:.Z-]++")?(?:,"by":(?P<by>%b))?(?:,"salt":"[0-9a-f]{32}")?\}'
    % (_STRING, _STRING, _STRING)
)
"""An entry in a segment, or with its metadata in an export."""

_RANDOM_KEY_PATTERN: Final = re.compile(
    r"(?:ingest-)?[0-9a-f]{32}"  # The client, and /ingest.
    r"|outbox-[0-9a-f]{24}"
    r"|[0-9a-f]{16}-[0-9]+"  # A secondary that forwards an append.
    r"|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}",  # A UUID.
    re.IGNORECASE,
)
_PROCESS_SUFFIX_PATTERN: Final = re.compile(r":[0-9]+-[0-9a-f]{4}\Z")
"""The process id and the random digits in the default name of a lease holder."""


class Place(StrEnum):
    """The kinds of stored text. Each value is the phrase for a message to the operator."""

    MESSAGE = "the message"
    KEY = "the idempotency key"
    TOPIC = "a topic"
    TOKEN = "the name of a token"  # noqa: S105 - not a password
    CONSUMER = "the name of a consumer"
    HOLDER = "the name of a consumer's process"
    ERROR = "a consumer's error"
    OTHER = "other data"


@dataclass(frozen=True, slots=True)
class Trace:
    """A stored text.

    Attributes:
        content: the whole field, or "" for `Place.OTHER`.
        entry_id: set for a message and for a key.
    """

    place: Place
    content: str = ""
    entry_id: int | None = None


class _Metadata(msgspec.Struct, frozen=True):
    """The fields of a header or a trailer that users fill."""

    by: str | Authors = ()
    keys: dict[int, str] = {}
    topics: dict[str, msgspec.Raw] = {}
    consumers: dict[str, StoredConsumer | None] = {}


class _MetadataLine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A header, a trailer or a backup's `consumers.json`."""

    segment: _Metadata = _Metadata()
    batch: _Metadata = _Metadata()
    snapshot: OffsetSnapshot | None = None
    sha256: str = ""


_decode_metadata_line = msgspec.json.Decoder(_MetadataLine).decode
_decode_string = msgspec.json.Decoder(str).decode


def find_traces(search: TextSearch, data: bytes) -> Iterator[Trace]:
    """Yield the matching texts in `data`, which may be any bytes. A trace may be yielded twice."""
    if not search.texts:
        return
    for block in search.blocks(data):
        if search.may_match(block):
            yield from _search_lines(search, block)


def _search_lines(search: TextSearch, data: bytes) -> Iterator[Trace]:
    other_lines = []
    for line in data.split(b"\n"):
        traces = _search_stored_line(search, line)
        if traces is None:
            other_lines.append(line)
        else:
            yield from traces
    # These lines are searched together, because the text may have a line break.
    other_data = b"\n".join(other_lines)
    if search.matches(other_data.decode(errors="replace")):
        yield Trace(Place.OTHER)


def _search_stored_line(search: TextSearch, line: bytes) -> list[Trace] | None:
    """Return the line's matching texts, or None if it is not an intact line of replog."""
    try:
        if entry := _ENTRY_LINE_PATTERN.fullmatch(line):
            return [trace for trace in _entry_texts(entry) if search.matches(trace.content)]
        if line.startswith(_METADATA_PREFIXES):
            return _search_metadata_line(search, line)
    except msgspec.DecodeError, UnicodeDecodeError:
        pass
    return None


def _entry_texts(entry: re.Match[bytes]) -> Iterator[Trace]:
    if entry["message"] != ERASED_MESSAGE:
        yield Trace(Place.MESSAGE, _decode_string(entry["message"]), int(entry["id"]))
    if entry["topic"]:
        yield Trace(Place.TOPIC, _decode_string(entry["topic"]))
    if entry["by"]:
        yield Trace(Place.TOKEN, _decode_string(entry["by"]))


def _search_metadata_line(search: TextSearch, line: bytes) -> list[Trace]:
    parsed = _decode_metadata_line(line)
    texts = [*_metadata_texts(parsed.segment), *_metadata_texts(parsed.batch)]
    if parsed.snapshot:
        texts.extend(_snapshot_texts(parsed.snapshot))
    distinctive_search = search.distinctive()
    traces = []
    for trace in texts:
        is_random = trace.place is Place.KEY and _RANDOM_KEY_PATTERN.fullmatch(trace.content)
        field_search = distinctive_search if is_random else search
        if field_search.matches(trace.content):
            traces.append(trace)
    # A later release may store text in a field that this one does not know.
    if not traces and distinctive_search.matches(line.decode()):
        return [Trace(Place.OTHER)]
    return traces


def _metadata_texts(metadata: _Metadata) -> Iterator[Trace]:
    for entry_id, key in metadata.keys.items():
        yield Trace(Place.KEY, key, entry_id)
    for topic in metadata.topics:
        yield Trace(Place.TOPIC, topic)
    if isinstance(metadata.by, str):
        yield Trace(Place.TOKEN, metadata.by)
    else:
        yield from (Trace(Place.TOKEN, author) for _, author in metadata.by if author)
    for name, consumer in metadata.consumers.items():
        yield Trace(Place.CONSUMER, name)
        if consumer is not None:
            yield from _consumer_texts(consumer)


def _snapshot_texts(snapshot: OffsetSnapshot) -> Iterator[Trace]:
    for offset in snapshot.offsets:
        yield Trace(Place.CONSUMER, offset.consumer)
        owner = offset.owner or ""
        consumer = StoredConsumer(handled=offset.handled_id, failed=offset.failed, owner=owner)
        yield from _consumer_texts(consumer)


def _consumer_texts(consumer: StoredConsumer) -> Iterator[Trace]:
    yield Trace(Place.TOKEN, consumer.owner)
    yield Trace(Place.HOLDER, _PROCESS_SUFFIX_PATTERN.sub("", consumer.holder))
    errors = list((consumer.failed or {}).values())
    if consumer.stuck:
        errors.append(consumer.stuck.error)
    for error in errors:
        if not quotes_nothing(error):
            yield Trace(Place.ERROR, error)
