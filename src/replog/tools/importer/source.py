"""A file or a pipe that can be read several times, as decompressed and decoded text."""

from __future__ import annotations

import codecs
import gzip
import hashlib
import io
import json
import os
import re
import shutil
import sys
import tempfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import IO, Final

from replog.common.text import printable
from replog.core.errors import ReplogError

CHUNK_BYTES: Final = 256 * 1024
_BLOCK_CHARS: Final = 8 * 1024
"""Splitting larger blocks into lines is slower, because they do not stay in the CPU's cache."""

_BYTE_ORDER_MARKS: Final = (
    codecs.BOM_UTF8,
    codecs.BOM_UTF16_LE,
    codecs.BOM_UTF16_BE,
    codecs.BOM_UTF32_BE,
)
"""The mark of UTF-32LE starts with that of UTF-16LE."""

_INVALID_MARK: Final = "\udfff"
"""A lone surrogate, which no validly encoded text contains."""
_WORKBOOK_ADVICE: Final = 'save each sheet as "CSV UTF-8", and import those files'
_UNSUPPORTED_FILES: Final = {
    rb"PK\x03\x04.*(?:xl/|\[Content_Types\]|opendocument\.spreadsheet|\.iwa)|\xd0\xcf\x11\xe0": (
        f"a workbook; {_WORKBOOK_ADVICE}"
    ),
    rb"PK\x03\x04": f"a ZIP archive or a workbook; unpack it, or {_WORKBOOK_ADVICE}",
    rb"\x1f\x8b|BZh.1AY|\xfd7zXZ|\x28\xb5\x2f\xfd|.{257}ustar(?:  )?\0": (
        "an archive other than a single gzip file; unpack it first"
    ),
    rb"PAR1\x15|SQLite format 3\0|PGDMP|PGCOPY\n": (
        "in the binary format of a database; export the rows as CSV or JSON Lines"
    ),
}
"""What a file is, by the pattern of its first bytes."""


class InputError(ReplogError):
    """A file cannot be imported. The text names the file, the line if there is one, and why."""


