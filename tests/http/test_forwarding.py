"""Forwarding that a client requests with `Replog-Pass-On`, and its restrictions."""

import json

from replog.node.status import Role
from tests.http.each import each
from tests.http.served import Served
from tests.support.waiting import wait_until

JSON = {"Content-Type": "application/json"}
PASS_ON = {**JSON, "Replog-Pass-On": "1"}
HELLO = b'{"message":"hello"}'


def follow(secondary, master):
    """Make `secondary` follow `master`, which knows no other node."""
    secondary.node.master_url = master.url
    secondary.others.add(master.url)


def test_append_and_acks_responses_are_relayed_unchanged(master, secondary):
    follow(secondary, master)
    headers = {**PASS_ON, "Idempotency-Key": "once"}
    with secondary.connect() as connection:
        for is_replayed in (False, True):
            answer = connection.request("POST", "/logs?w=2", HELLO, headers)
            assert json.loads(answer.body)["log"] == {"id": 1, "message": "hello"}
            assert answer.headers["log-acks"] == "3/3"
            assert ("idempotency-replayed" in answer.headers) is is_replayed
        assert json.loads(connection.request("GET", "/logs/1/acks", None, PASS_ON).body)["met"]
        assert connection.request("HEAD", "/logs/1/acks", None, PASS_ON).status == 200
        refused = connection.request("POST", "/logs?w=9", HELLO, PASS_ON)
        assert refused.problem()["type"] == "/problems/bad-write-concern"
    assert master.node.asked[0] == (2, None)


@each(
    ("headers", "status"),
    [
        (JSON, 405),
        ({**PASS_ON, "Replog-Pass-On": "0"}, 405),
        ({**PASS_ON, "Sec-Fetch-Site": "cross-site"}, 405),
        ({**PASS_ON, "Sec-Fetch-Site": "same-site"}, 405),
        ({"Replog-Pass-On": "1", "Content-Type": "text/plain", "Origin": "http://a"}, 415),
        ({**PASS_ON, "Sec-Fetch-Site": "same-origin", "Origin": "http://a"}, 200),
    ],
)
def test_request_is_not_forwarded_without_the_header_or_if_cross_site(
    master, secondary, headers, status
):
    follow(secondary, master)
    assert secondary.request("POST", "/logs", HELLO, headers).status == status
    assert len(master.node.lines) == (status == 200)


def test_request_is_forwarded_at_most_once(master, secondary):
    """The supposed master has since become a secondary of another node."""
    with Served(Role.SECONDARY) as between:
        follow(secondary, between)
        follow(between, master)
        answer = secondary.request("POST", "/logs", HELLO, PASS_ON)
    assert answer.problem()["type"] == "/problems/not-the-master"
    assert master.node.lines == []


def test_disconnect_releases_the_request_on_both_nodes(master, secondary):
    follow(secondary, master)
    master.node.reachable = 1
    with secondary.connect() as connection:
        connection.send(
            b"POST /logs HTTP/1.1\r\nHost: x\r\nReplog-Pass-On: 1\r\n"
            b"Content-Type: application/json\r\nContent-Length: 19\r\n\r\n" + HELLO
        )
        wait_until(lambda: master.on_loop(lambda: master.node.waiting) == 1, "it waits")
    wait_until(lambda: master.on_loop(lambda: master.node.waiting) == 0, "it waits no more")


def test_delay_change_is_forwarded_to_the_named_member(master, secondary):
    master.lead(secondary.url)
    target = f"/delay?node={secondary.url}"
    with master.connect() as connection:
        answer = connection.request("PUT", target, b'{"seconds":3,"for":20}', PASS_ON)
        assert json.loads(answer.body) == {"seconds": 3.0}
        assert (secondary.node.delay_s, secondary.node.delay_for_s) == (3.0, 20.0)
        unasked = connection.request("PUT", target, b'{"seconds":4}', JSON)
        assert (unasked.status, unasked.problem()["parameter"]) == (400, "node")
        itself = connection.request("PUT", f"/delay?node={master.url}", b'{"seconds":4}', PASS_ON)
        assert itself.problem()["type"] == "/problems/not-a-secondary"
    assert secondary.node.delay_s == 3.0


def test_requests_are_forwarded_only_to_members(master, secondary):
    master.others.add(secondary.url)
    answer = master.request("PUT", f"/delay?node={secondary.url}", b'{"seconds":3}', PASS_ON)
    assert (answer.status, answer.problem()["parameter"]) == (400, "node")
    assert secondary.node.delay_s == 0
