"""What a node stores for its core, and what it loads into the next one."""

from dataclasses import fields
from itertools import product
from random import Random

import pytest

from replog.config import Settings
from replog.core.config import RaftConfig, StoredState
from replog.core.consumers import ConsumerState
from replog.core.effects import (
    Persist,
    StoreEpoch,
    StoreLogId,
    StoreMemberUrls,
    StoreTailLoss,
    Trim,
)
from replog.core.leader.single_voter.startup import SingleVoterOptions
from replog.core.membership import Member, Members
from replog.core.timeouts import derive_timeouts
from replog.core.types import EntryId, Position
from replog.node.disk.directory import open_directory
from replog.node.disk.disk_worker import DiskWorker
from replog.node.monitoring.status import Role
from replog.node.startup import bootstrap
from replog.node.startup.bootstrap import initial_visible_id
from tests.simulator.disk import SimFilesystem
from tests.storage.logs import append_durably, open_log
from tests.support.waiting import DEADLINE_S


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


@pytest.fixture
def start(monkeypatch):
    """A function that restarts a node, and returns its directory and the inputs of its core."""
    disk = SimFilesystem(Random(0))
    monkeypatch.setattr(bootstrap, "Raft", lambda config, stored, **_: (config, stored))

    def start(role, **settings):
        disk.lose_power()
        settings = Settings(
            role=role, data_dir="/data", advertise_url="u", peer_url="p", **settings
        )
        directory = open_directory(
            disk,
            "/data",
            role=Role(role),
            take_over=settings.take_over,
            accept_loss=settings.accept_loss,
            has_failover=settings.failover != "off",
            new_id=lambda: "a",
            segment_bytes_max=1,
        )
        return directory, *bootstrap.new_core(settings, directory, now=0, random=Random(0))

    return start


async def perform(directory, *jobs):
    """Run jobs in the disk worker, and close the directory."""
    callbacks = dict.fromkeys(("post_events", "on_fsync"), lambda *_: None)
    worker = DiskWorker(directory, on_rejected=pytest.fail, on_failure=pytest.fail, **callbacks)
    for job in jobs:
        worker.submit(job)
    assert await worker.drain_and_close(lambda: None, timeout_s=DEADLINE_S)


@pytest.mark.parametrize(
    ("role", "vote", "has_lost_tail"),
    list(product(("master", "secondary"), ("a/1", "b/1", ""), (0, 1))),
)
async def test_restart_loads_every_field_that_the_core_has_stored(start, role, vote, has_lost_tail):
    members = Members(4, tuple(Member(name, name, name, has_vote=True) for name in "abc"), 2)
    consumers = {"mailer": ConsumerState(handled_id=1)}
    directory, _, _ = start(role, failover="new")
    await perform(
        directory,
        StoreLogId("0" * 32),
        StoreMemberUrls(("b", "a")),
        *(Persist(number, (b'"x"',), 2, number - 1) for number in (1, 2, 3)),
        Persist(4, (), 2, 2, members=members, consumers=consumers),
        StoreTailLoss(is_resolved=bool(has_lost_tail), accepted_loss=Position(1, 1)),
        StoreEpoch(3, vote),
        StoreTailLoss(is_resolved=not has_lost_tail),
        Trim(2),
    )
    _, config, stored = start(role)
    assert {field.name: getattr(stored, field.name) for field in fields(StoredState)} == {
        "node_id": "a",
        "log_id": "0" * 32,
        "epoch": 3,
        "epoch_owner": vote,
        "head": directory.log.head,
        "committed_id": 2,
        "visible_id": 2,
        "damage": (),
        "members": members,
        "max_membership_number": 4,
        "member_urls": ("b", "a"),
        "consumers": consumers,
        "trimmed_id": 1,
        "has_lost_tail": has_lost_tail,
    }
    assert config.single_voter == SingleVoterOptions(accepted_loss=Position(1, 1))


@pytest.mark.parametrize("flag", ["take_over", "accept_loss"])
async def test_flag_applies_until_it_has_started_an_epoch(start, flag):
    for is_new in (True, False):
        directory, config, _ = start("master", **{flag: True})
        expected = (is_new and flag == "take_over", is_new and flag == "accept_loss")
        assert (config.takes_over, config.accepts_loss) == expected
        await perform(directory, StoreEpoch(1, "a/1"))


@pytest.mark.parametrize("failover", ["off", "new", "on"])
@pytest.mark.parametrize("is_strict", [False, True])
def test_settings_reach_the_core(start, failover, is_strict):
    quorums = {"quorum": "majority", "bootstrap_quorum": "all"} if is_strict else {}
    _, config, _ = start(
        "master",
        failover=failover,
        secondaries=("b", "c"),
        write_concern=2 if is_strict else None,
        key_window=5,
        election_timeout=4.0,
        delay=0.5,
        **quorums,
    )
    is_fixed = failover == "off"
    assert config == RaftConfig(
        incarnation=config.incarnation,
        new_log_id=config.new_log_id,
        url="u",
        peer_url="p",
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


async def test_failover_is_not_enabled_on_a_log_that_may_lack_entries(start):
    await perform(start("master")[0], StoreLogId("0" * 32), StoreTailLoss(is_resolved=False))
    directory, config, _ = start("master", failover="on")
    assert config.single_voter.is_fixed
    await perform(directory, StoreTailLoss(is_resolved=True))
    assert not start("master", failover="on")[1].single_voter.is_fixed
