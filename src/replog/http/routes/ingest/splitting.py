"""Split a record into the elements of one of its arrays, for `split=PATH`.

A path means the same as in `where`. Searches decode a whole message to follow it
(`json_matching.has_value`), which a body of 16 MiB is too large for, so this module follows it in
the JSON text.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import chain, islice
from typing import Final

import msgspec

from replog.http.bodies.json_text import array_elements, object_members
from replog.http.bodies.parser_thread import checkpoint
from replog.http.routes.ingest.step_budget import StepBudget

LEVELS_MAX: Final = 10
"""The most keys and indexes in a path. Each level reads its part of the record again."""

_DEPTH_MAX: Final = 2 * LEVELS_MAX
"""Each key of a path may lead into an array of objects, which is a further step."""

_INDEX_DIGITS_MAX: Final = 9


def split_record(record: bytes, path: str | None, budget: StepBudget) -> Iterable[bytes]:
    """Return the elements of the compact record's array at `path`, or the record if it has none."""
    if not record.startswith(b"{"):
        return (record,)
    # kube-apiserver drops the query from its webhook URL, so it cannot ask for `split`.
    is_list = b'"EventList"' in record and field_json(record, "kind") == b'"EventList"'
    if is_list and field_json(record, "apiVersion").startswith(b'"audit.k8s.io/'):
        path = "items"
    if path is None:
        return (record,)
    # A key that is the whole path, with its dots, takes precedence over nested keys.
    if (value := field_json(record, path)) or "." not in path:
        return array_elements(value) if value.startswith(b"[") else (record,)
    return _elements_at(record, f"{path}.", budget, depth=0) or (record,)


def _elements_at(value: bytes, path: str, budget: StepBudget, depth: int) -> Iterator[bytes] | None:
    """Return the elements of the arrays at `path`, or None if there is no such array.

    Each key in `path` ends in a dot.
    """
    checkpoint()
    if not path:
        return array_elements(value) if value.startswith(b"[") else None
    if depth == _DEPTH_MAX:
        return None
    budget.count_scan(value)
    if value.startswith(b"{"):
        return _elements_in_object(value, path, budget, depth + 1)
    return _elements_in_array(value, path, budget, depth + 1) if value.startswith(b"[") else None


def _elements_in_object(
    value: bytes, path: str, budget: StepBudget, depth: int
) -> Iterator[bytes] | None:
    found = (
        _elements_at(member.value, path[len(member.name) + 1 :], budget, depth)
        for member in budget.count(object_members(value))
        if path.startswith(f"{member.name}.")
    )
    arrays = filter(None, found)
    first = next(arrays, None)
    return first and chain(first, chain.from_iterable(arrays))


def _elements_in_array(
    value: bytes, path: str, budget: StepBudget, depth: int
) -> Iterator[bytes] | None:
    """Follow `path` into the element that it selects by number, or else into every element.

    If only some elements have the array, the others become records too, so that none is lost.
    """
    number, _, rest = path.partition(".")
    if number.isdecimal() and len(number) <= _INDEX_DIGITS_MAX:
        selected = next(islice(budget.count(array_elements(value)), int(number), None), b"")
        if found := _elements_at(selected, rest, budget, depth):
            return found
    elements = budget.count(array_elements(value))
    for index, element in enumerate(elements):
        if found := _elements_at(element, path, budget, depth):
            later = (_elements_at(other, path, budget, depth) or (other,) for other in elements)
            return chain(islice(array_elements(value), index), found, chain.from_iterable(later))
    return None


def field_json(record: bytes, name: str) -> bytes:
    """Return the JSON text of one field of an object, or empty bytes if the field is missing."""
    checkpoint()
    return bytes(msgspec.structs.astuple(_field_decoder(name).decode(record))[0])


@lru_cache(maxsize=32)
def _field_decoder(name: str) -> msgspec.json.Decoder[msgspec.Struct]:
    fields = [("value", msgspec.Raw, msgspec.Raw())]
    return msgspec.json.Decoder(msgspec.defstruct("_Member", fields, rename={"value": name}))
