"""A node reports only what would survive a power loss, and a restart loads all of it."""

from dataclasses import fields, replace
from itertools import product
from math import inf
from typing import get_args
from unittest.mock import ANY

import pytest

from replog.core import effects, events
from replog.core.config import StoredState
from replog.core.consumers import ConsumerState
from replog.core.effects import Persist, Stored, StoreEpoch, StoreTailLoss, TruncateLog
from replog.core.membership import Member, Members
from replog.core.messages import Acknowledgement, Batches, VoteRequest, VoteResponse, Welcome
from replog.core.types import GENESIS, Position
from replog.node.disk.directory import open_directory
from replog.node.disk.disk_jobs import DiskEffect
from replog.node.executor import EffectExecutor
from replog.node.monitoring.status import Role
from replog.node.startup.bootstrap import stored_state
from replog.storage.files import NOT_IN_MASTER_LABEL, UNCOMMITTED_LABEL
from tests.node.driven_node import CheckpointedDisk
from tests.support.nodes import until
from tests.support.waiting import within_deadline

LOG_ID = "0" * 32


class RestartChecker:
    """Performs disk effects on a node, and starts a copy of it after a power loss at each.

    Attributes:
        frames: The batches that were appended.
        expected: What the core of the copy must get.
        changed_fields: The fields of `expected` that have changed.
    """

    def __init__(self, node, master):
        self._node, self._master = node, master
        self._config, self.expected = node.core.config, node.core.stored
        self.frames, self.changed_fields = [], set()

    async def perform(self, effect, *results, **changes):
        """Check an effect's events, and that its `changes` were durable at the last of them."""
        unchanged = events.ConsumersChanged(self.expected.consumers)
        assert [one for one in await self._node.perform(effect) if one != unchanged] == [*results]
        if accepted_loss := getattr(effect, "accepted_loss", None):
            options = replace(self._config.single_voter, accepted_loss=accepted_loss)
            self._config = replace(self._config, single_voter=options)
        await self.restart(**changes)

    async def append(self, persist, *changed, **changes):
        """Store a batch, which a secondary gets from a master. `changed` precede its own events."""
        *first, written, last = await self._master.perform(persist)
        assert (first, last) == (list(changed), events.Persisted(written.head))
        after = self.frames[-1].head if self.frames else GENESIS
        self.frames.append(Batches(1, after, written.head, 0, written.payload))
        if self._node is self._master:
            await self.restart(head=written.head, **changes)
        else:
            replicate = effects.PersistBatches((self.frames[-1],))
            await self.perform(replicate, *changed, last, head=written.head, **changes)

    async def restart(self, **changes):
        self.expected = replace(self.expected, **changes)
        self.changed_fields |= changes.keys()
        core = (await self._node.restart()).core
        assert core.stored == self.expected
        assert core.config == replace(self._config, incarnation=ANY, new_log_id=ANY)


