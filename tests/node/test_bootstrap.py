"""The settings and flags that a new core gets. `test_durability` covers the stored state."""

from random import Random
from unittest.mock import ANY

import pytest

from replog.core.config import RaftConfig
from replog.core.effects import (
    Persist,
    StoreEpoch,
    StoreLogId,
    StoreMemberUrls,
    StoreTailLoss,
)
from replog.core.leader.single_voter.startup import SingleVoterOptions
from replog.core.membership import Member, Members
from replog.core.timeouts import derive_timeouts
from replog.core.types import EntryId
from replog.credentials.files import SHARED_TOKENS
from replog.node.startup.bootstrap import initial_visible_id
from replog.storage.node_state import store_node_state
from tests.simulator.disk import SimFilesystem
from tests.storage.logs import append_durably, open_log

LOG_ID = "0" * 32


@pytest.mark.parametrize(
    ("noted", "shown"), [(0, 0), (2, 2), (3, 2), (5, 5), (7, 5), (8, 8), (9, 8)]
)
def test_secondary_exposes_only_complete_batches_at_startup(noted, shown):
    """A disk that ignored an fsync can bring back a batch that was replaced."""
    log = open_log(SimFilesystem(Random(0)), segment_bytes_max=700)
    for texts in ("ab", "cde", "fgh"):
        append_durably(log, *texts)
    log.store_commit_mark(EntryId(noted))
    assert initial_visible_id(log) == shown


@pytest.mark.parametrize("failover", ["off", "new", "on"])
@pytest.mark.parametrize("is_strict", [False, True])
async def test_settings_reach_the_core(drive, failover, is_strict):
    node = await drive(
        "master",
        failover=failover,
        advertise_url="http://clients",
        peer_url="http://peers",
        secondaries=("b", "c"),
        write_concern=2 if is_strict else None,
        key_window=5,
        election_timeout=4.0,
        delay=0.5,
        quorum="majority" if is_strict else "none",
        bootstrap_quorum="all" if is_strict else "majority",
    )
    is_fixed = failover == "off"
    assert node.core.config == RaftConfig(
        incarnation=ANY,
        new_log_id=ANY,
        url="http://clients",
        peer_url="http://peers",
        is_initial_leader=True,
        seed_urls=("b", "c"),
        bootstrap_requires_all=is_strict,
        single_voter=SingleVoterOptions(
            is_fixed=is_fixed,
            requires_quorum=is_fixed and is_strict,
            bootstrap_requires_all=is_fixed and is_strict,
        ),
        default_concern=2 if is_strict else "all" if is_fixed else "majority",
        key_window=5,
        injected_delay=50,
        timeouts=derive_timeouts(4.0),
    )


async def test_first_master_with_failover_waits_for_all_nodes_by_default(drive):
    """Two nodes that have lost their disks would otherwise start a second log."""
    node = await drive("master", failover="new", secondaries=("b", "c"))
    assert node.core.config.bootstrap_requires_all


async def test_fixed_master_does_not_wait_for_its_secondaries_by_default(drive):
    node = await drive("master", failover="off", secondaries=("b", "c"))
    assert not node.core.config.single_voter.bootstrap_requires_all


async def test_each_start_draws_its_own_random_values(drive):
    """Two processes on copies of one directory must not pass for the same candidate."""
    node = await drive()
    first, second = node.core, (await node.restart()).core
    assert first.config.incarnation != second.config.incarnation
    assert first.config.new_log_id != second.config.new_log_id
    assert first._timer._uniform(0, 1) != second._timer._uniform(0, 1)


async def test_node_with_shared_tokens_creates_a_log_only_with_all_other_nodes(drive, tmp_path):
    """The tokens show that a cluster has run, so an unreachable node may hold its log."""
    settings = {"failover": "new", "bootstrap_quorum": "majority", "secrets_dir": str(tmp_path)}
    for has_tokens in (False, True):
        node = await drive("master", secondaries=("b",), **settings)
        assert node.core.config.bootstrap_requires_all == has_tokens
        (tmp_path / SHARED_TOKENS).touch()


@pytest.mark.parametrize("failover", ["off", "new"])
@pytest.mark.parametrize("accepts_loss", [False, True])
async def test_node_with_shared_tokens_must_find_the_log_unless_it_accepts_the_loss(
    drive, tmp_path, failover, accepts_loss
):
    (tmp_path / SHARED_TOKENS).touch()
    settings = {"failover": failover, "secondaries": ("b", "c"), "accept_loss": accepts_loss}
    config = (await drive("master", secrets_dir=str(tmp_path), **settings)).core.config
    assert config.must_find_log == config.single_voter.must_find_log != accepts_loss


