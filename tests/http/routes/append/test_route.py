"""`POST /logs`: response bytes, write concern, timeout and errors."""

import asyncio
import json
import sys
from dataclasses import replace

import pytest

from replog.core.effects import InDoubtReason, RefusalReason, Refused
from replog.core.types import EntryId
from replog.http.auth import Access
from replog.http.limits import Limits
from replog.http.peers.forwarding import Forwarder
from replog.http.peers.peer_client import PeerClient
from replog.http.problems import PROBLEMS
from replog.http.routes.append.append_request import AppendRequest
from replog.http.routes.append.route import AppendInProgress, AppendRoute
from replog.node.pending_requests import NodeFailedError
from replog.storage.format.lines import encode_message, entry_line
from tests.http.fake_node import LOG_PREFIX, FakeNode
from tests.http.raw import request_bytes
from tests.http.server_pool import PooledServer
from tests.support.waiting import wait_until

EXAMPLE_BODY = b'{"message": "This is a test log entry."}'


def test_basic_append_response_matches_byte_for_byte(master):
    with master.connect() as connection:
        response = connection.append(EXAMPLE_BODY)
        assert response.status == 200
        assert response.headers["content-type"] == "application/json"
        assert response.headers["log-acks"] == "3/3"
        assert "server" not in response.headers
        assert response.body == (
            b'{"status":"success","log":{"id":1,"message":"This is a test log entry."}}'
        )
        assert connection.request("GET", "/logs").body == (
            b'[{"id":1,"message":"This is a test log entry."}]'
        )


@pytest.mark.parametrize(
    ("sent", "stored"),
    [
        (rb'"\"\\\/\b\f\n\r\t"', rb'"\"\\/\b\f\n\r\t"'),
        (rb'"\u0000\u001f"', rb'"\u0000\u001f"'),
        ('"é 😀 \u2028 \u0085"'.encode(), '"é 😀 \u2028 \u0085"'.encode()),
        (rb'"\ud83d\ude00 \u00e9"', '"😀 é"'.encode()),
        (b'""', b'""'),
        (rb'"a\u0022,\u0022message\u0022:\u0022b"', rb'"a\",\"message\":\"b"'),
    ],
)
def test_any_character_is_stored_in_its_canonical_form(master, sent, stored):
    response = master.append(b'{"message":' + sent + b"}")
    assert response.body == b'{"status":"success","log":{"id":1,"message":' + stored + b"}}"
    assert master.node.lines == [b'{"id":1,"message":' + stored + b"}\n"]


@pytest.mark.parametrize(
    ("body", "query", "concern"),
    [
        ('{"message":"x"}', "", None),
        ('{"message":"x","w":1}', "", 1),
        ('{"message":"x","w":"majority"}', "", "majority"),
        ('{"w":"all","message":"x"}', "", "all"),
        ('{"message":"x","write_concern":2}', "", 2),
        ('{"message":"x","writeConcern":3}', "", 3),
        ('{"message":"x"}', "?w=2", 2),
        ('{"message":"x"}', "?write_concern=majority", "majority"),
        ('{"message":"x"}', "?writeConcern=all", "all"),
        ('{"message":"x","w":2}', "?w=2", 2),
        ('{"message":"x","w":"all"}', "?w=a%6Cl", "all"),
    ],
)
def test_write_concern_accepts_three_spellings_in_body_or_query(master, body, query, concern):
    assert master.append(body.encode(), f"/logs{query}").status == 200
    assert master.node.append_calls == [(concern, None)]


@pytest.mark.parametrize(
    ("body", "query", "timeout_s"),
    [
        ('{"message":"x","timeout":1.5}', "", 1.5),
        ('{"message":"x","timeout":2}', "", 2.0),
        ('{"message":"x"}', "?timeout=0.25", 0.25),
        ('{"message":"x"}', "?timeout=1e1", 10.0),
        ('{"message":"x","timeout":1}', "?timeout=1.0", 1.0),
        ('{"message":"x","timeout":' + "9" * 400 + "}", "", 1e9),
    ],
)
def test_the_timeout_is_given_in_the_body_or_the_query(master, body, query, timeout_s):
    assert master.append(body.encode(), f"/logs{query}").status == 200
    assert master.node.append_calls == [(None, timeout_s)]


