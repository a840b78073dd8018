"""The requests, output and exit codes of `replog append`."""

import json

import pytest

from replog.admin.nodes import node_client
from replog.cli.commands import append as append_command
from tests.cli.runner import invoke
from tests.cli.scripted_node import ScriptedResponse, scripted_node, unreachable_node

PENDING = b'{"status":"pending","log":{"id":7,"message":"m"},"required":3,"acks":["http://a"]}'
HEALTH = json.dumps(
    {
        "role": "master",
        "status": "ok",
        "secondaries": [
            {"url": "http://b", "health": "SUSPECTED", "lag": 12},
            {"url": "http://c", "health": "HEALTHY", "lag": 1},
        ],
    }
).encode()
PROBLEM = json.dumps(
    {"type": "/problems/no-quorum", "title": "No quorum", "detail": "Bring nodes back."}
).encode()


@pytest.fixture
def node(node):
    node.default_health = HEALTH
    return node


def sent_body(node):
    """Return the body of the first append, without its generated key."""
    value = json.loads(node.requests[0][1])
    assert value.pop("key")
    return value


def test_append_sends_the_text_unchanged_and_prints_its_id(node):
    node.script_appended(1042)
    result = node.run("append", 'order "17" ✓')
    assert (result.exit_code, result.stdout, result.stderr) == (0, "1042\n", "")
    assert [request for request, _ in node.requests] == ["POST /logs"]
    assert sent_body(node)["message"] == 'order "17" ✓'


@pytest.mark.parametrize(("text", "expected"), [("2", 2), ("majority", "majority"), ("all", "all")])
def test_append_sends_the_write_concern(node, text, expected):
    node.script_appended(1)
    assert node.run("append", "x", "-w", text, "--timeout", "1e20").exit_code == 0
    assert json.loads(node.requests[0][1]).items() >= {"w": expected}.items()


@pytest.mark.parametrize("text", ["0", "most", "-1", "2.0", ""])
def test_invalid_write_concern_is_a_usage_error_and_sends_nothing(node, text):
    result = node.run("append", "x", f"-w{text}")
    assert result.exit_code == 2
    assert node.requests == []


def test_append_json_prints_the_response_of_the_node(node):
    node.script_appended(1)
    stdout = node.run("append", "x", "--json").stdout
    assert stdout == '{"status":"success","log":{"id":1,"message":"x"}}\n'


def test_pending_append_names_the_lagging_nodes(node):
    node.responses = [ScriptedResponse(PENDING, status=202)]
    result = node.run("append", "x", "-w", "all", "--timeout", "0")
    key = json.loads(node.requests[0][1])["key"]
    assert (result.exit_code, result.stdout) == (4, "7\n")
    assert result.stderr == (
        "… entry 7 is stored on 1 of 3 nodes, not yet on http://b (suspected, 12 entries behind), "
        "http://c (healthy, 1 entry behind). It will be replicated automatically.\n"
        f"  wait for it:  replog acks 7 -w all --key {key} --url {node.url}\n"
    )


def test_pending_append_is_reported_when_health_is_unavailable(node):
    node.responses = [ScriptedResponse(PENDING, status=202)]
    node.health = [ScriptedResponse(HEALTH), *[ScriptedResponse(b"{}", status=503)] * 2]
    result = node.run("append", "x", "--timeout", "0", "--key", "my key")
    assert result.exit_code == 4
    assert result.stderr == (
        "… entry 7 is stored on 1 node. It will be replicated automatically.\n"
        f"  wait for it:  replog acks 7 -w 3 --key 'my key' --url {node.url}\n"
    )


@pytest.mark.parametrize(
    ("status", "code"), [(400, 2), (404, 3), (405, 2), (412, 6), (413, 2), (503, 1), (507, 1)]
)
def test_refusal_prints_the_message_of_the_node(node, status, code):
    node.responses = [ScriptedResponse(PROBLEM, status=status)]
    result = node.run("append", "x")
    assert (result.exit_code, result.stdout) == (code, "")
    assert result.stderr == f"replog: No quorum: Bring nodes back. (HTTP {status})\n"


def test_broken_connection_reports_an_unknown_outcome(node):
    node.responses = [ScriptedResponse(b"{", size=100)]
    result = node.run("append", "x")
    assert result.exit_code == 5
    assert "was lost" in result.stderr
    assert result.stderr.endswith(
        "the entry may or may not be stored; this can be checked once the node is back; check "
        "before you append "
        f"it again:\n  replog get --last 10 --url {node.url}\n"
    )


