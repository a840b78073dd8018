"""Find a text in any letter case, and under any depth of JSON, URL and HTML escapes.

This is the one matcher of `replog erase` and `replog leftovers`. Unlike that of `replog get`,
it prefers a false match to a missed one, so it searches before and after each step of decoding.
"""

from __future__ import annotations

import html
import re
import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Final

_DECODING_STEPS_MAX: Final = 64
"""Each level of JSON doubles the backslashes, so no real message needs half as many steps."""

_DISTINCTIVE_CHARACTERS_MIN: Final = 12
"""Even a number of this length is in fewer than one of 10^12 hashes by chance."""

_CONTEXT_CHARACTERS: Final = 500
"""How much is decoded on each side of a match, to find its spelling and to compare exceptions."""

_BLOCK_BYTES: Final = 16 * 1024
"""Only the blocks that may match are decoded. One of this size also fits the processor's cache."""

_DECODED_BACKSLASH: Final = "\ud800"
"""Stands for a backslash that must not start another escape. No decoded text has a surrogate."""
_SHORT_ESCAPES: Final = {
    '\\"': '"',
    "\\'": "'",  # JSON lacks this one, but Python's repr() and PHP write it.
    "\\/": "/",
    "\\b": "\b",
    "\\f": "\f",
    "\\n": "\n",
    "\\r": "\r",
    "\\t": "\t",
}
# These start with a literal, which makes the search several times faster than `(?:…)+`.
_UNICODE_ESCAPES_PATTERN: Final = re.compile(r"\\u[0-9a-fA-F]{4}(?:\\u[0-9a-fA-F]{4})*")
_URL_ESCAPES_PATTERN: Final = re.compile(r"%[0-9a-fA-F]{2}(?:%[0-9a-fA-F]{2})*")
_HTML_ESCAPE_PATTERN: Final = re.compile(r"&#?[0-9a-zA-Z]{1,32};")
_NESTED_UNICODE_ESCAPES_PATTERN: Final = re.compile(r"\\u[0-9a-fA-F]{4}(?:\\++u[0-9a-fA-F]{4})*")
_JOINING_PATTERN: Final = re.compile(r"[\\%&#;0-9a-zA-Z\N{COMBINING DOT ABOVE}]")
"""Decoded, such a character can complete another escape, or `fold` can delete it."""

# The bound keeps a message that is one huge word, such as Base64, from filling the preview.
_WORD: Final = r'[^\s"<>(){}\[\],;:=&?]{1,64}'
_REST_OF_WORD_PATTERN: Final = re.compile(f"(?:{_WORD})?")
_REST_AND_NEXT_WORD_PATTERN: Final = re.compile(f"(?:{_WORD})?(?:(?:, | ,| ){_WORD})?")
"""It accepts the comma on either side of the space, so that it also works on reversed text."""


@dataclass(frozen=True, slots=True)
class _Match:
    """One occurrence of `text`. Its surroundings may still have escapes."""

    before: str
    text: str
    after: str

    def is_inside(self, exception: str) -> bool:
        for start in _find_all(self.text, exception):
            prefix = exception[:start]
            suffix = exception[start + len(self.text) :]
            has_prefix = any(form.endswith(prefix) for form in _folded_forms(self.before))
            if has_prefix and any(form.startswith(suffix) for form in _folded_forms(self.after)):
                return True
        return False

    def spelling(self) -> str:
        """Return the match as whole words. A name also gets the word on either side."""
        is_name = not any(character == "@" or character.isdigit() for character in self.text)
        pattern = _REST_AND_NEXT_WORD_PATTERN if is_name else _REST_OF_WORD_PATTERN
        *_, before = _folded_forms(self.before)
        *_, after = _folded_forms(self.after)
        reversed_prefix = _matching_start(pattern, before[::-1])
        return reversed_prefix[::-1] + self.text + _matching_start(pattern, after)


@dataclass(frozen=True, slots=True)
class TextSearch:
    """Matches any of `texts`, except inside one of `exceptions`. Both have passed `fold`."""

    texts: tuple[str, ...]
    exceptions: tuple[str, ...] = ()

    def matches(self, content: str) -> bool:
        return any(self._find_matches(content))

    def may_match(self, data: bytes) -> bool:
        """Return False only if no line of `data` matches, and no JSON string in such a line."""
        content = data.decode(errors="replace")
        # At the end of a JSON string, a backslash would be decoded together with the closing quote.
        texts = {text.rstrip("\\") for text in _with_query_spellings(self.texts)}
        return _has_plain_parts(content, texts) and _may_have_text(content, texts)

    def blocks(self, data: bytes) -> Iterator[bytes]:
        """Split `data` into small blocks of whole lines, unless a match can span lines."""
        can_span_lines = any("\n" in text for text in self.texts + self.exceptions)
        size = len(data) if can_span_lines else _BLOCK_BYTES
        start = 0
        while start < len(data):
            line_break = data.find(b"\n", start + size)
            stop = len(data) if line_break == -1 else line_break + 1
            yield data[start:stop]
            start = stop

    def spellings(self, content: str) -> set[str]:
        """Return the words around each match, folded. Each can serve as an exception."""
        return {match.spelling() for match in self._find_matches(content)}

    def distinctive(self) -> TextSearch:
        """Return the search without the texts that a hash or an id could contain by chance."""
        texts = [text for text in self.texts if len(text) >= _DISTINCTIVE_CHARACTERS_MIN]
        return replace(self, texts=tuple(texts))

    def _find_matches(self, content: str) -> Iterator[_Match]:
        if not self.texts:
            return
        texts = _with_query_spellings(self.texts)
        exceptions = _with_query_spellings(self.exceptions)
        for form in _folded_forms(content):
            for text in texts:
                for start in _find_all(text, form):
                    stop = start + len(text)
                    before = form[max(0, start - _CONTEXT_CHARACTERS) : start]
                    match = _Match(before, text, form[stop : stop + _CONTEXT_CHARACTERS])
                    if not any(map(match.is_inside, exceptions)):
                        yield match


