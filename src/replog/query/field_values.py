"""Find the values at one path in many JSON messages.

PURE. The values are those that `json_matching.has_value` finds. msgspec skips the other fields,
which is many times faster, and every message that it refuses is left to `has_value`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final

import msgspec

from replog.query.field_conditions import (
    ORIGINAL_KEY,
    PREFIX_OPERATORS,
    FieldCondition,
    JsonNumber,
)
from replog.query.json_matching import decode_document, has_value

_TYPED_KEYS_MAX: Final = 4
"""A path can be split into dotted keys in many ways, and each of them needs a type."""

_ESCAPE_IN_ORIGINAL_KEY: Final = re.compile(r"\\u00(?:40|6|72)")
"""Matches the escape of each character of `ORIGINAL_KEY`. JSON libraries rarely write those."""


class _Value:
    """Stands for any JSON value. msgspec passes the value of such a type to a hook."""


_ANY_VALUE: Final = _Value()

_REFUSED: Final = object()
"""Stands for the values of a message that msgspec cannot decode."""


def values_at(path: str, messages: Iterable[str]) -> list[object]:
    """Return the value at `path` in each message, or a list if it has none or several.

    A number is an `int` or a `JsonNumber`, and an object is a dict or a tuple.
    """
    messages = list(messages)
    values = _quick_values_at(path, messages)
    for position, value in enumerate(values):
        if value is _REFUSED:
            found: list[object] = []
            has_value(decode_document(messages[position]), path, found.append)
            values[position] = found[0] if len(found) == 1 else found
    return values


def may_have_original(messages: Iterable[str]) -> bool:
    """Return False if none of `messages` has the key `ORIGINAL_KEY`, however it is escaped."""
    text = "".join(messages)
    if ORIGINAL_KEY in text:
        return True
    return "\\" in text and _ESCAPE_IN_ORIGINAL_KEY.search(text) is not None


def quick_results(condition: FieldCondition, messages: Sequence[str]) -> list[bool | None]:
    """Return whether each message meets `condition`, or None where only `has_fields` can tell."""
    results = _quick_findings(condition, messages)
    if condition.original is not None and not all(results) and may_have_original(messages):
        in_original = _quick_findings(condition.original, messages)
        results = list(map(_either, results, in_original, strict=True))
    if condition.is_negated:
        return [None if result is None else not result for result in results]
    return results


def _either(first: bool | None, second: bool | None) -> bool | None:  # noqa: FBT001
    if first or second:
        return True
    return None if first is None or second is None else False


def _quick_findings(condition: FieldCondition, messages: Iterable[str]) -> list[bool | None]:
    """Return whether a value at the path passes the test of `condition`, or None if unknown."""
    test = condition.test
    tests_spelling = condition.operator in PREFIX_OPERATORS

    def passes(value: object) -> bool | None:
        if isinstance(value, str | bool) or value is None:
            return test(value)
        if isinstance(value, int) and (value or not tests_spelling):  # 0 can be written as -0.
            return test(JsonNumber(value))
        return None

    def result(value: object) -> bool | None:
        outcomes = set(map(passes, value)) if isinstance(value, list) else {passes(value)}
        if True in outcomes:
            return True
        return None if None in outcomes else False

    return list(map(result, _quick_values_at(condition.path, messages)))


def _quick_values_at(path: str, messages: Iterable[str]) -> list[object]:
    """Like `values_at`, but return `_REFUSED` for each message that would take long."""
    values: list[object] = []

    def collect(_: type, value: object) -> _Value:
        """Unlike a decoded field, this sees every value of a key that occurs twice."""
        values.append(value)
        return _ANY_VALUE

    decode = msgspec.json.Decoder(_type_of(path), dec_hook=collect, float_hook=JsonNumber).decode
    for position, message in enumerate(messages):
        try:
            decode(message)
        except msgspec.DecodeError, ValueError, RecursionError:
            values[position:] = [_REFUSED]
        if len(values) != position + 1:
            values[position:] = [values[position:]]
    return values


@lru_cache(maxsize=256)
def _type_of(path: str) -> type | None:
    """Return the type of an object with `path`, or None, which makes msgspec refuse all objects."""
    keys = path.split(".")
    if len(keys) > _TYPED_KEYS_MAX or any(key.isdecimal() for key in keys):
        return None
    types: dict[str, object] = {path: _Value}
    for count in range(1, len(keys)):
        if (inner := _type_of(".".join(keys[count:]))) is None:
            return None
        types[".".join(keys[:count])] = inner | list[inner] | None  # type: ignore[valid-type]
    keys_by_name = {f"key_{number}": key for number, key in enumerate(types)}
    fields = [(name, types[key], None) for name, key in keys_by_name.items()]
    try:
        struct = msgspec.defstruct("Fields", fields, rename=keys_by_name, gc=False)
    except ValueError:  # msgspec takes no key with a quote or a control character.
        return None
    # msgspec inspects a type on first use, and crashes if two threads do that at once.
    msgspec.json.Decoder(struct)
    return struct
