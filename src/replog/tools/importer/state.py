"""The state of the imports into one log: a SQLite database with an outbox and a list of files.

A file's rows, the hashes of its records and its item in the list are committed together, so a file
is staged whole or not at all. The relay deletes rows in id order, so the lowest id tells how far it
has come. A recovery gives a log a new id, and so a new state, but an import that was interrupted
continues in the state that has its rows.
"""

from __future__ import annotations

import errno
import os
import sqlite3
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from replog.client.batching import DEFAULT_BATCH_BYTES
from replog.common.platforms import lock_file
from replog.tools.importer.csv_records import WrongGuessError
from replog.tools.importer.entries import EntryBatch, NewEntry
from replog.tools.importer.record_hashes import HASH_BYTES, HashChunk, HashedFile
from replog.tools.outbox.database import DatabaseError, TableName
from replog.tools.outbox.sqlite import SqliteDatabase

_LOCK_POLL_INTERVAL_S: Final = 0.1
_OUTBOX: Final = TableName(None, "outbox")
_INSERT_HASHES: Final = "INSERT INTO hashes (file, chunk) VALUES (?, ?)"
_PRAGMAS: Final = (
    "page_size = 65536",
    "secure_delete = OFF",
    "synchronous = EXTRA",
    "ignore_check_constraints = ON",
)
"""Large pages need fewer system calls. Overwriting deleted rows is unnecessary, because `finish`
rebuilds the file. Without EXTRA, a power loss could undo the claim of a batch that was sent. The
importer has already checked each topic, and each message against the log's own limit."""


class FileStatus(StrEnum):
    STAGED = "staged"
    IMPORTED = "imported"
    ABANDONED = "abandoned"


class StoredBatch(msgspec.Struct, frozen=True):
    """The last row and the last entry of a batch, and the id that the log had when it stored it."""

    row_id: int
    entry_id: int
    log_id: str


class KnownFile(msgspec.Struct, frozen=True):
    """A file that has been staged. It is stored as JSON, so a new field needs a default.

    Attributes:
        path, sha256: as in `Source`.
        options: from `ImportOptions.as_arguments`.
        count: the number of staged records.
        end_hashes: the first and the last record, which is all that release 1 compares.
        last_entry_id: no entry of the file has a higher id. It is None if that is not known.
        log_id: the id of the log that `last_entry_id` belongs to. None means that of the state.
        last_batch: on the last staged file, the latest batch of the whole import.
        spelling: from `ImportOptions.spelling_arguments`.
        skipped: the number of further records, which `--only-new` left out.
    """

    path: str | None
    sha256: str
    options: str
    count: int
    end_hashes: tuple[str, ...]
    status: FileStatus = FileStatus.STAGED
    last_entry_id: int | None = None
    log_id: str | None = None
    last_batch: StoredBatch | None = None
    spelling: str = ""
    skipped: int = 0

    @property
    def key(self) -> str:
        """Names the file's hashes. Release 1 keeps these fields if it rewrites the list."""
        return f"{self.sha256} {self.options}"

    @property
    def name(self) -> str:
        return self.path or "standard input"


def default_state_directory() -> Path:
    """Return the directory that the XDG Base Directory Specification gives."""
    base = os.environ.get("XDG_STATE_HOME", "")
    base = base if os.path.isabs(base) else os.path.expanduser("~/.local/state")
    return Path(base, "replog", "imports")


def state_path(directory: Path, log_id: str) -> Path:
    return directory.absolute() / f"{quote(log_id, safe='')}.db"


def is_out_of_space(error: DatabaseError) -> bool:
    """Return whether a full disk, a quota or a limit on file sizes may have caused `error`."""
    cause = error.__cause__
    if isinstance(cause, sqlite3.OperationalError):
        # SQLite reports the last two only as a failed write.
        return cause.sqlite_errorcode in {sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE}
    return isinstance(cause, OSError) and cause.errno in {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}


@contextmanager
def open_state(path: Path, on_wait: Callable[[], None]) -> Iterator[ImportState]:
    """Create or open a state, after waiting for any other process that has it open.

    Raises: DatabaseError.
    """
    with ExitStack() as stack:
        try:
            path.parent.mkdir(0o700, parents=True, exist_ok=True)
            # On macOS and NFS, locking the database itself would conflict with SQLite's locks.
            lock = os.open(path.with_suffix(".lock"), os.O_RDWR | os.O_CREAT, 0o600)
            stack.callback(os.close, lock)
            try:
                lock_file(lock)
            except BlockingIOError:
                on_wait()
                _wait_for_lock(lock)
            path.touch(0o600)  # SQLite gives its journal the same mode.
        except OSError as error:
            raise DatabaseError(
                f"cannot keep the state in {path.parent}: {error.strerror}; give a writable "
                "directory with --state"
            ) from error
        database = SqliteDatabase(f"file:{quote(bytes(path))}?uri=1", _OUTBOX, pragmas=_PRAGMAS)
        yield ImportState(stack.enter_context(closing(database)), path.parent)