@pytest.mark.parametrize("has_failover", [False, True])
@pytest.mark.parametrize("role", ["master", "secondary"])
async def test_restart_loads_what_each_disk_effect_has_stored(drive, role, has_failover):
    node = await drive(role, failover="new" if has_failover else "off")
    master = node if role == "master" else await drive("master")
    check, own_id = RestartChecker(node, master), node.node.node_id
    await master.perform(effects.StoreLogId(LOG_ID))
    await check.perform(effects.StoreLogId(LOG_ID), log_id=LOG_ID)
    for urls in (("b", "a"), ("a",)):
        await check.perform(effects.StoreMemberUrls(urls), member_urls=urls)
    await check.perform(effects.StoreDivergence("the logs differ"), divergence="the logs differ")

    # Without failover, a membership record holds only the log start.
    voters = tuple(Member(name, name, name, has_vote=True) for name in (own_id, "b", "c"))
    old, new = (
        Members(n, voters[: n - 2], 1) if has_failover else Members(0, (), n) for n in (4, 5)
    )
    consumers = {"mailer": ConsumerState(handled_id=0, holder="host")}
    persist = Persist(1, (b'"entry 1"',), 1, 0, consumers=consumers)
    await check.append(persist, events.ConsumersChanged(consumers), consumers=consumers)
    for last_id in (1, 2):
        persist = Persist(last_id + 1, (b'"entry %d"' % (last_id + 1),), 1, last_id)
        await check.append(persist, committed_id=last_id, visible_id=last_id)
    for members in (old, new):
        stored = {"members": members, "member_change_number": members.sequence_number}
        persist = Persist(4, (), 1, 2, members=members)
        await check.append(
            persist, events.MembersChanged(members, members.sequence_number), **stored
        )

    for epoch, vote in ((2, ""), (2, "b/1"), (3, f"{own_id}/1"), (3, "c/1")):
        stored = {"epoch": epoch, "epoch_owner": vote}
        await check.perform(StoreEpoch(epoch, vote), events.EpochStored(epoch), **stored)
    for is_accepted, is_lost in product((False, True), (True, False)):
        accepted_loss = Position(3, 1 + is_lost) if is_accepted else None
        await check.perform(StoreTailLoss(not is_lost, accepted_loss), has_lost_tail=is_lost)
    campaign = StoreEpoch(4, f"{own_id}/1", has_lost_tail=True, accepted_loss=Position(4, 3))
    stored = {"epoch": 4, "epoch_owner": campaign.owner, "has_lost_tail": True}
    await check.perform(campaign, events.EpochStored(4), **stored)

    # The membership's number stays, because the log may have lost its tail.
    head = check.frames[-2].head
    truncated = events.MembersChanged(old, old.sequence_number), events.LogTruncated(head, ANY)
    await check.perform(TruncateLog(head), *truncated, head=head, members=old)
    stored = {"epoch": 5, "epoch_owner": "b/1", "has_lost_tail": has_failover}
    await check.perform(StoreEpoch(5, "b/1"), events.EpochStored(5), **stored)

    await node.perform(effects.StoreCommitId(3))
    node.disk.settle()  # The commit index is not synced, so it survives only a killed process.
    await node.perform()
    await check.restart(committed_id=3, visible_id=3)

    node.flip_bit(b"entry 2")
    node.node._disk_log.scrubber.reverify([2])
    await node.perform()
    report = node.node._disk_log.damage_report
    await check.restart(damage=report.damage, visible_id=1)
    [damage], repaired = report.damage, events.DamageChanged((), head, ANY)
    repair = effects.Repair(damage, (check.frames[1],))
    await check.perform(
        repair, report, repaired, events.RepairStored(damage), damage=(), visible_id=3
    )
    await node.perform(effects.StoreDivergence(None))
    node.disk.settle()  # The removal is not synced either.
    await check.perform(effects.Trim(3), trimmed_id=2, divergence=None)

    assert node.performed | {Persist, effects.PersistBatches} >= set(get_args(DiskEffect))
    assert check.changed_fields == {field.name for field in fields(StoredState)} - {"node_id"}


@pytest.mark.parametrize("messages", [(b'"one"',), (b'"one"', b'"two"')], ids=["thread", "inline"])
async def test_batches_are_durable_with_all_their_fields(drive, monkeypatch, messages):
    monkeypatch.setattr("replog.node.disk.disk_worker.FAST_FSYNC_MAX_S", inf)
    monkeypatch.setattr("replog.node.disk.disk_worker.INLINE_WRITE_WINDOW_S", inf)
    master, secondary, frames, after = await drive("master"), await drive(), [], GENESIS
    await master.perform(effects.StoreLogId(LOG_ID))
    for epoch in (1, 2):
        first_id = after.last_id + 1
        keys, topics, authors = ((first_id, "k1"),), {"t1": (first_id,)}, ((first_id, "a1"),)
        persist = Persist(first_id, messages, epoch, 0, keys, None, topics, authors)
        written, _ = await master.perform(persist)
        assert all(text in written.payload for text in (*messages, b'"k1"', b'"t1"', b'"a1"'))
        assert written.head.position == Position(epoch, after.last_id + len(messages))
        assert written.size == len(written.payload)
        frames.append(Batches(2, after, written.head, 0, written.payload))
        after = written.head
    stored = await secondary.perform(effects.StoreLogId(LOG_ID), effects.PersistBatches((*frames,)))
    assert stored == [events.Persisted(after)]
    for node in (master, secondary):
        assert (await node.restart()).core.stored.head == after


