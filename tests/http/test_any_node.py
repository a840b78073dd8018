"""Where masters are elected every node takes appends, and has the master of the moment store them.

NETWORK. All nodes are servers of the test, and elect nobody: the test says who is master.
"""

import json
import time

import pytest

from replog.core.effects import InDoubtReason, RefusalReason, Refused
from replog.http.limits import WaitingAppends
from replog.node.status import Role
from tests.http.served import Served
from tests.support.waiting import wait_until

JSON = {"Content-Type": "application/json"}
HELLO = b'{"message":"hello"}'


@pytest.fixture(autouse=True)
def successor(master, secondary):
    """A third node, which follows as the second one does."""
    with Served(Role.SECONDARY) as successor:
        for one in (master, secondary, successor):
            one.node.has_failover = True
            one.others |= {master.url, successor.url}
        secondary.node.master_url = successor.node.master_url = master.url
        yield successor


def take_over(successor, *others):
    """Let `successor` be the master, and the others follow it."""
    successor.node.role, successor.node.master_url = Role.MASTER, None
    for other in others:
        other.node.role, other.node.master_url = Role.SECONDARY, successor.url


def begin(connection, body=HELLO, *, target="/logs"):
    connection.send(
        b"POST %b HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
        b"Content-Length: %d\r\n\r\n%b" % (target.encode(), len(body), body)
    )


@pytest.mark.parametrize(
    ("kind", "target", "body"),
    [
        ("application/json", "?w=2", HELLO),
        ("text/plain", "?w=2&timeout=3&key=a%20b&expect=0", b"hello"),
        ("application/json", "?key=%C3%A9&expect=0", b'[{"message":"a"},{"message":"b"}]'),
        ("application/x-ndjson", "?w=majority", b'{"message":"a"}\n{"message":"b"}\n'),
        ("application/json", "", b'[{"message":"a","key":"1"},{"message":"b","key":"2\\n"}]'),
    ],
)
def test_a_secondary_has_the_master_store_what_it_takes(master, secondary, kind, target, body):
    """It is stored, and answered, as if the master had been asked; and always under a key."""
    with Served() as other, other.connect() as direct, secondary.connect() as connection:
        expected = direct.request("POST", f"/logs{target}", body, {"Content-Type": kind})
        told = connection.request("POST", f"/logs{target}", body, {"Content-Type": kind})
        assert (told.status, told.body) == (200, expected.body)
        assert told.headers["log-acks"] == expected.headers["log-acks"]
        assert json.loads(connection.request("GET", "/logs/1/acks").body)["met"]
        assert master.node.lines == other.node.lines
        assert master.node.asked == other.node.asked
        [(keys, expect)], [(own_keys, own_expect)] = master.node.conditions, other.node.conditions
        assert expect == own_expect
        assert keys == own_keys or (not own_keys and keys[0] and keys[0] == keys[-1])


@pytest.mark.parametrize("site", ["cross-site", "same-site"])
def test_nothing_is_passed_on_for_a_page_of_another_site(master, secondary, site):
    headers = {**JSON, "Sec-Fetch-Site": site, "Replog-Pass-On": "1"}
    with secondary.connect() as connection:
        assert connection.request("POST", "/logs", HELLO, headers).status == 405
        assert connection.request("GET", "/logs/1/acks", None, headers).status == 421
    assert master.node.lines == []


def test_what_was_passed_on_is_not_passed_on_again(master, secondary):
    answer = secondary.request("POST", "/logs", HELLO, {**JSON, "Replog-Passed-On": "1"})
    assert answer.problem()["type"] == "/problems/not-the-master"
    assert master.node.lines == []


def test_an_append_whose_master_falls_is_stored_by_the_next_one_under_the_same_key(
    master, secondary, successor
):
    master.node.reachable = 1
    with secondary.connect() as connection:
        begin(connection)
        wait_until(lambda: master.on_loop(lambda: master.node.waiting) == 1, "the master has it")
        take_over(successor, secondary)
        answer = connection.answer()
    assert json.loads(answer.body)["log"] == {"id": 1, "message": "hello"}
    assert successor.node.conditions == master.node.conditions
    assert master.node.conditions[0][0][0] is not None


