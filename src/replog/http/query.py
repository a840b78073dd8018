"""Decode a query string, once for the route, the authorization and the access log.

PURE. Decoding never fails, because a request must be authorized and recorded before its query
is refused as invalid. `api_schema.py` validates the result.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from urllib.parse import parse_qsl


@dataclass(frozen=True, slots=True)
class Query:
    """The parameters of a query string.

    Attributes:
        pairs: each name and value, in the order of the request. Names may repeat.
        is_ascii: the client has percent-encoded every other byte.
        is_utf8: no escape was invalid, and had to be decoded as U+FFFD.
    """

    pairs: tuple[tuple[str, str], ...]
    is_ascii: bool
    is_utf8: bool

    @property
    def names(self) -> list[str]:
        return [name for name, _ in self.pairs]

    def values(self, name: str) -> list[str]:
        return [value for other, value in self.pairs if other == name]


@lru_cache(maxsize=32)  # A request's three readers run in quick succession.
def decode_query(query: bytes) -> Query:
    text = query.decode("latin-1")
    try:
        pairs = parse_qsl(text, keep_blank_values=True, errors="strict")
        is_utf8 = True
    except UnicodeDecodeError:
        pairs = parse_qsl(text, keep_blank_values=True, errors="replace")
        is_utf8 = False
    return Query(tuple(pairs), query.isascii(), is_utf8)