def _wait_for_lock(descriptor: int) -> None:
    while True:
        time.sleep(_LOCK_POLL_INTERVAL_S)
        with suppress(BlockingIOError):
            lock_file(descriptor)
            return


class ImportState:
    """An open state. Every method may raise `DatabaseError`."""

    def __init__(self, database: SqliteDatabase, directory: Path) -> None:
        self._directory = directory
        self.database = database
        self._staged_batch: StoredBatch | None = None
        """The `last_batch` during `staging`, which moves on to each file that is added."""
        database.create_table()
        database.execute("CREATE TABLE IF NOT EXISTS files (id INTEGER PRIMARY KEY, file blob)")
        if self.remaining() == 0 and self.staged_files():
            self.finish()  # The command was killed after its last batch.

    def files(self) -> list[KnownFile]:
        rows = self.database.execute("SELECT CAST(file AS text) FROM files ORDER BY id")
        return [msgspec.json.decode(str(file), type=KnownFile) for (file,) in rows]

    def hashes(self) -> dict[str, HashedFile]:
        """Return the hashes by `KnownFile.key`. The files that release 1 staged have none."""
        if not self._has_hashes():
            return {}
        files = {file.key: HashedFile(file.name) for file in self.files()}
        rows = self.database.execute("SELECT id, file, length(chunk) FROM hashes ORDER BY id")
        for chunk_id, key, size in rows:
            assert isinstance(size, int), size
            if file := files.get(str(key)):
                file.chunks.append(
                    HashChunk(size // HASH_BYTES, partial(self._load_chunk, chunk_id))
                )
        return {key: file for key, file in files.items() if file.chunks}

    def _has_hashes(self) -> bool:
        return self._count("count(*) FROM sqlite_master WHERE name = 'hashes'") > 0

    def _load_chunk(self, chunk_id: object) -> bytes:
        [(chunk,)] = self.database.execute(f"SELECT chunk FROM hashes WHERE id = {chunk_id}")  # noqa: S608
        assert isinstance(chunk, bytes), chunk
        return chunk

    def staged_files(self) -> list[KnownFile]:
        return [file for file in self.files() if file.status is FileStatus.STAGED]

    def total(self) -> int:
        """Return the number of records of the unfinished import."""
        return sum(file.count for file in self.staged_files())

    def remaining(self) -> int:
        """Return how many of those the log has not confirmed."""
        return self._count("(SELECT max(id) FROM outbox) - (SELECT min(id) FROM outbox) + 1")

    def in_doubt(self) -> int:
        """Return how many of the remaining records may have reached the log."""
        return self._count("count(*) FROM outbox WHERE batch IS NOT NULL")

    def last_batch(self) -> StoredBatch | None:
        """Return the latest stored batch, unless release 1 has sent more without recording it."""
        staged = self.staged_files()
        batch = staged[-1].last_batch if staged else None
        confirmed = self.total() - self.remaining()  # The first row has the id 1.
        return batch if batch is not None and batch.row_id >= confirmed else None

    def record_batch(self, batch: StoredBatch) -> None:
        """Call this before the rows are deleted, so that it covers every confirmed row."""
        last_row = "id = (SELECT max(id) FROM files)"
        [(text,)] = self.database.execute(f"SELECT CAST(file AS text) FROM files WHERE {last_row}")  # noqa: S608
        file = replace(msgspec.json.decode(str(text), type=KnownFile), last_batch=batch)
        statement = f"UPDATE files SET file = ? WHERE {last_row}"  # noqa: S608
        self.database.execute_many(statement, [[msgspec.json.encode(file)]])

    def next_entry(self) -> NewEntry | None:
        rows = self.database.execute("SELECT topic, message FROM outbox ORDER BY id LIMIT 1")
        for topic, message in rows:
            return NewEntry(None if topic is None else str(topic), str(message).encode())
        return None

    @contextmanager
    def staging(self, message_bytes_max: int) -> Iterator[None]:
        """Stage files in a transaction that commits only if the disk also has room to send them.

        Claiming a batch needs space for a journal. Records that barely fit would otherwise fill
        the disk without a way to send them.
        """
        with ExitStack() as until_committed, self._transaction():
            self.database.execute(
                "CREATE TABLE IF NOT EXISTS hashes (id INTEGER PRIMARY KEY, file text, chunk blob)"
            )
            self.database.execute("CREATE INDEX IF NOT EXISTS hashes_file ON hashes (file)")
            self._staged_batch = self.last_batch()
            yield
            size = self._count("page_count * page_size FROM pragma_page_count, pragma_page_size")
            try:
                reserve = until_committed.enter_context(tempfile.TemporaryFile(dir=self._directory))
                with open(reserve.fileno(), "wb", closefd=False) as file:
                    file.write(bytes(2 * min(size, max(message_bytes_max, DEFAULT_BATCH_BYTES))))
            except OSError as error:
                raise DatabaseError(f"{self._directory}: {error.strerror}") from error

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        self.database.execute("BEGIN IMMEDIATE")
        try:
            yield
            self.database.execute("COMMIT")
        finally:
            self.database.close()  # After an error, this rolls back.
            # After a failed write, SQLite leaves the rollback, and so the space, to the next read.
            with suppress(DatabaseError):
                self.remaining()

    def add_entries(self, batches: Iterable[EntryBatch]) -> None:
        """Stage the entries of one file. Call `add_file` in the same `staging`."""
        statement = "INSERT INTO outbox (topic, message) VALUES (?, CAST(? AS text))"
        last_id = self._count("max(id) FROM outbox")
        try:
            for topics, messages in batches:
                self.database.execute_many(statement, zip(topics, messages, strict=True))
        except WrongGuessError:
            self.database.execute_many("DELETE FROM outbox WHERE id > ?", [[last_id]])
            raise

    def add_file(self, file: KnownFile, hashes: HashedFile) -> None:
        self._insert_file(replace(file, last_batch=self._staged_batch))
        self._delete_hashes(file)
        chunks = ([file.key, chunk.load()] for chunk in hashes.chunks)
        self.database.execute_many(_INSERT_HASHES, chunks)

    def _delete_hashes(self, file: KnownFile) -> None:
        self.database.execute_many("DELETE FROM hashes WHERE file = ?", [[file.key]])

    def _insert_file(self, file: KnownFile) -> None:
        statement = "INSERT INTO files (file) VALUES (?)"
        self.database.execute_many(statement, [[msgspec.json.encode(file)]])

    def discard_refused(self) -> None:
        """Forget an import whose only request the log has refused."""
        self.database.execute("UPDATE outbox SET batch = NULL WHERE batch IS NOT NULL")
        self.finish()

    def finish(self) -> None:
        """End the import, abandon any remaining records, and erase all messages from the state.

        A file of which no record can have reached the log is forgotten.
        """
        with self._transaction():
            files = self.files()
            batch = self.last_batch()
            start = 0
            grown = []
            confirmed = self.total() - self.remaining()
            sent = confirmed + self.in_doubt()
            self.database.execute("DELETE FROM outbox")
            self.database.execute("DELETE FROM files")
            for file in files:
                if file.status is not FileStatus.STAGED:
                    self._insert_file(file)
                    continue
                if start < sent:
                    is_complete = start + file.count <= confirmed
                    finished = replace(
                        file,
                        status=FileStatus.IMPORTED if is_complete else FileStatus.ABANDONED,
                        last_entry_id=batch.entry_id if batch else None,
                        log_id=batch.log_id if batch else None,
                        last_batch=None,
                    )
                    self._insert_file(finished)
                    if is_complete and file.skipped:
                        grown.append(file)
                start += file.count
            kept = {file.key for file in self.files()}
            for file in files:
                if file.key not in kept and self._has_hashes():
                    self._delete_hashes(file)
            self._drop_covered_hashes(grown)
        self.database.execute("VACUUM")  # Deleted rows stay in the file's free pages until then.

    def _drop_covered_hashes(self, grown: Sequence[KnownFile]) -> None:
        """Keep only the hashes of a growing file's last version, which include the earlier ones."""
        hashes = self.hashes() if grown else {}
        by_count = defaultdict(list)
        for file in self.files():
            if file.key in hashes:
                by_count[hashes[file.key].count].append(file)
        covered = [
            earlier
            for file in grown
            for earlier in by_count[file.skipped]
            if hashes[file.key].extends(hashes[earlier.key])
        ]
        for file in covered:
            self._delete_hashes(file)
            # Without any chunk, the file would look like one of release 1.
            self.database.execute_many(_INSERT_HASHES, [[file.key, b""]])

    def _count(self, query: str) -> int:
        [(count,)] = self.database.execute(f"SELECT {query}")
        return count if isinstance(count, int) else 0
