"""A condition names its log with a checkpoint. A cursor is one too high, and is refused."""

import pytest

from tests.http.entries import append
from tests.http.fake_node import HEALTH

OWN = HEALTH.log_id[:8]
OTHER = "1f3a9c2b"
PLACES = {
    "expect={}": 1,
    "topic=a&expect={}": 1,
    "expect=b:0&expect=a:{}": {"b": 0, "a": 1},
    "expect=a%3A{}": {"a": 1},
    '"{}"': 1,
    "{}": 1,
}
"""Queries and values of `If-Match`, with the condition that each sets for entry 1."""


def send(server, place, value, **headers):
    text = place.format(value)
    if "expect" in place:
        return server.request("POST", f"/logs?{text}", b'{"message":"new"}', headers)
    return server.request("POST", "/logs", b'{"message":"new"}', {"If-Match": text, **headers})


@pytest.mark.parametrize("place", PLACES)
def test_cursor_is_refused_although_one_unseen_entry_makes_its_id_match(master, place):
    append(master, "seen")
    cursor = master.request("GET", "/logs").headers["log-next"]
    append(master, "unseen")
    response = send(master, place, cursor)
    assert (response.status, len(master.node.lines)) == (400, 2)
    assert "checkpoint" in response.problem()["detail"]


def test_cursor_is_refused_in_the_body(master):
    body = b'{"message":"new","expect":"1-%b"}' % OWN.encode()
    assert (master.request("POST", "/logs", body).status, master.node.lines) == (400, [])


def test_secondary_refuses_a_cursor_before_it_would_forward_the_append(secondary):
    assert send(secondary, "expect={}", f"1-{OWN}", **{"Replog-Pass-On": "1"}).status == 400


@pytest.mark.parametrize(("place", "condition"), PLACES.items())
def test_checkpoint_is_a_condition_on_its_own_log(master, place, condition):
    append(master, "seen")
    assert send(master, place, f"{1:015}-{OTHER}").status == 409
    assert len(master.node.lines) == 1
    send(master, place, f"{1:015}-{OWN}")
    assert master.node.conditions[-1] == ((), condition)


def test_checkpoint_of_an_empty_log_is_a_condition(master):
    statuses = [send(master, "expect={}", f"{0:015}-{OWN}").status for _ in range(2)]
    assert statuses == [200, 412]


def test_topic_may_look_like_a_cursor(master):
    send(master, "topic=1-1f3a9c2b&expect=1-1f3a9c2b:{}", 0)
    assert master.node.conditions == [((), {"1-1f3a9c2b": 0})]


def test_python_client_of_any_release_sends_a_checkpoint_without_its_zeros(master):
    append(master, "seen")
    assert send(master, "expect={}", f"1-{OWN}", **{"User-Agent": "replog/2.0.0"}).status == 200
