"""Both clients and both producers accept the values that Python programs have, or refuse them."""

import asyncio
import enum
import json
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from types import MappingProxyType
from uuid import UUID

import httpx2
import msgspec
import pydantic
import pytest

from replog.client import AsyncClient, AsyncProducer, Client, Producer, RequestError
from replog.client.arguments.times import format_time
from replog.client.arguments.values import message_to_text
from replog.client.consumer.source import parse_start
from replog.client.network.connections import basic_auth_headers
from tests.client.fake_cluster import URLS, FakeCluster

ID = UUID(int=17)
NOON = datetime(2026, 11, 23, 12, tzinfo=timezone(timedelta(hours=1)))


class SafeString(str):
    __slots__ = ()


def as_enum(text):
    """Return a member for which str() and f-strings give its name and not its value."""
    return enum.Enum("Name", {"MEMBER": text}, type=str).MEMBER


class Size(enum.Enum):
    LARGE = 3


@dataclass
class Order:
    id: UUID
    total: Decimal
    items: tuple[object, ...] = ()


def requests_of(make_client, text):
    """Return the requests of calls in which `text` has made every string argument."""
    cluster = FakeCluster()
    with make_client(text(URLS[0]), transport=httpx2.MockTransport(cluster)) as client:
        options = {"w": text("all"), "topic": text("orders"), "expect": text("0")}
        client.append(text("one"), key=text("k1"), **options)
        client.append_many([text("two")], key=text("k2"), **options)
        client.append_many([{text("a"): text("b")}], keys=[text("k3")], topics=[text("orders")])
        client.acks(text("1"), w=text("majority"))
        client.get(text("1"), level=text("master"))
        list(client.read(text("1"), topic=text("orders"), until=text("2026-11-23")))
        list(client.topics(text("or")))
        next(client.follow(text("1"), topic=text("orders")))
    return [(one.url.copy_remove_param("timeout"), one.content) for one in cluster.requests]


@pytest.mark.parametrize("subclass", [SafeString, as_enum])
def test_str_subclass_counts_as_its_value_in_every_call(make_client, subclass):
    assert requests_of(make_client, subclass) == requests_of(make_client, str)


@pytest.mark.parametrize("text", [SafeString, as_enum])
def test_producers_accept_str_subclasses_and_dataclasses(text):
    cluster = FakeCluster()
    transport, order = httpx2.MockTransport(cluster), Order(ID, Decimal(1))

    async def produce():
        async with (
            AsyncClient(URLS, transport=transport) as client,
            AsyncProducer(client, w=text("all")) as producer,
        ):
            await producer.append(text("m"), topic=text("orders"))
            await producer.append(order)

    asyncio.run(produce())
    with Client(URLS, transport=transport) as client, Producer(client, w=text("all")) as producer:
        producer.append(text("m"), topic=text("orders"))
        producer.append(order)
    assert cluster.messages == 2 * ["m", message_to_text(order)]
    assert cluster.topics == {1: "orders", 3: "orders"}
    assert {one.url.params["w"] for one in cluster.requests if one.method == "POST"} == {"all"}


def test_message_may_contain_the_types_of_the_standard_library():
    order = Order(ID, Decimal("19.90"), (NOON, date(2026, 1, 2), Size.LARGE, {ID: 1.5}))
    assert json.loads(message_to_text(MappingProxyType({"order": order}))) == {
        "order": {
            "id": str(ID),
            "total": "19.90",
            "items": ["2026-11-23T12:00:00+01:00", "2026-01-02", 3, {str(ID): 1.5}],
        }
    }


def test_distinct_keys_that_are_not_strings_are_stored_as_strings():
    assert message_to_text({1: {1: "a"}, "2": "b"}) == '{"1":{"1":"a"},"2":"b"}'


@pytest.mark.parametrize(
    ("message", "error"),
    [
        *((message, TypeError) for message in (None, b"x", 7, Order, [b"x"], [{1}], [object()])),
        *((message, ValueError) for message in ("\ud800", [float("nan")], [Decimal("NaN")])),
        ({ID: 1, str(ID): 2}, ValueError),
        *(([{key: 1, json.dumps(key): 2}], ValueError) for key in (1, -1e-07, True, None)),
    ],
)
def test_message_without_a_json_form_is_refused(harness, message, error):
    with harness.client() as client, pytest.raises(error):
        client.append(message)
    assert harness.cluster.messages == []


