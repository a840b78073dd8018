"""`/members`: listing and changing the membership through any node.

The nodes are fakes that hold no elections. The test chooses the master.
"""

import json
import threading
from dataclasses import replace

import pytest

from replog.core.membership import Member, Members
from replog.core.types import LogId, NodeId
from replog.node.status import Role
from tests.http.served import Served

JSON = {"Content-Type": "application/json"}
A, B, C, NEW = (NodeId(letter * 32) for letter in "abcd")


def become(served, node_id, **changes):
    """Give a fake node its own identity. `changes` overrides fields of its health."""
    health = served.node.health
    told = {"node_id": node_id, **changes}
    served.node.health = lambda: replace(health(), **told)


@pytest.fixture(autouse=True)
def third(master, secondary):
    """A third voter that is connected to the master."""
    with Served(Role.SECONDARY) as third:
        all_ = {A: master, B: secondary, C: third}
        listed = Members(1, tuple(Member(one, at.url, at.url, True) for one, at in all_.items()))
        row = master.node.health().secondaries[0]
        seen = tuple(replace(row, url=all_[one].url, node_id=one) for one in (B, C))
        for node_id, one in all_.items():
            one.node.url, one.node.membership, one.node.has_failover = one.url, listed, True
            one.node.master_url = None if one is master else master.url
            one.others |= {at.url for at in all_.values()}
            become(one, node_id, secondaries=seen if one is master else ())
        yield third


@pytest.fixture
def newcomer(master):
    with Served(Role.SECONDARY) as newcomer:
        master.others.add(newcomer.url)
        become(newcomer, NEW, log_id=None)
        yield newcomer


def ask(served, method, target="/members", node=None):
    body = None if node is None else json.dumps({"node": node}).encode()
    return served.request(method, target, body, {} if body is None else JSON)


def urls(answer):
    assert answer.status in (200, 202), answer
    return [one["url"] for one in json.loads(answer.body)["nodes"]]


def refused(answer, name="change-refused"):
    problem = answer.problem()
    assert problem["type"] == f"/problems/{name}", answer
    return str(problem["detail"])


def lose(master, url):
    """Make the node at `url` unreachable for the master."""
    health = master.node.health()
    seen = [
        replace(one, health="UNHEALTHY") if one.url == url else one for one in health.secondaries
    ]
    become(master, A, secondaries=tuple(seen))


def test_every_node_lists_the_members_as_the_master_sees_them(master, secondary):
    told = json.loads(ask(master, "GET").body)
    assert told["number"] == 1
    assert [one["node_id"] for one in told["nodes"]] == [A, B, C]
    assert [one["master"] for one in told["nodes"]] == [True, False, False]
    assert [one["lag"] for one in told["nodes"]] == [0, 0, 0]
    assert json.loads(ask(secondary, "GET").body) == told


def test_node_without_a_master_lists_its_own_view(secondary):
    secondary.node.master_url = "http://127.0.0.1:1"
    nodes = json.loads(ask(secondary, "GET").body)["nodes"]
    assert [one["lag"] for one in nodes] == [None, None, None]


@pytest.mark.parametrize("at", ["master", "secondary"])
def test_members_can_be_added_and_removed_through_any_node(request, master, newcomer, at):
    asked = request.getfixturevalue(at)
    answer = ask(asked, "POST", node=newcomer.url + "/")
    assert (answer.status, urls(answer)[3:]) == (200, [newcomer.url])
    assert f"{newcomer.url} is already a member." in refused(ask(asked, "POST", node=newcomer.url))
    answer = ask(asked, "DELETE", f"/members?node={newcomer.url}")
    assert (answer.status, len(urls(answer))) == (200, 3)
    assert master.node.membership.number == 3


def test_slow_membership_change_returns_202(master, newcomer):
    master.node.changes_wait = True
    assert ask(master, "POST", node=newcomer.url).status == 202
    assert "becomes a voter" in refused(ask(master, "POST", node=newcomer.url))


