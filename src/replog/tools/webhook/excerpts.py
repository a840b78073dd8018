"""The start of a response that refused an entry, as text for the consumer's own output.

A receiver may quote the request, as in "Cannot POST /hook/abc123" or "invalid key abc123". The
parts of the URL and the headers that may be secrets are therefore hidden.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final

import httpx2

EXCERPT_CHARACTERS_MAX: Final = 200
SECRET_CHARACTERS_MIN: Final = 6
"""To hide a shorter value, such as that of `X-Version: 2`, would garble ordinary text."""

_HIDDEN: Final = "***"
_PUBLIC_HEADERS: Final = frozenset({"accept", "content-type", "user-agent"})
_LONG_WORD: Final = re.compile(r"[\w-]{16,}")


def find_secrets(url: httpx2.URL, headers: Mapping[str, str]) -> list[str]:
    """Return the texts to hide, with the longest first, because it may contain another."""
    raw_path, _, raw_query = url.raw_path.decode().partition("?")
    values = {raw_path, raw_query, url.path, url.username, url.password}
    values.update(value for _, value in url.params.multi_items())
    for name, value in headers.items():
        if name not in _PUBLIC_HEADERS:
            without_scheme = value.rpartition(" ")[2]
            values.update((value, without_scheme))
    # A token may also be quoted on its own, or with the characters around it escaped.
    values.update(_LONG_WORD.findall(" ".join(values)))
    secrets = [value for value in values if len(value) >= SECRET_CHARACTERS_MIN]
    return sorted(secrets, key=len, reverse=True)


def make_excerpt(body: bytes, secrets: Sequence[str]) -> str:
    """Return the start of `body`, which may be incomplete, as printable text on one line."""
    text = body.decode("utf-8-sig", errors="replace")
    for secret in secrets:
        text = text.replace(secret, _HIDDEN)
    for secret in secrets:
        text = _hide_cut_secret(text, secret)
    line = " ".join(text.split())
    start = line[:EXCERPT_CHARACTERS_MAX]
    excerpt = "".join(character if character.isprintable() else "?" for character in start)
    return excerpt if start == line else f"{excerpt}..."


def _hide_cut_secret(text: str, secret: str) -> str:
    for length in reversed(range(SECRET_CHARACTERS_MIN, len(secret))):
        if text.endswith(secret[:length]):
            return text[:-length] + _HIDDEN
    return text
