"""Forwarding that a client requests with `Replog-Pass-On`, and its restrictions."""

import asyncio
import json
import time
from math import inf
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from replog.http.peers.forwarding import MASTER_CHECK_INTERVAL_S, ForwardedRequest, Forwarder
from replog.http.peers.peer_client import NoConnectionError, NoResponseError
from replog.http.problems import PROBLEMS, HttpError
from replog.node.monitoring.status import Role
from tests.http.fake_node import URLS, FakeNode
from tests.http.server_pool import PooledServer
from tests.support.waiting import wait_until, within_deadline

JSON = {"Content-Type": "application/json"}
FORWARD = {**JSON, "Replog-Pass-On": "1"}
HELLO = b'{"message":"hello"}'


def follow(secondary, master):
    """Make `secondary` follow `master`, which knows no other node."""
    secondary.node.master_url = master.url
    secondary.allowed_urls.add(master.url)


def test_append_and_acks_responses_are_relayed_unchanged(master, secondary):
    follow(secondary, master)
    headers = {**FORWARD, "Idempotency-Key": "once"}
    with secondary.connect() as connection:
        for is_replayed in (False, True):
            response = connection.request("POST", "/logs?w=2", HELLO, headers)
            assert json.loads(response.body)["log"] == {"id": 1, "message": "hello"}
            assert response.headers["log-acks"] == "3/3"
            assert ("idempotency-replayed" in response.headers) is is_replayed
        assert json.loads(connection.request("GET", "/logs/1/acks", None, FORWARD).body)["met"]
        assert connection.request("HEAD", "/logs/1/acks", None, FORWARD).status == 200
        refused = connection.request("POST", "/logs?w=9", HELLO, FORWARD)
        assert refused.problem()["type"] == "/problems/bad-write-concern"
    assert master.node.append_calls[0] == (2, None)


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        (JSON, 405),
        ({**FORWARD, "Replog-Pass-On": "0"}, 405),
        ({**FORWARD, "Sec-Fetch-Site": "cross-site"}, 405),
        ({**FORWARD, "Sec-Fetch-Site": "same-site"}, 405),
        ({"Replog-Pass-On": "1", "Content-Type": "text/plain", "Origin": "http://a"}, 415),
        ({**FORWARD, "Sec-Fetch-Site": "same-origin", "Origin": "http://a"}, 200),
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
    with PooledServer(Role.SECONDARY) as between:
        follow(secondary, between)
        follow(between, master)
        response = secondary.request("POST", "/logs", HELLO, FORWARD)
    assert response.problem()["type"] == "/problems/not-the-master"
    assert master.node.lines == []


def test_disconnect_releases_the_request_on_both_nodes(master, secondary):
    follow(secondary, master)
    master.node.reachable = 1
    with secondary.connect() as connection:
        connection.send(
            b"POST /logs HTTP/1.1\r\nHost: x\r\nReplog-Pass-On: 1\r\n"
            b"Content-Type: application/json\r\nContent-Length: 19\r\n\r\n" + HELLO
        )
        wait_until(lambda: master.on_loop(lambda: master.node.waiting) == 1, "the append waits")
    wait_until(lambda: master.on_loop(lambda: master.node.waiting) == 0, "the append is released")


def test_delay_change_is_forwarded_to_the_named_member(master, secondary):
    master.set_secondaries(secondary.url)
    target = f"/delay?node={secondary.url}"
    with master.connect() as connection:
        response = connection.request("PUT", target, b'{"seconds":3,"for":20}', FORWARD)
        assert json.loads(response.body) == {"seconds": 3.0}
        assert (secondary.node.delay_s, secondary.node.delay_for_s) == (3.0, 20.0)
        without_header = connection.request("PUT", target, b'{"seconds":4}', JSON)
        assert (without_header.status, without_header.problem()["parameter"]) == (400, "node")
        itself = connection.request("PUT", f"/delay?node={master.url}", b'{"seconds":4}', FORWARD)
        assert itself.problem()["type"] == "/problems/not-a-secondary"
    assert secondary.node.delay_s == 3.0


def test_requests_are_forwarded_only_to_members(master, secondary):
    master.allowed_urls.add(secondary.url)
    response = master.request("PUT", f"/delay?node={secondary.url}", b'{"seconds":3}', FORWARD)
    assert (response.status, response.problem()["parameter"]) == (400, "node")
    assert secondary.node.delay_s == 0


def test_request_that_expires_during_the_check_for_a_new_master_does_not_end_the_checks():
    node = SimpleNamespace(master_url="old", peer_url=str, stopping=asyncio.Event())

    async def never_responds(*_, **__):
        await asyncio.Event().wait()

    async def send_and_replace_the_master(timeout_s):
        node.master_url, loop = "old", asyncio.get_running_loop()
        sending = asyncio.ensure_future(
            forwarder.send_to_master(
                "old", ForwardedRequest("GET", "/"), deadline=loop.time() + timeout_s
            )
        )
        await asyncio.sleep(0)
        node.master_url = "new"
        time.sleep(2 * MASTER_CHECK_INTERVAL_S)  # noqa: ASYNC251 - both timers are then due at once
        with pytest.raises(NoResponseError, match="the master changed"):
            await within_deadline(sending)

    async def run():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        await send_and_replace_the_master(MASTER_CHECK_INTERVAL_S / 2)
        await send_and_replace_the_master(inf)

    forwarder, errors = Forwarder(node, never_responds), []
    asyncio.run(run())
    assert errors == []


def test_forwarded_request_keeps_its_path_and_only_the_type_of_the_clients_headers():
    content_type = (b"content-type", b"application/json")
    headers = [content_type, (b"replog-by", b"admin"), (b"authorization", b"Bearer secret")]
    scope = {"method": "GET", "path": "/consumers/a?b", "query_string": b"", "headers": headers}
    request = ForwardedRequest.copy_of(scope)
    assert (request.target, request.headers) == ("/consumers/a%3Fb", [content_type])


@pytest.mark.parametrize(
    ("headers", "is_repeatable", "attempts", "problem"),
    [
        ([], False, 1, "no-answer"),
        ([], True, 2, "no-answer"),
        ([(b"replog-passed-on", b"1")], True, 0, "not-ready"),
    ],
)
async def test_unanswered_change_stays_in_doubt_and_is_repeated_only_if_that_is_safe(
    headers, is_repeatable, attempts, problem
):
    node = FakeNode(Role.SECONDARY)
    node.has_failover = True
    node.master_url = URLS[1]
    make_request = Mock(return_value=ForwardedRequest("PUT", "/"))

    async def fail(*_, **__):
        if make_request.call_count == 1:
            raise NoResponseError("the connection was lost")
        node.stopping.set()
        raise NoConnectionError("the connection was refused")

    scope = {"method": "PUT", "headers": headers}
    with pytest.raises(HttpError) as raised:
        await Forwarder(node, fail).on_master(
            scope, make_request, Mock(), timeout_s=inf, is_repeatable=is_repeatable
        )
    assert make_request.call_count == attempts
    assert raised.value.problem.status == PROBLEMS[problem].status
