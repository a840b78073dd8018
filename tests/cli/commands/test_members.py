"""`replog members`: what it asks, until when, and what it prints."""

import json

import pytest

from tests.cli.scripted_node import Answer, gone_node, scripted_node

NEW = "http://127.0.0.1:1"


def row(url, *, vote=True, master=False, lag=0):
    ids = {"url": url, "peer_url": url, "node_id": url[-4:]}
    return {**ids, "vote": vote, "master": master, "health": "HEALTHY", "lag": lag}


def nodes(*rows, number=7):
    return Answer(json.dumps({"number": number, "nodes": rows}).encode())


def asked(node):
    return [one for one, _ in node.asked]


def test_each_node_is_a_row(node):
    copy = row("http://b", vote=False, lag=12)
    node.answers = [nodes(row("http://a", master=True), copy, row("http://c", lag=None))]
    result = node.run("members")
    assert [line.split("\t") for line in result.stdout.splitlines()] == [
        ["NODE", "ROLE", "VOTE", "HEALTH", "LAG"],
        ["http://a", "master", "voter", "healthy", "0"],
        ["http://b", "secondary", "copy", "healthy", "12"],
        ["http://c", "secondary", "voter", "healthy", "-"],
    ]
    assert "with two voters" in result.stderr


def test_a_fixed_master_is_said(node):
    node.answers = [nodes(row("http://a", master=True), number=None)]
    assert "--failover on" in node.run("members").stderr


def test_a_node_that_joins_is_waited_for_until_it_has_its_vote(node):
    first = row(node.url, master=True)
    copy, voter = row(NEW, vote=False, lag=5), row(NEW)
    node.answers = [nodes(first), *[nodes(first, copy)] * 3, nodes(first, voter)]
    result = node.run("members", "add", NEW + "/", "--json")
    assert (result.exit_code, json.loads(result.stdout)["nodes"]) == (0, [first, voter])
    assert f"{NEW} is now a voter" in result.stderr
    assert asked(node) == ["GET /members", "POST /members", *["GET /members"] * 3]
    assert json.loads(node.asked[1][1]) == {"node": NEW}


def test_the_next_master_is_asked_again_for_what_it_does_not_know(node):
    """The old one fell before the new node was in the list."""
    with scripted_node() as other:
        old = [row(node.url, master=True), row(other.url)]
        new = [row(node.url), row(other.url, master=True)]
        node.answers = [nodes(*old), nodes(*old), nodes(*new), nodes(*new), nodes(*new, row(NEW))]
        assert node.run("members", "add", NEW).exit_code == 0
    assert asked(node) == ["GET /members", "POST /members"] * 2 + ["GET /members"]


def test_a_removal_is_reported_only_once_it_is_committed(node, monkeypatch):
    first = row(node.url, master=True)
    views = iter([{"nodes": [first, row(NEW)]}] + [
        {"nodes": [first], "committed": is_committed} for is_committed in (False, False, True)
    ])  # fmt: skip
    monkeypatch.setattr("replog.cli.commands.members._Nodes.look", lambda _: next(views))
    node.answers = [nodes(first)]
    result = node.run("members", "remove", NEW, "--json")
    assert json.loads(result.stdout)["committed"] is True


def test_a_command_that_was_interrupted_waits_on(node):
    first = row(node.url, master=True)
    node.answers = [nodes(first, row(NEW, vote=False)), nodes(first, row(NEW))]
    assert node.run("members", "add", NEW).exit_code == 0
    assert asked(node) == ["GET /members"] * 2


def test_the_asked_node_may_be_the_one_that_leaves(node):
    """It knows the old list, and no master; another node knows better."""
    with scripted_node() as other:
        both = nodes(row(node.url, master=True), row(other.url))
        node.answers = [both, both, nodes(row(node.url), row(other.url))]
        other.answers = [nodes(row(other.url, master=True))]
        result = node.run("members", "remove", node.url)
        assert result.exit_code == 0, result.stderr
        assert result.stdout.splitlines()[1].split("\t")[0] == other.url
    assert asked(node)[1].startswith("DELETE /members?node=http%3A")


@pytest.mark.parametrize(("status", "code"), [(404, 3), (409, 1), (503, 1)])
def test_a_refusal_ends_it_with_its_reason(node, status, code):
    problem = {"type": "/problems/x", "title": "No", "status": status, "detail": "because"}
    refusal = Answer(json.dumps({**problem, "retryable": False}).encode(), status)
    node.answers = [nodes(row(node.url, master=True)), refusal]
    result = node.run("members", "lead", NEW)
    assert (result.exit_code, result.stderr) == (code, f"replog: No: because (HTTP {status})\n")


def test_wrong_usage_and_a_node_that_is_gone_have_their_exit_codes(node):
    assert node.run("members", "add").exit_code == 2
    assert node.run("members", "promote", NEW).exit_code == 2
    assert gone_node().run("members", "lead", NEW).exit_code == 5