CHECK_ADVICE = (
    "the entry may or may not be stored; check before you append it again:\n"
    "  replog get --last 10 --url "
)


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (ScriptedResponse(PROBLEM, status=500), "No quorum: Bring nodes back. (HTTP 500)"),
        (
            ScriptedResponse(b"<html>", status=502),
            (
                "answered 502, which is not a replog response: "
                "the proxy cannot reach the node: is the node running?"
            ),
        ),
        (ScriptedResponse(b"<html>"), ": check that the URL points to a replog node"),
        (ScriptedResponse(b"{}"), ": check that the URL points to a replog node"),
    ],
)
def test_ambiguous_response_is_quoted_and_reported_as_an_unknown_outcome(node, response, message):
    node.responses = [response]
    result = node.run("append", "x")
    assert (result.exit_code, result.stdout) == (1, "")
    assert result.stderr.endswith(f"{message}; {CHECK_ADVICE}{node.url}\n")


def test_append_exits_5_when_no_node_responds():
    node = unreachable_node()
    result = node.run("append", "x")
    assert result.exit_code == 5
    refused = "(connection refused: nothing listens there)"
    assert result.stderr.startswith(f"replog: cannot reach a node at {node.url} {refused}. Check")
    assert result.stderr.count("\n") == 1


def test_error_names_a_reachable_secondary_when_the_master_is_down(node, monkeypatch):
    down = unreachable_node()
    monkeypatch.setattr(node_client, "local_secondary_urls", lambda _: [down.url, node.url])
    health = {"role": "secondary", "status": "ok", "master": {"url": down.url}}
    node.default_health = json.dumps(health).encode()
    result = down.run("append", "x")
    assert result.exit_code == 5
    expected = f", but {node.url} in the same cluster responds: `replog doctor --url {node.url}`"
    assert expected in result.stderr
    assert node.requests == []


@pytest.mark.parametrize(("text", "stdin"), [("x", None), ("-", "x\n")])
def test_append_fails_over_to_another_node_in_a_failover_cluster(node, monkeypatch, text, stdin):
    down = unreachable_node()
    monkeypatch.setattr(node_client, "local_secondary_urls", lambda _: [node.url])
    voting = {"voters": 3, "reachable": 2, "required": 2}
    health = {"role": "secondary", "status": "ok", "members": [down.url], "voting": voting}
    node.default_health = json.dumps(health).encode()
    node.script_batch_appended(8, 8) if text == "-" else node.script_appended(8)
    result = down.run("append", text, stdin=stdin)
    assert (result.exit_code, result.stdout) == (0, "8\n"), result.stderr
    assert result.stderr == f"{down.url} is unreachable: continuing with {node.url}\n"
    assert len(node.requests) == 1


def test_append_passes_a_local_node_that_hangs(node, monkeypatch):
    monkeypatch.setattr(node_client, "local_secondary_urls", lambda _: [node.url])
    with scripted_node() as hung:
        hung.health = [ScriptedResponse(HEALTH, waits=True)] * 2
        voting = {"voters": 3, "reachable": 2, "required": 2}
        health = {"role": "secondary", "status": "ok", "members": [hung.url], "voting": voting}
        node.default_health = json.dumps(health).encode()
        node.script_appended(8)
        result = hung.run("append", "x")
        hung.release()
    assert (result.exit_code, result.stdout) == (0, "8\n"), result.stderr
    assert hung.requests == [("GET /health", b"")]


@pytest.mark.parametrize(("other_urls", "checks"), [("", 1), (",{unused}", 2)])
def test_append_asks_a_local_node_for_its_health_no_more_than_needed(node, other_urls, checks):
    """With several URLs, one request chooses the node."""
    unused = unreachable_node()
    health = json.dumps({"role": "master", "status": "ok", "log_id": "1f3a9c2b"}).encode()
    node.health = [ScriptedResponse(health)] * 3
    node.script_appended(8)
    result = invoke("append", "x", "--url", node.url + other_urls.format(unused=unused.url))
    assert result.exit_code == 0, result.stderr
    assert [request for request, _ in node.requests] == ["GET /health"] * checks + ["POST /logs"]


