"""The fast way to the values at a path finds what a search finds, also in odd messages."""

import json
from random import Random

import pytest

from replog.query.field_conditions import JsonNumber
from replog.query.field_values import to_json_value, values_at
from replog.query.json_matching import decode_document, has_value
from tests.query.odd_json import odd_messages


def describe(value):
    if isinstance(value, JsonNumber):
        return f"number {'0' if value == '-0' else value}"
    return f"object {bool(value)}" if isinstance(value, tuple) else repr(value)


@pytest.mark.parametrize(
    "paths",
    [
        *([path] for path in ("a", "a.b", "a.b.a", "b.a.b.a.b.a.b.a", "a.0", 'q"')),
        ["a", "b", "@original.a", "absent"],
        ["a.a", "a.b", "b.a"],
        ["a", "a.b"],
        ["a.0", "b", "b.0"],
    ],
    ids=",".join,
)
def test_values_are_those_that_a_search_tests(paths):
    messages = odd_messages(Random(str(paths)), 1500)
    messages += [f"{{{json.dumps(path)}:1}}" for path in paths]
    found_by_path = values_at(paths, messages)
    for path, found in zip(paths, found_by_path, strict=True):
        for message, value in zip(messages, found, strict=True):
            searched = []
            has_value(decode_document(message), path, searched.append)
            scalars = value if isinstance(value, tuple) else [value]
            assert set(map(type, scalars)) <= {str, bytes}  # The cache cannot store a subclass.
            decoded = map(to_json_value, scalars)
            assert sorted(map(describe, decoded)) == sorted(map(describe, searched)), message
