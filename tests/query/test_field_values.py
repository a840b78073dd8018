"""The fast way to the values at a path finds what a search finds, also in odd messages."""

from random import Random

import pytest

from replog.query.field_values import values_at
from replog.query.groups import Grouping, tally_values
from replog.query.json_matching import decode_document, has_value

SCALARS = [
    *("1", "1.0", "1e0", '"1"', '"1e0"', "true", '"true"', "null", "-0.0", "-0", "1e9999", '""'),
    *("9" * 5000, '"é"', r'"\u00e9"', r'"\ud83d"', "NaN", '"NaN"', "-Infinity"),
]
KEYS = ['"a"', '"a"', '"b"', '"a.b"', r'"\u0061"', '"b.a"', '"0"', r'"q\""']
MALFORMED = [
    *("text", "7", "null", '{"a":1', '{"a":1} x', '{"a":1,}', '\ufeff{"a":1}'),
    *(f'{{"a":1,"c":{rest}}}' for rest in (r'"\x"', "01", '"\t"', "[1,]", "tru", r'"\u12"', "1.")),
]
NESTED = "[" * 5000 + "1" + "]" * 5000
DEEP = [f'{{"a":{NESTED}}}', f'{{"c":{NESTED},"a":1}}']


def random_json(random, depth=0):
    kind = random.random() + 0.2 * depth
    if kind > 1 or (depth and random.random() < 0.3):
        return random.choice(SCALARS)
    children = [random_json(random, depth + 1) for _ in range(random.randrange(4))]
    if kind > 0.8:
        return f"[{','.join(children)}]"
    return "{" + ",".join(f"{random.choice(KEYS)}: {child}" for child in children) + "}"


@pytest.mark.parametrize("path", ["a", "a.b", "a.b.a", "b.a.b.a.b", "a.0", 'q"', "absent"])
def test_groups_are_those_of_the_values_that_a_search_tests(path):
    random = Random(path)
    messages = [*(random_json(random) for _ in range(1500)), *MALFORMED, *DEEP]
    searched = [[] for _ in messages]
    for message, values in zip(messages, searched, strict=True):
        has_value(decode_document(message), path, values.append)
    tally = tally_values(values_at(path, messages), Grouping(path))
    assert tally == tally_values(searched, Grouping(path))
    assert set(map(type, tally.groups)) <= {str}  # The cache cannot store a subclass.
    assert bool(tally.groups) == (path != "absent")
