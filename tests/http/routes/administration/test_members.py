"""`/members`: listing and changing the membership through any node.

The nodes are fakes that hold no elections. The test chooses the master.
"""

import json
import threading
from dataclasses import replace

import pytest

from replog.core.membership import Member, Members
from replog.core.types import LogId, NodeId
from replog.node.monitoring.status import Role
from tests.http.server_pool import PooledServer

JSON = {"Content-Type": "application/json"}
A, B, C, NEW = (NodeId(letter * 32) for letter in "abcd")


def set_identity(server, node_id, **changes):
    """Give a fake node its own identity. `changes` overrides fields of its health."""
    health = server.node.health
    overrides = {"node_id": node_id, **changes}
    server.node.health = lambda: replace(health(), **overrides)


@pytest.fixture(autouse=True)
def third(master, secondary):
    """A third voter that is connected to the master."""
    with PooledServer(Role.SECONDARY) as third:
        servers = {A: master, B: secondary, C: third}
        listed = Members(
            1, tuple(Member(member, at.url, at.url, True) for member, at in servers.items())
        )
        row = master.node.health().secondaries[0]
        secondaries = tuple(
            replace(row, url=servers[member].url, node_id=member) for member in (B, C)
        )
        for node_id, member in servers.items():
            member.node.url, member.node.membership, member.node.has_failover = (
                member.url,
                listed,
                True,
            )
            member.node.master_url = None if member is master else master.url
            member.allowed_urls |= {at.url for at in servers.values()}
            set_identity(member, node_id, secondaries=secondaries if member is master else ())
        yield third


@pytest.fixture
def newcomer(master):
    with PooledServer(Role.SECONDARY) as newcomer:
        master.allowed_urls.add(newcomer.url)
        set_identity(newcomer, NEW, log_id=None)
        yield newcomer


def call_members(server, method, target="/members", node=None):
    body = None if node is None else json.dumps({"node": node}).encode()
    return server.request(method, target, body, {} if body is None else JSON)


def urls(response):
    assert response.status in (200, 202), response
    return [item["url"] for item in json.loads(response.body)["nodes"]]


def refused(response, name="change-refused"):
    problem = response.problem()
    assert problem["type"] == f"/problems/{name}", response
    return str(problem["detail"])


def make_unreachable(master, url):
    """Make the node at `url` unreachable for the master."""
    health = master.node.health()
    secondaries = [
        replace(item, health="UNHEALTHY") if item.url == url else item
        for item in health.secondaries
    ]
    set_identity(master, A, secondaries=tuple(secondaries))


def test_every_node_lists_the_members_as_the_master_sees_them(master, secondary):
    view = json.loads(call_members(master, "GET").body)
    assert view["number"] == 1
    assert [item["node_id"] for item in view["nodes"]] == [A, B, C]
    assert [item["master"] for item in view["nodes"]] == [True, False, False]
    assert [item["lag"] for item in view["nodes"]] == [0, 0, 0]
    assert json.loads(call_members(secondary, "GET").body) == view


def test_node_without_a_master_lists_its_own_view(secondary):
    secondary.node.master_url = "http://127.0.0.1:1"
    nodes = json.loads(call_members(secondary, "GET").body)["nodes"]
    assert [item["lag"] for item in nodes] == [None, None, None]


@pytest.mark.parametrize("at", ["master", "secondary"])
def test_members_can_be_added_and_removed_through_any_node(request, master, newcomer, at):
    target_node = request.getfixturevalue(at)
    response = call_members(target_node, "POST", node=newcomer.url + "/")
    assert (response.status, urls(response)[3:]) == (200, [newcomer.url])
    assert f"{newcomer.url} is already a member." in refused(
        call_members(target_node, "POST", node=newcomer.url)
    )
    response = call_members(target_node, "DELETE", f"/members?node={newcomer.url}")
    assert (response.status, len(urls(response))) == (200, 3)
    assert master.node.membership.sequence_number == 3


def test_slow_membership_change_returns_202(master, newcomer):
    master.node.delays_changes = True
    assert call_members(master, "POST", node=newcomer.url).status == 202
    assert "becomes a voter" in refused(call_members(master, "POST", node=newcomer.url))


def test_removal_returns_202_until_it_is_committed(master):
    master.node.stale_members = master.node.membership
    for _ in range(2):
        response = call_members(master, "DELETE", f"/members?node={C}")
        assert (response.status, json.loads(response.body)["committed"]) == (202, False)
    master.node.stale_members = None
    assert json.loads(call_members(master, "GET").body)["committed"] is True


