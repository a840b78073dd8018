"""Places: an id with its log, wherever a request names an entry, and what another log says.

NETWORK.
"""

import asyncio
import json
from dataclasses import replace

import pytest

from replog import AsyncClient, Client, OtherLogError
from replog.core.types import LogId
from replog.node.status import Role
from tests.http.each import each
from tests.http.fake_node import HEALTH
from tests.http.routes.test_stream import append
from tests.http.served import Served
from tests.support.following import Stream

OWN = HEALTH.log_id[:8]
OTHER = "1f3a9c2b"


@pytest.fixture(params=list(Role))
def node(request):
    with Served(request.param) as served:
        yield served


@each(
    ("query", "next_id"),
    [
        ("", 6), ("?from=2&limit=2", 4), ("?from=9", 9), ("?limit=0", 1), ("?last=2", 6),
        ("?from=6", 6), ("/3", 4), ("?topic=none", 6), ("?topic=none&from=8", 8),
    ],
)  # fmt: skip
def test_a_read_answers_the_place_to_go_on_with(node, query, next_id):
    append(node, *"abcde")
    answer = node.request("GET", f"/logs{query}")
    assert answer.headers["log-next"] == f"{next_id}-{OWN}"


def test_the_place_leads_on_behind_what_was_read(node):
    append(node, *"abcde")
    place = node.request("GET", "/logs?limit=3").headers["log-next"]
    answer = node.request("GET", f"/logs?limit=3&from={place}")
    assert [entry["id"] for entry in json.loads(answer.body)] == [4, 5]
    append(node, "f")
    place = answer.headers["log-next"]
    assert json.loads(node.request("GET", f"/logs?from={place}").body)[0]["message"] == "f"


PLACES = [
    ("GET", "/logs?from={}", {}),
    ("GET", "/logs?limit=2&from={}", {}),
    ("GET", "/logs?min_id={}", {}),
    ("GET", "/logs/{}", {}),
    ("HEAD", "/logs/{}", {}),
    ("HEAD", "/logs/stream?from={}", {}),
    ("HEAD", "/logs/stream", {"Last-Event-ID": "{}"}),
]


@each(("method", "target", "headers"), PLACES)
def test_a_place_is_taken_wherever_an_id_is_and_another_log_refuses_it(
    node, method, target, headers
):
    append(node, *"abcde")

    def ask(place):
        sent = {name: value.format(place) for name, value in headers.items()}
        return node.request(method, target.format(place), headers=sent)

    bare, own, other = ask("3"), ask(f"3-{OWN}"), ask(f"3-{OTHER}")
    assert (own.status, own.headers, own.body) == (bare.status, bare.headers, bare.body)
    assert (own.status, other.status) == (200, 409)
    if method != "HEAD":
        problem = json.loads(other.body)
        assert (problem["type"], problem["log"]) == ("/problems/other-log", OWN)
        assert f"1-{OWN}" in problem["detail"]


@each("way", ["query", "header"])
def test_an_append_expects_an_entry_of_this_log(master, way):
    append(master, "a")

    def ask(place):
        query = f"?expect={place}" if way == "query" else ""
        headers = {"If-Match": f'"{place}"'} if way == "header" else {}
        return master.request("POST", f"/logs{query}", b'{"message":"b"}', headers)

    assert ask(f"1-{OTHER}").status == 409
    assert len(master.node.lines) == 1
    assert ask(f"1-{OWN}").status == 200
    assert ask(f"1-{OWN}").status == 412


def test_receipts_are_given_for_a_place(master):
    append(master, "a")
    assert json.loads(master.request("GET", f"/logs/1-{OWN}/acks").body)["id"] == 1
    assert master.request("GET", f"/logs/1-{OTHER}/acks").status == 409


def _lines(stream):
    return [stream.line().decode() for _ in range(3)]


