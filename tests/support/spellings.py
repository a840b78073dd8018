"""JSON strings in valid and invalid spellings, and their canonical form according to `json`."""

import json

from hypothesis import strategies as st

_TEXT = [b"a", b"/", b"u", b"x", b"0041", b"\\", b"\n", b"\x7f", "é\u2028😀".encode()]
_INVALID_UTF_8 = [b"\xc3", b"\xc0\xaf", b"\xed\xa0\x80", b"\xf4\x90\x80\x80"]
_ESCAPES = [rb"\/", rb"\\", rb"\"", rb"\n", rb"\x", rb"\u0041", rb"\u000a", rb"\u001f", rb"\u001F"]
_ESCAPES += [rb"\u007f", rb"\u2028", rb"\ud83d", rb"\ude00"]

SPELLED_STRINGS = st.lists(st.sampled_from(_TEXT + _INVALID_UTF_8 + _ESCAPES), max_size=5).map(
    lambda parts: b'"%b"' % b"".join(parts)
)


def strings_with_each_byte_and_escape():
    """Yield each byte alone and after backslashes, at offsets that vary within a word."""
    for byte in range(256):
        for backslashes in range(4):
            yield b'"%b%b%c0041"' % (b"a" * (byte % 11), b"\\" * backslashes, byte)
        yield rb'"\u%04x"' % byte


def canonical_spelling(string):
    """Return the bytes that the log stores for a JSON string, or None if it is invalid."""
    try:
        return json.dumps(json.loads(string.decode()), ensure_ascii=False).encode()
    except ValueError:
        return None
