"""Parse HTTP/1.1 request heads and chunked bodies (RFC 9110, RFC 9112).

httptools parses the heads. This module adds the other checks that HTTP/1.1 requires of a server.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import Final
from urllib.parse import unquote

import httptools
import msgspec

from replog.http.problems import HttpError, http_error

HEADERS_MAX: Final = 100
HEAD_BYTES_MAX: Final = 16 * 1024
"""The size limit of a request head, which is the request line and the headers."""

CACHED_HEADS_MAX: Final = 1024
CACHED_HEAD_BYTES_MAX: Final = 1024
"""The largest request head that is cached, so the cache stays at a few MB. Most have under 200 B.
"""

HEAD_TERMINATOR: Final = b"\r\n\r\n"

ASTERISK_TARGET: Final = "*"
"""The target of `OPTIONS *`, which refers to the server as a whole (RFC 9112, section 3.2.4)."""

_HOST_PATTERN: Final = re.compile(
    rb"(?:\[[0-9A-Fa-f:.]+\]|(?:[\w.~!$&'()*+,;=-]|%[0-9A-Fa-f]{2})*)(?::[0-9]*)?", re.ASCII
)
"""A Host header (RFC 3986, sections 3.2.2 and 3.2.3). An empty value is valid."""

_VARYING_HEADER: Final = re.compile(
    rb"\r\n((?i:content-length(?=: [0-9]{1,15}\r)|idempotency-key)): ([!-~]++)(?=\r\n)"
)
"""A header whose value differs between a client's appends, and has no effect on authorization."""

_APPEND_QUERY: Final = re.compile(rb"POST /logs\?([\w%&=+.:~-]++)(?= )")
"""The query of an append, which often has a new topic or key. Its route authorizes the topic."""

Headers = list[tuple[bytes, bytes]]


