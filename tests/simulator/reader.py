"""An independent reader of storage format 1 that shares no code with the log.

PURE.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import sha256
from posixpath import dirname

from tests.simulator.disk import SimFilesystem
from tests.simulator.images import Inode

GENESIS_HASH = bytes(32)

_TRAILER = re.compile(
    rb'^\{"batch":\{"first":(\d+),"last":(\d+),"epoch":(\d+),'
    rb'[^\n]*"hash":"([0-9a-f]{64})"\}\}\n',
    re.MULTILINE,
)
_HEADER = re.compile(rb'\{"segment":\{[^\n]*?"first":(\d+)[^\n]*,"prev":"([0-9a-f]{64})"\}\}\n')
_TRIM_POINT = re.compile(rb'"beginning":\s*\{\s*"last_id":\s*(\d+)')
_ENTRY = re.compile(rb'^\{"id":(\d+),"message":("[^\n]*")\}$', re.MULTILINE)


@dataclass(frozen=True, slots=True)
class ParsedBatch:
    """A batch whose hash is correct and chains to the previous batch."""

    first_id: int
    last_id: int
    epoch: int
    prev: bytes
    hash: bytes
    messages: tuple[bytes, ...]
    stop: int
    keys: tuple[tuple[int, str], ...] = ()
    topics: tuple[tuple[int, str], ...] = ()
    trailer: bytes = field(default=b"", repr=False)

    @property
    def authors(self) -> list[str | None]:
        """The author of each entry. A trailer names one author, or the id of each change."""
        by = json.loads(self.trailer)["batch"].get("by")
        changes = dict(by) if isinstance(by, list) else {self.first_id: by}
        authors: list[str | None] = []
        for entry_id in range(self.first_id, self.last_id + 1):
            authors.append(changes.get(entry_id, authors[-1] if authors else None))
        return authors


@dataclass(frozen=True, slots=True)
class Lines:
    """The entries that a read returned, one per line, from the log start `first_id` on."""

    first_id: int
    data: bytes


@lru_cache(1024)
def scan(data: bytes, *, prev: bytes, last_id: int) -> tuple[ParsedBatch, ...]:
    """Return the result of `scan_once`, cached because all nodes hold the same bytes."""
    return scan_once(data, prev=prev, last_id=last_id)


def scan_once(data: bytes, *, prev: bytes, last_id: int) -> tuple[ParsedBatch, ...]:
    """Return the valid batches from the start of the data up to the first invalid one."""
    found: list[ParsedBatch] = []
    start = 0
    for match in _TRAILER.finditer(data):
        hashed = data[start : match.start(4)]
        entries = _ENTRY.findall(hashed)
        own_hash = bytes.fromhex(match.group(4).decode())
        first, last, epoch = (int(match.group(group)) for group in (1, 2, 3))
        ids = [int(number) for number, _ in entries]
        if sha256(prev + hashed).digest() != own_hash or first != last_id + 1:
            break
        if ids != list(range(first, last + 1)):
            break
        messages = tuple(message for _, message in entries)
        trailer = _keys(match.group()), _topics(match.group()), match.group()
        found.append(
            ParsedBatch(first, last, epoch, prev, own_hash, messages, match.end(), *trailer)
        )
        prev, last_id, start = own_hash, last, match.end()
    return tuple(found)


def find_trailers(data: bytes, *, after_id: int) -> list[bytes]:
    """Return the trailers of the batches that end after an id, without verifying them."""
    return [match.group() for match in _TRAILER.finditer(data) if int(match[2]) > after_id]


def last_batch(data: bytes, heads: Mapping[int, Collection[bytes]]) -> ParsedBatch | None:
    """Return a file's last batch if it follows one of `heads`, which maps last ids to hashes."""
    trailers = list(_TRAILER.finditer(data))
    if not trailers:
        return None
    start = trailers[-2].end() if len(trailers) > 1 else 0
    after = int(trailers[-1].group(1)) - 1
    for prev in heads.get(after, ()):
        for batch in scan(data[start : trailers[-1].end()], prev=prev, last_id=after):
            return batch
    return None


def _keys(trailer: bytes) -> tuple[tuple[int, str], ...]:
    """Return the idempotency key of each entry that has one."""
    if b',"keys":{' not in trailer:
        return ()
    keys = json.loads(trailer)["batch"]["keys"]
    return tuple(sorted((int(entry_id), key) for entry_id, key in keys.items()))


