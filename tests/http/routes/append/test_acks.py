"""`GET /logs/{id}/acks`: listing acknowledgements and waiting for a write concern."""

import json
from contextlib import contextmanager

import pytest

from replog.http.limits import Limits
from tests.http.fake_node import TIME, URLS
from tests.http.server_pool import PooledServer
from tests.support.waiting import wait_until

WAITING = b"GET /logs/1/acks?wait=3600 HTTP/1.1\r\nHost: x\r\n\r\n"


def append(server):
    assert server.append(b'{"message":"x","timeout":0}').status in (200, 202)


@contextmanager
def waiting_acks_query(server):
    """Open a connection whose acknowledgement query waits for the third node."""
    server.node.reachable = 2
    append(server)
    with server.connect() as waiting:
        waiting.send(WAITING)
        wait_until(lambda: server.node.waiting == 1, "the acks query waits")
        yield waiting


def test_acks_list_the_nodes_that_have_the_entry(master):
    append(master)
    head = master.node.head
    response = master.request("GET", "/logs/1/acks")
    assert response.status == 200
    assert response.headers["content-type"] == "application/json"
    assert response.headers["cache-control"] == "no-store"
    assert json.loads(response.body) == {
        "id": 1,
        "required": 3,
        "met": True,
        "batch": {"first_id": 1, "last_id": 1, "hash": head.hash.hex(), "epoch": 1},
        "acks": [
            {
                "url": url,
                "node_id": url[-4:] * 8,
                "since": TIME,
                "last_id": 1,
                "head": head.hash.hex(),
            }
            for url in URLS
        ],
    }


@pytest.mark.parametrize(
    ("query", "required", "is_met"),
    [
        ("", 3, False),
        ("?w=1", 1, True),
        ("?w=2", 2, True),
        ("?w=majority", 2, True),
        ("?w=all", 3, False),
        ("?w=3&wait=0", 3, False),
        ("?w=3&wait=0.01", 3, False),
        ("?w=2&wait=3600", 2, True),
    ],
)
def test_acks_report_whether_the_write_concern_is_met(master, query, required, *, is_met):
    master.node.reachable = 2
    append(master)
    value = json.loads(master.request("GET", f"/logs/1/acks{query}").body)
    assert (value["required"], value["met"], len(value["acks"])) == (required, is_met, 2)


def test_acks_wait_ends_when_nodes_return_and_blocks_no_other_request(master):
    with waiting_acks_query(master) as waiting, master.connect() as other:
        assert other.request("GET", "/logs/1/acks").status == 200
        master.on_loop(master.node.release)
        value = json.loads(waiting.read_response().body)
        assert (value["met"], len(value["acks"])) == (True, 3)
        assert waiting.request("GET", "/livez").status == 200


def test_waiting_acks_query_gets_a_response_on_shutdown(master):
    with waiting_acks_query(master) as waiting:
        master.stop()
        assert json.loads(waiting.read_response().body)["met"] is False


def test_acks_query_is_released_when_the_client_disconnects(master):
    with waiting_acks_query(master):
        pass
    wait_until(lambda: master.node.abandoned == 1, "the server notices the disconnect")


def test_waiting_acks_queries_over_the_limit_are_refused():
    with (
        PooledServer(limits=Limits(waiting_appends_max=1)) as server,
        waiting_acks_query(server) as waiting,
        server.connect() as other,
    ):
        response = other.request("GET", "/logs/1/acks")
        assert (response.status, response.problem()["type"]) == (503, "/problems/overloaded")
        assert other.append(b'{"message":"appends go on","w":1}').status == 200
        server.on_loop(server.node.release)
        assert waiting.read_response().status == 200
        assert other.request("GET", "/logs/1/acks").status == 200


def test_acks_head_matches_get_without_a_body(master):
    append(master)
    with master.connect() as connection:
        head = connection.request("HEAD", "/logs/1/acks")
        actual = connection.request("GET", "/logs/1/acks")
        head.headers.pop("date"), actual.headers.pop("date")
        assert (head.status, head.headers) == (actual.status, actual.headers)
        assert connection.request("HEAD", "/logs/2/acks").status == 404


REFUSED = {
    (404, "unknown-id"): ["/logs/2/acks", "/logs/999999999999999/acks"],
    (400, "bad-parameter"): [
        *(f"/logs/{item}/acks" for item in ("0", "-1", "01", "1.0", "x", "%20", "%D9%A2", 10**15)),
        *(f"/logs/1/acks?{query}" for query in ("w=1&w=1", "write_concern=1", "timeout=1")),
        *(f"/logs/1/acks?wait={wait}" for wait in ("", "-1", "x", "nan", "3600.1", "%FF")),
    ],
    (400, "bad-write-concern"): [f"/logs/1/acks?w={w}" for w in ("4", "0", "", "ALL")],
    (404, "not-found"): ["/logs/1/acks/", "/logs/1/ack", "/logs//acks"],
}


@pytest.mark.parametrize("expected", REFUSED)
def test_acks_query_with_invalid_parameters_is_refused(master, expected):
    append(master)
    with master.connect() as connection:
        for target in REFUSED[expected]:
            response = connection.request("GET", target)
            problem = response.problem()
            assert (response.status, problem["type"]) == (
                expected[0],
                f"/problems/{expected[1]}",
            ), target
            assert problem.get("committed") == (1 if expected[1] == "unknown-id" else None)


@pytest.mark.parametrize("master_url", [None, "http://10.0.0.1:8000"])
def test_secondary_redirects_acks_queries_to_the_master(secondary, master_url):
    secondary.node.master_url = master_url
    with secondary.connect() as connection:
        response = connection.request("GET", "/logs/1/acks")
        problem = response.problem()
        assert (response.status, problem["type"]) == (421, "/problems/ask-the-master")
        assert problem["master"] == master_url
        assert connection.request("GET", "/livez").status == 200
