"""`replog status --wait` against scripted nodes."""

import json

import pytest

from replog.cli.nodes import readiness, wait_reporter
from replog.common.exit_codes import ExitCode
from tests.cli.runner import invoke
from tests.cli.scripted_node import ScriptedResponse, unreachable_node

OK = ScriptedResponse(b"{}")
HEALTHY = b'{"role":"secondary","status":"ok"}'
COPYING = "this node is still copying the log, and is at entry 7 of 90"


def problem(name, status, detail):
    fields = {"type": f"/problems/{name}", "title": name, "status": status, "detail": detail}
    return ScriptedResponse(json.dumps(fields | {"retryable": status == 503}).encode(), status)


def members(**fields_by_id):
    nodes = [
        {"url": f"http://{name}", "node_id": name, "health": "HEALTHY"} | fields
        for name, fields in fields_by_id.items()
    ]
    return ScriptedResponse(json.dumps({"number": 1, "nodes": nodes}).encode())


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch, node):
    monkeypatch.setattr(readiness, "POLL_INTERVAL_S", 0.001)
    node.default_health = HEALTHY


@pytest.mark.parametrize(
    "first_round",
    [
        [problem("not-ready", 503, COPYING)],
        [ScriptedResponse(b"Bad Gateway", 502)],
        [ScriptedResponse(b"{", size=2)],
        [OK, problem("no-master", 503, "No master has confirmed the read.")],
    ],
    ids=["copying", "proxy", "connection lost", "behind again"],
)
def test_wait_continues_until_the_node_is_ready_and_then_prints_the_status(node, first_round):
    node.responses = [*first_round, OK, OK]
    result = node.run("status", "--wait", "--json")
    assert (result.exit_code, node.responses) == (0, []), result.output
    assert json.loads(result.stdout) == json.loads(HEALTHY)


def test_wait_reports_its_progress(node, monkeypatch):
    def release_after_note(text):
        notes.append(text)
        if COPYING in text:
            node.release()

    notes = []
    monkeypatch.setattr(wait_reporter, "NOTICE_INTERVAL_S", 0.01)
    monkeypatch.setattr(wait_reporter, "print_pending_note", release_after_note)
    node.responses = [problem("not-ready", 503, COPYING), ScriptedResponse(b"{}", waits=True), OK]
    assert node.run("status", "--wait").exit_code == 0
    assert f"waiting for {node.url}: {COPYING}" in notes


def test_timeout_says_what_the_node_was_waiting_for(node):
    node.responses = [problem("not-ready", 503, COPYING)]
    result = node.run("status", "--wait", "--timeout", "0")
    assert (result.exit_code, result.stdout) == (ExitCode.ENVIRONMENT, "")
    assert f"after 0 s, still waiting for {node.url}: {COPYING}" in result.stderr


def test_node_that_caught_up_once_but_has_lost_its_master_is_not_ready(node):
    node.responses = [OK]
    node.default_health = b'{"role":"secondary","status":"no-master"}'
    result = node.run("status", "--wait", "--timeout", "0")
    assert result.exit_code == ExitCode.ENVIRONMENT
    assert "no-master" in result.stderr


def test_wait_covers_every_node_of_a_list(node):
    stopped = unreachable_node()
    node.responses = [OK, OK, members(a={"url": node.url})]
    environment = {"REPLOG_URL": f"{node.url},{stopped.url}"}
    result = invoke("status", "--wait", "--timeout", "0", env=environment)
    assert result.exit_code == ExitCode.NO_NODE_REACHABLE
    assert f"waiting for {stopped.url}: it is unreachable" in result.stderr


@pytest.mark.parametrize("fault", [{"health": "UNHEALTHY"}, {"health": None}, {"vote": False}])
def test_wait_covers_the_members_behind_a_load_balancer(node, fault):
    node.responses = [OK, OK, members(a={}, b=fault), OK, OK, members(a={}, b={})]
    result = invoke("status", "--wait", "--json", env={"REPLOG_URL": node.url})
    assert (result.exit_code, node.responses) == (0, []), result.output


def test_wait_covers_a_member_that_the_variable_does_not_list(node):
    node.responses = [OK, OK, members(a={"url": node.url}, b={"health": "UNHEALTHY"})]
    result = invoke("status", "--wait", "--timeout", "0", env={"REPLOG_URL": node.url})
    assert result.exit_code == ExitCode.ENVIRONMENT
    assert "the member http://b" in result.stderr


def committed(id_):
    return json.dumps(json.loads(HEALTHY) | {"committed_id": id_}).encode()


@pytest.mark.parametrize("is_balanced", [False, True])
def test_wait_covers_the_lag_of_a_member_that_the_variable_does_not_list(node, is_balanced):
    node.default_health = committed(50)
    behind = {"lag": 7} | ({"url": node.url} if is_balanced else {})
    node.responses = [OK, OK, members(a={"url": node.url}, b=behind)]
    result = invoke("status", "--wait", "--timeout", "0", env={"REPLOG_URL": node.url})
    assert result.exit_code == ExitCode.ENVIRONMENT
    assert "is 7 entries behind" in result.stderr


def test_member_of_a_busy_cluster_needs_only_the_entries_from_before_the_wait(node):
    node.health = [ScriptedResponse(committed(id_)) for id_ in (50, 56, 57)]
    node.responses = [OK, OK, members(a={}, b={"lag": 7})] * 3
    result = invoke("status", "--wait", "--json", env={"REPLOG_URL": node.url})
    assert (result.exit_code, node.responses) == (0, []), result.output


def test_listed_member_that_confirms_a_read_may_have_newer_entries_in_flight(node):
    node.default_health = committed(50)
    node.responses = [OK, OK, members(a={"url": node.url, "lag": 7}, b={})]
    result = invoke("status", "--wait", "--timeout", "0", "--json", env={"REPLOG_URL": node.url})
    assert result.exit_code == 0, result.output


def test_named_node_must_vote_now_but_other_members_may_be_down(node):
    voter = {"node_id": "a", "voting": {"required": 1, "reachable": 1}}
    node.default_health = json.dumps(json.loads(HEALTHY) | voter).encode()
    down = {"health": "UNHEALTHY"}
    node.responses = [OK, OK, members(a={"vote": False}, b=down), OK, OK, members(a={}, b=down)]
    result = node.run("status", "--wait", "--json")
    assert (result.exit_code, node.responses) == (0, []), result.output


def test_token_that_may_only_monitor_is_enough(node):
    node.responses = [OK, problem("forbidden", 403, "The token lacks the role read.")]
    assert node.run("status", "--wait", "--timeout", "0").exit_code == 0


def test_rejected_token_ends_the_wait_at_once(node):
    node.responses = [OK]
    node.health = [problem("unauthorized", 401, "The token is not known.")]
    result = node.run("status", "--wait")
    assert result.exit_code == ExitCode.ENVIRONMENT
    assert "The token is not known" in result.stderr
    assert len(node.requests) == 2


def test_server_that_is_not_a_node_ends_the_wait_at_once(node):
    node.responses = [ScriptedResponse(b"Not Found", 404)]
    assert node.run("status", "--wait").exit_code == ExitCode.ENVIRONMENT
    assert len(node.requests) == 1


@pytest.mark.parametrize("options", [("--timeout", "5"), ("--wait", "--timeout", "soon")])
def test_unusable_timeout_is_refused(node, options):
    assert node.run("status", *options).exit_code == ExitCode.USAGE
    assert not node.requests
