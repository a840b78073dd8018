"""Search directories and files for the traces of a text, and name whatever cannot be searched."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from replog.core.errors import StorageError
from replog.storage.mounts import require_mounted
from replog.tools.backup.text_search import TextSearch
from replog.tools.backup.traces import STORED_LINE_PREFIXES, Place, Trace, find_traces

_TRACES_MAX: Final = 100
"""Bounds the memory and the time for a file that is full of matches."""

_CHUNK_BYTES: Final = 1024 * 1024
_LINE_BYTES_MAX: Final = 64 * 1024 * 1024
"""A longer line is searched in pieces. No log has one."""
_OVERLAP_BYTES: Final = 64 * 1024

_PACKED_START_PATTERN: Final = re.compile(
    rb"\x1f\x8b\x08"  # gzip
    rb"|PK\x03\x04"  # zip, and the files of office programs
    rb"|\x28\xb5\x2f\xfd"  # zstd
    rb"|\xfd7zXZ\x00"  # xz
    rb"|BZh[1-9]1AY&SY"  # bzip2
    rb"|\x04\x22\x4d\x18"  # LZ4
    rb"|7z\xbc\xaf\x27\x1c|Rar!\x1a\x07|PAR1|PGDMP|%PDF-"
    rb"|age-encryption\.org/|Salted__|-----BEGIN (?:PGP MESSAGE|AGE ENCRYPTED FILE)"
    rb"|.{257}ustar",  # tar, whose members may be compressed
    re.DOTALL,
)
_PACKED_SUFFIXES: Final = {".br", ".bz2", ".gpg", ".gz", ".lzma", ".tgz", ".xz", ".zip", ".zst"}
_PACKED_REASON: Final = "it is compressed, packed or encrypted. Unpack or delete it"
_START_BYTES: Final = 512

_GENERATED_FILE_PATTERNS: Final = {
    "segments": re.compile(
        r"marks|node\.json|reserve|diverged|incomplete\.json|retention\.json|topics\.db-shm"
        r"|index/(?:[0-9]{20}(?:\.fields)?\.index|scrubber\.json)"
    ),
    "verifier-key": re.compile(
        r"key|place|gaps|erased|verifier-key|checkpoint|checkpoints/[0-9T-]*(?:cosigned)?"
        r"|tile/[0-9xp./]+"
    ),
}
"""The files that hold only ids, times, hashes and random bytes, in a log's or a notary's directory.