@pytest.mark.parametrize(
    ("command", "url"),
    [
        *((["append", "x"], url) for url in (
            "http://[::", "ftp://a", "127.0.0.1:8000", "localhost:8000", "http://", "http://a:b",
            "http://a:0", "http://a/?from=1", "http://a b", "",
        )),
        (["append", "-"], "ftp://a"), (["get"], "ftp://a"), (["status"], "ftp://a"),
    ],
)  # fmt: skip
def test_invalid_url_is_a_usage_error_with_an_example(command, url):
    result = invoke(*command, "--url", url, stdin="a line\n")
    assert (result.exit_code, result.stdout) == (2, "")
    assert result.stderr.splitlines(keepends=True)[-1] == (
        f'replog: --url: got "{url}", expected a URL such as http://127.0.0.1:8000\n'
    )


@pytest.mark.parametrize(
    ("url", "shown"), [("http://a\x01b", "http://a\\x01b"), ("http://a\u200b", "http://a\\u200b")]
)
def test_unprintable_url_characters_are_escaped_in_the_usage_error(url, shown):
    result = invoke("append", "x", "--url", url)
    assert (result.exit_code, result.stdout) == (2, "")
    assert result.stderr.startswith(f'replog: --url: got "{shown}", ')


def test_url_may_have_a_path_prefix(node):
    node.script_appended(1)
    assert invoke("append", "x", "--url", f"{node.url}/log/").exit_code == 0
    assert node.requests[0][0] == "POST /log/logs"


def test_append_sends_the_key_and_the_expected_id(node):
    node.script_appended(8)
    assert node.run("append", "x", "--key", "käse", "--expect", "0").exit_code == 0
    expected = {"message": "x", "key": "käse", "expect": 0}
    assert json.loads(node.requests[0][1]).items() >= expected.items()


def test_keyed_append_is_retried_after_a_lost_response(node):
    """It is retried regardless of the timeout, because a restart often takes longer."""
    node.responses = [ScriptedResponse(b"{", size=100)]
    node.script_appended(8)
    result = node.run("append", "x", "--key", "k", "--timeout", "0")
    assert (result.exit_code, result.stdout) == (0, "8\n")
    assert result.stderr.endswith(
        "; retrying with the same key, so the entry is stored only once\n"
    )
    assert node.requests[0] == node.requests[1]


def test_keyed_append_in_doubt_suggests_retrying_with_the_key(node, monkeypatch):
    monkeypatch.setattr(append_command, "RETRY_FOR_S", 0.0)
    node.responses = [ScriptedResponse(b"{", size=100)]
    result = node.run("append", "x", "--key", "k")
    assert (result.exit_code, result.stdout) == (5, "")
    assert result.stderr.endswith(
        "run the same command again: with its --key, the entry is stored only once\n"
    )


def test_persistent_internal_error_is_printed_after_the_retries(node, monkeypatch):
    monkeypatch.setattr(append_command, "RETRY_FOR_S", 0.01)
    node.responses = [ScriptedResponse(PROBLEM, status=500)] * 100
    result = node.run("append", "x", "--key", "k")
    assert len(node.requests) > 1
    assert (result.exit_code, result.stdout) == (1, "")
    again, message = result.stderr.splitlines()
    assert again.endswith("; retrying with the same key, so the entry is stored only once")
    assert message == (
        "replog: No quorum: Bring nodes back. (HTTP 500); the entry may or may not be stored; "
        "run the same command again: with its --key, the entry is stored only once"
    )


@pytest.mark.parametrize("key", ["", "x" * 256, "ä" * 128])
def test_key_of_invalid_length_is_a_usage_error(node, key):
    result = node.run("append", "x", "--key", key)
    assert (result.exit_code, node.requests) == (2, [])
    assert "expected 1 to 255" in result.stderr


def test_append_prints_the_advice_of_a_deposed_master(node):
    """The deposed master may show an entry that the cluster's log does not have."""
    detail = "This node is not the log's master any more. At its master, look at GET /logs/7"
    body = {"type": "/problems/outcome-unknown", "title": "Unknown", "detail": detail, "id": 7}
    problem = ScriptedResponse(json.dumps(body).encode(), status=500)
    node.responses.append(problem)
    result = node.run("append", "x")
    assert result.exit_code != 0
    assert "At its master, look" in result.stderr
    assert "replog get" not in result.stderr