@pytest.mark.parametrize("timeout", ["0", "0.01", "-0.0"])
def test_append_returns_202_with_acks_when_the_timeout_passes(master, timeout):
    master.node.reachable = 2
    with master.connect() as connection:
        response = connection.append(b'{"message":"x","w":3,"timeout":%b}' % timeout.encode())
        assert response.status == 202
        assert response.body == (
            b'{"status":"pending","log":{"id":1,"message":"x"},"required":3,'
            b'"acks":["http://127.0.0.1:8000","http://127.0.0.1:8001"]}'
        )
        assert connection.request("GET", "/logs").body == b'[{"id":1,"message":"x"}]'


def test_default_timeout_applies_to_appends_without_one():
    with PooledServer(default_timeout_s=0.0) as server, server.connect() as connection:
        server.node.reachable = 2
        assert connection.append(b'{"message":"x"}').status == 202
        assert connection.append(b'{"message":"x","timeout":0.01}').status == 202
        assert server.node.append_calls == [(None, 0.0), (None, 0.01)]


@pytest.mark.parametrize("doubt", [InDoubtReason.DISK_FAILED, InDoubtReason.DISK_HANGS])
@pytest.mark.parametrize(
    ("body", "entries"),
    [(EXAMPLE_BODY, "entry 7 was"), (b'[{"message":"a"},{"message":"b"}]', "entries 7 to 8 were")],
)
def test_append_outcome_is_unknown_when_the_disk_fails(master, body, entries, doubt):
    master.node.doubt = doubt
    response = master.append(body)
    assert response.status == 500
    problem = response.problem()
    assert (problem["type"], problem["id"]) == ("/problems/outcome-unknown", 7)
    assert f"while {entries} being stored" in str(problem["detail"])


@pytest.mark.parametrize("reason", list(RefusalReason))
def test_each_node_refusal_maps_to_its_problem_type(master, reason):
    master.node.refusal = Refused(reason, "what happened, and what to do")
    with master.connect() as connection:
        response = connection.append(EXAMPLE_BODY)
        kind = PROBLEMS[reason.value]
        assert response.status == kind.status
        assert response.status in (400, 404, 410, 412, 413, 422, 500, 503, 507)
        problem = response.problem()
        assert problem["type"] == f"/problems/{reason.value}"
        assert problem["detail"] == "what happened, and what to do"
        assert problem["retryable"] is kind.is_retryable
        assert ("retry-after" in response.headers) is (kind.retry_after_s is not None)
        assert connection.request("GET", "/logs").body == b"[]"


def test_empty_node_waiting_for_its_master_returns_a_retryable_error(secondary):
    secondary.node.log_id = None
    response = secondary.request(
        "POST", "/logs", EXAMPLE_BODY, {"Content-Type": "application/json"}
    )
    assert (response.status, response.problem()["retryable"]) == (503, True)


@pytest.mark.parametrize("master_url", [None, "http://10.0.0.1:8000"])
def test_a_secondary_refuses_appends_and_names_the_master(secondary, master_url):
    secondary.node.master_url = master_url
    with secondary.connect() as connection:
        response = connection.append(EXAMPLE_BODY)
        assert response.status == 405
        assert response.headers["allow"] == "GET, HEAD"
        problem = response.problem()
        assert problem["type"] == "/problems/not-the-master"
        assert problem["master"] == master_url
        assert master_url is None or master_url in str(problem["detail"])
        assert connection.request("GET", "/logs").body == b"[]"


def test_internal_error_says_the_append_may_have_been_stored(master, caplog):
    master.node.raises = RuntimeError("planted")
    response = master.append(EXAMPLE_BODY)
    assert response.status == 500
    assert "may have been stored" in str(response.problem()["detail"])
    wait_until(
        lambda: any("planted" in str(record.exc_info) for record in caplog.records),
        "the traceback is logged",
    )


