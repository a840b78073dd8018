"""Helpers for checking and displaying untrusted text."""

from __future__ import annotations

import re

BYTE_ORDER_MARK = b"\xef\xbb\xbf"
"""The prefix that Windows programs write before UTF-8 text. It is not part of the text."""

_UTF_16_LATIN_TEXT = re.compile(rb"\0(?:[^\0]\0){3}|(?<=\r)\0\n\0|\0\r\0(?=\n)")
"""Matches four Latin characters or a CRLF encoded as UTF-16, starting at a zero byte."""


def detect_wide_encoding(data: bytes) -> str | None:
    """Return the iconv name of the encoding if `data` is UTF-16 or UTF-32, otherwise None.

    Without a byte order mark, UTF-16 is recognised by four Latin characters in a row or by a CRLF.
    Every second byte of those is zero, which is also valid UTF-8, so fewer zeros prove nothing.
    """
    if data.startswith((b"\xff\xfe\0\0", b"\0\0\xfe\xff")):
        return "UTF-32"
    if data.startswith((b"\xff\xfe", b"\xfe\xff")):
        return "UTF-16"
    match = _UTF_16_LATIN_TEXT.search(data) if b"\0" in data else None
    if match is None:
        return None
    return "UTF-16LE" if match.start() % 2 else "UTF-16BE"


def mask_url_credentials(text: str) -> str:
    """Return a URL with its user name and password masked, so that it is safe to log."""
    return re.sub("//.*@", "//USER:PASSWORD@", text)


def printable(text: str) -> str:
    """Return `text` on one line, with terminal control characters escaped."""
    if text.isprintable():
        return text
    return "".join(
        character if character.isprintable() else repr(character)[1:-1] for character in text
    )