@pytest.mark.parametrize(
    ("reason", "type_"),
    [
        (RefusalReason.NOT_READY, "outcome-unknown"),  # it may not have looked for the key
        (RefusalReason.DISK_FULL, "outcome-unknown"),
        (RefusalReason.BAD_WRITE_CONCERN, "outcome-unknown"),
        (RefusalReason.PRECONDITION_FAILED, "precondition-failed"),
    ],
)
def test_after_a_try_in_doubt_only_a_master_that_looked_for_the_key_may_refuse(
    master, secondary, successor, reason, type_
):
    master.node.reachable = 1
    successor.node.refusal = Refused(reason, "no")
    with secondary.connect() as connection:
        begin(connection, target="/logs?timeout=0.5")
        wait_until(lambda: master.on_loop(lambda: master.node.waiting) == 1, "the master has it")
        take_over(successor, secondary)
        assert connection.answer().problem()["type"] == f"/problems/{type_}"


@pytest.mark.parametrize("has_failover", [True, False])
def test_a_timeout_is_kept_where_the_master_hangs(master, secondary, has_failover):
    secondary.node.has_failover = has_failover
    master.node.hangs = True
    began = time.monotonic()
    answer = secondary.request("POST", "/logs?timeout=0.3", HELLO, {**JSON, "Replog-Pass-On": "1"})
    assert answer.problem()["type"] in {"/problems/outcome-unknown", "/problems/no-answer"}
    assert 0.3 < time.monotonic() - began < 1.3


def test_an_append_waits_for_a_master(master, secondary, successor):
    secondary.node.master_url = None
    with secondary.connect() as connection:
        begin(connection)
        wait_until(lambda: secondary.app.log_routes.appends.waiting.count == 1, "it is here")
        take_over(successor, secondary)
        assert connection.answer().status == 200
    assert len(successor.node.lines) == 1


def test_an_append_is_stored_here_where_this_node_is_the_next_master(secondary):
    secondary.node.master_url = None
    with secondary.connect() as connection:
        begin(connection)
        wait_until(lambda: secondary.app.log_routes.appends.waiting.count == 1, "it is here")
        take_over(secondary)
        assert connection.answer().status == 200
    assert len(secondary.node.lines) == 1


def test_without_a_master_the_answer_is_an_honest_503(secondary):
    secondary.node.master_url = None
    answer = secondary.request("POST", "/logs?timeout=0", HELLO, JSON)
    assert (answer.status, answer.headers["retry-after"]) == (503, "1")
    assert answer.problem()["retryable"]


def test_what_a_falling_master_did_not_store_goes_to_the_next_one(master, successor):
    with master.connect() as connection:
        master.node.refusal = Refused(RefusalReason.SUPERSEDED, "this node is not the master yet")
        asked = len(master.node.asked)
        begin(connection)
        wait_until(lambda: len(master.node.asked) > asked, "it is refused here")
        take_over(successor, master)
        assert connection.answer().status == 200
    assert len(successor.node.lines) == 1


def test_an_unknown_outcome_names_no_id_and_what_to_do(master):
    master.node.doubt = InDoubtReason.NOT_COMMITTED
    answer = master.request("POST", "/logs?timeout=0", HELLO, JSON)
    problem = answer.problem()
    assert (answer.status, problem["type"]) == (500, "/problems/outcome-unknown")
    assert "id" not in problem
    assert "same Idempotency-Key" in str(problem["detail"])


def test_what_may_be_stored_is_not_refused_as_one_too_many(master):
    master.node.doubt = InDoubtReason.DEPOSED
    forwarder = master.app.log_routes.appends.forwarder
    forwarder._waiting = WaitingAppends(count_max=0, bytes_max=0)
    headers = {**JSON, "Idempotency-Key": "k"}
    answer = master.request("POST", "/logs?timeout=0", HELLO, headers)
    assert answer.problem()["type"] == "/problems/outcome-unknown"
