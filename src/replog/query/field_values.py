"""Find the values at a few paths in many JSON messages.

PURE. The values are those that `json_matching.has_value` finds. msgspec skips the other fields,
which is many times faster, and every message that it refuses is left to `has_value`.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Final, cast

import msgspec

from replog.query.field_conditions import (
    ORIGINAL_KEY,
    PREFIX_OPERATORS,
    FieldCondition,
    JsonNumber,
    JsonValue,
)
from replog.query.json_matching import decode_document, has_value

type Scalar = str | bytes
"""A string, or the JSON text of any other value. Python would take 1 and True for the same key."""

type FieldValue = Scalar | tuple[Scalar, ...]
"""The one value at a path, or a tuple if there are none or several, in any order."""

ABSENT: Final = ()

EMPTY_OBJECT: Final = b"{}"
OTHER_OBJECT: Final = b"{...}"
"""No condition or group depends on the members of an object, only on whether it has any."""

_KEYWORD_TEXTS: Final[dict[object, bytes]] = {True: b"true", False: b"false", None: b"null"}
_NON_NUMBERS: Final[dict[bytes, JsonValue]] = {
    b"true": True,
    b"false": False,
    b"null": None,
    EMPTY_OBJECT: (),
    OTHER_OBJECT: (("", None),),
}

_TYPES_MAX: Final = 64
"""A path can be split into dotted keys in many ways, and each of them needs a type."""

_ESCAPE_IN_ORIGINAL_KEY: Final = re.compile(r"\\u00(?:40|6|72)")
"""Matches the escape of each character of `ORIGINAL_KEY`. JSON libraries rarely write those."""


_MARKERS: Final = tuple(type("Marker", (), {}) for _ in range(_TYPES_MAX))
"""The type of the values at each path of one pass. msgspec passes such values to a hook."""
_MARKED: Final = {marker: marker() for marker in _MARKERS}

_REFUSED: Final = object()
"""Stands for the values of a message that msgspec cannot decode."""


def values_at(paths: Sequence[str], messages: Sequence[str]) -> list[list[FieldValue]]:
    """Return, for each of the different `paths`, its value in each message.

    The number -0 may be returned as 0.
    """
    if _type_of(tuple(paths)) is None:
        found_by_path = [_quick_values_at((path,), messages, str.encode)[0] for path in paths]
    else:
        found_by_path = _quick_values_at(tuple(paths), messages, str.encode)
    refused: defaultdict[int, dict[str, list[object]]] = defaultdict(dict)
    for path, found in zip(paths, found_by_path, strict=True):
        if set(map(type, found)) <= {str, bytes, type(ABSENT)}:
            continue
        for position, value in enumerate(found):
            if type(value) is int:
                found[position] = b"%d" % value
            elif type(value) is list:
                found[position] = _to_field_value(value)
            elif value is _REFUSED:
                refused[position][path] = found
            elif value is not ABSENT:
                found[position] = _to_scalar(value)
    for position, unfinished in refused.items():
        document = decode_document(messages[position])
        for path, found in unfinished.items():
            values: list[object] = []
            has_value(document, path, values.append)
            found[position] = _to_field_value(values)
    return cast("list[list[FieldValue]]", found_by_path)


def _to_field_value(array: list[object]) -> FieldValue:
    scalars = tuple(map(_to_scalar, _elements(array)))
    return scalars[0] if len(scalars) == 1 else scalars


def _elements(array: list[object]) -> Iterator[object]:
    """Yield the elements of arrays of any depth, in any order."""
    pending = array.copy()
    while pending:
        value = pending.pop()
        if isinstance(value, list):
            pending += value
        else:
            yield value


def _to_scalar(value: object) -> Scalar:
    """Convert a value from msgspec or from `decode_document`, which is not an array."""
    if type(value) is str or type(value) is bytes:
        return value
    if type(value) is int or type(value) is JsonNumber:
        return str(value).encode()
    if isinstance(value, dict | tuple):
        return OTHER_OBJECT if value else EMPTY_OBJECT
    return _KEYWORD_TEXTS[value]


def to_json_value(scalar: Scalar) -> JsonValue:
    """Return `scalar` in the form that `FieldCondition.test` takes."""
    if isinstance(scalar, str):
        return scalar
    return _NON_NUMBERS[scalar] if scalar in _NON_NUMBERS else JsonNumber(scalar.decode())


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


def _quick_findings(condition: FieldCondition, messages: Sequence[str]) -> list[bool | None]:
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
        if value is ABSENT:
            return False
        outcomes = set(map(passes, value)) if isinstance(value, list) else {passes(value)}
        if True in outcomes:
            return True
        return None if None in outcomes else False

    [values] = _quick_values_at((condition.path,), messages, JsonNumber)
    return list(map(result, values))


def _quick_values_at(
    paths: tuple[str, ...], messages: Sequence[str], parse_float: Callable[[str], object]
) -> list[list[object]]:
    """Return for each path what msgspec finds in each message, or `ABSENT` or `_REFUSED`.

    Several values at one path are returned as a list.
    """
    found_by_marker: dict[type, list[object]] = {
        marker: [ABSENT] * len(messages) for marker in _MARKERS[: len(paths)]
    }
    position = 0

    def collect(marker: type, value: object) -> object:
        """Unlike a decoded field, this sees every value of a key that occurs twice."""
        found = found_by_marker[marker]
        earlier = found[position]
        if earlier is ABSENT:
            found[position] = value
        elif isinstance(earlier, list):
            earlier.append(value)
        else:
            found[position] = [earlier, value]
        return _MARKED[marker]

    decode = msgspec.json.Decoder(_type_of(paths), dec_hook=collect, float_hook=parse_float).decode
    for position, message in enumerate(messages):
        try:
            decode(message)
        except msgspec.DecodeError, ValueError, RecursionError:
            for found in found_by_marker.values():
                found[position] = _REFUSED
    return list(found_by_marker.values())


@lru_cache(maxsize=64)
def _type_of(paths: tuple[str, ...]) -> type | None:
    """Return the type of an object with `paths`, or None, which makes msgspec refuse it."""
    type_count = sum(2 ** path.count(".") for path in paths)
    has_index = any(key.isdecimal() for path in paths for key in path.split("."))
    if type_count > _TYPES_MAX or has_index:
        return None
    try:
        struct = _define_struct(dict(zip(paths, _MARKERS[: len(paths)], strict=True)))
    except ValueError:
        return None
    # msgspec inspects a type on first use, and crashes if two threads do that at once.
    msgspec.json.Decoder(struct)
    return struct


def _define_struct(markers_by_path: dict[str, type]) -> type:
    """Raises: ValueError, if a path continues another, or has a quote or a control character."""
    inner_markers: defaultdict[str, dict[str, type]] = defaultdict(dict)
    for path, marker in markers_by_path.items():
        keys = path.split(".")
        for count in range(1, len(keys)):
            inner_markers[".".join(keys[:count])][".".join(keys[count:])] = marker
    if not inner_markers.keys().isdisjoint(markers_by_path):
        raise ValueError("a key cannot have two types")
    types: dict[str, object] = dict(markers_by_path)
    for key, markers in inner_markers.items():
        inner = _define_struct(markers)
        types[key] = inner | list[inner] | None  # type: ignore[valid-type]
    keys_by_name = {f"key_{number}": key for number, key in enumerate(types)}
    fields = [(name, types[key], None) for name, key in keys_by_name.items()]
    return msgspec.defstruct("Fields", fields, rename=keys_by_name, gc=False)
