"""Match text and field conditions against the JSON in a message.

PURE.
"""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from typing import Final

from replog.query.field_conditions import (
    FieldCondition,
    JsonNumber,
    JsonValue,
)

_STRUCTURE_PATTERN: Final = re.compile(
    r'"(?:[^"\\]++|\\.)*+"?|(?P<open>[\[{])|(?P<close>[\]}])|(?P<nan>NaN)'
)
_UNICODE_ESCAPES_PATTERN: Final = re.compile(
    r"""
    (\\ (?<!\\\\) \\*+) u[0-9a-fA-F]{4}      # Starting at every backslash would be quadratic.
    (?: \1 u[0-9a-fA-F]{4}                   # Further escapes with as many backslashes.
      | \\++ u[dD][c-fC-F][0-9a-fA-F]{2}     # The second half of a surrogate pair.
    )*
    """,
    re.VERBOSE,
)


# Unlike msgspec, this decoder accepts a lone surrogate, which a sender produces by truncating text.
_new_decoder: Final = partial(
    json.JSONDecoder, object_pairs_hook=tuple, parse_int=JsonNumber, parse_float=JsonNumber
)
_DECODER: Final = _new_decoder(parse_constant=JsonNumber)
"""NaN and Infinity are not JSON, but Python writes them, and they must not hide other fields."""


def decode_document(message: str) -> JsonValue:
    """Return the object or array in `message`, or an empty array if it is anything else."""
    try:
        try:
            document: JsonValue = _DECODER.decode(message)
        except RecursionError:  # One deeply nested field must not hide a record from searches.
            document = _decode_without_recursion(message)
    except ValueError:
        return []
    return document if isinstance(document, tuple | list) else []


def _decode_without_recursion(message: str) -> JsonValue:
    """Decode JSON of any depth, slowly. Raises: ValueError.

    Each container is decoded when it closes, with `NaN` in the place of each container inside it.
    A real `NaN` is therefore set aside like a container.
    """
    unclaimed: deque[JsonValue] = deque()
    decoder = _new_decoder(
        parse_constant=lambda name: unclaimed.popleft() if name == "NaN" else JsonNumber(name)
    )

    # The open containers share these stacks, because two lists for each would need far more memory.
    pieces: list[str] = []
    children: list[JsonValue] = []
    first_children: list[int] = []

    def decode(first_child: int, last_piece: str) -> JsonValue:
        """Take the innermost container off the stacks. One piece precedes each of its children."""
        first_piece = len(pieces) - (len(children) - first_child)
        text = "NaN".join([*pieces[first_piece:], last_piece])
        unclaimed.extend(children[first_child:])
        del pieces[first_piece:], children[first_child:]
        value: JsonValue = decoder.decode(text)
        return value

    start = 0
    for match in _STRUCTURE_PATTERN.finditer(message):
        if match["open"]:
            pieces.append(message[start : match.start()])
            first_children.append(len(children))
            start = match.start()
        elif match["close"] and first_children:
            child = decode(first_children.pop(), message[start : match.end()])
            children.append(child)
            start = match.end()
        elif match["nan"]:
            pieces.append(message[start : match.start()])
            start = match.end()
            children.append(JsonNumber("NaN"))
    if first_children:
        raise ValueError("a bracket is not closed")
    return decode(0, message[start:])


def has_text(message: str, text: str, *, ignores_case: bool) -> bool:
    r"""Return whether the decoded message contains `text`, which must already be folded.

    The keys and strings of an object or array are decoded as JSON. Within those, and in any other
    message, only `\u` escapes are decoded, because nothing marks where embedded JSON starts.
    """
    document = decode_document(message)
    pending = [document]
    if not document or '"' in text:  # A text with a quote can span several strings.
        pending.append(message)
    while pending:
        value = pending.pop()
        if isinstance(value, str):
            if has_text_in_string(value, text, ignores_case=ignores_case):
                return True
        elif isinstance(value, list):
            pending += value
        elif isinstance(value, tuple):
            for pair in value:
                pending += pair
    return False


def has_text_in_string(string: str, text: str, *, ignores_case: bool) -> bool:
    r"""Return whether `string` contains the folded `text`, with or without its `\u` escapes."""
    if text in (string.casefold() if ignores_case else string):
        return True
    if "\\u" not in string:
        return False
    unescaped = _UNICODE_ESCAPES_PATTERN.sub(_decode_escapes, string)
    return text in (unescaped.casefold() if ignores_case else unescaped)


def _decode_escapes(escapes: re.Match[str]) -> str:
    digits = escapes[0].replace("\\", "").replace("u", "")
    characters = bytes.fromhex(digits).decode("utf-16-be", "surrogatepass")
    # Each level of nesting doubles an escape's backslash, so it has the largest power of two that
    # divides the count. The other backslashes are text, as in the user name CORP\Łukasz.
    count = len(escapes[1])
    own_count = count & -count
    backslashes = "\\" * (count - own_count)
    return backslashes + backslashes.join(characters)


def has_fields(message: str, conditions: Iterable[FieldCondition]) -> bool:
    document = decode_document(message)
    return all(_finds(condition, document) != condition.is_negated for condition in conditions)


def _finds(condition: FieldCondition, document: JsonValue) -> bool:
    """Return whether a value passes `condition`, as it is stored or as a file spelled it."""
    if has_value(document, condition.path, condition.test):
        return True
    original = condition.original
    return original is not None and has_value(document, original.path, original.test)


def has_value(document: JsonValue, path: str, test: Callable[[JsonValue], object]) -> bool:
    """Call `test` once with each value at `path`, until one passes.

    A number in the path can select an element of any of several nested arrays, so many ways can
    lead to one value, and following each would take exponential time. Each value is instead visited
    once, with all the positions in the path that reach it. Bit N of `positions` is set if the keys
    from character N onwards are still to be found.
    """
    end = 1 << (len(path) + 1)
    pending = [(document, 1)]
    while pending:
        value, positions = pending.pop()
        if isinstance(value, list):
            element_positions = [positions] * len(value)
            for index, key in _array_indexes(path):
                if index >= len(value):
                    break
                element_positions[index] |= _positions_after(key, positions, path)
            pending += zip(value, element_positions, strict=True)
        elif positions >= end and test(value):
            return True
        elif isinstance(value, tuple):
            for key, child in value:
                if key in path and (child_positions := _positions_after(key, positions, path)):
                    pending.append((child, child_positions))
    return False


@lru_cache(maxsize=256)
def _array_indexes(path: str) -> list[tuple[int, str]]:
    """Return each number in `path` with its text, in ascending order."""
    return sorted({(int(key), key) for key in path.split(".") if key.isdecimal()})


def _positions_after(key: str, positions: int, path: str) -> int:
    """Advance those of the `positions` at which `path` continues with `key`, and drop the rest."""
    return (positions & _key_positions(key, path)) << (len(key) + 1)


@lru_cache(maxsize=1024)
def _key_positions(key: str, path: str) -> int:
    """Return a bit for each position at which `path` has `key`, which may itself contain dots."""
    dotted_path = f".{path}."
    dotted_key = f".{key}."
    positions = 0
    position = -1
    while (position := dotted_path.find(dotted_key, position + 1)) >= 0:
        positions |= 1 << position
    return positions
