"""A caller learns about a wrong condition or a reused key before it loses or repeats an update."""

from uuid import uuid4

import pytest

from replog import (
    AsyncClient,
    Client,
    KeyReusedError,
    OtherLogError,
    PreconditionFailedError,
    RequestError,
)
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with (
        ProcessCluster(tmp_path_factory.mktemp("log"), secondaries=0) as cluster,
        Client(cluster.start_all().urls) as client,
    ):
        yield client


@pytest.fixture
def topic(client):
    """A new topic, whose only entry is the last one of the log."""
    client.append("placed", topic=(name := str(uuid4())))
    return name


@pytest.fixture
def cursor(client, topic):
    reading = client.read(topic=topic)
    list(reading)
    return reading.place


def test_cursor_as_a_condition_is_refused_although_it_would_match(client, topic, cursor):
    unseen = client.append("cancelled", topic=topic)
    for condition in (
        {"expect": cursor},
        {"expect": cursor, "topic": topic},
        {"expect": {topic: cursor}},
    ):
        for append in (client.append, client.append_many):
            with pytest.raises(ValueError, match=f"expect got {cursor}, which is a cursor"):
                append(["paid"], **condition)
    assert [entry.id for entry in client.read(last=1)] == [unseen.id]


async def test_cursor_as_min_id_is_refused(client, cursor):
    async with AsyncClient(client.urls) as log:
        with pytest.raises(ValueError, match=r"min_id .* is a cursor"):
            await log.get(1, min_id=cursor)
        with pytest.raises(ValueError, match=r"min_id .* is a cursor"):
            log.read(min_id=cursor)


def test_checkpoint_is_an_exact_condition_that_checks_the_log(client, topic):
    (entry,) = client.read(topic=topic, after=0)
    with pytest.raises(OtherLogError):
        client.append("paid", topic=topic, expect=entry.with_checkpoint().checkpoint)
    client.append("paid", topic=topic, expect=entry.checkpoint)
    with pytest.raises(PreconditionFailedError) as raised:
        client.append("cancelled", expect={topic: entry.checkpoint})
    assert "cursor" not in str(raised.value)


@pytest.mark.parametrize("text", ["shipped", "-"])
def test_command_refuses_a_cursor_and_takes_a_checkpoint(client, topic, cursor, text):
    client.append("cancelled", topic=topic)
    command = ("append", text, "--topic", topic, "--url", client.urls[0], "--expect")
    result = invoke(*command, cursor, stdin="shipped\n")
    assert result.exit_code == 2
    assert f"got {cursor}, which is a cursor" in result.stderr

    _, last = client.read(topic=topic, after=0)
    assert invoke(*command, last.checkpoint, stdin="shipped\n").exit_code == 0
    assert invoke(*command, last.checkpoint, stdin="shipped\n").exit_code == 6


@pytest.mark.parametrize("value", [None, "", -1])
def test_error_for_an_invalid_condition_does_not_suggest_a_cursor(client, value):
    with pytest.raises(ValueError, match=r"order-1.* 0 if") as raised:
        client.append("x", expect={"order-1": value})
    result = invoke("append", "x", f"--expect={value}", "--url", client.urls[0])
    assert result.exit_code == 2
    assert "cursor" not in f"{raised.value} {result.stderr}"


@pytest.mark.parametrize("count", [250, 500, 2000])
def test_too_many_conditions_name_the_limit(client, count):
    topics = [str(uuid4()) for _ in range(count)]
    with pytest.raises(RequestError, match=f"{count} conditions .* 8192 bytes"):
        client.append("x", expect=dict.fromkeys(topics, 0))
    client.append("x", expect=dict.fromkeys(topics[:178], 0))  # 8,187 bytes


def test_huge_filter_names_the_limit(client):
    with pytest.raises(RequestError, match="8192 bytes: shorten contains"):
        next(client.read(contains="x" * 100_000))


def test_reused_key_says_where_the_earlier_request_is_stored(client):
    stored = client.append({"at": 1})
    with pytest.raises(KeyReusedError, match=f"is stored at entry {stored.id},.* twice"):
        client.append({"at": 2}, key=stored.key)
