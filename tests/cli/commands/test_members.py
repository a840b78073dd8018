"""`replog members`: its output, and how it requests a change and waits for it."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from replog.cli.commands import members
from replog.cli.nodes import wait_reporter
from tests.cli.scripted_node import ScriptedResponse, scripted_node, unreachable_node
from tests.support.names import resolve_only_loopback

NEW = "http://127.0.0.1:1"


def node_id(url):
    """Return the whole port, because two free ports can end with the same digits."""
    return url.rpartition(":")[2]


def row(url, *, vote=True, master=False, lag=0):
    ids = {"url": url, "peer_url": url, "node_id": node_id(url)}
    return {**ids, "vote": vote, "master": master, "health": "HEALTHY", "lag": lag}


def nodes(*rows, number=7, status=200, **fields):
    body = json.dumps({"number": number, "nodes": rows, **fields})
    return ScriptedResponse(body.encode(), status)


def refusal(name, status):
    problem = {"type": f"/problems/{name}", "title": "No", "status": status, "detail": "because"}
    body = json.dumps({**problem, "retryable": False, "nodes": []})
    return ScriptedResponse(body.encode(), status)


@pytest.fixture(autouse=True)
def _no_name_server(monkeypatch):
    resolve_only_loopback(monkeypatch)


def health(url, status="ok", role="secondary", **fields):
    return json.dumps({"role": role, "status": status, "node_id": node_id(url), **fields}).encode()


@pytest.fixture
def clock(monkeypatch):
    """Make each pause of the command take ten seconds of virtual time."""
    clock = SimpleNamespace(now=0)
    clock.monotonic = lambda: clock.now
    clock.sleep = lambda _: setattr(clock, "now", clock.now + 10)
    monkeypatch.setattr(members, "time", clock)
    return clock


def request_lines(node):
    return [one for one, _ in node.requests]


def test_members_prints_a_row_per_node(node):
    copy = row("http://b", vote=False, lag=12)
    node.responses = [nodes(row("http://a", master=True), copy, row("http://c", lag=None))]
    node.default_health = health("http://a", role="master")
    result = node.run("members", "list")
    assert [line.split("\t") for line in result.stdout.splitlines()] == [
        ["NODE", "ROLE", "VOTE", "HEALTH", "LAG"],
        ["http://a", "master", "voter", "healthy", "0"],
        ["http://b", "secondary", "non-voter", "healthy", "12"],
        ["http://c", "secondary", "voter", "healthy", "-"],
    ]
    assert "with two voters" in result.stderr


def test_raw_output_keeps_its_word_for_a_non_voter(node):
    node.responses = [nodes(row("http://a", master=True), row("http://b", vote=False))]
    assert "http://b\tsecondary\tcopy\t" in node.run("members", "-o", "raw").stdout


def test_members_skips_an_empty_member_while_there_is_no_master(node):
    with scripted_node() as empty:
        problem = b'{"type":"/problems/not-ready","status":503,"nodes":[]}'
        empty.responses = [ScriptedResponse(problem, status=503)]
        node.responses = [nodes(row(node.url), row(empty.url))]
        for one in (node, empty):
            one.default_health = health(one.url, "no-master")
        result = node.run("members")
    assert (result.exit_code, empty.url in result.stdout) == (0, True), result.stderr


@pytest.mark.parametrize(
    ("has_master", "note"),
    [(True, "failover is not active"), (False, "no reachable node knows a master")],
)
def test_members_says_why_there_is_no_membership(node, has_master, note):
    node.responses = [nodes(row(node.url, master=has_master), number=None)]
    node.default_health = health(node.url)
    assert node.run("members").stderr.startswith(note)


def listed_states(node):
    return [line.split("\t")[3] for line in node.run("members").stdout.splitlines()[1:]]


def test_members_shows_the_state_that_each_node_reports(node):
    refused = unreachable_node()
    with scripted_node() as full:
        links = [{"url": refused.url, "link": "diverged"}]
        node.default_health = health(node.url, "damaged", "master", secondaries=links)
        full.default_health = health(full.url, "disk-full")
        node.responses = [nodes(row(node.url, master=True), row(full.url), row(refused.url))]
        assert listed_states(node) == ["damaged", "disk-full", "diverged"]


def test_members_ignores_the_links_of_a_replaced_master(node):
    with scripted_node() as replaced:
        links = [{"url": node.url, "link": "refused"}]
        replaced.default_health = health(replaced.url, "superseded", "master", secondaries=links)
        node.default_health = health(node.url, role="master")
        node.responses = [nodes(row(node.url, master=True), row(replaced.url))]
        assert listed_states(node) == ["healthy", "superseded"]


def test_members_does_not_call_a_master_healthy_that_it_could_not_ask(node):
    master = unreachable_node()
    node.default_health = health(node.url)
    node.responses = [nodes(row(master.url, master=True), row(node.url))]
    assert listed_states(node) == ["not-checked", "healthy"]


def test_add_waits_until_the_new_node_is_a_voter(node):
    first = row(node.url, master=True)
    copy, voter = row(NEW, vote=False, lag=5), row(NEW)
    node.responses = [nodes(first), *[nodes(first, copy)] * 3, nodes(first, voter)]
    result = node.run("members", "add", NEW + "/", "--json")
    assert (result.exit_code, json.loads(result.stdout)["nodes"]) == (0, [first, voter])
    assert f"{NEW} is now a voter" in result.stderr
    assert request_lines(node) == ["GET /members", "POST /members", *["GET /members"] * 3]
    assert json.loads(node.requests[1][1]) == {"node": NEW}


def test_add_is_resent_to_a_new_master_that_lacks_the_node(node):
    """The old master failed before it added the node to the membership."""
    with scripted_node() as other:
        old = [row(node.url, master=True), row(other.url)]
        new = [row(node.url), row(other.url, master=True)]
        node.responses = [nodes(*old), nodes(*old, status=202), nodes(*new)]
        node.responses += [nodes(*new, status=202), nodes(*new, row(NEW))]
        assert node.run("members", "add", NEW).exit_code == 0
    assert request_lines(node) == ["GET /members", "POST /members"] * 2 + ["GET /members"]


def test_lead_asks_for_a_transfer_and_waits_until_the_node_is_the_master(node):
    before = nodes(row(node.url, master=True), row(NEW))
    after = [row(node.url), row(NEW, master=True)]
    node.responses = [before, before, nodes(*after)]
    result = node.run("members", "lead", NEW, "--json")
    assert (result.exit_code, json.loads(result.stdout)["nodes"]) == (0, after)
    request, body = node.requests[1]
    assert (request, json.loads(body)) == ("PUT /members/master", {"node": row(NEW)["node_id"]})


def test_a_removal_is_reported_only_once_it_is_committed(node):
    first = row(node.url, master=True)
    after = [nodes(first, committed=is_committed) for is_committed in (False, False, False, True)]
    node.responses = [nodes(first, row(NEW)), *after]
    result = node.run("members", "remove", NEW, "--json")
    assert json.loads(result.stdout)["committed"] is True


def test_repeated_add_resumes_waiting_without_a_new_request(node):
    first = row(node.url, master=True)
    node.responses = [nodes(first, row(NEW, vote=False)), nodes(first, row(NEW))]
    assert node.run("members", "add", NEW).exit_code == 0
    assert request_lines(node) == ["GET /members"] * 2


def test_remove_works_through_the_node_being_removed(node):
    """The removed node has a stale membership and no master, so another node is asked."""
    with scripted_node() as other:
        both = nodes(row(node.url, master=True), row(other.url))
        node.responses = [both, both, nodes(row(node.url), row(other.url))]
        other.responses = [nodes(row(other.url, master=True))]
        result = node.run("members", "remove", node.url)
        assert result.exit_code == 0, result.stderr
        assert result.stdout.splitlines()[1].split("\t")[0] == other.url
    assert request_lines(node)[1] == f"DELETE /members?node={node_id(node.url)}"


def test_remove_succeeds_if_only_the_removed_node_is_reachable(node):
    """A forwarded port leads to one node, which learns nothing after its own removal."""
    master = row(unreachable_node().url, master=True)
    node.responses = [nodes(master, row(node.url)), nodes(master, committed=True)]
    result = node.run("members", "remove", node.url, "--json")
    assert (result.exit_code, json.loads(result.stdout)["nodes"]) == (0, [master])


@pytest.mark.parametrize("change", ["add", "remove", "lead"])
@pytest.mark.parametrize("has_master", [True, False])
def test_change_without_progress_fails_after_a_minute(node, clock, change, has_master):
    stuck = [row(node.url, master=has_master), row(NEW, vote=change != "add", lag=5)]
    node.responses = [nodes(*stuck)] * 20
    result = node.run("members", change, NEW)
    assert (result.exit_code, result.stdout, clock.now) == (1, "", 60)
    assert "may still complete" in result.stderr


def test_add_waits_for_as_long_as_the_new_node_catches_up(node, clock):
    first = row(node.url, master=True)
    node.responses = [nodes(first, row(NEW, vote=False, lag=lag)) for lag in range(20, 0, -1)]
    node.responses.append(nodes(first, row(NEW)))
    assert (node.run("members", "add", NEW).exit_code, clock.now) == (0, 200)


def test_add_waits_while_the_new_node_catches_up_after_a_burst_of_appends(node, clock):
    first, lags = row(node.url, master=True), [20, 10, *range(2000, 0, -100)]
    node.responses = [nodes(first, row(NEW, vote=False, lag=lag)) for lag in lags]
    node.responses.append(nodes(first, row(NEW)))
    assert (node.run("members", "add", NEW).exit_code, clock.now) == (0, 220)


@pytest.mark.parametrize(
    ("lags", "seconds"),
    [
        pytest.param(range(5, 100), 60, id="stuck under load"),
        pytest.param([0, 3] * 50, 60, id="caught up but not promoted"),
        pytest.param([n + 5 * (n % 2) for n in range(10, 100)], 600, id="slower than the appends"),
    ],
)
def test_add_ends_although_appends_keep_changing_the_lag(node, clock, lags, seconds):
    first = row(node.url, master=True)
    node.responses = [nodes(first, row(NEW, vote=False, lag=lag)) for lag in lags]
    assert (node.run("members", "add", NEW).exit_code, clock.now) == (1, seconds)


def test_wait_for_a_response_is_reported_without_a_terminal(node, monkeypatch):
    notes = []
    monkeypatch.setattr(wait_reporter, "NOTICE_INTERVAL_S", 0.01)
    monkeypatch.setattr(
        wait_reporter, "print_pending_note", lambda text: (notes.append(text), node.release())
    )
    node.responses = [replace(nodes(row(node.url, master=True)), waits=True)]
    assert node.run("members").exit_code == 0
    assert notes[0] == "waiting for a node to respond"


@pytest.mark.parametrize(("retry_for", "code"), [("30", 0), ("20", 1)])
def test_refused_change_is_repeated_for_the_given_time(node, clock, retry_for, code):
    first = row(node.url, master=True)
    node.responses = [nodes(first), refusal("change-refused", 409)] * 3
    node.responses += [nodes(first), nodes(first, row(NEW))]
    assert node.run("members", "add", NEW, "--retry-for", retry_for).exit_code == code


def test_retrying_accepts_an_added_voter_but_not_the_removal_of_an_unknown_node(node):
    first = row(node.url, master=True)
    node.responses = [nodes(first, row(NEW)), nodes(first), refusal("unknown-node", 404)]
    assert node.run("members", "add", NEW, "--retry-for", "300").exit_code == 0
    assert node.run("members", "remove", NEW, "--retry-for", "300").exit_code == 3


@pytest.mark.parametrize(("status", "code"), [(404, 3), (409, 1), (503, 1)])
def test_refusal_exits_with_its_reason(node, status, code):
    node.responses = [nodes(row(node.url, master=True)), refusal("x", status)]
    result = node.run("members", "lead", NEW)
    assert (result.exit_code, result.stderr) == (code, f"replog: No: because (HTTP {status})\n")


def test_usage_errors_exit_2_and_an_unreachable_node_exits_5(node):
    assert node.run("members", "add").exit_code == 2
    assert node.run("members", "promote", NEW).exit_code == 2
    assert unreachable_node().run("members", "lead", NEW).exit_code == 5