@pytest.mark.parametrize(
    ("flags", "label"),
    [
        ({}, NOT_IN_MASTER_LABEL),
        ({"is_uncommitted": True}, UNCOMMITTED_LABEL),
        ({"is_trimmed": True}, None),
    ],
)
async def test_truncation_is_durable_and_keeps_a_copy_unless_it_was_trimmed(drive, flags, label):
    node = await drive()
    await node.perform(effects.StoreLogId(LOG_ID), Persist(1, (b'"x"',), 1, 0))
    assert await node.perform(TruncateLog(GENESIS, **flags)) == [events.LogTruncated(GENESIS, ANY)]
    restarted = await node.restart()
    assert (restarted.core.stored.head, restarted.core.stored.damage) == (GENESIS, ())
    copies = [
        name for name, _ in restarted.disk.durable_files(f"{node.running.directory}/quarantine")
    ]
    assert [label in name for name in copies] == ([True] if label else [])


async def test_cluster_sends_votes_and_acknowledgements_only_once_they_are_durable(
    nodes, monkeypatch
):
    """The checks hold whichever node leads, so an election after a stall does no harm."""
    nodes.failover = "new"
    disks = {name: CheckpointedDisk() for name in ("s1", "s2", "master")}
    promises, perform = [], EffectExecutor.perform

    def record(executor, effect):
        promises.append((executor, effect, {name: one.checkpoint for name, one in disks.items()}))
        perform(executor, effect)

    def masters():
        return [one for one in nodes.running.values() if one.node.role is Role.MASTER]

    def has_three_voters():
        memberships = filter(None, (one.node.committed_members for one in masters()))
        return any(sum(node.has_vote for node in one.nodes) == 3 for one in memberships)

    def votes():
        sent = (effect.message for _, effect, _ in promises if isinstance(effect, effects.Send))
        return [one for one in sent if isinstance(one, VoteResponse) and is_real_vote(one)]

    async def append_and_transfer():
        while not (votes() and any(one.node.commit_watcher.visible_id for one in masters())):
            await until(masters, "a master is elected")
            master = masters()[0]
            if isinstance(await master.append("entry", w="majority"), Stored) and not votes():
                await master.node.transfer_leadership(timeout_s=0.1)

    monkeypatch.setattr(EffectExecutor, "perform", record)
    for name in ("s1", "s2"):
        await nodes.secondary(name, filesystem=disks[name])
    await nodes.master("s1", "s2", filesystem=disks["master"])
    await until(has_three_voters, "all nodes vote")
    await within_deadline(append_and_transfer())

    def after_power_loss(name, checkpoints):
        disk, path = CheckpointedDisk(checkpoints[name]), nodes.running[name].settings.data_dir
        return stored_state(open_directory(disk, path, role=Role.SECONDARY, take_over=False))

    names = {one.node._executor: name for name, one in nodes.running.items()}
    for executor, effect, checkpoints in promises:
        sender = names[executor]
        match effect:
            case effects.Send(message=Acknowledgement(head)):
                assert after_power_loss(sender, checkpoints).head.position >= head.position
            case effects.Send(message=Welcome(epoch=epoch) | VoteRequest(epoch, is_pre_vote=False)):
                assert after_power_loss(sender, checkpoints).epoch >= epoch
            case effects.Send(message=VoteResponse() as vote) if is_real_vote(vote):
                state = after_power_loss(sender, checkpoints)
                assert (state.epoch, bool(state.epoch_owner)) >= (vote.epoch, True)
            case effects.AnswerAppend(outcome=Stored(last_id=id)) | effects.MakeVisible(id):
                ends = [after_power_loss(name, checkpoints).head.last_id for name in disks]
                assert sum(end >= id for end in ends) >= 2


def is_real_vote(vote):
    return vote.is_granted and not vote.is_pre_vote