async def test_accept_loss_applies_to_one_start(drive):
    node = await drive("master", accept_loss=True)
    assert (node.core.config.takes_over, node.core.config.accepts_loss) == (False, True)
    await node.perform(StoreEpoch(1, "another/1"))
    node = await node.restart()
    assert not node.core.config.accepts_loss


@pytest.mark.parametrize(("take_over", "leftovers"), [(False, ("accept-loss",)), (True, ())])
async def test_spent_accept_loss_is_reported_unless_take_over_is_added(drive, take_over, leftovers):
    node = await drive("master", accept_loss=True)
    await node.perform(StoreEpoch(1, "another/1"))
    node = await node.restart(take_over=take_over)
    assert node.node.spent_flags == leftovers


async def test_take_over_applies_until_it_has_started_an_epoch(drive):
    node = await drive("master", take_over=True)
    for owner in ("another/1", f"{node.node.node_id}/1"):
        assert (node.core.config.takes_over, node.core.config.accepts_loss) == (True, False)
        await node.perform(StoreEpoch(1, owner))
        node = await node.restart()
    assert (node.core.config.takes_over, node.core.config.accepts_loss) == (False, False)


async def test_take_over_without_failover_lasts_until_the_master_has_recovered(drive):
    secondary = await drive()
    await secondary.perform(StoreLogId(LOG_ID))
    master = await secondary.restart(role="master", take_over=True, failover="on")
    assert master.core.config.single_voter == SingleVoterOptions(is_fixed=True, was_follower=True)
    await master.perform(StoreTailLoss(is_resolved=True))
    assert (await master.restart()).core.config.single_voter == SingleVoterOptions()


async def test_membership_enables_failover_even_if_a_crash_kept_it_from_node_json(drive):
    node = await drive()
    members = Members(1, (Member(node.node.node_id, node.url, node.url, has_vote=True),))
    await node.perform(StoreLogId(LOG_ID))
    state = node.node._directory.state
    await node.perform(Persist(1, (), 1, 0, members=members))
    store_node_state(node.disk, str(node.running.directory / "node.json"), state)
    await node.perform()
    master = await node.restart(role="master", take_over=True)
    assert master.core.config.single_voter == SingleVoterOptions()


@pytest.mark.parametrize("fault", [None, "lost tail", "damage"])
async def test_failover_is_enabled_only_on_a_log_that_lacks_nothing(drive, fault):
    node = await drive("master")
    await node.perform(StoreLogId(LOG_ID), *(Persist(n, (b'"x%d"' % n,), 1, 0) for n in (1, 2, 3)))
    if fault == "damage":
        node.flip_bit(b"x2")
    await node.perform(StoreTailLoss(is_resolved=fault != "lost tail"))
    assert (await node.restart(failover="new")).core.is_fixed_leader
    assert (await node.restart(failover="on")).core.is_fixed_leader == bool(fault)


async def test_log_keeps_failover_whatever_the_setting(drive):
    node = await drive("master", failover="new")
    await node.perform(StoreLogId(LOG_ID), StoreTailLoss(is_resolved=False))
    assert not (await node.restart(failover="off")).core.is_fixed_leader


async def test_stored_members_get_the_url_scheme_that_the_node_now_uses(drive):
    node = await drive()

    def members(scheme):
        urls = ((name, f"{scheme}://{name}") for name in (node.node.node_id, "b"))
        return Members(1, tuple(Member(name, url, url, has_vote=True) for name, url in urls))

    await node.perform(StoreLogId(LOG_ID), Persist(1, (), 1, 0, members=members("https")))
    assert (await node.restart()).core.stored.members == members("http")


@pytest.mark.parametrize(("secondaries", "warns"), [(("b",), True), (("b", "c"), False)])
async def test_fixed_master_warns_if_it_has_fewer_nodes_than_before(
    drive, caplog, secondaries, warns
):
    node = await drive("master")
    await node.perform(StoreMemberUrls(("a", "b", "c")))
    await node.restart(secondaries=secondaries, failover="on")
    assert "configured for only" not in caplog.text
    await node.restart(secondaries=secondaries)
    assert ("configured for only 2" in caplog.text) == warns
