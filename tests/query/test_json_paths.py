"""Which values a path selects, and how often they are visited."""

from random import Random

import pytest

from replog.query.json_matching import decode_document, has_value

KEYS = ("a", "0", "1", "00", "", "a.0", "0.0")


def values_at(document, path):
    values = []
    has_value(document, path, values.append)
    return values


def follow_every_way(value, keys):
    """Yield the values at the path `keys`, each as often as there are ways to it."""
    if isinstance(value, list):
        for index, element in enumerate(value):
            yield from follow_every_way(element, keys)
            if keys and keys[0].isdecimal() and int(keys[0]) == index:
                yield from follow_every_way(element, keys[1:])
    elif not keys:
        yield value
    elif isinstance(value, tuple):
        for key, child in value:
            parts = key.split(".")
            if keys[: len(parts)] == parts:
                yield from follow_every_way(child, keys[len(parts) :])


def random_value(random, depth):
    """Return a value in which no two strings or objects are equal."""
    if depth == 0 or random.random() < 0.15:
        return str(random.random())
    children = [random_value(random, depth - 1) for _ in range(random.randint(1, 3))]
    if random.random() < 0.6:
        return children
    return tuple((random.choice(KEYS), child) for child in children)


def test_path_selects_each_value_once_if_any_way_leads_to_it():
    random = Random(0)
    with_several_ways = 0
    for _ in range(1000):
        document = random_value(random, 5)
        path = ".".join(random.choices(KEYS, k=random.randint(1, 3)))
        reached = [repr(value) for value in follow_every_way(document, path.split("."))]
        assert sorted(map(repr, values_at(document, path))) == sorted(set(reached))
        with_several_ways += len(set(reached)) < len(reached)
    assert with_several_ways > 50


@pytest.mark.parametrize(("depth", "indexes"), [(60, 12), (600, 300), (20_000, 1)])
def test_value_in_nested_arrays_is_visited_once_however_many_indexes_the_path_has(depth, indexes):
    document = decode_document('{"m":' + "[" * depth + '"a"' + "]" * depth + "}")
    assert values_at(document, "m" + ".0" * indexes) == ["a"]
    assert values_at(document, "m" + ".0" * indexes + ".sku") == []


def test_path_with_more_indexes_than_arrays_selects_nothing():
    assert values_at(decode_document('{"m":[["a"]]}'), "m.0.0.0") == []
