"""Events during a campaign that are too rare for the random histories of `make test`."""

from __future__ import annotations

import pytest
from msgspec import structs

from replog.core.effects import Send, StoreEpoch, StoreLogId, StoreTailLoss
from replog.core.events import (
    DamageChanged,
    EpochStored,
    LinkOpened,
    MembersChanged,
    Received,
    StopRequested,
    Ticked,
)
from replog.core.messages import (
    FORMAT_VERSION,
    Damage,
    Hello,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from replog.core.raft import Raft, RaftRole
from replog.core.types import LogRecency, ticks
from tests.core.harness.raft_scenarios import bootstrap
from tests.core.harness.raft_world import RaftWorld


@pytest.fixture
def core() -> Raft:
    """The follower `b` of the leader `a`. The third voter is `c`."""
    world = bootstrap(RaftWorld(1))
    world.run(1.0)
    return world.nodes["b"].core


def order_campaign(core: Raft) -> bool:
    """Transfer the leadership to a follower, and return whether it campaigns."""
    effects = core.step(Received(core.state.leader_link, TimeoutNow(core.epoch)))
    has_voted = any(isinstance(effect, StoreEpoch) for effect in effects)
    if has_voted:
        core.step(EpochStored(core.epoch))
    return has_voted


def grant_vote(core: Raft, voter: str, *, age: int = 0) -> None:
    [link] = [remote.link for remote in core.remotes if remote.url == voter]
    core.step(Received(link, VoteResponse(core.epoch - age, False, True, core.epoch - age)))


def damage_of(core: Raft, *, is_tail: bool, version: int = 1) -> DamageChanged:
    head = core.state.durable_head
    damage = Damage(head, None if is_tail else head.last_id, "segment", 0, "a bit flipped", 0)
    return DamageChanged((damage,), head, version)


def test_vote_of_an_earlier_epoch_does_not_count(core: Raft) -> None:
    assert order_campaign(core)
    grant_vote(core, "c", age=1)
    assert core.role is RaftRole.CANDIDATE


def test_vote_of_a_learner_does_not_count(core: Raft) -> None:
    nodes = (structs.replace(node, has_vote=node.node_id != "c") for node in core.members.nodes)
    core.step(MembersChanged(structs.replace(core.members, nodes=tuple(nodes))))
    assert order_campaign(core)
    grant_vote(core, "c")
    assert core.role is RaftRole.CANDIDATE
    grant_vote(core, "a")
    assert core.role is RaftRole.LEADER


@pytest.mark.parametrize(("version", "role"), [(2, RaftRole.FOLLOWER), (0, RaftRole.LEADER)])
def test_candidate_withdraws_on_damage_unless_the_report_is_outdated(core, version, role) -> None:
    core.step(DamageChanged((), core.state.durable_head, 1))
    assert order_campaign(core)
    core.step(damage_of(core, is_tail=False, version=version))
    grant_vote(core, "a")
    assert core.role is role


@pytest.mark.parametrize("is_tail", [False, True])
def test_voter_records_a_tail_that_it_loses_while_it_runs(core: Raft, is_tail: bool) -> None:
    effects = core.step(damage_of(core, is_tail=is_tail))
    assert (StoreTailLoss(is_resolved=False) in effects) is is_tail
    assert core.state.has_lost_tail is is_tail


def test_candidate_that_lost_its_tail_needs_every_vote() -> None:
    world = bootstrap(RaftWorld(1, nodes=5))
    world.run(1.0)
    core = world.nodes["b"].core
    core.state.has_lost_tail = True
    assert order_campaign(core)
    for voter in "acde":
        assert core.role is RaftRole.CANDIDATE
        grant_vote(core, voter)
    assert core.role is RaftRole.LEADER


def ask_for_vote(core: Raft, epoch: int, recency: LogRecency, **options) -> list[bool]:
    """Return whether each vote that is sent, at once or after the disk write, is granted."""
    effects = core.step(Received(99, VoteRequest(epoch, "c/1", recency, False, **options)))
    if any(isinstance(effect, StoreEpoch) for effect in effects):
        effects += core.step(EpochStored(epoch))
    return [one.message.is_granted for one in effects if isinstance(one, Send) and one.link == 99]


def test_vote_is_granted_and_repeated_only_in_the_current_epoch(core: Raft) -> None:
    epoch, stale, recent = core.epoch + 2, LogRecency(0, 0, 0), LogRecency(core.epoch, 9, 9)
    requests = ((0, stale), (1, recent), (0, recent), (0, recent), (1, recent))
    votes = [ask_for_vote(core, epoch - age, recency) for age, recency in requests]
    assert votes == [[False], [False], [True], [True], [False]]


@pytest.mark.parametrize(("last_id", "accepts_loss"), [(4, False), (4, True), (5, False)])
def test_vote_needs_the_lost_committed_entries_or_an_accepted_loss(core, last_id, accepts_loss):
    core.state.has_lost_tail, core.state.commit_index = True, 5
    recency = LogRecency(core.epoch, last_id, 9)
    votes = ask_for_vote(core, core.epoch + 1, recency, accepts_loss=accepts_loss)
    assert votes == [accepts_loss or last_id == 5]


def test_stopping_node_does_not_campaign(core: Raft) -> None:
    core.step(StopRequested())
    assert not order_campaign(core)


@pytest.mark.parametrize("log_id", [None, "another log"])
def test_first_leader_creates_no_log_if_a_node_without_an_epoch_has_one(log_id) -> None:
    core = RaftWorld(1, late="abc").nodes["a"].new_core(min)
    effects = core.start()
    for link, name in enumerate("bc"):
        core.step(LinkOpened(link, link))
        core.step(Received(link, Hello(FORMAT_VERSION, name, log_id, 0, None, 0.0)))
    effects += core.step(Ticked(ticks(0.3)))
    assert (StoreLogId("log") in effects) is (log_id is None)
    assert bool(core.voters) is (log_id is None)


@pytest.mark.parametrize("is_alone", [False, True])
def test_single_voter_steps_down_when_it_fetches_other_voters(core: Raft, is_alone: bool) -> None:
    world = RaftWorld(1, late="c")
    world.run_until(lambda: world.master)
    leader = world.master.core
    nodes = core.members.nodes[:1] if is_alone else core.members.nodes
    leader.step(MembersChanged(structs.replace(core.members, nodes=nodes)))
    assert (leader.role is RaftRole.LEADER) is is_alone
