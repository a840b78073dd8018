"""Helpers for checking and displaying untrusted text, and phrases that several messages share.

PURE.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from itertools import groupby

BYTE_ORDER_MARK = b"\xef\xbb\xbf"
"""The prefix that Windows programs write before UTF-8 text. It is not part of the text."""

CONSUMER_NAME_PATTERN = re.compile(r"[0-9A-Za-z._:-]{1,64}")

CREDENTIALS_PLACEHOLDER = "USER:PASSWORD"

_CREDENTIALS = re.compile(
    r"^[^/@]*//(.*)@"
    r"|^\w+:/(.*)@"  # A slash is missing.
    r"|^([^\s:/]*:\S*)@"  # The scheme is missing.
    r"|^\w+://([^\s:/\[]*:(?!\d+(?:[/,;?#\s]|$))[^\s/]{12,})$",  # The host is missing.
    re.DOTALL,
)

_FURTHER_VARIABLES = re.compile(r"(\s\w+=).*", re.DOTALL)
"""The rest of an environment file, which ends up in its first variable if it has CR line ends."""

_SPACES_AND_JOINERS = re.compile(r"([\xa0\u1680\u2000-\u200a\u200c\u200d\u202f\u205f\u3000])")
"""Without a `+`, the search is several times as fast."""


def url_credentials(text: str) -> str:
    """Return the user name and password in a URL, even in a malformed one, or "" if it has none."""
    match = _CREDENTIALS.search(text)
    return "" if match is None else match[match.lastindex or 0]


def mask_url_credentials(text: str) -> str:
    """Return a URL with its credentials masked, so that it is safe to log."""
    if match := _CREDENTIALS.search(text):
        start, end = match.span(match.lastindex or 0)
        text = text[:start] + CREDENTIALS_PLACEHOLDER + text[end:]
    return _FURTHER_VARIABLES.sub(r"\1...", text)


def printable(text: str) -> str:
    """Return `text` on one line, with terminal control characters escaped."""
    if text.isprintable():
        return text
    # With a double quote in the text, `repr` escapes every single quote.
    escaped = repr(f'{text}"')[1:-2]
    return escaped.replace("\\'", "'").replace("\\\\", "\\")


def readable(text: str) -> str:
    """Like `printable`, but keep the spaces and joiners that languages and emoji need.

    An error about a name needs `printable`, because such a character may be the cause.
    """
    if text.isprintable():
        return text
    escaped = printable(text)
    if "\\xa0" not in escaped and "\\u" not in escaped:  # This test is faster than the pattern.
        return escaped
    parts = _SPACES_AND_JOINERS.split(text)
    parts[::2] = map(printable, parts[::2])
    return "".join(parts)


def describe_ids(ids: Collection[int]) -> str:
    """Name every one of the distinct `ids`: `entry 3`, or `entries 3, 5 to 9, 12`."""
    parts = []
    for _, run in groupby(enumerate(sorted(ids)), key=lambda pair: pair[1] - pair[0]):
        first, *others = (entry_id for _, entry_id in run)
        parts.append(f"{first} to {others[-1]}" if others else str(first))
    return f"{'entry' if len(ids) == 1 else 'entries'} {', '.join(parts)}"
