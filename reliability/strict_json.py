"""A strict JSON parser that checks requests and responses without using product code.

PURE.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Final, NoReturn

_FIELDS: Final = frozenset({"message", "key"})


class NotStrictJson(ValueError):
    """The input is not RFC 8259 JSON, or parsers may disagree on its meaning."""


def parse(data: bytes) -> object:
    """Parse UTF-8 JSON that has no byte order mark, duplicate names or lone surrogates.

    Raises:
        NotStrictJson: The input is invalid or ambiguous.
    """
    return _parse(data, _reject_duplicates)


def _parse(data: bytes, hook: Callable[[list[tuple[str, object]]], dict[str, object]]) -> object:
    try:
        text = data.decode("utf-8", "strict")
        value: object = json.loads(
            text, object_pairs_hook=hook, parse_constant=_reject_constant, parse_int=_number
        )
        json.dumps(value, ensure_ascii=False).encode()
    except (ValueError, RecursionError) as error:
        raise NotStrictJson(str(error)) from error
    return value


class _DuplicateNames(dict[str, object]):
    """A JSON object that has a duplicate name."""


def messages_in(body: bytes) -> tuple[str, ...] | None:
    """Return the messages that a JSON body must store, or () if it must be refused.

    Return None if the outcome depends on keys or other options, or if a message is not a string.
    The author of the request must then supply the expectation.
    """
    try:
        value = _parse(
            body, lambda pairs: (dict if len(dict(pairs)) == len(pairs) else _DuplicateNames)(pairs)
        )
    except NotStrictJson:
        return ()
    if isinstance(value, dict) and value.keys() - {"message"}:
        return None if "message" in value and not isinstance(value, _DuplicateNames) else ()
    each = value if isinstance(value, list) else [value]
    messages: list[str] = []
    is_undecided = False
    for one in each:
        if not isinstance(one, dict) or isinstance(one, _DuplicateNames) or one.keys() - _FIELDS:
            return ()
        if "message" not in one:
            return ()
        message = one["message"]
        messages.append(str(message))
        is_undecided = is_undecided or "key" in one or not isinstance(message, str)
    return None if is_undecided else tuple(messages)


def messages_in_lines(body: bytes) -> tuple[str, ...] | None:
    """Like `messages_in`, but for a body with one JSON object per line."""
    lines = body.rstrip(b" \t\r\n").split(b"\n")
    each = [messages_in(line) if line.lstrip().startswith(b"{") else () for line in lines]
    if () in each:
        return ()
    known = [one for one in each if one is not None]
    return tuple(one[0] for one in known) if len(known) == len(each) else None


def _reject_duplicates(pairs: list[tuple[str, object]]) -> dict[str, object]:
    value = dict(pairs)
    if len(value) != len(pairs):
        raise ValueError("an object has a duplicate name")
    return value


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


def _number(digits: str) -> float | int:
    return int(digits) if len(digits) < 400 else float(digits)