def test_the_events_of_a_place_have_places_and_a_browser_goes_on_with_them(node):
    append(node, *"abcde")
    with Stream(node.port, f"?from=5-{OWN}") as stream:
        assert _lines(stream) == ["retry: 1000", f"id: 4-{OWN}", ""]
        assert _lines(stream) == [f"id: 5-{OWN}", 'data: {"id":5,"message":"e"}', ""]
    with Stream(node.port, headers={"Last-Event-ID": f"4-{OWN}"}) as stream:
        _lines(stream)
        assert _lines(stream)[0] == f"id: 5-{OWN}"
    with Stream(node.port, f"?from=5-{OWN}", {"Accept": "application/x-ndjson"}) as stream:
        assert stream.line() == b'{"id":5,"message":"e"}'


def test_what_only_looks_like_a_place_stays_as_it_is(master):
    topic = f"3-{OTHER}"
    master.request("POST", f"/logs?topic={topic}", b'{"message":"x"}')
    assert master.request("GET", f"/logs?topic={topic}").status == 200
    for text in (f"-1-{OWN}", f"3-{OWN}0", f"3-{OWN.upper()}x", "3-", f"x-{OWN}"):
        assert master.request("GET", f"/logs?from={text}").status == 400, text


def test_a_node_without_a_log_says_so(secondary):
    secondary.node.log_id = None
    assert "log-next" not in secondary.request("GET", "/logs").headers
    assert secondary.request("GET", f"/logs?from=1-{OWN}").status == 503
    secondary.node.log_id = LogId("c" * 32)
    assert secondary.request("GET", "/logs").headers["log-next"] == "1-cccccccc"


# --- the Python client ----------------------------------------------------------------------------


def test_an_iteration_knows_the_place_behind_the_entry_that_it_gave_last(node):
    append(node, *"abcde")
    with Client(node.url) as client:
        for reading in (client.read(2), client.follow(2)):
            assert reading.place is None
            for entry in reading:
                assert reading.place == f"{entry.id + 1}-{OWN}"
                if entry.id == 4:
                    break
            assert next(client.read(reading.place)).message == "e"
            assert next(client.follow(reading.place)).message == "e"
        assert client.get(f"3-{OWN}").message == "c"


def test_an_awaited_iteration_knows_its_place_too(node):
    append(node, *"abc")

    async def read():
        async with AsyncClient(node.url) as client:
            for reading in (client.read(), client.follow(1)):
                async for entry in reading:
                    assert reading.place == f"{entry.id + 1}-{OWN}"
                    if entry.id == 3:
                        break
                await reading.aclose()

    asyncio.run(read())


def test_a_consumer_that_starts_again_after_a_restore_is_told(node):
    """The log went back, and has other entries by now where the consumer stood."""
    append(node, *"abcde")
    with Client(node.url) as client:
        reading = client.follow(1)
        assert [next(reading).id for _ in range(4)] == [1, 2, 3, 4]
        place = reading.place
    node.node.log_id = LogId("c" * 32)
    told = replace(node.node.health(), log_id=node.node.log_id)
    node.node.health = lambda: told
    with Client(node.url, retry_for=0) as client:
        for ask in (
            lambda: next(client.follow(place)),
            lambda: next(client.read(place)),
            lambda: client.get(place),
        ):
            with pytest.raises(OtherLogError, match="replog restore"):
                ask()


def test_an_append_of_the_client_expects_a_place(master):
    append(master, "a")
    with Client(master.url, retry_for=0) as client:
        with pytest.raises(OtherLogError):
            client.append("b", expect=f"1-{OTHER}")
        assert client.append("b", expect=f"1-{OWN}").id == 2
        assert client.append_many(["c"], expect=f"2-{OWN}").first == 3
        for wrong in ("x", "1-x", "-1", "1.5"):
            with pytest.raises(ValueError, match="place"):
                client.append("b", expect=wrong)


def test_a_consumer_is_set_to_a_place_of_this_log_alone(master):
    append(master, *"abc")
    with Client(master.url, retry_for=0) as client:
        with pytest.raises(OtherLogError):
            client.set_consumer("mailer", f"3-{OTHER}")
        client.set_consumer("mailer", f"3-{OWN}")
        assert [one.handled_id for one in client.consumers()] == [2]
