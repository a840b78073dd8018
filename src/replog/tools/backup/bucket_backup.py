"""A backup in a bucket: `BucketStore` writes it, and `BucketView` shows it as a directory.

    segments/FIRST.ndjson         a sealed segment
    tail/FIRST/START-STOP.part    the bytes [START, STOP) of the open segment
    marks, consumers.json         as in a backup directory

There are no locks. Committed bytes are identical on all nodes, so two backups of one log write the
same content under the same name, and an older `marks` only understates the end.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from copy import copy
from dataclasses import dataclass
from functools import partial
from itertools import dropwhile, islice
from threading import Thread
from typing import Final, NoReturn

from replog.core.errors import ArchivedObjectError, BucketError
from replog.core.types import NO_ENTRY, EntryId
from replog.storage.files import DataFiles, parse_segment_name, segment_name
from replog.storage.format.listing import ListedSegment
from replog.storage.node_state import MarksFile
from replog.storage.recovery.survey import list_segments
from replog.storage.segments import VERIFY_STEP_BYTES
from replog.tools.backup.bucket import Bucket
from replog.tools.backup.offsets import OFFSETS_FILE_NAME
from replog.tools.backup.view import SegmentRange, last_trailer

TRANSFERS_MAX: Final = 4
"""How many segments are uploaded or downloaded at once. Each one is held in memory."""

RECHECKED_SEGMENTS_MAX: Final = 1000
"""How many of the log's oldest segments each round checks again. One listing returns that many."""

_PART_PATTERN = re.compile(r"tail/([0-9]{20})/([0-9]+)-([0-9]+)\.part")


@dataclass(frozen=True, slots=True)
class _Part:
    key: str
    first_id: EntryId
    start: int
    stop: int


def _parse_part(key: str) -> _Part | None:
    match = _PART_PATTERN.fullmatch(key)
    return _Part(key, EntryId(int(match[1])), int(match[2]), int(match[3])) if match else None


def _segment_key(first_id: EntryId) -> str:
    return f"segments/{segment_name(first_id)}"


def part_start(stored_bytes: int, size: int) -> int:
    """Return where the part starts that extends a segment from `stored_bytes` to `size`.

    Objects cannot be appended to, and uploading only the new bytes could leave 40,000 objects for
    a restore to fetch. With rounded starts, a reader needs at most one part for each bit of `size`.
    """
    bits = (stored_bytes ^ size).bit_length()
    return stored_bytes >> bits << bits