def fold(text: str) -> str:
    """Return the form in which texts are compared.

    macOS stores ü as u and a combining mark. Turkish has an i with and without a dot in each letter
    case, and programs in other languages turn one into the other.
    """
    folded = text.casefold()
    folded = folded.replace("\N{LATIN SMALL LETTER DOTLESS I}", "i")
    folded = folded.replace("i\N{COMBINING DOT ABOVE}", "i")
    return unicodedata.normalize("NFC", folded)


def _with_query_spellings(texts: tuple[str, ...]) -> set[str]:
    """Add each text with + for a space. Decoding every + instead would split ann+shop@acme."""
    return {*texts, *(text.replace(" ", "+") for text in texts)}


def _find_all(text: str, content: str) -> Iterator[int]:
    """Yield the start of each occurrence, including those that overlap."""
    start = content.find(text)
    while start != -1:
        yield start
        start = content.find(text, start + 1)


def _matching_start(pattern: re.Pattern[str], content: str) -> str:
    match = pattern.match(content)
    return match[0] if match else ""


def _folded_forms(content: str) -> Iterator[str]:
    """Yield `content` as it is, and then with one level of escapes fewer each time."""
    for _ in range(_DECODING_STEPS_MAX):
        yield fold(content)
        for unescape in (_unescape_json, _unescape_url, _unescape_html):
            unescaped = unescape(content)
            if unescaped != content:
                break
        else:
            return
        content = unescaped


def _may_have_text(content: str, texts: set[str]) -> bool:
    """Decode many lines together. If one of them uses up the steps, another may still match."""
    for step, form in enumerate(_folded_forms(content), 1):
        if step == _DECODING_STEPS_MAX or any(text in form for text in texts):
            return True
    return False


def _has_plain_parts(content: str, texts: set[str]) -> bool:
    """Return False only if no form of `content` has one of `texts`, without building the forms.

    A character that no escape in `content` stands for is plain. Each run of plain characters in a
    matching text must therefore be in `content` as it is.
    """
    decoded = _decode_escapes_alone(content)
    if _JOINING_PATTERN.search(decoded):
        return True
    escaped = {*fold(" ".join(set(decoded))), *_SHORT_ESCAPES.values(), "\\"}
    has_only_ascii = decoded.isascii()

    def is_plain(character: str) -> bool:
        # `fold` composes an accented letter, or a sign such as ≠, from parts that may be escaped.
        is_whole = character.isascii() or (has_only_ascii and character.isalpha())
        return is_whole and character not in escaped

    folded = fold(content)
    for text in texts:
        plain_parts = ["".join(run) for plain, run in groupby(text, is_plain) if plain]
        if all(part in folded for part in plain_parts):
            return True
    return False


def _decode_escapes_alone(content: str) -> str:
    """Return what the escapes in `content` stand for, apart from the short ones of JSON."""
    in_json = set(_NESTED_UNICODE_ESCAPES_PATTERN.findall(content))
    in_urls = set(_URL_ESCAPES_PATTERN.findall(content))
    in_html = set(_HTML_ESCAPE_PATTERN.findall(content))
    # The digits are those of a space, which keeps the halves of two characters apart.
    from_json = _decode_unicode_escapes("0020".join(in_json))
    from_urls = _decode_url_escapes("20".join(in_urls))
    # An escape such as &#1; stands for nothing, so it joins its neighbours, as & can.
    from_html = "".join(html.unescape(escape) or "&" for escape in in_html)
    return from_json + from_urls + from_html


def _unescape_json(content: str) -> str:
    if "\\" not in content:
        return content
    content = content.replace("\\\\", _DECODED_BACKSLASH)
    for escape, character in _SHORT_ESCAPES.items():
        content = content.replace(escape, character)
    content = _UNICODE_ESCAPES_PATTERN.sub(lambda run: _decode_unicode_escapes(run[0]), content)
    return content.replace(_DECODED_BACKSLASH, "\\")


def _decode_unicode_escapes(escapes: str) -> str:
    digits = escapes.replace("\\", "").replace("u", "")
    return bytes.fromhex(digits).decode("utf-16-be", errors="replace")


def _unescape_url(content: str) -> str:
    return _URL_ESCAPES_PATTERN.sub(lambda run: _decode_url_escapes(run[0]), content)


def _decode_url_escapes(escapes: str) -> str:
    return bytes.fromhex(escapes.replace("%", "")).decode(errors="replace")


def _unescape_html(content: str) -> str:
    return _HTML_ESCAPE_PATTERN.sub(lambda escape: html.unescape(escape[0]), content)
