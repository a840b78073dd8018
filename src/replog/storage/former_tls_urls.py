"""`former-tls-urls`: the `http` URLs of members that were listed with `https`, one per line.

The next membership record, such as that of a take-over or a trim, stores the `http` URLs. Only this
file then shows that those members may still use TLS. It is not part of `node.json`, because
releases up to 2.0.0 refuse unknown fields there.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from contextlib import closing
from posixpath import join
from typing import Final

from replog.core.errors import StorageError
from replog.storage.files import Filesystem, replace_file, to_storage_error

FORMER_TLS_URLS_FILE_NAME: Final = "former-tls-urls"
_FILE_BYTES_MAX: Final = 1024 * 1024

_log = logging.getLogger("replog.storage")


class FormerTlsUrls:
    """The file in one data directory. One thread may add URLs while others iterate over them.

    Raises:
        StorageError: the file exists, but is damaged or cannot be read.
    """

    def __init__(self, filesystem: Filesystem, directory: str) -> None:
        self._filesystem = filesystem
        self._path = join(directory, FORMER_TLS_URLS_FILE_NAME)
        self._urls = self._stored_urls = self._load()

    def __iter__(self) -> Iterator[str]:
        return iter(self._urls)

    def add(self, urls: Iterable[str]) -> None:
        """Store `urls`. A node with a full disk must start, so the next call retries a failure."""
        self._urls = self._urls.union(urls)
        if self._urls == self._stored_urls:
            return
        text = "".join(f"{url}\n" for url in sorted(self._urls))
        try:
            replace_file(self._filesystem, self._path, text.encode())
        except OSError as error:
            _log.warning("%s cannot be written: %s", self._path, error.strerror)
        else:
            self._stored_urls = self._urls

    def _load(self) -> frozenset[str]:
        try:
            if not self._filesystem.exists(self._path):
                return frozenset()
            with closing(self._filesystem.open(self._path, writable=False)) as file:
                urls = file.read_at(0, _FILE_BYTES_MAX).decode(errors="replace").split()
        except OSError as error:
            raise to_storage_error(error, f"{self._path} cannot be read") from error
        if not all(url.startswith("http://") for url in urls):
            raise StorageError(f"{self._path} is damaged. Delete it once no member uses TLS")
        return frozenset(urls)