def _start_transfer[T](transfer: Callable[[], T]) -> Future[T]:
    """Run a request in a daemon thread. An executor would delay Ctrl-C until its retries end."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(transfer())
        except Exception as error:  # noqa: BLE001 - `result` raises it
            future.set_exception(error)

    Thread(target=run, daemon=True).start()
    return future


def _refuse_write(*_: object, **__: object) -> NoReturn:
    raise AssertionError("a view of a bucket is read-only")


class BucketView:
    """A `BackupView` of the backup as it was when the view was created. One thread may use it.

    The objects are read in the reverse order of their uploads, so a running backup cannot make the
    view inconsistent. Paths start with the bucket's URL.

    Attributes:
        first_part: the oldest part of the last segment, if that was assembled from parts.
    """

    sync_count = 0
    make_directory = rename = link = remove = sync_directory = lock = _refuse_write
    derived_files = drop_cached_pages = _refuse_write

    def __init__(self, bucket: Bucket, *, omits_archived: bool = False) -> None:
        """List the backup. With `omits_archived`, archived parts and offsets count as missing."""
        self._bucket = bucket
        self._omits_archived = omits_archived
        self._downloads: dict[str, Future[bytes]] = {}
        """The segment that is being read in full, and those after it."""
        found = {OFFSETS_FILE_NAME: self._get(OFFSETS_FILE_NAME), "marks": bucket.get("marks")}
        self._contents = {key: data for key, data in found.items() if data is not None}
        self._sizes = {key: len(data) for key, data in self._contents.items()}
        """The size of every visible file, by key. Invariant: the keys are sorted."""
        mark = MarksFile.open(self, f"{bucket.url}/marks").durable if found["marks"] else None
        first_part, tail = self._read_newest_tail()
        for key, size in bucket.sizes("segments/"):
            if parse_segment_name(key.removeprefix("segments/")) is not None:
                self._sizes[key] = size
        key = _segment_key(first_part.first_id if first_part else NO_ENTRY)
        self.first_part = first_part if len(tail) > self._sizes.get(key, 0) else None
        if self.first_part is not None:
            self._contents[key] = tail
            self._sizes[key] = len(tail)
        self._sizes = dict(sorted(self._sizes.items()))
        if mark is not None:
            self._hide_unfinished_uploads(mark.segment_first_id)

    def _get(self, key: str) -> bytes | None:
        try:
            return self._bucket.get(key)
        except ArchivedObjectError:
            if not self._omits_archived:
                raise
            return None

    def _read_newest_tail(self) -> tuple[_Part | None, bytes]:
        """Return the first part and the bytes of the last segment that has parts."""
        parts: list[_Part] = []
        for key, _ in self._bucket.sizes("tail/"):
            if (part := _parse_part(key)) is not None:
                if parts and parts[0].first_id != part.first_id:
                    parts.clear()
                parts.append(part)
        first_part = None
        data = b""
        while usable := [part for part in parts if part.start <= len(data) < part.stop]:
            part = max(usable, key=lambda part: part.stop)
            parts.remove(part)
            if (content := self._get(part.key)) is None:
                break  # The segment was sealed meanwhile, so it is in the listing that follows.
            first_part = first_part or part
            data = data[: part.start] + content
        return first_part, data

    def _hide_unfinished_uploads(self, marked_id: EntryId) -> None:
        """End the backup at the first gap after `marks`.

        Uploads finish in any order, so such a gap is an upload that is running or was interrupted.
        """
        disk = DataFiles(self, self._bucket.url)
        for file in list_segments(disk)[:-1]:
            trailer = last_trailer(disk, file) if file.first_id >= marked_id else None
            if trailer is not None and not (trailer.seal and trailer.last_id + 1 == file.stop_id):
                last_key = _segment_key(file.first_id)
                self._sizes = {key: size for key, size in self._sizes.items() if key <= last_key}
                return

    def limited_to(self, segments: SegmentRange) -> BucketView:
        view = copy(self)
        view._sizes = {key: size for key, size in self._sizes.items() if segments.shows(key)}  # noqa: SLF001
        return view

    def _key(self, path: str) -> str:
        return path.removeprefix(f"{self._bucket.url}/")

    def exists(self, path: str) -> bool:
        key = self._key(path)
        return bool(self._sizes) if key == "segments" else key in self._sizes

    def size(self, path: str) -> int:
        return self._sizes[self._key(path)]

    def list(self, directory: str) -> list[str]:
        prefix = f"{self._key(directory)}/"
        return [key.removeprefix(prefix) for key in self._sizes if key.startswith(prefix)]

    def open(self, path: str, *, writable: bool, create: bool = False) -> _ObjectFile:
        del writable, create
        if not self.exists(path):
            raise FileNotFoundError(path)
        return _ObjectFile(self, path)

    def read(self, path: str, offset: int, size: int) -> bytes:
        """Read from a file. A large read downloads all of it, and starts on the next segments."""
        key = self._key(path)
        size_max = self._sizes[key]
        part = range(offset, min(offset + size, size_max))
        if not part:
            return b""
        if key in self._contents:
            return self._contents[key][part.start : part.stop]
        if key not in self._downloads and len(part) < min(size_max, VERIFY_STEP_BYTES):
            return self._download(key, part)
        if key != next(iter(self._downloads), None):
            following = dropwhile(lambda other: other != key, self._sizes)
            self._downloads = {
                other: self._downloads.get(other)
                or _start_transfer(partial(self._download, other, None))
                for other in islice(following, TRANSFERS_MAX + 1)
                if other not in self._contents
            }
        return self._downloads[key].result()[part.start : part.stop]

    def read_files(self, paths: Sequence[str]) -> Iterator[bytes]:
        """Download further ahead with each file, because many searches end in the first."""

        def fetch(key: str) -> bytes:
            return self._contents[key] if key in self._contents else self._download(key, None)

        keys = map(self._key, paths)
        downloads: deque[Future[bytes]] = deque()
        for count in range(1, len(paths) + 1):
            for key in islice(keys, min(count, TRANSFERS_MAX) - len(downloads)):
                downloads.append(_start_transfer(partial(fetch, key)))
            yield downloads.popleft().result()

    def _download(self, key: str, part: range | None) -> bytes:
        data = self._bucket.get(key, part)
        if data is None or len(data) != (self._sizes[key] if part is None else len(part)):
            raise BucketError(f"{self._bucket.url}/{key} changed while it was read")
        return data


class _ObjectFile:
    """The reading half of a `File`."""

    write_at = allocate = truncate = sync = _refuse_write

    def __init__(self, view: BucketView, path: str) -> None:
        self._view = view
        self._path = path

    def read_at(self, offset: int, size: int) -> bytes:
        return self._view.read(self._path, offset, size)

    def size(self) -> int:
        return self._view.size(self._path)

    def close(self) -> None:
        """Do nothing, because the view owns the downloads."""


class BucketStore:
    """A `BackupStore` in a bucket. Any thread may call `warn`."""

    def __init__(self, bucket: Bucket, warn: Callable[[str], None] = lambda _: None) -> None:
        self._bucket = bucket
        self._warn = warn
        view = BucketView(bucket, omits_archived=True)
        self.files = DataFiles(view, bucket.url)
        self._is_view_current = True
        self._first_part = view.first_part
        """The oldest part that a reader needs, in the last segment that had parts."""
        self._sealed_id: EntryId | None = None
        """The first id of the last sealed segment since the last flush."""
        self._uploads: deque[Future[None]] = deque()
        self._deleter = ThreadPoolExecutor(1)
        """Deletes in the background, because a quiet log's segment has thousands of parts."""

    def prepare(self) -> None:
        """Do nothing, because a bucket has no directories."""

    def find_missing(self, sealed: Sequence[ListedSegment]) -> list[ListedSegment]:
        """Trust the segments that have the listed size, which is known even if they are archived.

        Calls after the first check only the oldest objects, which are the first that a lifecycle
        rule deletes from the bucket, and that retention deletes from the nodes.
        """
        sizes: dict[str, int] = {}
        if self._is_view_current:
            sizes = {_segment_key(file.first_id): file.size for file in list_segments(self.files)}
        elif sealed := sealed[:RECHECKED_SEGMENTS_MAX]:
            listing = self._bucket.sizes("segments/", _segment_key(EntryId(sealed[0].first - 1)))
            for key, size in listing:
                sizes[key] = size
                if key >= _segment_key(sealed[-1].first):
                    break
        self._is_view_current = False
        return [item for item in sealed if sizes.get(_segment_key(item.first)) != item.bytes]

    def write_segment(
        self, first_id: EntryId, data: bytes, *, stored_bytes: int, is_sealed: bool
    ) -> None:
        if is_sealed:
            self._wait_for_uploads(remaining=TRANSFERS_MAX - 1)
            key = _segment_key(first_id)
            self._uploads.append(_start_transfer(partial(self._bucket.put, key, data)))
            self._sealed_id = max(first_id, self._sealed_id or first_id)
            return
        # Readers use only the newest tail, so the segments before it must be complete.
        self._wait_for_uploads(remaining=0)
        start = part_start(stored_bytes, len(data))
        if start and not self._still_has_parts(first_id):
            start = 0
        key = f"tail/{first_id:020}/{start:08}-{len(data):08}.part"
        self._bucket.put(key, data[start:])
        if start == 0:
            self._first_part = _Part(key, first_id, start, len(data))

    def _still_has_parts(self, first_id: EntryId) -> bool:
        part = self._first_part
        return bool(part and part.first_id == first_id and self._bucket.get(part.key, range(1)))

    def flush(self) -> None:
        self._wait_for_uploads(remaining=0)
        if self._sealed_id is not None:
            self._deleter.submit(self._delete_parts, self._sealed_id)
            self._sealed_id = None

    def write_file(self, name: str, data: bytes) -> None:
        self._bucket.put(name, data)

    def _wait_for_uploads(self, *, remaining: int) -> None:
        while len(self._uploads) > remaining:
            self._uploads.popleft().result()

    def _delete_parts(self, sealed_id: EntryId) -> None:
        """Delete the parts of all segments up to `sealed_id`, including those left by a kill."""
        try:
            for key, _ in self._bucket.sizes("tail/"):
                if (part := _parse_part(key)) is not None and part.first_id <= sealed_id:
                    self._bucket.delete(key)
        except BucketError as error:
            self._warn(f"warning: {error}. The backup is valid, but unused parts remain in tail/")
