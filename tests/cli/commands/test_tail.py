"""The start positions and output of `replog tail`, and how it reconnects."""

import json

import pytest

from tests.cli.scripted_node import ScriptedResponse, unreachable_node

HEALTH = json.dumps({"role": "master", "status": "ok", "log_id": "log"}).encode()


@pytest.fixture
def node(node):
    node.health = [ScriptedResponse(HEALTH)] * 100
    return node


def stream(*ids, cut=b""):
    lines = "\n".join(f'{{"id":{id_},"message":"m{id_}"}}' for id_ in ids) + "\n\n"
    return ScriptedResponse(lines.encode() + cut)


def stream_requests(node):
    return [request for request, _ in node.requests if request != "GET /health"]


@pytest.mark.parametrize(
    ("start", "first"), [("start", 1), ("1", 1), ("7", 7)], ids=["start", "one", "an id"]
)
def test_tail_starts_at_the_given_position(node, start, first):
    node.responses = [stream(first)]
    result = node.run("tail", "--from", start, "--limit", "1")
    assert (result.exit_code, result.stdout, result.stderr) == (0, f"{first}\tm{first}\n", "")
    assert stream_requests(node) == [f"GET /logs/stream?from={first}"]


@pytest.mark.parametrize(
    ("flags", "committed", "first"),
    [([], 100, 91), ([], 3, 1), (["--from", "-3"], 9, 7), (["--from", "now"], 9, 10)],
)
def test_tail_starts_a_number_of_entries_before_the_end(node, flags, committed, first):
    node.responses = [ScriptedResponse(b"", committed=committed), stream(first)]
    assert node.run("tail", *flags, "--limit", "1").stdout == f"{first}\tm{first}\n"
    assert stream_requests(node)[1:] == [f"GET /logs/stream?from={first}"]


@pytest.mark.parametrize("start", ["", "0", "-0", "end", "1.5", "+3", "--5"])
def test_invalid_start_position_is_a_usage_error(node, start):
    result = node.run("tail", f"--from={start}")
    assert (result.exit_code, node.requests) == (2, [])
    assert "expected start, now, an id, a cursor, a time such as 2h, or -N" in result.stderr


@pytest.mark.parametrize(
    ("form", "shown"),
    [
        ("jsonl", '{"id":1,"message":"m1"}\n{"id":2,"message":"m2"}\n'),
        ("json", '[{"id":1,"message":"m1"},{"id":2,"message":"m2"}]\n'),
        ("raw", "m1\nm2\n"),
    ],
)
def test_tail_supports_the_formats_of_get(node, form, shown):
    node.responses = [stream(1, 2)]
    assert node.run("tail", "--from", "1", "--limit", "2", "-o", form).stdout == shown


def test_tail_reconnects_and_reports_each_disconnect_once(node):
    stopping = {"type": "/problems/stopping", "detail": "Stopping.", "retryable": True}
    node.responses = [
        stream(1, 2, cut=b'{"id":3,"mess'),
        ScriptedResponse(json.dumps(stopping).encode(), status=503),
        ScriptedResponse(json.dumps(stopping).encode(), status=503),
        stream(3),
        stream(4, 5, 6),
    ]
    result = node.run("tail", "--from", "1", "--limit", "5")
    assert (result.exit_code, result.stdout) == (0, "".join(f"{i}\tm{i}\n" for i in range(1, 6)))
    starts = ["1", "3-log", "3-log", "3-log", "4-log"]
    assert stream_requests(node) == [f"GET /logs/stream?from={start}" for start in starts]
    lost = f"… the connection to {node.url} ended; reconnecting to resume after entry"
    assert result.stderr == f"{lost} 2\n{lost} 3\n"


def test_tail_waits_for_a_node_without_a_log_and_says_why(node):
    node.health = [ScriptedResponse(b'{"role":"secondary","status":"ok"}'), *node.health]
    node.responses = [stream(1)]
    result = node.run("tail", "--from", "1", "--limit", "1")
    assert (result.exit_code, result.stdout) == (0, "1\tm1\n")
    assert result.stderr == f"… {node.url} holds no log yet; trying again\n"


def test_tail_does_not_retry_a_node_that_was_never_reached():
    down = unreachable_node()
    result = down.run("tail", "--from", "1")
    assert (result.exit_code, result.stdout) == (5, "")
    assert "cannot reach a node" in result.stderr
