"""Cursors are accepted wherever an id is, and a different log rejects them."""

import asyncio
import json
import re
from dataclasses import replace

import pytest

from replog import AsyncClient, Client, OtherLogError
from replog.core.types import EntryId, LogId
from replog.node.monitoring.status import Role
from tests.http.entries import append
from tests.http.fake_node import HEALTH
from tests.http.server_pool import PooledServer
from tests.support.subscribers import Stream

OWN = HEALTH.log_id[:8]
OTHER = "1f3a9c2b"
NEW_LOG_ID = LogId("d" * 32)
NEW = NEW_LOG_ID[:8]


@pytest.fixture(params=list(Role))
def node(request):
    with PooledServer(request.param) as server:
        yield server


@pytest.mark.parametrize(
    ("query", "next_id"),
    [
        ("", 6), ("?from=2&limit=2", 4), ("?from=9", 9), ("?limit=0", 1), ("?last=2", 6),
        ("?from=6", 6), ("/3", 4), ("?topic=none", 6), ("?topic=none&from=8", 8),
    ],
)  # fmt: skip
def test_read_returns_the_next_cursor(node, query, next_id):
    append(node, *"abcde")
    response = node.request("GET", f"/logs{query}")
    assert response.headers["log-next"] == f"{next_id}-{OWN}"


def test_cursor_resumes_after_the_last_entry_read(node):
    append(node, *"abcde")
    cursor = node.request("GET", "/logs?limit=3").headers["log-next"]
    response = node.request("GET", f"/logs?limit=3&from={cursor}")
    assert [entry["id"] for entry in json.loads(response.body)] == [4, 5]
    append(node, "f")
    cursor = response.headers["log-next"]
    assert json.loads(node.request("GET", f"/logs?from={cursor}").body)[0]["message"] == "f"


CURSOR_POSITIONS = [
    ("GET", "/logs?from={}", {}),
    ("GET", "/logs?limit=2&from={}", {}),
    ("GET", "/logs?min_id={}", {}),
    ("GET", "/logs/{}", {}),
    ("HEAD", "/logs/{}", {}),
    ("HEAD", "/logs/stream?from={}", {}),
    ("HEAD", "/logs/stream", {"Last-Event-ID": "{}"}),
]


@pytest.mark.parametrize(("method", "target", "headers"), CURSOR_POSITIONS)
def test_cursor_is_accepted_wherever_an_id_is_and_refused_by_another_log(
    node, method, target, headers
):
    append(node, *"abcde")

    def send(cursor):
        sent = {name: value.format(cursor) for name, value in headers.items()}
        return node.request(method, target.format(cursor), headers=sent)

    bare, own, other = send("3"), send(f"3-{OWN}"), send(f"3-{OTHER}")
    assert (own.status, own.headers, own.body) == (bare.status, bare.headers, bare.body)
    assert (own.status, other.status) == (200, 409)
    if method != "HEAD":
        problem = json.loads(other.body)
        assert (problem["type"], problem["log"]) == ("/problems/other-log", OWN)
        assert f"1-{OWN}" in problem["detail"]


@pytest.mark.parametrize(("method", "target", "headers"), CURSOR_POSITIONS)
def test_kept_cursor_is_accepted_only_if_its_reader_has_seen_no_lost_entry(
    node, method, target, headers
):
    append(node, *"abcde")
    node.node.kept_origins = {OTHER + 24 * "0": 3}
    highest = 4 if "from=" in target else 3

    def send(number):
        cursor = f"{number}-{OTHER}"
        sent = {name: value.format(cursor) for name, value in headers.items()}
        return node.request(method, target.format(cursor), headers=sent)

    assert (send(highest).status, send(highest + 1).status) == (200, 409)


def test_kept_cursor_is_answered_with_a_cursor_of_this_log(node):
    append(node, *"abcde")
    node.node.kept_origins = {OTHER: 3}
    assert node.request("GET", f"/logs?from=4-{OTHER}").headers["log-next"] == f"6-{OWN}"
    assert node.request("GET", f"/logs?from=2-{OTHER}&min_id=4-{OTHER}").status == 409
    assert node.request("GET", f"/logs?from=2-{OTHER}&min_id=1-00000000").status == 409


