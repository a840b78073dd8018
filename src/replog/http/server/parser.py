"""Requests as they are written in HTTP/1.1: their heads, and bodies in chunks (RFC 9110, RFC 9112).

NETWORK. httptools takes heads apart; what HTTP/1.1 asks of a server beyond that is checked here.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import Final
from urllib.parse import unquote

import httptools
import msgspec

from replog.http.problems import ProblemError, refusal

HEADERS_MAX: Final = 100
HEAD_BYTES_MAX: Final = 16 * 1024
"""Bytes of a request line and its headers."""

KNOWN_MAX: Final = 1024
KNOWN_BYTES_MAX: Final = 1024
"""Together a bound of some megabytes. Most heads have 60 to 200 bytes."""

END: Final = b"\r\n\r\n"

WHOLE_SERVER: Final = "*"
"""The path of `OPTIONS *`, which asks about no resource (RFC 9112, section 3.2.4)."""

_HOST: Final = re.compile(
    rb"(?:\[[0-9A-Fa-f:.]+\]|(?:[\w.~!$&'()*+,;=-]|%[0-9A-Fa-f]{2})*)(?::[0-9]*)?", re.ASCII
)
"""RFC 3986, sections 3.2.2 and 3.2.3. An empty one is valid."""

Headers = list[tuple[bytes, bytes]]


class RequestHead(msgspec.Struct, frozen=True):
    """The head of one request. Many requests may share it: nobody changes its headers.

    Attributes:
        path: with its percent-encoding undone, as `raw_path` is not.
        headers: the names in lower case.
        fields: the same by name; the last one where a name is given twice.
        body_size: None where the body comes in chunks.
        is_last: the connection ends with the answer.
        awaits_continue: the client sends the body once it is told to.
        offers_upgrade: the client would rather speak another protocol.
        notes: what a route has worked out of it, for the next request that brings it.
    """

    method: str
    raw_path: bytes
    path: str
    query: bytes
    version: str
    headers: Headers
    fields: Mapping[bytes, bytes]
    size: int
    body_size: int | None
    is_last: bool
    awaits_continue: bool
    offers_upgrade: bool
    notes: dict[str, object] = {}


class HeadParser:
    """Takes heads apart, and remembers: a client sends the same one again and again."""

    def __init__(self, check: Callable[[RequestHead], None] = lambda _: None) -> None:
        """Args: check: refuses what may not be asked, by a ProblemError."""
        self._check = check
        self._known: dict[bytes, RequestHead] = {}

    def forget(self) -> None:
        """Check every head anew: others may ask now."""
        self._known.clear()

    def parse(self, data: bytes) -> RequestHead:
        """As `parse_head`, and refuse what may not be asked."""
        head = self._known.get(data)
        if head is None:
            head = parse_head(data)
            self._check(head)
            if len(data) <= KNOWN_BYTES_MAX:
                if len(self._known) >= KNOWN_MAX:
                    self._known.clear()  # what is in use is back at once
                self._known[data] = head
        return head


def parse_head(data: bytes) -> RequestHead:
    """Return what `data` says, which ends with the first empty line in it.

    Raises:
        ProblemError: bad-request, headers-too-large, unknown-transfer-coding. Where the next
            request begins is unknown then.
    """
    found = _Found()
    parser = httptools.HttpRequestParser(found)
    try:
        parser.feed_data(data)
    except httptools.HttpParserUpgrade:
        pass  # it leaves to others what follows on the head, and so do we
    except httptools.HttpParserError as error:
        _check_transfer_coding(found.headers)
        raise _bad(f"{error}.") from error
    method, version = parser.get_method(), parser.get_http_version()
    if version not in ("1.0", "1.1"):
        raise _bad(f"The version is {version}.")
    if method == b"CONNECT":
        raise _bad("CONNECT is for proxies.")
    headers = found.headers
    if len(headers) > HEADERS_MAX:
        raise too_large()
    fields = dict(headers)
    _check_host(headers, fields, version)
    is_chunked = b"transfer-encoding" in fields
    if is_chunked:
        _check_transfer_coding(headers)
        if version == "1.0":
            raise _bad("HTTP/1.0 has no chunks.")
    try:
        url = httptools.parse_url(found.url)
        raw_path = url.path or b"/"  # none in `http://host` (RFC 9112, section 3.2.2)
        path = unquote(raw_path.decode("ascii"))
        if not path.startswith("/") and (method, path) != (b"OPTIONS", WHOLE_SERVER):
            raise _bad("The URL is none.")
    except (httptools.HttpParserError, UnicodeDecodeError) as error:
        raise _bad("The URL is none.") from error
    options = _options(headers) if b"connection" in fields else ()
    is_new = version == "1.1"
    return RequestHead(
        method=method.decode("ascii"),
        raw_path=raw_path,
        path=path,
        query=url.query or b"",
        version=version,
        headers=headers,
        fields=fields,
        size=len(data),
        body_size=None if is_chunked else int(fields.get(b"content-length", b"0")),
        is_last=not is_new or b"close" in options,
        awaits_continue=is_new and fields.get(b"expect", b"").lower() == b"100-continue",
        offers_upgrade=is_new and b"upgrade" in options and b"upgrade" in fields,
    )


def too_large() -> ProblemError:
    return refusal(
        "headers-too-large",
        f"There are more than {HEADERS_MAX} headers, or, with the request line, more than "
        f"{HEAD_BYTES_MAX} bytes; send fewer.",
    )


class _Found:
    """What the parser found."""

    def __init__(self) -> None:
        self.url = b""
        self.headers: Headers = []

    def on_url(self, url: bytes) -> None:
        self.url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers.append((name.lower(), value.strip(b" \t")))


def _check_host(headers: Headers, fields: Mapping[bytes, bytes], version: str) -> None:
    """RFC 9112, section 3.2."""
    host = fields.get(b"host")
    if host is None:
        if version == "1.1":
            raise _bad("The header Host is missing.")
    elif _HOST.fullmatch(host) is None:
        raise _bad("The header Host is no host with or without a port.")
    elif len(fields) < len(headers) and [name for name, _ in headers].count(b"host") > 1:
        raise _bad("The header Host is given twice.")


def _check_transfer_coding(headers: Headers) -> None:
    """RFC 9112, section 6.1."""
    codings = [value.lower() for name, value in headers if name == b"transfer-encoding"]
    if codings not in ([], [b"chunked"]):
        raise refusal(
            "unknown-transfer-coding",
            "The header Transfer-Encoding names another coding than chunked, the only one that is "
            "taken. Send the body in chunks, or with its Content-Length.",
        )


def _options(headers: Headers) -> frozenset[bytes]:
    """Return what the client says of the connection (RFC 9110, section 7.6.1)."""
    given = b",".join(value for name, value in headers if name == b"connection")
    return frozenset(option.strip(b" \t").lower() for option in given.split(b","))


def _bad(what: str) -> Exception:
    return refusal("bad-request", f"{what} Send HTTP/1.1, with the URL percent-encoded.")


# --- bodies that come in chunks (RFC 9112, section 7.1) -------------------------------------------

LINE_BYTES_MAX: Final = 4096
"""Of the size of a chunk with its extensions, or of one trailer."""

AT_ONCE: Final = 500
"""Chunks that one call takes, which is half a millisecond: a read may bring fifty thousand."""

FRAMING_FACTOR: Final = 3
"""Bytes around the chunks, and of trailers, for each one in them: chunks of two bytes take 2.5."""

_SIZE: Final = re.compile(rb"([0-9A-Fa-f]{1,15})(?:[ \t]*;[^\r\n\0]*)?")


class _Part(Enum):
    SIZE = auto()
    DATA = auto()
    END_OF_DATA = auto()
    TRAILERS = auto()
    NOTHING = auto()


class ChunkedDecoder:
    """Takes one body out of its chunks."""

    __slots__ = ("_framing_bytes", "_left", "_part", "_size")

    def __init__(self) -> None:
        self._part = _Part.SIZE
        self._left = self._size = self._framing_bytes = 0

    @property
    def has_ended(self) -> bool:
        return self._part is _Part.NOTHING

    def take(self, data: bytes, start: int) -> tuple[bytes, int]:
        """Return what `data` has of the body from `start` on, and where the next call begins.

        Trailers are dropped. Not all is taken that could be where that is more than `AT_ONCE`.

        Raises:
            ProblemError: bad-request.
        """
        pieces: list[bytes] = []
        for _ in range(2 * AT_ONCE):
            if self._part is _Part.NOTHING or start == len(data):
                break
            if self._part is _Part.DATA:
                piece = data[start : start + self._left]
                pieces.append(piece)
                start += len(piece)
                self._size += len(piece)
                self._left -= len(piece)
                if not self._left:
                    self._part = _Part.END_OF_DATA
                continue
            stop = data.find(b"\r\n", start, start + LINE_BYTES_MAX)
            if stop < 0:
                if len(data) - start >= LINE_BYTES_MAX:
                    raise refusal(
                        "bad-request", "A line between the chunks of the body has no end."
                    )
                break
            self._take_line(data[start:stop])
            start = stop + 2
        return b"".join(pieces), start

    def _take_line(self, line: bytes) -> None:
        self._framing_bytes += len(line) + 2
        if self._part is _Part.SIZE:
            found = _SIZE.fullmatch(line)
            if found is None:
                raise refusal("bad-request", "The size of a chunk of the body is no number.")
            self._left = int(found[1], 16)
            self._part = _Part.DATA if self._left else _Part.TRAILERS
        elif self._part is _Part.END_OF_DATA:
            if line:
                raise refusal("bad-request", "A chunk of the body is longer than it says.")
            self._part = _Part.SIZE
        elif line:
            if b"\r" in line or b"\n" in line:  # others may see the end of the body there
                raise refusal("bad-request", "A trailer holds half of a line end.")
        else:
            self._part = _Part.NOTHING
        if self._framing_bytes > HEAD_BYTES_MAX + FRAMING_FACTOR * self._size:
            raise refusal("bad-request", "The body is nearly all framing; use larger chunks.")