def test_node_failure_reaches_waiting_appends_without_repeated_tracebacks(master, caplog):
    master.node.raises = NodeFailedError("planted")
    with master.connect() as connection:
        response = connection.append(EXAMPLE_BODY)
        assert response.status == 500
        assert "may have been stored" in str(response.problem()["detail"])
        assert connection.request("GET", "/livez").status == 200, "the connection stays usable"
    assert not any(record.exc_info for record in caplog.records)


# --- the fast path and the ASGI path ------------------------------------------------------------


JSON = {"Content-Type": "application/json"}
KEY = "Idempotency-Key"
HELLO = b'{"message":"hello"}'
COMPLETE_REQUEST = request_bytes("POST", "/logs", HELLO, JSON)


def _begun_appends(server):
    return server.on_loop(lambda: server.node.begun_appends)


def _response_without_date(connection):
    response = connection.read_response()
    return replace(response, headers={k: v for k, v in response.headers.items() if k != "date"})


def _post(connection, body=HELLO, headers=None, target="/logs"):
    connection.send(request_bytes("POST", target, body, JSON if headers is None else headers))
    return _response_without_date(connection)


def _post_chunked(connection, body, headers, target):
    """Send a chunked body, which forces the ASGI path."""
    chunked = {**headers, "Transfer-Encoding": "chunked"}
    connection.send(request_bytes("POST", target, None, chunked))
    connection.send(b"%x\r\n%b\r\n" % (len(body), body) if body else b"")
    connection.send(b"0\r\n\r\n")
    return _response_without_date(connection)


@pytest.mark.parametrize(
    ("target", "headers", "body"),
    [
        ("/logs", JSON, HELLO),
        ("/logs", {}, HELLO),
        ("/logs?w=1&timeout=2", JSON, HELLO),
        ("/logs", JSON, b'{"message":"a\\u00e9\\n","w":"majority"}'),
        ("/logs", JSON, b' \xef\xbb\xbf{"message":"b"}'),
        ("/logs", JSON, b'\xef\xbb\xbf{"message":"b"}'),
        ("/logs", JSON, b'[{"message":"a"},{"message":"b"}]'),
        ("/logs", {"Content-Type": "application/x-ndjson"}, b'{"message":"a"}\n{"message":"b"}\n'),
        ("/logs", {"Content-Type": "text/plain"}, b"plain"),
        ("/logs", {**JSON, "If-Match": '"0"'}, HELLO),
        ("/logs", {**JSON, "If-Match": '"7"'}, HELLO),
        ("/logs", {**JSON, KEY: '"k"'}, HELLO),
        ("/logs", {**JSON, KEY: ""}, HELLO),
        ("/logs", {**JSON, KEY: "k\x80"}, HELLO),
        ("/logs", {"Origin": "http://elsewhere"}, HELLO),
        ("/logs", {"Content-Type": "image/png"}, HELLO),
        ("/logs", JSON, b'{"message":1}'),
        ("/logs", JSON, b'{"message":"hel\xff"}'),
        ("/logs", JSON, b'["hello"]'),
        ("/logs", JSON, b""),
        ("/logs?x=1", JSON, HELLO),
        ("/logs/", JSON, HELLO),
    ],
)
def test_append_response_does_not_depend_on_body_framing(target, headers, body):
    responses, stored, begun = [], [], []
    for post in (_post_chunked, _post):
        with PooledServer() as server, server.connect() as connection:
            responses.append(post(connection, body, headers, target))
            begun.append(_begun_appends(server))
            stored.append((server.node.lines, server.node.append_calls, server.node.keys))
    assert begun == 2 * [int(responses[0].status in (200, 412))]
    assert responses[0] == responses[1]
    assert stored[0] == stored[1]


