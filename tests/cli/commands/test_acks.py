"""The requests, output and exit codes of `replog acks`."""

import json

import pytest

from tests.cli.scripted_node import ScriptedResponse

A = {
    "url": "http://a", "node_id": "1", "since": "2026-11-22T08:00:00.000Z",
    "last_id": 9, "head": "ab" * 32,
}  # fmt: skip
B = {"url": "http://b", "node_id": None, "since": None, "last_id": None, "head": None}


HEALTH = b'{"role":"master","status":"ok"}'


@pytest.fixture(autouse=True)
def _healthy(node):
    node.default_health = HEALTH


def acks_response(*nodes, is_met):
    return ScriptedResponse(
        json.dumps({"id": 7, "required": 3, "met": is_met, "acks": list(nodes)}).encode()
    )


def test_acks_prints_a_row_for_each_node_that_has_the_entry(node):
    node.responses = [acks_response(A, B, is_met=True)]
    result = node.run("acks", "7")
    assert (result.exit_code, result.stderr) == (0, "")
    assert [line.split("\t") for line in result.stdout.splitlines()] == [
        ["NODE", "STORED AT", "LAST", "HEAD"],
        ["http://a", "2026-11-22T08:00:00.000Z", "9", "abababababab"],
        ["http://b", "-", "-", "-"],
    ]
    assert node.requests == [("GET /logs/7/acks?w=all", b"")]


def test_acks_exits_4_and_shows_how_to_wait_when_nodes_lack_the_entry(node):
    node.responses = [acks_response(A, is_met=False)]
    rows = [{"url": "http://b", "health": "UNHEALTHY", "link": "down", "last_id": 5, "lag": 2}]
    node.health = [
        ScriptedResponse(HEALTH),
        ScriptedResponse(
            json.dumps({"role": "master", "status": "ok", "secondaries": rows}).encode()
        ),
    ]
    result = node.run("acks", "7", "-o", "raw")
    assert result.exit_code == 4
    assert result.stdout == "http://a\t2026-11-22T08:00:00.000Z\t9\tabababababab\n"
    assert result.stderr == (
        "… entry 7 is on 1 of 3 nodes required, not yet on http://b (unreachable, 2 entries "
        "behind): it "
        f"will be replicated once the node is reachable (`replog doctor --url {node.url}` suggests "
        "a fix)\n"
        f"  wait for it:  replog acks 7 -w all --url {node.url}\n"
    )


def test_acks_waits_until_the_write_concern_is_met(node):
    node.responses = [acks_response(A, is_met=False), acks_response(A, B, is_met=True)]
    assert node.run("acks", "7", "-w", "majority").exit_code == 0
    assert [request for request, _ in node.requests] == [
        "GET /logs/7/acks?w=majority&wait=30.0"
    ] * 2


def test_acks_stops_waiting_at_the_wait_limit(node):
    node.responses = [acks_response(A, is_met=False)]
    node.health = [ScriptedResponse(HEALTH), ScriptedResponse(b"{}")]
    result = node.run("acks", "7", "-w", "2", "--wait", "0")
    assert (result.exit_code, result.stderr) == (4, "… entry 7 is on 1 of 3 nodes required\n")
    assert node.requests[1] == ("GET /logs/7/acks?w=2&wait=0.0", b"")


def test_acks_json_prints_the_response_of_the_node(node):
    response = acks_response(A, B, is_met=True)
    node.responses = [response]
    assert json.loads(node.run("acks", "7", "--json").stdout) == json.loads(response.body)


def test_acks_exits_3_for_an_unknown_entry(node):
    problem = {"type": "/problems/unknown-id", "title": "No such entry", "detail": "Up to 6."}
    node.responses = [ScriptedResponse(json.dumps(problem).encode(), status=404)]
    result = node.run("acks", "7")
    assert (result.exit_code, result.stdout) == (3, "")
    assert result.stderr == "replog: No such entry: Up to 6. (HTTP 404)\n"


@pytest.mark.parametrize("arguments", [["0"], ["x"], ["7", "-w", "most"], ["7", "--wait", "-1"]])
def test_invalid_arguments_are_a_usage_error_and_send_no_request(node, arguments):
    assert node.run("acks", *arguments).exit_code == 2
    assert node.requests == []