def test_conditional_append_accepts_a_kept_log_id_up_to_the_restore_point(master):
    append(master, "restored")
    master.node.kept_origins = {OTHER: 1}
    statuses = [
        master.request("POST", f"/logs?expect={last_id:015}-{OTHER}", b'{"message":"new"}').status
        for last_id in (1, 2)
    ]
    assert statuses == [200, 409]


@pytest.mark.parametrize("kept", [{OTHER: 2}, {}])
def test_node_that_has_not_caught_up_refuses_no_cursor_for_good(secondary, kept):
    secondary.node.kept_origins = kept
    secondary.node.is_fresh = False
    assert secondary.request("GET", f"/logs?from=9-{OTHER}").status == 503
    secondary.node.is_fresh = True
    assert secondary.request("GET", f"/logs?from=9-{OTHER}").status == 409


def advice(node, target, headers=None):
    response = node.request("GET", target, headers=headers)
    assert response.status == 409
    return json.loads(response.body)


def refusal(node, cursor):
    return advice(node, f"/logs?from={cursor}")


@pytest.mark.parametrize(("method", "target", "headers"), CURSOR_POSITIONS)
def test_cursor_from_before_a_take_over_is_valid_up_to_the_shared_entry(
    node, method, target, headers
):
    append(node, *"abcde")
    node.node.give_new_log_id(NEW_LOG_ID, 3)
    highest = 4 if "from=" in target else 3

    def send(number):
        cursor = f"{number}-{OWN}"
        sent = {name: value.format(cursor) for name, value in headers.items()}
        return node.request(method, target.format(cursor), headers=sent)

    assert (send(highest).status, send(highest + 1).status) == (200, 409)


def test_reader_of_a_lost_entry_is_told_where_to_resume(node):
    append(node, *"abcde")
    node.node.give_new_log_id(NEW_LOG_ID, 3)
    resume = refusal(node, f"6-{OWN}")["resume"]
    response = node.request("GET", f"/logs?from={resume}")
    assert [entry["id"] for entry in json.loads(response.body)] == [4, 5]
    assert response.headers["log-next"] == f"6-{NEW}"


@pytest.mark.parametrize(("next_id", "resume_id"), [(2, 2), (4, 4), (6, 4)])
def test_restore_refuses_every_cursor_and_moves_no_reader_forward(node, next_id, resume_id):
    append(node, *"abcde")
    node.node.refused_origins = {OTHER: 3}
    assert refusal(node, f"{next_id}-{OTHER}")["resume"] == f"{resume_id}-{OWN}"
    assert "resume" not in refusal(node, f"{next_id}-00000000")


@pytest.mark.parametrize("origins", ["kept_origins", "refused_origins"])
def test_take_over_lowers_the_limit_of_an_earlier_restore(node, origins):
    append(node, *"abcde")
    setattr(node.node, origins, {OTHER: 4})
    node.node.give_new_log_id(NEW_LOG_ID, 2)
    assert refusal(node, f"5-{OTHER}")["resume"].startswith("3-")


@pytest.mark.parametrize(
    ("target", "resume"),
    [
        (f"/logs?from=2&min_id=5-{OWN}", f"2-{OWN}"),
        (f"/logs?from=2-{OWN}&min_id=5-{OWN}", f"2-{OWN}"),
        (f"/logs?from=2-{NEW}&limit=0&min_id=5-{OWN}", f"2-{OWN}"),
        (f"/logs?from=5&min_id=5-{OWN}", f"4-{OWN}"),
        (f"/logs?min_id=5-{OWN}&from=5-{OTHER}", f"3-{OTHER}"),
        (f"/logs?from=6-{OWN}&last=2&min_id=1", f"4-{OWN}"),
        (f"/logs/counts?from=6-{OWN}&min_id=1", f"4-{OWN}"),
        (f"/logs/2?min_id=5-{OWN}", f"2-{NEW}"),
        (f"/logs/5-{OWN}", f"4-{NEW}"),
    ],
)
def test_resume_is_neither_beyond_the_start_nor_beyond_a_lost_entry(master, target, resume):
    append(master, *"abcde")
    master.node.kept_origins = {OTHER: 2}
    master.node.give_new_log_id(NEW_LOG_ID, 3)
    assert advice(master, target)["resume"] == resume


@pytest.mark.parametrize("query", ["", f"&from=1-{NEW}"])
def test_request_that_only_checks_a_checkpoint_is_told_the_last_shared_entry(master, query):
    append(master, *"abcde")
    master.node.give_new_log_id(NEW_LOG_ID, 3)
    assert advice(master, f"/logs?limit=0&min_id=5-{OWN}{query}")["resume"] == f"4-{OWN}"