@pytest.mark.parametrize(
    ("messages", "arguments", "name"),
    [
        ("abc", {}, "messages"),
        (SafeString("abc"), {}, "messages"),
        ({"order": 17}, {}, "messages"),
        (["a", "b"], {"keys": "kl"}, "keys"),
        (["a", "b"], {"topics": "tu"}, "topics"),
    ],
)
def test_append_many_refuses_a_single_value_for_a_list(harness, messages, arguments, name):
    with harness.client() as client, pytest.raises(TypeError, match=f"{name} must be a list"):
        client.append_many(messages, **arguments)
    assert harness.cluster.requests == []


class Invitations:
    """An iterable that is no iterator, and reuses one dict for its messages."""

    def __iter__(self):
        event = {}
        for user in ("ann", "bob"):
            event["user"] = user
            yield event


@pytest.mark.parametrize("convert", [iter, lambda iterable: iterable])
def test_append_many_stores_a_reused_message_as_it_was_at_each_yield(harness, convert):
    with harness.client() as client:
        client.append_many(convert(Invitations()))
    assert harness.cluster.messages == ['{"user":"ann"}', '{"user":"bob"}']


def test_append_many_refuses_a_message_that_changes_after_its_only_yield(harness):
    def completed_later():
        order = {"items": []}
        yield order
        order["items"].append("tea")

    for messages in (completed_later(), ({"data": event} for event in Invitations())):
        with harness.client() as client, pytest.raises(ValueError, match="after its `yield`"):
            client.append_many(messages)
    assert harness.cluster.messages == []


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_client_without_urls_follows_the_environment(monkeypatch, kind):
    monkeypatch.delenv("REPLOG_URL", raising=False)
    assert kind().urls == ("http://127.0.0.1:8000",)
    monkeypatch.setenv("REPLOG_URL", ",".join(URLS))
    assert kind().urls == URLS
    assert kind("http://given").urls == ("http://given",)
    monkeypatch.setenv("REPLOG_URL", "ftp://a")
    with pytest.raises(ValueError, match="REPLOG_URL"):
        kind()


def test_uuid_is_the_same_key_as_its_text(harness):
    with harness.client() as client:
        assert client.append("x", key=ID).key == str(ID)
        assert client.append("x", key=str(ID)).is_replayed
        assert client.append_many(["x"], key=ID).is_replayed
        assert client.append_many(["x"], keys=[ID]).is_replayed
        with pytest.raises(TypeError, match="str or UUID, got int"):
            client.append("x", key=17)


def test_read_accepts_a_datetime_or_an_age(harness):
    with harness.client() as client:
        before = datetime.now(UTC)
        list(client.read(since="7d", until=NOON))
        after = datetime.now(UTC)
        with pytest.raises(ValueError, match="since is a naive datetime"):
            list(client.read(since=NOON.replace(tzinfo=None)))
        with pytest.raises(TypeError, match="until must be"):
            list(client.read(until=7))
    [query] = [one.url.params for one in harness.cluster.requests if one.url.path == "/logs"]
    assert before <= datetime.fromisoformat(query["since"]) + timedelta(days=7) <= after
    assert datetime.fromisoformat(query["until"]) == NOON


