"""A list in a `where` dict selects what its values select one by one, on a real node."""

import json
from contextlib import closing
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from random import Random
from uuid import UUID

import pytest

from replog import AsyncClient, Client, OptionsChangedError, RequestError
from replog.client.arguments.values import validate_where
from tests.support.cluster import ProcessCluster

TEXTS = [
    "ann", '"ann"', "'ann'", " ann", "ann ", "=ann", "", '"', '""', "a,b", "a|b", "a*", "*", "s3:*",
    "1", "1.0", "1.10", "1.1", "true", "True", "null", "NaN", "a\nb", "a&b=c", "é+", "2026-06-02",
    "2026-06-02T10:00:00Z", "2026-06-02T12:00:00+02:00", str(UUID(int=1)),
    "+5.00", "5.0",
]  # fmt: skip
STORED = [*TEXTS, 1, 1.1, 0, True, False, None, ["ann", 0], {"a": 1}]


class Name(Enum):
    ANN = "ann"


ASKED = [
    *TEXTS, 1, 1.1, 0, True, False, None, Decimal("1.10"), Name.ANN, UUID(int=1),
    date(2026, 6, 2), datetime(2026, 6, 2, 10, tzinfo=UTC),
]  # fmt: skip


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    """A client of a node with `STORED`. A test that appends uses its own topic."""
    directory = tmp_path_factory.mktemp("lists")
    with (
        ProcessCluster(directory, secondaries=0) as cluster,
        Client(cluster.start_all().urls) as client,
    ):
        client.append_many([*({"v": value} for value in STORED), {}, "text"], topic="values")
        yield client


def find(client, where, topic="values"):
    return [entry.id for entry in client.read(topic=topic, where=where, page=3)]


def consume(client, name, where, topic):
    messages = []
    client.consume(name, messages.append, topic=topic, where=where, until_now=True)
    return [json.loads(entry.message)["v"] for entry in messages]


def test_list_finds_what_its_values_find_one_by_one(client):
    singles = [(value, find(client, {"v": value})) for value in ASKED]
    for value, ids in singles:
        assert find(client, {"v": [value]}) == ids, value
    random = Random(1)
    for _ in range(40):
        values, ids = zip(*random.sample(singles, random.randint(2, 6)), strict=True)
        assert find(client, {"v": values * 2}) == sorted(set().union(*ids)), values


@pytest.mark.parametrize("other", [{}, {"tag": ["x"]}], ids=["alone", "beside a list"])
def test_text_finds_only_the_strings_with_that_text(client, other):
    topic = f"texts-{len(other)}"
    client.append_many([{"v": text, "tag": "x"} for text in TEXTS], topic=topic)
    for text in TEXTS:
        entries = client.read(topic=topic, where={"v": text, **other})
        assert [entry.json()["v"] for entry in entries] == [text]


@pytest.mark.parametrize("kind", [list, tuple, set, frozenset])
def test_empty_list_matches_nothing(client, kind):
    assert find(client, {"v": kind(["a,b", "a*"])}) == [10, 12]
    where = {"v": kind()}
    assert find(client, where) == []
    assert client.count(where=where).total == 0
    assert consume(client, f"empty-{kind.__name__}", where, "values") == []


def test_consumer_can_switch_from_conditions_to_a_list_of_the_same_words(client):
    client.append_many([{"v": "paid"}, {"v": "sent"}, {"v": "refunded"}], topic="switch")
    assert consume(client, "switch", ["v|=paid", "v|=refunded"], "switch") == ["paid", "refunded"]
    assert consume(client, "switch", {"v": ["paid", "refunded"]}, "switch") == []


def test_set_is_sent_in_one_order():
    assert validate_where({"v": {"b", "a", 3}}) == ("v|=3", "v|=a", "v|=b")


def test_path_of_a_list_never_becomes_an_operator(client):
    keys = ["end!", "end<", "end>", "end^", "end|", "end>x", "end", "a b", "items[0]"]
    first = client.append_many([{key: 1} for key in keys], topic="keys").first
    paths = [*keys[:-1], '"items[0]"']
    for entry_id, path in enumerate(paths, first):
        assert find(client, {path: [1, 2]}, "keys") == find(client, {path: 1}, "keys") == [entry_id]
        assert find(client, {path: []}, "keys") == []


async def test_async_client_follows_a_list(client):
    async with AsyncClient(client.urls) as other:
        entries = other.follow(1, topic="values", where={"v": ['"ann"', "*"]})
        assert [(await anext(entries)).id for _ in range(2)] == [2, 13]
        await entries.aclose()


def test_longest_accepted_list_can_be_read_and_consumed(client):
    client.append_many([{"v": number} for number in range(5)], topic="long")
    values = [*range(600)]
    while True:
        try:
            following = client.follow(1, topic="long", where={"v": values})
        except RequestError:
            values.pop()
        else:
            break
    assert 400 < len(values) < 600
    with closing(following):
        assert next(following).json() == {"v": 0}
    period = {"since": "1d", "until": datetime(2999, 1, 1, 1, 1, 1, 1, UTC)}
    assert len(list(client.read(topic="long", where={"v": values}, page=2, **period))) == 5
    assert consume(client, "longest", {"v": values}, "long") == [0, 1, 2, 3, 4]
    with pytest.raises(ValueError, match="where is too long"):
        consume(client, "too-long", {"v": [*values, 1000]}, "long")
    assert "too-long" not in {consumer.name for consumer in client.consumers()}


def test_growing_list_is_refused_only_if_the_offset_has_passed_a_new_value(client):
    users = [f"u{number}" for number in range(200)]
    client.append_many([{"v": "u1"}, {"v": "passed"}, {"v": '"u210"'}], topic="growing")
    assert consume(client, "growing", {"v": users}, "growing") == ["u1"]
    users += [f"u{number}" for number in range(200, 220)]
    client.append({"v": "u210"}, topic="growing")
    assert consume(client, "growing", {"v": users}, "growing") == ["u210"]
    with pytest.raises(OptionsChangedError):
        consume(client, "growing", {"v": [*users, "passed"]}, "growing")