@pytest.mark.parametrize(
    "target",
    [
        "/logs?limit=2",
        "/logs?since=2026-01-01T00:00:00Z",
        "/logs?from=2&last=1",
        "/logs/counts?from=5",
    ],
)
def test_read_that_cannot_continue_at_an_id_is_told_no_position(master, target):
    append(master, *"abcde")
    master.node.give_new_log_id(NEW_LOG_ID, 3)
    problem = advice(master, f"{target}&min_id=5-{OWN}")
    assert (problem["shared"], problem.get("resume")) == (3, None)


def test_stream_of_an_unknown_log_is_told_the_event_id_before_the_first_entry(master):
    detail = advice(master, "/logs/stream", {"Last-Event-ID": f"4-{OTHER}"})["detail"]
    assert re.findall(rf"\d+-{OWN}", detail) == [f"0-{OWN}"]


@pytest.mark.parametrize(("event_id", "status"), [(f"2-{OWN}", 200), ("2", 409)])
def test_only_an_event_id_that_names_its_log_overrides_a_refused_from(master, event_id, status):
    append(master, *"abc")
    headers = {"Last-Event-ID": event_id}
    assert master.request("HEAD", f"/logs/stream?from=2-{OTHER}", headers=headers).status == status


def test_stream_behind_a_trim_is_told_the_event_id_before_the_log_start(master):
    append(master, *"abcde")
    master.node.first_id = EntryId(4)
    refused = master.request("GET", "/logs/stream", headers={"Last-Event-ID": f"1-{OWN}"})
    problem = json.loads(refused.body)
    assert (refused.status, problem["first"]) == (410, 4)
    with Stream(master.port, headers={"Last-Event-ID": problem["resume"]}) as stream:
        assert stream.ids(2) == [4, 5]


def test_stream_ends_without_an_entry_when_the_log_gets_a_new_id(node):
    append(node, *"abc")
    with Stream(node.port, f"?from=5-{OWN}") as stream:
        assert stream.event().kind == "retry"
        node.node.give_new_log_id(NEW_LOG_ID, 3)
        append(node, *"de")
        assert stream.ids_to_the_bye()[0] == []


def test_condition_on_a_lost_entry_is_refused_before_the_new_id_is_stored(master):
    append(master, "a")
    master.node.is_loss_unstored = True
    statuses = [
        master.request("POST", f"/logs?expect={last_id:015}-{OWN}", b'{"message":"new"}').status
        for last_id in (2, 1)
    ]
    assert statuses == [409, 200]


@pytest.mark.parametrize("location", ["query", "header"])
def test_conditional_append_accepts_a_checkpoint_of_this_log(master, location):
    append(master, "a")

    def send(checkpoint):
        query = f"?expect={checkpoint}" if location == "query" else ""
        headers = {"If-Match": f'"{checkpoint}"'} if location == "header" else {}
        return master.request("POST", f"/logs{query}", b'{"message":"b"}', headers)

    assert send(f"{1:015}-{OTHER}").status == 409
    assert len(master.node.lines) == 1
    assert send(f"{1:015}-{OWN}").status == 200
    assert send(f"{1:015}-{OWN}").status == 412


def test_acks_query_accepts_a_cursor(master):
    append(master, "a")
    assert json.loads(master.request("GET", f"/logs/1-{OWN}/acks").body)["id"] == 1
    assert master.request("GET", f"/logs/1-{OTHER}/acks").status == 409


def _lines(stream):
    return [stream.line().decode() for _ in range(3)]


def test_event_ids_name_the_log(node):
    append(node, *"abcde")
    with Stream(node.port, "?from=5") as stream:
        assert _lines(stream) == ["retry: 1000", f"id: 4-{OWN}", ""]
        assert _lines(stream) == [f"id: 5-{OWN}", 'data: {"id":5,"message":"e"}', ""]
    with Stream(node.port, headers={"Last-Event-ID": f"4-{OWN}"}) as stream:
        _lines(stream)
        assert _lines(stream)[0] == f"id: 5-{OWN}"
    with Stream(node.port, f"?from=5-{OWN}", {"Accept": "application/x-ndjson"}) as stream:
        assert stream.line() == b'{"id":5,"message":"e"}'