def _topics(trailer: bytes) -> tuple[tuple[int, str], ...]:
    """Return the topic of each entry that has one."""
    if b',"topics":{' not in trailer:
        return ()
    topics = json.loads(trailer)["batch"]["topics"]
    return tuple(sorted((entry_id, name) for name, ids in topics.items() for entry_id in ids))


@dataclass(slots=True)
class _ScannedFile:
    name: str
    inode: Inode
    rewrites: int
    stop: int


@dataclass(slots=True)
class DurableView:
    """An incrementally updated view of the batches that would survive a power loss now.

    Attributes:
        ends: Maps the last id of each valid, non-empty batch to its hash, up to the first invalid
            batch. If older segments were removed, it also has the head that precedes the first
            file.
        hashes: The hashes of the valid batches, including the empty ones.
        missing_id: The last id of the trimmed or lost segments, or 0.
        is_intact: Whether the files hold nothing but valid batches.
    """

    disk: SimFilesystem
    directory: str
    ends: dict[int, bytes] = field(default_factory=dict)
    hashes: set[bytes] = field(default_factory=set)
    is_intact: bool = True
    last_id: int = 0
    hash: bytes = GENESIS_HASH
    missing_id: int = 0
    _files: list[_ScannedFile] = field(default_factory=list)
    _durable_changes: int = -1

    @property
    def is_readable(self) -> bool:
        """Whether all durable batches are also in the page cache, which a rollback may truncate."""
        last = self._files[-1] if self._files else None
        return last is None or len(last.inode.cached) >= last.stop

    def files(self) -> Sequence[tuple[str, Inode]]:
        """Return the segments, except those that an interrupted trim has yet to delete."""
        files = self.disk.durable_files(self.directory)
        state = dict(self.disk.durable_files(dirname(self.directory))).get("node.json")
        trim_point = _TRIM_POINT.search(state.durable) if state is not None else None
        first_id = int(trim_point[1]) + 1 if trim_point else 1
        segments = [(name, inode) for name, inode in files if name.endswith(".ndjson")]
        kept = [(name, inode) for name, inode in segments if int(name[:20]) >= first_id]
        return kept if kept and int(kept[0][0][:20]) == first_id else segments

    def refresh(self) -> list[ParsedBatch]:
        """Update the view from the disk, and return the newly found batches."""
        if self._durable_changes == self.disk.durable_changes:
            return []
        files = self.files()
        scanned_count = len(self._files)
        has_only_grown = scanned_count <= len(files) and all(
            old.name == name
            and old.inode is inode
            and old.rewrites == inode.rewrites
            and old.stop <= len(inode.durable)
            for old, (name, inode) in zip(self._files, files, strict=False)
        )
        if not has_only_grown:
            self._files.clear()
            self.ends.clear()
            self.hashes.clear()
            self.last_id, self.hash, scanned_count = 0, GENESIS_HASH, 0
        if scanned_count == 0:
            header = _HEADER.match(files[0][1].durable) if files else None
            if header is not None and 1 < int(header[1]) == int(files[0][0][:20]):
                self.last_id, self.hash = int(header[1]) - 1, bytes.fromhex(header[2].decode())
                self.ends[self.last_id] = self.hash
            self.missing_id = self.last_id
        self._durable_changes = self.disk.durable_changes
        found: list[ParsedBatch] = []
        self.is_intact = True
        for index, (name, inode) in enumerate(files):
            if index < scanned_count - 1:
                continue
            if index == scanned_count:
                self._files.append(_ScannedFile(name, inode, inode.rewrites, 0))
                scanned_count += 1
            scanned = self._files[index]
            if scanned.stop == len(inode.durable):
                continue
            begin = scanned.stop
            batches = scan(bytes(inode.durable[begin:]), prev=self.hash, last_id=self.last_id)
            for batch in batches:
                self.hashes.add(batch.hash)
                if batch.messages:
                    self.ends[batch.last_id] = batch.hash
                self.last_id, self.hash, scanned.stop = (
                    batch.last_id,
                    batch.hash,
                    begin + batch.stop,
                )
            found += batches
            if scanned.stop != len(inode.durable):
                self.is_intact = False
                break
        return found
