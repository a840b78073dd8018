"""Entries with what the log says of them: topic, time, author, and salt.

PURE. docs/internals/storage-format.md has the form of a leaf, which never changes.
"""

from __future__ import annotations

from hashlib import sha256

import msgspec

from replog.storage.batches import BatchSpan
from replog.storage.format import Origin, encode_message, origin_in

_SALT = b',"salt":"'
_LINE_END = b"}\n"
"""Stands nowhere else: a newline in a message is escaped."""


class MetadataFields(msgspec.Struct, frozen=True, gc=False):
    """Which members entries are shown with; of those that an entry lacks it has none.

    Attributes:
        json: a message that is an array or an object is shown as one, not as its text.
    """

    topic: bool = False
    time: bool = False
    by: bool = False
    salt: bool = False
    json: bool = False


LEAF = MetadataFields(topic=True, time=True, by=True, salt=True)
TOPICS = MetadataFields(topic=True)


def detailed(payload: bytes, batch: BatchSpan, wanted: MetadataFields) -> list[bytes]:
    """Return the entries of a batch in `payload`, a line each without its newline."""
    lines = payload[batch.entries_start : batch.entries_stop].split(_LINE_END)
    del lines[-1]
    if wanted.json:
        lines = [*map(with_json, lines)]
    if wanted.topic and batch.topics_written:
        for name, ids in batch.topics.items():
            ending = b',"topic":%b' % encode_message(name)
            for entry_id in ids:
                lines[entry_id - batch.first_id] += ending
    said = EntryMetadata(payload[batch.entries_stop : batch.stop], wanted)
    if said.has_authors:
        return [b"%b%b}" % (line, said.of(id_)) for id_, line in enumerate(lines, batch.first_id)]
    if not said.salt:
        ending = said.common + b"}"
        return [line + ending for line in lines]
    before, salt = said.common + _SALT, said.salt  # `Said.of` without its call, for notaries
    return [
        line + before + sha256(salt + b"%d" % id_).hexdigest()[:32].encode() + b'"}'
        for id_, line in enumerate(lines, batch.first_id)
    ]


class EntryMetadata:
    """The members behind the topic, as the trailer of a batch says them.

    Attributes:
        common: those that its entries share.
        salt: what the salt of each is made of, with its id behind it; b"" for none.
        has_authors: they do not share their author.
    """

    def __init__(self, trailer: bytes, wanted: MetadataFields) -> None:
        has_more = wanted.time or wanted.by or wanted.salt
        origin = origin_in(trailer) if has_more else Origin()
        self.common = b',"time":"%b"' % origin.time.encode() if wanted.time else b""
        authors = origin.authors if wanted.by else ()
        if len(authors) == 1 and authors[0][0] == origin.first:
            self.common += _by(authors[0][1])
            authors = ()
        self._authors = authors[::-1]
        self.salt = b"%b/" % origin.salt.encode() if wanted.salt and origin.salt else b""
        self.has_authors = bool(authors)

    def of(self, entry_id: int) -> bytes:
        """Return all of one entry."""
        by = b""
        if self._authors:
            by = _by(next((name for first, name in self._authors if first <= entry_id), None))
        if not self.salt:
            return self.common + by
        digits = sha256(self.salt + b"%d" % entry_id).hexdigest()[:32].encode()
        return b'%b%b%b%b"' % (self.common, by, _SALT, digits)


def _by(name: str | None) -> bytes:
    return b"" if name is None else b',"by":%b' % encode_message(name)


def with_json(line: bytes) -> bytes:
    """Return an entry line, without its end, whose message is an array or an object as one."""
    before, mark, message = line.partition(b'"message":')
    if message[1:2] not in (b"{", b"["):
        return line
    try:
        value = msgspec.json.format(msgspec.json.decode(message, type=str), indent=-1)
    except (msgspec.DecodeError, RecursionError):
        return line
    return b"%b%b%b" % (before, mark, value.encode())