def test_removal_returns_202_until_it_is_committed(master):
    master.node.stale_members = master.node.membership
    for _ in range(2):
        answer = ask(master, "DELETE", f"/members?node={C}")
        assert (answer.status, json.loads(answer.body)["committed"]) == (202, False)
    master.node.stale_members = None
    assert json.loads(ask(master, "GET").body)["committed"] is True


def test_node_that_cannot_join_is_refused_with_the_reason(master, secondary, newcomer):
    assert "cannot reach a node" in refused(ask(master, "POST", node="http://127.0.0.1:1"))
    become(newcomer, NEW, log_id=LogId("another"))
    assert "already has a different log" in refused(ask(master, "POST", node=newcomer.url))
    become(newcomer, B)
    assert f"already a member, as {secondary.url}" in refused(
        ask(master, "POST", node=newcomer.url)
    )
    assert "not a valid node URL" in refused(ask(master, "POST", node="somewhere"), "bad-field")
    assert len(master.node.membership.nodes) == 3


def test_removal_that_would_lose_the_quorum_is_refused(master, secondary, third):
    lose(master, third.url)
    for leaving in (master, secondary):
        why = refused(ask(master, "DELETE", f"/members?node={leaving.url}"))
        assert f"cannot reach {third.url}" in why
    assert urls(ask(master, "DELETE", f"/members?node={C}")) == [master.url, secondary.url]


def test_last_voter_cannot_be_removed(master):
    master.node.membership = Members(4, master.node.membership.nodes[:1])
    assert "Add another node first" in refused(ask(master, "DELETE", f"/members?node={A}"))


def test_removing_the_master_transfers_leadership_first(master, secondary, third):
    """The request is sent both to the master itself and through a secondary."""
    seen = master.node.health().secondaries

    async def hand_over(to=None, *, timeout_s):
        del to, timeout_s
        master.node.role, master.node.master_url = Role.SECONDARY, secondary.url
        secondary.node.role, secondary.node.master_url = Role.MASTER, None
        third.node.master_url = secondary.url
        become(secondary, B, secondaries=(replace(seen[1]), replace(seen[0], node_id=A)))
        return True

    master.node.transfer_leadership = hand_over
    answer = ask(third, "DELETE", f"/members?node={master.url}")
    assert urls(answer) == [secondary.url, third.url]


def test_leadership_transfers_only_to_a_reachable_voter(master, secondary, third):
    assert ask(master, "PUT", "/members/master", node=master.url).status == 200
    lose(master, third.url)
    assert "cannot reach" in refused(ask(master, "PUT", "/members/master", node=third.url))
    master.node.hands_over = False
    assert "still the master" in refused(ask(master, "PUT", "/members/master", node=secondary.url))
    refused(ask(master, "PUT", "/members/master", node="http://b"), "unknown-node")


def test_change_is_refused_until_the_initial_membership_exists(master, monkeypatch):
    node = master.node
    listed, node.membership, node.has_failover, node.is_failover_configured = (
        node.membership,
        None,
        False,
        True,
    )
    monkeypatch.setattr("replog.http.forwarding.MASTER_WAIT_TIMEOUT_S", 0.2)
    assert "which node is missing" in refused(
        ask(master, "DELETE", f"/members?node={C}"), "not-ready"
    )
    monkeypatch.undo()
    threading.Timer(0.1, setattr, (node, "membership", listed)).start()
    assert len(urls(ask(master, "DELETE", f"/members?node={C}"))) == 2


def test_fixed_master_error_explains_how_to_enable_failover(master, secondary):
    for served in (master, secondary):
        served.node.membership, served.node.has_failover = None, False
        assert "--failover on" in refused(
            ask(served, "POST", node="http://127.0.0.1:1"), "fixed-master"
        )
    told = json.loads(ask(master, "GET").body)
    assert told["number"] is None
    assert [one["vote"] for one in told["nodes"]] == [True, False, False]
