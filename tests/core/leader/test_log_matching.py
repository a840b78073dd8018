"""How a leader greets a follower, and what it does with one whose log differs."""

from __future__ import annotations

import pytest

from replog import __version__
from replog.core import effects as do
from replog.core import events as ev
from replog.core.leader.progress import LinkState
from replog.core.leader.replication import Replicator
from replog.core.leader.single_voter.startup import HELLO_WAIT_MAX, SingleVoterOptions
from replog.core.messages import (
    Damage,
    DamageKind,
    Fetch,
    FetchEnd,
    Heartbeat,
    LogReport,
    Probe,
    ProbeResponse,
    Refusal,
    RefusalKind,
    StreamStart,
    Truncate,
    Welcome,
)
from replog.core.types import GENESIS, Position
from tests.core.harness.disk import chain, frame, make_batch
from tests.core.harness.lone_node import LoneNode, hello, single_voter

# --- links ------------------------------------------------------------------------------------


def test_welcome_lists_the_members_by_urls_that_tell_them_apart() -> None:
    node = LoneNode().boot(url="balancer", peer_url="b", connects="")
    node.connect("a", url="balancer")
    [welcome] = node.elect().history.of(Welcome)
    assert (welcome.url, welcome.peer_url, welcome.member_urls) == ("balancer", "b", tuple("bac"))
    node.connect("c", url="clients")
    assert [peer.url for peer in node.core.leader.replicas.peers] == ["a", "clients"]
    node.deliver(ev.MemberChangeRequested(add_peer_url="d"))
    assert node.connect("d").of(Welcome)[0].member_urls == tuple("bac")


def test_welcome_names_the_release() -> None:
    node = LoneNode().boot()
    welcomes = node.elect().history.of(Welcome)
    assert {welcome.release for welcome in welcomes} == {__version__}


def test_welcome_without_a_membership_lists_the_configured_nodes() -> None:
    node = LoneNode("", owner="b")
    node.boot(url="balancer", peer_url="b", is_initial_leader=True, seed_urls=("a",), connects="")
    [welcome] = node.connect("a", url="balancer").of(Welcome)
    assert (welcome.url, welcome.member_urls) == ("b", ("b", "a"))


def test_new_leader_closes_a_link_that_stays_silent_and_survives_its_late_messages() -> None:
    node = LoneNode().boot(connects="a")
    node.open_link("c")
    node.lead()
    for now in range(200, 601, 200):
        effects = node.deliver(ev.Received("to a", Heartbeat(2)), ev.Ticked(now - 1))
        node.reply("a", Heartbeat(2))
    assert [close.link for close in effects.of(do.CloseLink)] == ["to c"]
    assert node.reply("c", Heartbeat(2)) == []
    assert node.reply("c", hello("c")).receivers(Welcome) == "c"


def test_leader_closes_the_link_on_a_second_hello() -> None:
    assert LoneNode().boot().lead().reply("a", hello("a")).of(do.CloseLink)


def test_refusal_before_the_hello_is_shown_with_its_reason() -> None:
    node = LoneNode().boot(connects="a").lead()
    node.open_link("c")
    node.reply("c", Refusal(RefusalKind.NOT_A_SECONDARY, "it is a master"))
    assert node.core.leader.replicas.peers[1].last_error == "it is a master"


def test_elected_leader_ignores_the_end_of_a_fetch_that_it_made_as_a_follower() -> None:
    assert LoneNode().boot().lead().reply("a", FetchEnd(GENESIS, is_found=False)) == []


# --- the search -------------------------------------------------------------------------------

OTHER_LOG = chain(GENESIS, 1, *"vwxyz")
MISSING = Damage(GENESIS, 2, "segment", 0, "the file is missing", 2)


@pytest.mark.parametrize(
    ("trimmed_id", "missing_range", "probe_id"), [(0, None, 0), (2, None, 2), (0, MISSING, 2)]
)
def test_search_probes_no_id_before_the_log_start(trimmed_id, missing_range, probe_id) -> None:
    node = LoneNode(trimmed_id=trimmed_id).boot().lead()
    node.deliver(ev.LogStartChanged(missing_range))
    assert node.report("a", OTHER_LOG[0].head).of(Probe) == [Probe(probe_id)]