def test_urls_may_be_separated_by_commas_and_a_password_may_contain_one():
    given = "http://a:1, http://u:p,w@b:2,HTTPS://c,"
    with Client(given) as client:
        assert client.urls == ("http://a:1", "http://b:2", "https://c")
    assert basic_auth_headers(given) == {"http://b:2": "Basic dTpwLHc="}
    for wrong in ("http://a,b", "http://a:1,b:2", ","):
        with pytest.raises(ValueError, match="expected a node URL"):
            Client(wrong)


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda client: list(client.read(topic=[["a"]])), TypeError, "topic must be"),
        (lambda client: list(client.read(topic=["a", None])), TypeError, "topic must be"),
        (lambda client: list(client.read(topic=b"a")), TypeError, "topic must be"),
        (lambda client: list(client.read(topic=[])), ValueError, "at least one topic"),
        (lambda client: list(client.read(topic=["a*", "a*b"])), ValueError, "at the end"),
        (lambda client: list(client.read(by=("shop",))), TypeError, "by must be"),
        (lambda client: list(client.read(contains={"a": 1})), TypeError, "contains must be"),
        (lambda client: client.read(where={"a": [[1]]}), TypeError, "one flat list"),
        (lambda client: client.read(where={"a": [1, {2}]}), TypeError, "one flat list"),
        (lambda client: client.read(where={"a": [{"b": 1}]}), TypeError, "nested field"),
        (lambda client: client.follow(where={"a": [*range(999)]}), ValueError, "where is too long"),
        (lambda client: client.count(where={"a": [*range(999)]}), ValueError, "where is too long"),
        (lambda client: client.count(split="a"), ValueError, "needs a field or per"),
        (lambda client: client.count(sum=["a"]), TypeError, "sum must be"),
        (lambda client: client.read(zone=8), TypeError, "zone must be"),
        (lambda client: client.set_consumer("a", 1, zone="Berlin"), ValueError, "zone must be"),
        (lambda client: list(client.read(where={"a=b": 1})), ValueError, "a path in where"),
        (lambda client: list(client.follow(where=["a"])), ValueError, "PATH=VALUE"),
        (lambda client: list(client.read(ignore_case=True)), ValueError, "only to contains"),
        (lambda client: list(client.read(since=timedelta(-1))), ValueError, "since .* negative"),
        (lambda client: client.follow(1, topic={"a": 1}), TypeError, "topic must be"),
        (lambda client: list(client.topics("order-*")), ValueError, "prefix .* without"),
        (lambda client: client.append("x", topic=ID), TypeError, "topic must be"),
        (lambda client: client.append_many(["x"], topics=[["a"]]), TypeError, "topic must be"),
        (lambda client: client.retry_failed("mailer", "2"), TypeError, "id must be"),
        (lambda client: client.dismiss_failed("mailer", True), TypeError, "id must be"),
        (lambda client: client.delete_consumer(None), TypeError, "name must be"),
        (lambda client: client.delete_consumer(".."), ValueError, "consumer's name"),
        (lambda client: client.set_consumer("shop/mailer", 1), ValueError, "name .* 'shop/mailer'"),
    ],
)
def test_invalid_argument_is_named_before_any_request(harness, call, error, text):
    with harness.client() as client, pytest.raises(error, match=text):
        call(client)
    assert harness.cluster.requests == []


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.dismiss_failed("two words", 1),
        lambda client: client.set_consumer("", 1),
        lambda client: client.delete_consumer("x" * 65),
        lambda client: client.retry_failed("..", 1),
    ],
)
def test_invalid_consumer_name_is_both_a_value_error_and_a_request_error(harness, call):
    with harness.client() as client, pytest.raises(ValueError, match="consumer's name") as raised:
        call(client)
    assert isinstance(raised.value, RequestError)
    assert (raised.value.problem.status, raised.value.problem.name) == (400, "bad-parameter")
    assert harness.cluster.requests == []


def test_timedelta_is_an_age_in_reads_and_start_positions():
    hour, before = timedelta(hours=1), datetime.now(UTC)
    texts = [format_time(hour), parse_start(hour, "if_new")]
    after = datetime.now(UTC)
    assert all(before <= datetime.fromisoformat(text) + hour <= after for text in texts)


@pytest.mark.parametrize(
    "model",
    [
        pydantic.create_model("Model", id=(UUID, ...), day=(date, ...)),
        msgspec.defstruct("Model", ["id", "day"]),
    ],
)
def test_model_that_passes_for_a_dataclass_is_stored_as_json(model):
    value, text = model(id=ID, day=date(2026, 1, 2)), f'{{"id":"{ID}","day":"2026-01-02"}}'
    assert message_to_text(value) == text
    assert message_to_text({"items": [value]}) == f'{{"items":[{text}]}}'
    with pytest.raises(TypeError):
        message_to_text(model)


def test_append_many_refuses_a_table_but_takes_its_column(harness):
    class Series(list):
        ndim = 1

    class DataFrame:
        ndim = 2

        def __iter__(self):
            return iter(["user", "amount"])

    with harness.client() as client:
        with pytest.raises(TypeError, match=r'to_dict\("records"\)'):
            client.append_many(DataFrame())
        with pytest.raises(TypeError, match=r"topics .* got a table"):
            client.append_many(["a", "b"], topics=DataFrame())
        client.append_many(Series(["ann", "bob"]))
    assert harness.cluster.messages == ["ann", "bob"]


def test_dataclass_is_stored_by_its_fields_although_it_has_a_method_of_pydantic(harness):
    @dataclass
    class Order:
        number: int

        def model_dump(self):
            return {"other": self.number}

    with harness.client() as client:
        client.append(Order(17))
    assert harness.cluster.messages == ['{"number":17}']


@pytest.mark.parametrize(("topic", "text"), [((), "at least one"), (["a", "*b"], "at the end")])
def test_consumer_refuses_an_empty_list_of_topics_or_one_invalid_pattern(topic, text):
    cluster = FakeCluster()
    client = Client(URLS, transport=httpx2.MockTransport(cluster))
    with client, pytest.raises(ValueError, match=text):
        client.consume("mailer", print, topic=topic)
    assert cluster.requests == []
