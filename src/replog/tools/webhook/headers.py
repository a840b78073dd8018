"""The request headers that a user adds with `replog consume --header`.

Errors give a header's position and never its text. Any part of a malformed header may be a secret,
even the part before a colon.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from typing import Final

FILE_BYTES_MAX: Final = 64 * 1024

_NAME: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
"""A token of RFC 9110, section 5.6.2."""
_VALUE: Final = re.compile(r"[\t -~]+")
_RESERVED_NAMES: Final = frozenset(
    {
        "connection",
        "content-encoding",
        "content-length",
        "expect",
        "host",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
        "webhook-id",
        "webhook-signature",
        "webhook-timestamp",
    }
)


def load_headers(options: Iterable[str]) -> dict[str, str]:
    """Return the values by lowercase name. An option is `NAME: VALUE`, `@FILE`, or `@-` for stdin.

    Raises:
        ValueError: a header is malformed, reserved or repeated, or a file is unreadable or empty.
    """
    headers: dict[str, str] = {}
    positions: dict[str, str] = {}
    for position, line in _lines(options):
        name, value = _parse_header(line, position)
        if name in headers:
            raise ValueError(
                f"{position} has the same name as {positions[name]}; "
                "remove one, or join the values with a comma"
            )
        headers[name] = value
        positions[name] = position
    return headers


def _lines(options: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield the position and the text of each header."""
    for option_number, option in enumerate(options, 1):
        if not option.startswith("@"):
            yield f"--header number {option_number}", option
            continue
        lines = [
            (f"line {number} of --header {option}", line.rstrip("\r"))
            for number, line in enumerate(_read_file(option.removeprefix("@")).split("\n"), 1)
            if line.strip() and not line.lstrip().startswith("#")
        ]
        if not lines:  # A script may have failed to fetch the secret.
            raise ValueError(f"--header {option} has no headers; write NAME: VALUE on each line")
        yield from lines


def _read_file(path: str) -> str:
    is_stdin = path == "-"
    try:
        with open(0 if is_stdin else path, "rb", closefd=not is_stdin) as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ValueError(f"cannot read --header @{path}: {error.strerror}") from error
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(f"--header @{path} is larger than {FILE_BYTES_MAX // 1024} KiB")
    # Windows PowerShell writes UTF-16. An undecodable byte is refused later, except in a comment.
    return data.decode(json.detect_encoding(data), errors="replace")


def _parse_header(line: str, position: str) -> tuple[str, str]:
    if "\r" in line or "\n" in line:
        raise ValueError(f"{position} contains a line break")
    name, colon, value = (part.strip(" \t") for part in line.partition(":"))
    if not colon or not _NAME.fullmatch(name):
        raise ValueError(f"{position} must have the form NAME: VALUE, as in X-Api-Key: abc123")
    name = name.lower()
    if name in _RESERVED_NAMES:
        raise ValueError(
            f"{position} cannot set {name}, because replog frames and signs each request itself"
        )
    if not value or (name == "authorization" and value.lower() in {"basic", "bearer"}):
        raise ValueError(f"{position} has no value; check for an unset variable or missing quotes")
    if not _VALUE.fullmatch(value):
        raise ValueError(f"{position} contains a character that is not printable ASCII")
    return name, value
