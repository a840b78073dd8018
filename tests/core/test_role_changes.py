"""What a node has learned in one role still holds in the next."""

import pytest

from replog.core import effects as do
from replog.core import events as ev
from replog.core.messages import CaughtUp, Heartbeat
from tests.core.harness.lone_node import LoneNode, changed_to, membership, welcome


def lead_again_alone(node):
    node.receive("c", Heartbeat(node.core.epoch + 1, log_id="log"))
    assert node.core.leader is None
    node.tick(900)


def test_only_voter_remembers_an_accepted_loss():
    node = LoneNode("b", "ac", owner="b").boot(connects="", accepts_loss=True)
    node.tick(600)
    lead_again_alone(node)
    node.connect("a", epoch=1, committed_id=5)
    node.tick(300)
    assert node.core.leader.append_refusal() is None


def test_only_voter_that_steps_down_reports_the_batch_being_written_as_in_doubt():
    node = LoneNode("b", owner="b").boot()
    node.tick(600)
    node.is_disk_hung = True
    assert node.append(concern=1).of(do.Persist)
    [outcome] = node.receive("c", Heartbeat(node.core.epoch + 1, log_id="log")).outcomes
    assert outcome.in_doubt_reason is do.InDoubtReason.DEPOSED
    assert not node.resume_disk().outcomes


def test_only_voter_that_stops_finishes_the_batch_being_written():
    node = LoneNode("b", owner="b").boot()
    node.tick(600)
    node.is_disk_hung = True
    node.append(concern=1)
    assert not node.deliver(ev.StopRequested()).outcomes
    [outcome] = node.resume_disk().outcomes
    assert isinstance(outcome, do.Stored)


@pytest.mark.parametrize("is_elected", [False, True], ids=["caught up", "elected"])
def test_only_voter_does_not_recover_a_tail_that_it_has_regained(is_elected):
    node = LoneNode(has_lost_tail=True).boot()
    if is_elected:
        node.lead()
    else:
        node.follow().receive("a", CaughtUp(1))
        node.ask_for_vote("b", 2)
    node.deliver(changed_to(membership("b", "ac", number=2)))
    lead_again_alone(node)
    assert node.core.leader.is_serving


@pytest.mark.parametrize("has_failover", [False, True])
def test_new_follower_stores_whether_the_log_uses_failover(has_failover):
    node = LoneNode("", log=[], log_id=None, committed=0).boot()
    stored = node.greet(welcome("a", 2, has_failover=has_failover)).of(do.StoreLogId)
    assert stored == [do.StoreLogId("log", has_failover)]


def test_take_over_before_the_first_membership_adds_the_configured_nodes():
    node = LoneNode("").boot(is_initial_leader=True, seed_urls=("c",), takes_over=True)
    node.tick(5)
    assert [member.node_id for member in node.core.members.nodes] == ["b", "c"]
