"""The notary's directory: its layout, and durable writes to it.

A public file may be served to anyone, because none of them contains an entry.

    key                            the private key                              private
    place                          the id, hash and time of the last entry      private
    gaps                           the entries that have a placeholder leaf     private
    erased                         the erased entries that were accepted        private
    verifier-key                   the public key                               public
    checkpoint                     the newest checkpoint                        public
    checkpoints/HOUR               the first checkpoint of each hour            public
    checkpoints/HOUR-cosigned      the first cosigned checkpoint of each hour   public
    checkpoints/cosigned           the newest cosigned checkpoint               public
    tile/                          the Merkle tree                              public
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import datetime
from posixpath import dirname, join
from typing import Final

from replog.storage.files import PosixFilesystem, replace_file
from replog.tools.notary.errors import NotaryFileError
from replog.tools.notary.merkle import TreeBuilder

PRIVATE_KEY_FILE: Final = "key"
VERIFIER_KEY_FILE: Final = "verifier-key"
CHECKPOINT_FILE: Final = "checkpoint"
ARCHIVE_DIRECTORY: Final = "checkpoints"
NEWEST_COSIGNED_FILE: Final = f"{ARCHIVE_DIRECTORY}/cosigned"
COSIGNED_SUFFIX: Final = "-cosigned"
ARCHIVED_PATH_PATTERN: Final = re.compile(
    rf"{ARCHIVE_DIRECTORY}/[0-9]{{4}}-[0-9]{{2}}-[0-9]{{2}}T[0-9]{{2}}(?:-cosigned)?"
)

ARCHIVE_INDEX: Final = f"{ARCHIVE_DIRECTORY}/index"
"""A virtual file that lists the archived checkpoints, oldest first, one per line."""

FILE_BYTES_MAX: Final = 16 * 1024 * 1024

PARALLEL_WRITES: Final = 16
"""The number of files written at once. The filesystem merges concurrent fsync calls.

That matters when the notary catches up on a long log.
"""

BUFFERED_TILES_MAX: Final = 256


class PublicFilesystem(PosixFilesystem):
    """Creates files that other users, such as a web server, may read."""

    file_mode = 0o644
    directory_mode = 0o755


class _SecretFilesystem(PosixFilesystem):
    file_mode = 0o600


def archive_path(hour: datetime) -> str:
    return f"{ARCHIVE_DIRECTORY}/{hour:%Y-%m-%dT%H}"


class NotaryDirectory:
    """Reads and writes files by relative path. Every method raises `NotaryFileError`."""

    def __init__(self, root: str) -> None:
        self.root = root

    def path(self, name: str) -> str:
        return join(self.root, name)

    @contextmanager
    def _translate_errors(self, verb: str, name: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise NotaryFileError(f"cannot {verb} {self.path(name)}: {error.strerror}") from error

    def read(self, name: str) -> bytes | None:
        """Return a file's contents, or None if it does not exist."""
        if name == ARCHIVE_INDEX:
            return "".join(f"{path}\n" for path in self.archived_paths()).encode()
        with (
            self._translate_errors("read", name),
            suppress(FileNotFoundError, NotADirectoryError),
            open(self.path(name), "rb") as file,
        ):
            return file.read(min(os.fstat(file.fileno()).st_size, FILE_BYTES_MAX))
        return None

    def archived_paths(self) -> list[str]:
        """Return the paths of the hourly checkpoints, oldest first."""
        with self._translate_errors("list", ARCHIVE_DIRECTORY), suppress(FileNotFoundError):
            paths = (
                f"{ARCHIVE_DIRECTORY}/{name}" for name in os.listdir(self.path(ARCHIVE_DIRECTORY))
            )
            return sorted(filter(ARCHIVED_PATH_PATTERN.fullmatch, paths))
        return []

    def write(self, name: str, data: bytes) -> None:
        """Replace a file atomically, and return once it is durable."""
        path = self.path(name)
        public = PublicFilesystem()
        with self._translate_errors("write", name):
            if not public.exists(dirname(path)):
                public.make_directory(dirname(path))
            replace_file(_SecretFilesystem() if name == PRIVATE_KEY_FILE else public, path, data)

    def write_all(self, files: Mapping[str, bytes]) -> None:
        with ThreadPoolExecutor(PARALLEL_WRITES) as threads:
            list(threads.map(self.write, files, files.values()))

    def write_full_tiles(self, builder: TreeBuilder) -> list[str]:
        """Store and clear the tiles that `builder` has filled; return their paths."""
        paths = list(builder.full_tiles)
        self.write_all(builder.full_tiles)
        builder.full_tiles.clear()
        return paths

    def remove_tree(self, name: str) -> None:
        shutil.rmtree(self.path(name), ignore_errors=True)

    def move_files_from(self, source: NotaryDirectory) -> None:
        """Move every file of `source` to the same relative path here, durably."""
        filesystem = PublicFilesystem()
        for directory, _, names in os.walk(source.root):
            relative = os.path.relpath(directory, source.root)
            with self._translate_errors("write", relative):
                target = os.path.normpath(self.path(relative))
                filesystem.make_directory(target)
                for name in names:
                    filesystem.rename(join(directory, name), join(target, name))
                filesystem.sync_directory(target)
