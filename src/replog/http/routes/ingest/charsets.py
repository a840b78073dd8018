"""Convert a body from the charset that its `Content-Type` declares to UTF-8."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator, Mapping
from encodings.aliases import aliases
from typing import Final

from replog.http.bodies.json_body import quote_for_error
from replog.http.bodies.parser_thread import checkpoint
from replog.http.problems import http_error

UTF_8: Final = "utf_8"

_CHARSET_PARAMETER: Final = re.compile(rb""";\s*charset\s*=\s*["']?([^\s"';,]+)""", re.IGNORECASE)
_CHUNK_BYTES: Final = 64 * 1024

_CHARSET_CODECS: Final = frozenset(
    codec
    for codec in (*aliases.values(), "cp874", "koi8_u", "utf_8_sig")
    if not codec.endswith("_codec") and codec not in ("mbcs", "rot_13", "utf_7")
)
"""The codecs that a sender may choose.

`codecs.lookup` also finds codecs that are no charsets, such as `zlib`, or that take quadratic time,
such as `punycode`. It also keeps every unknown name in memory.
"""


def declared_codec(fields: Mapping[bytes, bytes]) -> str:
    """Return Python's codec for the request's charset, which is UTF-8 by default.

    Raises:
        HttpError: unsupported-media-type, if the charset is unknown.
    """
    parameter = _CHARSET_PARAMETER.search(fields.get(b"content-type", b""))
    if parameter is None:
        return UTF_8
    charset = parameter[1].decode("latin-1")
    name = re.sub("[-:]", "_", charset.lower())
    codec = aliases.get(name, name)
    if codec not in _CHARSET_CODECS:
        detail = (
            f"The charset {quote_for_error(charset)} is not supported. "
            "Send UTF-8, with charset=utf-8 in Content-Type."
        )
        raise http_error("unsupported-media-type", detail)
    return codec


def convert_to_utf8(body: bytes, codec: str) -> bytes:
    """Keep the bytes that the charset does not define, for `escape_invalid_utf8` to escape.

    Raises:
        HttpError: malformed-text, if that is impossible, as for UTF-16 that is cut off.
    """
    if codec == UTF_8:
        return body
    try:
        texts = codecs.iterdecode(_chunks(body), codec, "surrogateescape")
        return b"".join(text.encode(errors="surrogateescape") for text in texts)
    except UnicodeError as error:
        cause = getattr(error, "reason", error)
        detail = f"The body is not valid in the charset that Content-Type names: {cause}."
        raise http_error("malformed-text", detail) from error


def _chunks(body: bytes) -> Iterator[bytes]:
    for start in range(0, len(body), _CHUNK_BYTES):
        checkpoint()
        yield body[start : start + _CHUNK_BYTES]