class RequestHead(msgspec.Struct, frozen=True):
    """A parsed request line and headers. It is cached and shared, so do not modify its headers.

    Attributes:
        path: The percent-decoded form of `raw_path`.
        headers: The headers, with lower-case names.
        fields: The headers by name. If a name is repeated, the last value wins.
        body_size: The Content-Length, or None if the body is chunked.
        closes_connection: The connection closes after the response.
        awaits_continue: The client waits for `100 Continue` before it sends the body.
        offers_upgrade: The client asks to switch to another protocol.
        route_cache: A cache for what routes derive from this head. It is shared with the heads that
            differ only in the values of Content-Length and Idempotency-Key, or an append's query.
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
    closes_connection: bool
    awaits_continue: bool
    offers_upgrade: bool
    route_cache: dict[str, object] = {}


class HeadParser:
    """Parses and authorizes request heads, and caches them because clients often repeat them."""

    def __init__(self, check: Callable[[RequestHead], None] = lambda _: None) -> None:
        """`check` authorizes a head, and raises HttpError to reject it."""
        self._check = check
        self._cache: dict[bytes | tuple[bytes, ...], RequestHead] = {}
        """Each head by its bytes, and by those bytes without the values that vary."""

    def clear_cache(self) -> None:
        """Clear the cache, so that every head is authorized again after the tokens change."""
        self._cache.clear()

    def parse(self, data: bytes) -> RequestHead:
        """Parse `data` like `parse_head`, and authorize the request."""
        if (head := self._cache.get(data)) is not None:
            return head
        parts = _VARYING_HEADER.split(data)
        values = parts[2::3]
        del parts[2::3]
        if query := _APPEND_QUERY.match(data):
            parts[0] = HEAD_TERMINATOR + parts[0][query.end() :]  # No real head starts like this.
        if (head := self._cache.get(key := tuple(parts))) is None:
            return self._parse_and_cache(data, key)
        fields = {**head.fields}
        for index, value in enumerate(values):
            fields[parts[2 * index + 1].lower()] = value
        size = fields.get(b"content-length")
        return msgspec.structs.replace(
            head,
            query=query[1] if query else head.query,
            headers=list(fields.items()),
            fields=fields,
            size=len(data),
            body_size=head.body_size if size is None else int(size),
        )

    def _parse_and_cache(self, data: bytes, key: tuple[bytes, ...]) -> RequestHead:
        head = parse_head(data)
        self._check(head)
        if len(data) <= CACHED_HEAD_BYTES_MAX and len(head.fields) == len(head.headers):
            if len(self._cache) >= CACHED_HEADS_MAX:
                self._cache.clear()  # Heads that are in use are soon cached again.
            self._cache[data] = self._cache[key] = head
        return head


def parse_head(data: bytes) -> RequestHead:
    """Parse a request head. `data` must end with its first empty line.

    Raises:
        HttpError: bad-request, headers-too-large or unknown-transfer-coding. The connection must
            then be closed, because the start of the next request is unknown.
    """
    callbacks = _HeadCallbacks()
    parser = httptools.HttpRequestParser(callbacks)
    try:
        parser.feed_data(data)
    except httptools.HttpParserUpgrade:
        pass  # The head is parsed. The connection handles the upgrade.
    except httptools.HttpParserError as error:
        _check_transfer_coding(callbacks.headers)
        raise _bad_request_error(f"{error}.") from error
    method = parser.get_method()
    version = parser.get_http_version()
    if version not in ("1.0", "1.1"):
        raise _bad_request_error(f"The HTTP version {version} is not supported.")
    if method == b"CONNECT":
        raise _bad_request_error(
            "The method CONNECT is not supported, because this node is not a proxy."
        )
    headers = callbacks.headers
    if len(headers) > HEADERS_MAX:
        raise headers_too_large_error()
    fields = dict(headers)
    _check_host(headers, fields, version)
    is_chunked = b"transfer-encoding" in fields
    if is_chunked:
        _check_transfer_coding(headers)
        if version == "1.0":
            raise _bad_request_error("HTTP/1.0 does not support chunked encoding.")
    try:
        url = httptools.parse_url(callbacks.url)
        raw_path = url.path or b"/"  # `http://host` has no path (RFC 9112, section 3.2.2).
        path = unquote(raw_path.decode("ascii"))
        if not path.startswith("/") and (method, path) != (b"OPTIONS", ASTERISK_TARGET):
            raise _bad_request_error("The URL is invalid.")
    except (httptools.HttpParserError, UnicodeDecodeError) as error:
        raise _bad_request_error("The URL is invalid.") from error
    options = _connection_options(headers) if b"connection" in fields else ()
    is_http_1_1 = version == "1.1"
    body_size = None if is_chunked else int(fields.get(b"content-length", b"0"))
    closes_connection = not is_http_1_1 or b"close" in options
    awaits_continue = is_http_1_1 and fields.get(b"expect", b"").lower() == b"100-continue"
    offers_upgrade = is_http_1_1 and b"upgrade" in options and b"upgrade" in fields
    return RequestHead(
        method=method.decode("ascii"),
        raw_path=raw_path,
        path=path,
        query=url.query or b"",
        version=version,
        headers=headers,
        fields=fields,
        size=len(data),
        body_size=body_size,
        closes_connection=closes_connection,
        awaits_continue=awaits_continue,
        offers_upgrade=offers_upgrade,
    )


def headers_too_large_error() -> HttpError:
    return http_error(
        "headers-too-large",
        f"The request has more than {HEADERS_MAX} headers, or its request line and headers exceed "
        f"{HEAD_BYTES_MAX} bytes; shorten the query, or send fewer or shorter headers.",
    )


class _HeadCallbacks:
    """Collects the URL and headers from the httptools callbacks."""

    def __init__(self) -> None:
        self.url = b""
        self.headers: Headers = []

    def on_url(self, url: bytes) -> None:
        self.url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers.append((name.lower(), value.strip(b" \t")))


def _check_host(headers: Headers, fields: Mapping[bytes, bytes], version: str) -> None:
    """Require one valid Host header, which is optional in HTTP/1.0 (RFC 9112, section 3.2)."""
    host = fields.get(b"host")
    if host is None:
        if version == "1.1":
            raise _bad_request_error("The header Host is missing.")
    elif _HOST_PATTERN.fullmatch(host) is None:
        raise _bad_request_error("The header Host is not a valid host or host:port.")
    elif len(fields) < len(headers) and [name for name, _ in headers].count(b"host") > 1:
        raise _bad_request_error("The header Host is given twice.")


def _check_transfer_coding(headers: Headers) -> None:
    """Reject every transfer coding except chunked (RFC 9112, section 6.1)."""
    codings = [value.lower() for name, value in headers if name == b"transfer-encoding"]
    if codings not in ([], [b"chunked"]):
        raise http_error(
            "unknown-transfer-coding",
            "The only supported Transfer-Encoding is chunked. Send the body in chunks, or with a "
            "Content-Length.",
        )


def _connection_options(headers: Headers) -> frozenset[bytes]:
    """Return the options in the Connection header (RFC 9110, section 7.6.1)."""
    joined = b",".join(value for name, value in headers if name == b"connection")
    return frozenset(option.strip(b" \t").lower() for option in joined.split(b","))


def _bad_request_error(cause: str) -> Exception:
    return http_error("bad-request", f"{cause} Send HTTP/1.1, with the URL percent-encoded.")


# --- chunked bodies (RFC 9112, section 7.1) -------------------------------------------------------

LINE_BYTES_MAX: Final = 4096
"""The limit on a chunk-size line with its extensions, and on a trailer line."""

CHUNKS_PER_CALL_MAX: Final = 500
"""The maximum number of chunks that one `decode` call processes, which takes about 0.5 ms.

