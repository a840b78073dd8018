"""Which records `split=PATH` makes of an object."""

import json
import random

import pytest

from replog.http.routes.ingest.splitting import split_record
from replog.http.routes.ingest.step_budget import StepBudget
from replog.query.json_matching import decode_document, has_value


def split(record, path):
    return [element.decode() for element in split_record(record.encode(), path, StepBudget())]


@pytest.mark.parametrize(
    ("path", "record", "expected"),
    [
        ("a.b", '{"id":0,"a":{"b":[1,{"c":2.10}]}}', ["1", '{"c":2.10}']),
        ("a.b", '{"a":{"b":[]}}', []),
        ("a.b", '{"a":{"b":[1]},"a.b":[2]}', ["2"]),
        ("a.b.c", '{"a.b":{"c":[1]},"a":{"b.c":[2]}}', ["1", "2"]),
        ("a.b", r'{"\u0061":{"b":[1],"b":[2]}}', ["1", "2"]),
        ("a.b", '{"a":[0,{"b":[1]},{"c":2},{"b":[3]}]}', ["0", "1", '{"c":2}', "3"]),
        ("a.1.b", '{"a":[{"b":[1]},{"b":[2]}]}', ["2"]),
        ("$.a[*]", '{"$.a[*]":[1]}', ["1"]),
    ],
)
def test_path_selects_the_elements_of_nested_arrays(path, record, expected):
    assert split(record, path) == expected


@pytest.mark.parametrize("path", ["a.b", "a.5.b", "a.", "a..b", f"a.{'9' * 5000}"], ids=len)
@pytest.mark.parametrize("record", ["{}", '{"a":1}', '{"a":{"b":{}}}', '{"a":[{"b":1}]}', "5"])
def test_record_without_the_array_stays_whole(record, path):
    assert split(record, path) == [record]


def test_path_finds_the_same_values_as_a_search():
    rng = random.Random(1)

    def random_object(depth):
        return {key: random_child(depth) for key in rng.sample(["a", "b", "a.b", "b.a"], 2)}

    def random_child(depth):
        if depth == 0 or rng.random() < 0.3:
            return [str(rng.random())]
        return rng.choice([random_object(depth - 1), [random_object(depth - 1)]])

    found_count = 0
    for _ in range(300):
        record = json.dumps({"r": random_object(3)}, separators=(",", ":"))
        path = ".".join(["r", *rng.choices("ab", k=rng.randrange(1, 4))])
        values = []
        has_value(decode_document(record), path, values.append)
        expected = {value for value in values if isinstance(value, str)}
        elements = map(json.loads, split(record, path))
        assert {element for element in elements if isinstance(element, str)} == expected
        found_count += len(expected)
    assert found_count > 30