class Source:
    """One argument of `replog import`. The constructor and the readers raise `InputError`.

    Args:
        spool_directory: where the copy of a pipe is kept. That file has no name, so no crash can
            leave it behind.
        on_read: called with the number of bytes that the current pass has read, out of `size`.

    Attributes:
        path: the absolute path, or None for a pipe.
        sha256: the hash of the decompressed content, which compressing it again does not change.
        warnings: what the user should check, although the file is valid. The keys are in order.
    """

    def __init__(
        self,
        argument: str,
        encoding: str | None,
        spool_directory: Path | None = None,
        on_read: Callable[[Source, int], None] = lambda *_: None,
    ) -> None:
        self.name = "standard input" if argument == "-" else printable(argument)
        self.path: str | None = None
        self._argument = argument
        self._on_read = on_read
        self._spool: IO[bytes] | None = None
        self._version: tuple[int, ...] | None = None
        self._position: Callable[[], int] = lambda: 0
        self.size = 0
        self.warnings: dict[str, None] = {}
        self.has_final_line_ending = True
        with ExitStack() as on_error:
            on_error.callback(self.close)
            if argument != "-" and os.path.isfile(argument):
                self.path = printable(os.path.realpath(argument))
            else:
                self._copy_pipe(spool_directory)
            self.sha256 = self._hash_content()
            self.encoding = self._choose_encoding(encoding)
            on_error.pop_all()

    @property
    def extension(self) -> str:
        return Path(self._argument.lower().removesuffix(".gz")).suffix

    def close(self) -> None:
        if self._spool is not None:
            self._spool.close()

    def error(self, line: int | None, cause: str) -> InputError:
        return InputError(f"{self.name}{'' if line is None else f', line {line}'}: {cause}")

    def warn(self, text: str) -> None:
        """Add a warning, unless an earlier pass has given it."""
        self.warnings[f"{self.name}: {printable(text)}"] = None

    def chunks(self) -> Iterator[str]:
        """Yield the text in pieces, with every line ending as a line feed."""
        with self._open_text(newline=None) as text:
            while chunk := text.read(CHUNK_BYTES):
                self._on_read(self, self._position())
                yield chunk

    def lines(self, chars_max: int) -> Iterator[str]:
        """Yield the lines of `line_blocks` one by one."""
        return chain.from_iterable(self.line_blocks(chars_max))

    def line_blocks(self, chars_max: int) -> Iterator[list[str]]:
        """Yield the lines with their endings, and refuse one that is longer than `chars_max`.

        An error comes after all lines before it, so a reader of the first lines does not get it.
        """
        assert chars_max >= _BLOCK_CHARS, chars_max  # Only a block's last line can be longer.
        number = 1
        with self._open_text(newline="") as text:
            while block := text.read(_BLOCK_CHARS):
                block += text.readline(chars_max + 1)
                self._on_read(self, self._position())
                lines = io.StringIO(block, newline="").readlines()
                if "\0" in block:
                    index = next(index for index, line in enumerate(lines) if "\0" in line)
                    yield lines[:index]
                    cause = "the line has NUL bytes; check the file's --encoding"
                    raise self.error(number + index, cause)
                if len(lines[-1]) > chars_max:
                    yield lines[:-1]
                    cause = "the record is larger than message_bytes_max allows"
                    raise self.error(number + len(lines) - 1, cause)
                yield lines
                number += len(lines)

    def _copy_pipe(self, directory: Path | None) -> None:
        with ExitStack() as stack:
            try:
                is_stdin = self._argument == "-"
                pipe = sys.stdin.buffer if is_stdin else stack.enter_context(self._open_file())
            except OSError as error:
                raise self.error(None, f"the file cannot be read: {error.strerror}") from error
            try:
                self._spool = tempfile.TemporaryFile(dir=directory, buffering=0)  # noqa: SIM115
                with open(self._spool.fileno(), "wb", closefd=False) as copy:
                    shutil.copyfileobj(pipe, copy)
            except OSError as error:
                cause = f"it cannot be copied to {directory or tempfile.gettempdir()}"
                raise self.error(None, f"{cause}: {error.strerror}") from error

    def _open_file(self) -> io.BufferedReader:
        if self._spool is None:
            return open(self._argument, "rb")
        self._spool.seek(0)
        return open(self._spool.fileno(), "rb", closefd=False)

    @contextmanager
    def _open_bytes(self) -> Iterator[io.BufferedReader | gzip.GzipFile]:
        try:
            with self._open_file() as file:
                self._check_unchanged(file)
                self._position = file.tell
                try:
                    is_gzip = file.peek(2).startswith(b"\x1f\x8b")
                    yield gzip.GzipFile(fileobj=file) if is_gzip else file
                except EOFError, zlib.error:
                    self._check_unchanged(file)
                    raise
                self._check_unchanged(file)
        except OSError as error:
            raise self.error(None, f"the file cannot be read: {error.strerror or error}") from error

    def _check_unchanged(self, file: IO[bytes]) -> None:
        """All passes must read the same content, or `sha256` would not describe the entries."""
        status = os.fstat(file.fileno())
        version = status.st_ino, status.st_size, status.st_mtime_ns
        if self._version not in {None, version}:
            raise self.error(None, "the file is still being written; import it when it is complete")
        self._version = version
        self.size = status.st_size

    @contextmanager
    def _open_text(self, newline: str | None) -> Iterator[IO[str]]:
        try:
            with self._open_bytes() as file:
                text = io.TextIOWrapper(file, self.encoding, newline=newline)
                yield text
        except UnicodeError as error:
            raise self._encoding_error(error) from error

    def _hash_content(self) -> str:
        digest = hashlib.sha256()
        line = 1
        with self._open_bytes() as file:
            try:
                while chunk := file.read1(CHUNK_BYTES):
                    digest.update(chunk)
                    if end := chunk[-4:].rstrip(b"\0"):  # UTF-16 and UTF-32 pad it with zeros.
                        self.has_final_line_ending = end.endswith((b"\n", b"\r"))
                    if isinstance(file, gzip.GzipFile):
                        line += chunk.count(b"\n")
                    self._on_read(self, self._position())
            except EOFError as error:
                raise self.error(line, "the gzip file is cut off; copy it again") from error
            except (zlib.error, gzip.BadGzipFile) as error:
                raise self.error(line, f"the gzip file is damaged: {error}") from error
        return digest.hexdigest()

    def _choose_encoding(self, given: str | None) -> str:
        with self._open_bytes() as file:
            head = file.read(4096)
        for pattern, description in _UNSUPPORTED_FILES.items():
            if re.match(pattern, head, re.DOTALL):
                raise self.error(None, f"the file is {description}")
        if given is not None and not given.startswith("utf") and self._is_non_ascii_utf8():
            cause = f"the file is UTF-8, which --encoding {given} would garble"
            raise self.error(None, f"{cause}; import it without that option")
        if given is None or (given.startswith("utf") and head.startswith(_BYTE_ORDER_MARKS)):
            # A codec such as `utf-8` would make the mark a part of the first column's name.
            return json.detect_encoding(head)
        return given

    def _is_non_ascii_utf8(self) -> bool:
        with suppress(UnicodeDecodeError), self._open_bytes() as file:
            chunks = codecs.iterdecode(iter(partial(file.read, CHUNK_BYTES), b""), "utf-8")
            return sum(not chunk.isascii() for chunk in chunks) > 0
        return False

    def _encoding_error(self, error: UnicodeError) -> InputError:
        # The decoder reads ahead, so its error does not tell the line.
        codecs.register_error(__name__, _mark_invalid_bytes)
        line = 1
        with suppress(UnicodeError), self._open_bytes() as file:
            text = io.TextIOWrapper(file, self.encoding, __name__)
            while chunk := text.read(CHUNK_BYTES):
                valid, mark, _ = chunk.partition(_INVALID_MARK)
                line += valid.count("\n")
                if mark:
                    break
        if re.search("unexpected end|truncated", str(error)):
            return self.error(line, "the file is cut off inside a character, or needs --encoding")
        return self.error(
            line,
            f"the text is not valid {self.encoding.removesuffix('-sig').upper()}; give the file's "
            "encoding, such as --encoding cp1252 for Excel in Western Europe and America",
        )


def _mark_invalid_bytes(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError), error
    return _INVALID_MARK, error.end