One socket read can contain 50,000 tiny chunks, which would otherwise block the event loop.
"""

CHUNK_OVERHEAD_RATIO_MAX: Final = 3
"""The bytes of chunk framing and trailers allowed per byte of body.

A body that is sent in two-byte chunks has a ratio of 2.5.
"""

_CHUNK_SIZE_LINE: Final = re.compile(rb"([0-9A-Fa-f]{1,15})(?:[ \t]*;[^\r\n\0]*)?")


class _ChunkState(Enum):
    SIZE = auto()
    DATA = auto()
    END_OF_DATA = auto()
    TRAILERS = auto()
    DONE = auto()


class ChunkedDecoder:
    """An incremental decoder for one chunked body."""

    __slots__ = ("_chunk_bytes_left", "_framing_bytes", "_size", "_state")

    def __init__(self) -> None:
        self._state = _ChunkState.SIZE
        self._chunk_bytes_left = self._size = self._framing_bytes = 0

    @property
    def has_ended(self) -> bool:
        return self._state is _ChunkState.DONE

    def decode(self, data: bytes, start: int) -> tuple[bytes, int]:
        """Decode `data` from `start`, and return the body bytes and the index at which to continue.

        Trailers are discarded. One call decodes at most about `CHUNKS_PER_CALL_MAX` chunks.

        Raises:
            HttpError: bad-request.
        """
        chunks: list[bytes] = []
        for _ in range(2 * CHUNKS_PER_CALL_MAX):
            if self._state is _ChunkState.DONE or start == len(data):
                break
            if self._state is _ChunkState.DATA:
                chunk = data[start : start + self._chunk_bytes_left]
                chunks.append(chunk)
                start += len(chunk)
                self._size += len(chunk)
                self._chunk_bytes_left -= len(chunk)
                if not self._chunk_bytes_left:
                    self._state = _ChunkState.END_OF_DATA
                continue
            stop = data.find(b"\r\n", start, start + LINE_BYTES_MAX)
            if stop < 0:
                if len(data) - start >= LINE_BYTES_MAX:
                    raise http_error(
                        "bad-request", "A chunk-size or trailer line in the body is too long."
                    )
                break
            self._decode_line(data[start:stop])
            start = stop + 2
        return b"".join(chunks), start

    def _decode_line(self, line: bytes) -> None:
        self._framing_bytes += len(line) + 2
        if self._state is _ChunkState.SIZE:
            match = _CHUNK_SIZE_LINE.fullmatch(line)
            if match is None:
                raise http_error(
                    "bad-request", "A chunk size in the body is not a hexadecimal number."
                )
            self._chunk_bytes_left = int(match[1], 16)
            self._state = _ChunkState.DATA if self._chunk_bytes_left else _ChunkState.TRAILERS
        elif self._state is _ChunkState.END_OF_DATA:
            if line:
                raise http_error(
                    "bad-request", "A chunk of the body is longer than its declared size."
                )
            self._state = _ChunkState.SIZE
        elif line:
            # A proxy might take a bare CR or LF for the end of the body, allowing request
            # smuggling.
            if b"\r" in line or b"\n" in line:
                raise http_error("bad-request", "A trailer contains a bare CR or LF.")
        else:
            self._state = _ChunkState.DONE
        if self._framing_bytes > HEAD_BYTES_MAX + CHUNK_OVERHEAD_RATIO_MAX * self._size:
            raise http_error(
                "bad-request",
                "The chunked body is nearly all framing, with very little data; use larger chunks.",
            )
