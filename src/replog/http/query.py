"""Decode a query string, once for the route, the authorization and the access log.

PURE. Decoding never fails, because a request must be authorized and recorded before its query
is refused as invalid. `api_schema.py` validates the result.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass
from functools import lru_cache
from urllib.parse import parse_qsl, quote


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


def repeat_parameters(query: bytes, names: Container[str]) -> str:
    """Return `&name=value` for each value that `query` has for one of `names`, for a link.

    A value keeps its spelling as far as a header allows. Re-encoding it could make the query of
    the next page longer than a node accepts.
    """
    parts = [part for part in query.split(b"&") if part]
    repeated = []
    for name, part in zip(decode_query(query).names, parts, strict=True):
        if name in names:
            value = quote(part.partition(b"=")[2], safe="%+=|^!*:/@$")
            repeated.append(f"&{name}={value}")
    return "".join(repeated)