def test_search_ignores_the_result_of_an_earlier_lookup() -> None:
    node, head = LoneNode().boot().lead(), OTHER_LOG[2].head
    stale = ev.HeadsFound("to a", (head,), (False,))
    node.report("a", head)
    assert node.deliver(stale) == []
    node.reply("a", ProbeResponse(2, OTHER_LOG[1].head, head))
    assert node.deliver(stale) == []


def damaged(
    last_id: int | None,
    kind: DamageKind = DamageKind.CORRUPT,
    *,
    reason: str = "a bit flipped",
    acked_id: int = 0,
) -> tuple[Damage]:
    return (Damage(GENESIS, last_id, "segment", 0, reason, acked_id, kind),)


@pytest.mark.parametrize(
    ("report", "is_discarded"),
    [
        (LogReport(GENESIS, 0, damaged(None, acked_id=2)), True),
        (LogReport(GENESIS, 0, damaged(None, acked_id=3)), False),
        (LogReport(GENESIS, 0, damaged(None, DamageKind.READ_ERROR)), False),
        (LogReport(GENESIS, 0, damaged(None, reason="the file cannot be read")), True),
        (LogReport(GENESIS, 0, damaged(1, DamageKind.READ_ERROR)), True),
        (LogReport(GENESIS, 0, damaged(1), log_end=OTHER_LOG[2].head.position), False),
        (LogReport(OTHER_LOG[0].head, 0, damaged(2)), False),
    ],
)
def test_log_that_starts_with_damage_is_discarded_only_if_all_of_it_was_trimmed(
    report, is_discarded
) -> None:
    node = LoneNode(trimmed_id=2).boot().lead()
    assert node.reply("a", report).of(Truncate) == [Truncate(GENESIS, 3)] * is_discarded


# --- the decision -----------------------------------------------------------------------------


def resolve(
    *,
    shared: int,
    committed: int = 0,
    first_id: int = 0,
    uncommitted_first_id: int = 0,
    has_grown=False,
    damage=(),
    **state_fields,
) -> tuple[LinkState, list]:
    """Decide on a follower of five entries that shares `shared` of the leader's two."""
    node = LoneNode("").boot()
    state, out = node.core.state, []
    state.retention.first_id = first_id
    state.retention.appended_log_start_id = uncommitted_first_id or first_id
    state.repair.missing_range = state_fields.pop("missing_range", None)
    for name, value in ({"has_batch_in_epoch": True} | state_fields).items():
        setattr(state, name, value)
    replicas = Replicator(state, "a", has_failover=False)
    replicas.handle_link_opened("to a", 0, out)
    [peer] = replicas.peers
    peer.hello = hello("a")
    peer.report = LogReport(OTHER_LOG[-1].head, committed, damage)
    peer.search_start_head = GENESIS if has_grown else state.durable_head
    replicas._resolve_mismatch(peer, node.disk.heads()[shared], peer.report, out)
    messages = [one.message for one in out if isinstance(one, do.Send)]
    return peer.display_state, [one for one in messages if isinstance(one, Truncate | StreamStart)]


RECOVERING = {"has_batch_in_epoch": False}
MISSED_TRIM = {"first_id": 3, "committed": 3, "damage": damaged(2)}