They are not read, because any match in them would be false. Each key is a name by which such a
directory is recognised.
"""
_TOPIC_INDEX_NAMES: Final = {"topics.db", "topics.db-journal", "topics.db-wal"}
_LOG_ID_PATTERN: Final = re.compile(rb"[0-9a-f]{32,}")


@dataclass(frozen=True, slots=True)
class SearchedFile:
    """A file, with up to `_TRACES_MAX` distinct traces. Without any, it lacks the text."""

    path: str
    traces: list[Trace]


@dataclass(frozen=True, slots=True)
class Unsearched:
    """A path that may hold the text."""

    path: str
    reason: str

    def describe(self) -> str:
        return f"{self.path} was not searched: {self.reason}"


def search_paths(
    search: TextSearch, paths: Sequence[str], kept_ids: Collection[int]
) -> Iterator[SearchedFile | Unsearched]:
    """Yield a result for each file in `paths`, and for all else there that may hold the text.

    The messages of the entries `kept_ids` are ignored.
    """
    for found in _list_files(paths):
        if isinstance(found, Unsearched):
            yield found
            continue
        try:
            yield _search_file_or_successor(search, found, kept_ids)
        except OSError as error:
            yield Unsearched(str(found), error.strerror or str(error))


def _list_files(paths: Sequence[str]) -> Iterator[Path | Unsearched]:
    roots = [Path(os.path.realpath(path)) for path in paths if path]
    for path in paths:
        is_empty = True
        for found in _walk(path, roots, is_root=True):
            is_empty = False
            yield found
        if is_empty:
            yield Unsearched(path, "it has no files. Mount its disk, or leave it out")


def _walk(path: str, roots: Sequence[Path], *, is_root: bool) -> Iterator[Path | Unsearched]:
    try:
        mode = os.stat(path).st_mode
        names = sorted(os.listdir(path)) if stat.S_ISDIR(mode) else []
    except OSError as error:
        if isinstance(error, FileNotFoundError) and not is_root:
            yield Path(path)  # Its search follows a rename, or reports that it is missing.
        else:
            yield Unsearched(path, error.strerror or str(error))
        return
    if stat.S_ISREG(mode):
        yield Path(path)
    elif not stat.S_ISDIR(mode):
        holds_no_data = stat.S_ISSOCK(mode) or stat.S_ISFIFO(mode)
        if is_root or not holds_no_data:
            yield Unsearched(path, "it is neither a file nor a directory")
    elif os.path.islink(path) and not is_root:
        target = Path(os.path.realpath(path))
        if not any(map(target.is_relative_to, roots)):
            yield Unsearched(path, f"it is a link. Add its target, {target}, to the paths")
    elif not names:
        yield from _report_missing_disk(path)
    else:
        for name in names:
            yield from _walk(os.path.join(path, name), roots, is_root=False)


def _report_missing_disk(directory: str) -> Iterator[Unsearched]:
    try:
        require_mounted(directory)
    except StorageError:
        yield Unsearched(directory, "its disk is not mounted")


def _search_file_or_successor(
    search: TextSearch, path: Path, kept_ids: Collection[int]
) -> SearchedFile | Unsearched:
    """A running node or backup writes `NAME.new`, and may rename it to `NAME` during the search."""
    try:
        return _search_file(search, path, kept_ids)
    except FileNotFoundError:
        if path.suffix != ".new" or path.is_symlink():
            raise
        return _search_file(search, path.with_suffix(""), kept_ids)


def _search_file(
    search: TextSearch, path: Path, kept_ids: Collection[int]
) -> SearchedFile | Unsearched:
    if _is_generated(path):
        return SearchedFile(str(path), traces=[])
    traces: dict[Trace, None] = {}
    with path.open("rb") as file:
        start = file.read(_START_BYTES)
        if path.suffix.lower() in _PACKED_SUFFIXES or _PACKED_START_PATTERN.match(start):
            return Unsearched(str(path), _PACKED_REASON)
        file.seek(0)
        for trace in _find_file_traces(search, path, file):
            if trace.place is not Place.MESSAGE or trace.entry_id not in kept_ids:
                traces[trace] = None
            if len(traces) == _TRACES_MAX:
                break
    if not traces and path.name not in _TOPIC_INDEX_NAMES and not _is_utf8_text(path):
        return Unsearched(str(path), "it is not UTF-8 text. Convert it to UTF-8, or delete it")
    return SearchedFile(str(path), list(traces))


def _is_utf8_text(path: Path) -> bool:
    """UTF-16 can be valid UTF-8 too, but has zeros between its letters. A crash leaves a run."""
    try:
        with path.open(encoding="utf-8") as file:
            while text := file.read(_CHUNK_BYTES):
                if "\0" in text.strip("\0"):
                    return False
    except UnicodeDecodeError:
        return False
    return True


def _find_file_traces(search: TextSearch, path: Path, file: BinaryIO) -> Iterator[Trace]:
    for chunk in _read_chunks(file):
        if path.name in _TOPIC_INDEX_NAMES:  # Beside the topics, the index stores the log's id.
            yield from find_traces(search.distinctive(), chunk)
            yield from find_traces(search, _LOG_ID_PATTERN.sub(b"\0", chunk))
        else:
            yield from find_traces(search, chunk)


def _is_generated(path: Path) -> bool:
    path = path.absolute()
    for directory in path.parents:
        name = path.relative_to(directory).as_posix()
        for marker, pattern in _GENERATED_FILE_PATTERNS.items():
            if pattern.fullmatch(name) and (directory / marker).exists():
                return True
    return False


def _read_chunks(file: BinaryIO) -> Iterator[bytes]:
    """Yield whole lines where possible, so that each text is within at least one chunk."""
    overlap = b""
    while data := file.read(_CHUNK_BYTES) + file.readline(_LINE_BYTES_MAX):
        chunk = overlap + data
        yield chunk
        overlap = _overlap_after(chunk)


def _overlap_after(chunk: bytes) -> bytes:
    """Return the end of `chunk`, in which a text may start that ends in the next chunk."""
    last_line_start = chunk.rfind(b"\n", 0, -1) + 1
    if chunk.endswith(b"\n") and chunk.startswith(STORED_LINE_PREFIXES, last_line_start):
        return b""  # A part of such a line could not be parsed, so its hashes would be searched.
    overlap = chunk[-_OVERLAP_BYTES:]
    # Whole lines are preferred, because a cut could turn an exception into a match.
    first_line_end = overlap.find(b"\n", 0, _OVERLAP_BYTES // 2)
    if len(chunk) > _OVERLAP_BYTES and first_line_end != -1:
        return overlap[first_line_end + 1 :]
    return overlap
