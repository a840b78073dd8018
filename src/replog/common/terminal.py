"""The filter that all output of the commands passes through.

It enforces two rules, whichever command prints and wherever the text came from:

- A terminal receives no control characters except newlines, tabs and those marked by `control`.
  Otherwise an entry or a consumer's error could clear the screen or set the clipboard.
- Stderr never shows the credentials that the process was given. Stdout is not masked, because it
  holds data, such as entries and new tokens.

Stdout is unchanged if it is a pipe or a file.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Mapping
from typing import Final, TextIO, cast

from replog.common.text import CREDENTIALS_PLACEHOLDER, printable, url_credentials

_MARKS: Final = {"\x1b": "\ud81b", "\r": "\ud80d"}
"""Stand-ins for our own control characters. Decoding UTF-8 never gives these lone surrogates."""

_CONTROL_CHARACTER: Final = re.compile(
    "[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud81b\ud80d]|\r(?!\n)"
)
"""C0 and C1 controls, the characters that reorder text, and `_MARKS`."""
_CHARACTER_BY_MARK: Final = {mark: character for character, mark in _MARKS.items()}

_SECRET_CHARS_MIN: Final = 8
"""A shorter token is not masked, because it would match ordinary words."""
_SECRET_PARAMETER: Final = re.compile(r"(?i)(?:^|[?&\s])\w*(?:password|token|secret)=[^&\s]+")


class FilteredOutput:
    """A text stream that replaces secrets, and can escape control characters."""

    def __init__(self, stream: TextIO, masks: Mapping[str, str], *, is_escaped: bool) -> None:
        self._stream = stream
        self._masks = sorted(masks.items(), key=lambda mask: -len(mask[0]))
        self._is_escaped = is_escaped

    def write(self, text: str) -> int:
        shown = text
        for secret, placeholder in self._masks:
            shown = shown.replace(secret, placeholder)
        self._stream.write(_CONTROL_CHARACTER.sub(_escape, shown) if self._is_escaped else shown)
        return len(text)

    def __getattr__(self, name: str) -> object:
        return getattr(self._stream, name)


def filter_standard_streams() -> None:
    """Filter `sys.stdout` and `sys.stderr`. Call this again after replacing them."""
    if sys.stdout.isatty():
        sys.stdout = cast("TextIO", FilteredOutput(sys.stdout, {}, is_escaped=True))
    masks = find_secrets(sys.argv[1:], os.environ)
    sys.stderr = cast("TextIO", FilteredOutput(sys.stderr, masks, is_escaped=True))


def control(stream: object, sequence: str) -> str:
    """Mark one of our own control sequences, so that it takes effect when written to `stream`."""
    is_filtered = isinstance(stream, FilteredOutput)
    return sequence.translate(str.maketrans(_MARKS)) if is_filtered else sequence


def find_secrets(arguments: Iterable[str], environment: Mapping[str, str]) -> dict[str, str]:
    """Return the credentials in arguments and settings, each with the text to show instead."""
    settings = {name: value for name, value in environment.items() if name.startswith("REPLOG_")}
    masks = {}
    for value in (*arguments, *settings.values()):
        for url in re.split(r",\s*(?=\w+://)", re.sub(r"^--[\w-]+=", "", value)):
            if credentials := url_credentials(url):
                end = "@" if "@" in url else ""
                masks[credentials + end] = CREDENTIALS_PLACEHOLDER + end
                # A URL parser that mistakes a part of the password for the port quotes that part.
                for part in filter(None, re.split("[:/?#@]", credentials)[1:]):
                    masks[f"as {part!r}"] = "as 'PASSWORD'"
            for parameter in _SECRET_PARAMETER.findall(url):
                masks[parameter] = f"{parameter.partition('=')[0]}=***"
    for name, value in settings.items():
        if name.endswith(("_TOKEN", "_SECRET")) and len(value.strip()) >= _SECRET_CHARS_MIN:
            masks[value.strip()] = "***"
    return masks | {printable(secret): placeholder for secret, placeholder in masks.items()}


def _escape(match: re.Match[str]) -> str:
    character = match[0]
    if character in _CHARACTER_BY_MARK:
        return _CHARACTER_BY_MARK[character]
    # JSON output may contain all but the C0 controls, and stays valid with `\u` escapes.
    return printable(character) if character < " " else f"\\u{ord(character):04x}"