@pytest.mark.parametrize(
    ("case", "state", "log_start_id"),
    [
        ({"shared": 1}, LinkState.TRUNCATING, 0),
        ({"shared": 1, "has_grown": True}, LinkState.TRUNCATING, 0),
        ({"shared": 1, "has_grown": True, **RECOVERING}, LinkState.PROBING, None),
        ({"shared": 1, "is_persisting": True, **RECOVERING}, LinkState.AHEAD, None),
        ({"shared": 0, "first_id": 4, **RECOVERING}, LinkState.AHEAD, None),
        ({"shared": 0, "first_id": 3, **RECOVERING}, LinkState.TRUNCATING, 3),
        ({"shared": 0, "first_id": 3, "committed": 3}, LinkState.DIVERGED, None),
        ({"shared": 0, "uncommitted_first_id": 3, "committed": 2}, LinkState.TRUNCATING, 3),
        ({"shared": 1, "first_id": 2}, LinkState.TRUNCATING, 0),
        ({"shared": 0, **MISSED_TRIM}, LinkState.REPAIRING, None),
        ({"shared": 1, **MISSED_TRIM}, LinkState.DIVERGED, None),
        ({"shared": 0, **MISSED_TRIM, "damage": damaged(3)}, LinkState.DIVERGED, None),
        ({"shared": 0, "missing_range": MISSING}, LinkState.DIVERGED, None),
        ({"shared": 1, "missing_range": MISSING}, LinkState.TRUNCATING, 0),
    ],
)
def test_follower_with_other_batches_is_adopted_truncated_or_refused(case, state, log_start_id):
    found_state, messages = resolve(**case)
    assert found_state is state
    starts = [one.log_start_id for one in messages if isinstance(one, Truncate)]
    assert starts == ([] if log_start_id is None else [log_start_id])


def test_elected_leader_adopts_no_longer_log() -> None:
    node = LoneNode().boot().elect()
    assert node.report_longer_log("a").of(Truncate) == [Truncate(node.disk.head)]


@pytest.mark.parametrize("messages", [(), ("extra",)])
def test_truncation_causes_a_warning_only_if_it_removes_entries(messages) -> None:
    node = LoneNode().boot().elect()
    own = node.disk.head
    longer = make_batch(own, own.epoch, *messages).head
    node.report("a", longer)
    effects = node.reply("a", ProbeResponse(own.last_id, own, longer))
    assert effects.of(Truncate) == [Truncate(own)]
    warnings = [line for line in effects.of(do.LogMessage) if "quarantine" in line.text]
    assert len(warnings) == len(messages)


def test_trim_as_the_first_batch_makes_a_longer_log_be_compared_again() -> None:
    node = single_voter("a", is_fixed=True)
    node.core.leader.replicas.peers[0].donor_backoff_until = 1000  # A fetch from it has failed.
    node.report_longer_log("a")
    node.deliver(ev.Ticked(200))
    assert node.deliver(ev.TrimRequested(1)).of(Probe)


def test_response_to_a_repair_is_not_taken_for_that_of_an_adoption() -> None:
    node = single_voter("a", is_fixed=True)
    assert node.report_longer_log("a").of(Fetch)
    assert node.find_damage(1, 1).of(Fetch)
    node.reply("a", frame(node.disk.log[:1]))
    assert node.core.single_voter.adoption.donor


def test_new_damage_does_not_interrupt_a_comparison_of_logs() -> None:
    node = single_voter(is_fixed=True)
    node.report("a", OTHER_LOG[0].head)
    assert not node.find_damage(2, 2).of(do.CloseLink)


# --- a single voter that lacks its oldest segments ----------------------------------------------


def leader_without_oldest_segments(
    followers: str = "a", accepted_loss=None, **settings
) -> LoneNode:
    """Return a fixed leader whose log ends at entry 4, and that has lost entries 1 and 2."""
    node = LoneNode("", owner="b", epoch=2, log=chain(GENESIS, 1, *"abcd"))
    options = SingleVoterOptions(is_fixed=True, accepted_loss=accepted_loss)
    node.boot(is_initial_leader=True, seed_urls=tuple(followers), single_voter=options, **settings)
    node.deliver(ev.LogStartChanged(MISSING))
    return node