@pytest.mark.parametrize(
    "target",
    ["/logs", "/logs?from=2&limit=1", "/logs?last=2", "/logs?from=4", "/logs?from=9", "/logs?x=1",
     "/logs?limit=0", "/logs?limit=2", "/logs/1", "/logs/3", "/logs/4", "/logs/0", "/logs/x",
     "/logs?min_id=3&limit=1", "/logs?min_id=4&timeout=0.1", "/logs/1?min_id=3", "/logs/1?min_id=4",
     "/logs?min_id=x", "/logs?min_id=1&to=1", "/logs?timeout=1", "/logs/1?limit=1",
     "/logs/2?with=all", "/logs/4?with=all", "/logs/2?with=x", "/logs?with=time&limit=1",
     "/logs?with=time", "/logs?with=time&from=9", "/logs/2?with=time&with=by",
     "/logs?to=2&limit=1", "/logs?to=2&last=1", "/logs?to=0", "/logs?from=3&last=2",
     "/logs?topic=*&limit=2", "/logs?topic=%2A&with=all", "/logs/1?topic=*", "/logs/1?to=1",
     f"/logs?from=2-{LOG_PREFIX}&limit=1&min_id=3-{LOG_PREFIX}", "/logs?from=2-ffffffff"],
)  # fmt: skip
def test_read_response_is_the_same_on_the_fast_and_asgi_paths(master, monkeypatch, target):
    master.node.lines = [entry_line(EntryId(i), encode_message(f"m{i}")) for i in (1, 2, 3)]
    master.node.in_memory_entries = 10
    with master.connect() as connection:
        connection.send(request_bytes("GET", target))
        response = _response_without_date(connection)
        with monkeypatch.context() as patch:
            patch.setattr(master.app.log_routes.reads, "read_fast_path", lambda _: None)
            connection.send(request_bytes("GET", target))
            assert _response_without_date(connection) == response


@pytest.mark.parametrize(
    ("query", "is_fast"),
    [
        ("min_id=1&timeout=5", True),
        ("min_id=1&with=all", True),
        ("min_id=2", False),
        ("min_id=1&level=master", False),
        ("max_lag_ms=5&min_id=1", False),
    ],
)
def test_read_takes_the_fast_path_only_if_it_need_not_wait(master, query, is_fast):
    master.node.lines = [entry_line(EntryId(1), encode_message("m"))]
    master.node.in_memory_entries = 10
    master.request("GET", f"/logs/1?{query}")
    has_asked_to_wait = any(asked.min_id for asked in master.node.freshness)
    assert has_asked_to_wait != is_fast


@pytest.mark.parametrize("others", ["limit=2", "limit=2000&topic=%2A&with=all", "to=3&with=all"])
def test_pages_of_links_and_consumers_take_the_fast_path(master, others):
    master.node.lines = [entry_line(EntryId(i), encode_message("m")) for i in (1, 2, 3)]
    master.node.in_memory_entries = 10
    response = master.request("GET", f"/logs?from=2-{LOG_PREFIX}&min_id=3-{LOG_PREFIX}&{others}")
    assert [entry["id"] for entry in json.loads(response.body)] == [2, 3]
    assert not any(asked.min_id for asked in master.node.freshness)


def test_small_body_arriving_after_its_head_uses_the_fast_path(master):
    with master.connect() as connection:
        connection.send(COMPLETE_REQUEST[:-10])
        master.on_loop(lambda: None)
        connection.send(COMPLETE_REQUEST[-10:])
        assert connection.read_response().status == 200
    assert _begun_appends(master) == 1


@pytest.mark.parametrize("disconnects", [False, True])
async def test_finished_append_releases_its_message(disconnects):
    node = FakeNode()
    request = AppendRequest((HELLO,))
    before = sys.getrefcount(request)
    finished = asyncio.Event()
    route = AppendRoute(node, Limits(), None, Forwarder(node, PeerClient()), Access())
    append = AppendInProgress(route, request, 9, lambda *_: finished.set(), may_forward=True)
    assert (route.waiting.count, route.waiting.size) == (1, 9)
    append.begin(None)
    if disconnects:
        append.handle_disconnect()
    else:
        await finished.wait()
    append.handle_disconnect()
    assert (route.waiting.count, route.waiting.size) == (0, 0)
    assert sys.getrefcount(request) == before