def test_node_that_cannot_join_is_refused_with_the_reason(master, secondary, newcomer):
    assert "cannot reach a node" in refused(call_members(master, "POST", node="http://127.0.0.1:1"))
    set_identity(newcomer, NEW, log_id=LogId("another"), first_log_id=LogId("another"))
    assert "already has a different log" in refused(call_members(master, "POST", node=newcomer.url))
    set_identity(newcomer, B, log_id=None, first_log_id=None)
    assert f"already a member, as {secondary.url}" in refused(
        call_members(master, "POST", node=newcomer.url)
    )
    assert "not a valid node URL" in refused(
        call_members(master, "POST", node="somewhere"), "bad-field"
    )
    assert len(master.node.membership.nodes) == 3


def test_moved_member_leaves_its_old_address_before_it_joins(master, secondary, third, newcomer):
    make_unreachable(master, third.url)
    set_identity(newcomer, C)
    assert "still running" in refused(call_members(master, "POST", node=newcomer.url))
    set_identity(third, NEW)
    response = call_members(secondary, "POST", node=newcomer.url)
    assert (response.status, urls(response)) == (200, [master.url, secondary.url, newcomer.url])


def test_moved_member_does_not_join_until_its_removal_is_committed(
    master, third, newcomer, monkeypatch
):
    monkeypatch.setattr("replog.http.routes.administration.members.MOVE_TIMEOUT_S", 0.05)
    make_unreachable(master, third.url)
    set_identity(third, NEW)
    set_identity(newcomer, C)
    master.node.stale_members = master.node.membership
    for _ in range(2):
        refused(call_members(master, "POST", node=newcomer.url), "not-ready")
        assert newcomer.url not in urls(call_members(master, "GET"))


def test_copy_of_the_master_cannot_join(master, newcomer):
    set_identity(newcomer, A)
    detail = refused(call_members(master, "POST", node=newcomer.url))
    assert f"already a member, as {master.url}" in detail


def test_removal_that_would_lose_the_quorum_is_refused(master, secondary, third):
    make_unreachable(master, third.url)
    for leaving in (master, secondary):
        detail = refused(call_members(master, "DELETE", f"/members?node={leaving.url}"))
        assert f"cannot reach {third.url}" in detail
    assert urls(call_members(master, "DELETE", f"/members?node={C}")) == [master.url, secondary.url]


def test_last_voter_cannot_be_removed(master):
    master.node.membership = Members(4, master.node.membership.nodes[:1])
    assert "Add another node first" in refused(call_members(master, "DELETE", f"/members?node={A}"))


def test_removing_the_master_transfers_leadership_first(master, secondary, third):
    """The request is sent both to the master itself and through a secondary."""
    secondaries = master.node.health().secondaries

    async def hand_over(to=None, *, timeout_s):
        del to, timeout_s
        master.node.role, master.node.master_url = Role.SECONDARY, secondary.url
        secondary.node.role, secondary.node.master_url = Role.MASTER, None
        third.node.master_url = secondary.url
        set_identity(
            secondary, B, secondaries=(replace(secondaries[1]), replace(secondaries[0], node_id=A))
        )
        return True

    master.node.transfer_leadership = hand_over
    response = call_members(third, "DELETE", f"/members?node={master.url}")
    assert urls(response) == [secondary.url, third.url]


def test_leadership_transfers_only_to_a_reachable_voter(master, secondary, third):
    assert call_members(master, "PUT", "/members/master", node=master.url).status == 200
    make_unreachable(master, third.url)
    assert "cannot reach" in refused(call_members(master, "PUT", "/members/master", node=third.url))
    master.node.can_transfer_leadership = False
    assert "still the master" in refused(
        call_members(master, "PUT", "/members/master", node=secondary.url)
    )
    refused(call_members(master, "PUT", "/members/master", node="http://b"), "unknown-node")


def test_change_is_refused_until_the_initial_membership_exists(master, monkeypatch):
    node = master.node
    listed, node.membership, node.has_failover, node.is_failover_configured = (
        node.membership,
        None,
        False,
        True,
    )
    monkeypatch.setattr("replog.http.peers.forwarding.MASTER_WAIT_TIMEOUT_S", 0.2)
    assert "which node is missing" in refused(
        call_members(master, "DELETE", f"/members?node={C}"), "not-ready"
    )
    monkeypatch.undo()
    threading.Timer(0.1, setattr, (node, "membership", listed)).start()
    assert len(urls(call_members(master, "DELETE", f"/members?node={C}"))) == 2


def test_fixed_master_error_explains_how_to_enable_failover(master, secondary):
    for server in (master, secondary):
        server.node.membership, server.node.has_failover = None, False
        assert "--failover on" in refused(
            call_members(server, "POST", node="http://127.0.0.1:1"), "fixed-master"
        )
    view = json.loads(call_members(master, "GET").body)
    assert view["number"] is None
    assert [item["vote"] for item in view["nodes"]] == [True, False, False]