def report_unmatched_log(
    node: LoneNode, *, intact_id: int, committed_id: int, has_lost_tail=False
) -> Refusal:
    """Let `a` share no batch with the leader. After `intact_id`, its log is damaged or lost."""
    head = OTHER_LOG[intact_id - 1].head
    report = LogReport(head, committed_id)
    if intact_id < committed_id and not has_lost_tail:
        damage = Damage(head, intact_id + 1, "segment", 0, "a bit flipped", 0)
        log_end = OTHER_LOG[committed_id - 1].head.position
        report = LogReport(head, committed_id, (damage,), log_end=log_end)
    [probe] = node.reply("a", report).of(Probe)
    [refusal] = node.reply("a", ProbeResponse(probe.id, head, None)).of(Refusal)
    assert refusal.kind is RefusalKind.DIVERGED
    node.tick(HELLO_WAIT_MAX)
    return refusal


@pytest.mark.parametrize(
    ("intact_id", "committed_id", "reason"),
    [
        pytest.param(2, 2, None, id="ends in the missing range"),
        pytest.param(3, 2, None, id="has an uncommitted entry after the range"),
        pytest.param(1, 4, None, id="is damaged in the range"),
        pytest.param(3, 3, do.RefusalReason.LOG_FOUND_ELSEWHERE, id="has another committed entry"),
        pytest.param(1, 5, do.RefusalReason.DAMAGED, id="knows of a later commit"),
    ],
)
def test_unmatched_follower_stops_appends_only_with_evidence_of_a_loss(
    intact_id, committed_id, reason
) -> None:
    node = leader_without_oldest_segments()
    report_unmatched_log(node, intact_id=intact_id, committed_id=committed_id)
    effects = node.append()
    assert [refused.reason for refused in effects.outcomes] == ([reason] if reason else [])
    assert bool(effects.of(do.Persist)) is (reason is None)


def test_appends_resume_once_the_commit_of_an_unmatched_follower_is_recovered() -> None:
    node = leader_without_oldest_segments("ac")
    report_unmatched_log(node, intact_id=1, committed_id=5)
    [extra] = chain(node.disk.head, 1, "extra")
    assert node.report_longer_log("c").of(Fetch)
    node.reply("c", frame([extra], epoch=node.core.epoch))
    node.reply("c", FetchEnd(extra.head, is_found=True))
    assert node.append().of(do.Persist)
    assert node.disk.head.last_id == 6


def test_accept_loss_still_applies_when_an_unmatched_follower_reconnects() -> None:
    node = leader_without_oldest_segments(accepts_loss=True)
    report_unmatched_log(node, intact_id=1, committed_id=5)
    node.connect("a", committed_id=5, epoch=node.core.epoch, epoch_owner=node.core.candidate_id)
    report_unmatched_log(node, intact_id=1, committed_id=5)
    node.tick(HELLO_WAIT_MAX)
    assert node.append().of(do.Persist)


@pytest.mark.parametrize(("has_lost_tail", "is_accepted"), [(False, True), (True, False)])
def test_accepted_loss_covers_an_unmatched_follower_only_if_its_log_shows_the_commit_to_be_older(
    has_lost_tail, is_accepted
) -> None:
    node = leader_without_oldest_segments(accepted_loss=Position(2, 4))
    node.connect("a", committed_id=5, epoch=2, epoch_owner="b")
    report_unmatched_log(node, intact_id=1, committed_id=5, has_lost_tail=has_lost_tail)
    assert bool(node.append().of(do.Persist)) is is_accepted


@pytest.mark.parametrize(("committed_id", "advice"), [(4, "move that node's"), (5, "Keep that")])
def test_unmatched_follower_may_be_emptied_only_if_it_knows_of_no_later_commit(
    committed_id, advice
) -> None:
    node = leader_without_oldest_segments()
    assert advice in report_unmatched_log(node, intact_id=1, committed_id=committed_id).detail


def test_append_refusal_names_the_missing_segments_until_the_logs_match() -> None:
    node = leader_without_oldest_segments()
    report_unmatched_log(node, intact_id=1, committed_id=5)
    assert "lacks the oldest segment files" in node.append().outcomes[0].detail
    node.connect("a")
    node.reply("a", LogReport(node.disk.head, 5))
    assert "no connected node can supply" in node.append().outcomes[0].detail