def test_text_that_resembles_a_cursor_is_left_unchanged(master):
    topic = f"3-{OTHER}"
    master.request("POST", f"/logs?topic={topic}", b'{"message":"x"}')
    assert master.request("GET", f"/logs?topic={topic}").status == 200
    for text in (f"-1-{OWN}", f"3-{OWN}0", f"3-{OWN.upper()}x", "3-", f"x-{OWN}"):
        assert master.request("GET", f"/logs?from={text}").status == 400, text


def test_node_without_a_log_refuses_a_cursor_as_not_ready(secondary):
    secondary.node.log_id = None
    assert "log-next" not in secondary.request("GET", "/logs").headers
    assert secondary.request("GET", f"/logs?from=1-{OWN}").status == 503
    secondary.node.log_id = LogId("c" * 32)
    assert secondary.request("GET", "/logs").headers["log-next"] == "1-cccccccc"


# --- the Python client ----------------------------------------------------------------------------


def test_iterator_exposes_the_cursor_after_its_last_entry(node):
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


def test_async_iterator_exposes_its_cursor(node):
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


def test_reader_resuming_after_a_restore_gets_an_error(node):
    """The restored log has different entries at the consumer's offset."""
    append(node, *"abcde")
    with Client(node.url) as client:
        reading = client.follow(1)
        assert [next(reading).id for _ in range(4)] == [1, 2, 3, 4]
        cursor = reading.place
    node.node.log_id = LogId("c" * 32)
    health = replace(node.node.health(), log_id=node.node.log_id)
    node.node.health = lambda: health
    with Client(node.url, retry_for=0) as client:
        for send in (
            lambda: next(client.follow(cursor)),
            lambda: next(client.read(cursor)),
            lambda: client.get(cursor),
        ):
            with pytest.raises(OtherLogError, match="another log"):
                send()


def test_error_names_the_cursor_at_which_to_resume(node):
    append(node, *"abcde")
    node.node.give_new_log_id(NEW_LOG_ID, 3)
    with Client(node.url) as client:
        for start in (client.read, client.follow):
            with pytest.raises(OtherLogError) as caught:
                next(start(f"6-{OWN}"))
            assert next(start(caught.value.resume)).id == 4


@pytest.mark.parametrize("position", [{"from_": f"5-{OWN}"}, {"min_id": f"{4:015}-{OWN}"}])
def test_client_does_not_take_a_refused_cursor_to_a_node_that_missed_the_take_over(
    master, secondary, position
):
    for node in (master, secondary):
        append(node, *"abcde")
    master.node.give_new_log_id(NEW_LOG_ID, 3)
    with Client([master.url, secondary.url]) as client:
        client.calls.retrier.nodes.record_read_success(master.url)
        with pytest.raises(OtherLogError):
            next(client.read(**position))


def test_read_does_not_continue_in_a_restored_log(node):
    append(node, *"abc")
    with Client(node.url, retry_for=0) as client:
        reading = client.read(page=1)
        next(reading)
        node.node.log_id = LogId("c" * 32)
        with pytest.raises(OtherLogError):
            next(reading)


def test_cursor_of_a_read_without_matches_is_the_end_of_the_log(node):
    append(node, *"abc")
    with Client(node.url) as client:
        reading = client.read(topic="quiet")
        assert (list(reading), reading.place) == ([], f"4-{OWN}")


def test_client_append_accepts_a_checkpoint_as_its_condition(master):
    append(master, "a")
    with Client(master.url, retry_for=0) as client:
        with pytest.raises(OtherLogError):
            client.append("b", expect=f"{1:015}-{OTHER}")
        assert client.append("b", expect=f"{1:015}-{OWN}").id == 2
        assert client.append_many(["c"], expect=f"{2:015}-{OWN}").first == 3
        for wrong in (f"3-{OWN}", "x", "1-x", "-1", "1.5"):
            with pytest.raises(ValueError, match="cursor"):
                client.append("b", expect=wrong)


def test_consumer_offset_accepts_only_a_cursor_of_this_log(master):
    append(master, *"abc")
    with Client(master.url, retry_for=0) as client:
        with pytest.raises(OtherLogError):
            client.set_consumer("mailer", f"3-{OTHER}")
        client.set_consumer("mailer", f"3-{OWN}")
        assert [item.handled_id for item in client.consumers()] == [2]
