"""Scripted recoveries from sequences of faults that random histories rarely produce.

`check_recovery` ends the faults, and then requires every guarantee.
"""

from __future__ import annotations

import errno
from dataclasses import replace

import pytest
from msgspec import structs

from replog.core.effects import Stored
from replog.core.election import RaftRole
from replog.core.errors import DamagedLogError
from replog.core.events import TrimRequested
from replog.core.leader.progress import LinkState
from replog.core.leader.single_voter.reasons import describe_divergence
from replog.core.state import LinkPhase
from replog.core.types import Position
from replog.node.monitoring.status import Role
from replog.storage.reading.reader import EntryReader
from replog.storage.segment_index import INDEX_SPACING_BYTES
from tests.simulator import backups
from tests.simulator.actions import trim
from tests.simulator.clock import seconds
from tests.simulator.history import check_recovery
from tests.simulator.invariants import QUARANTINE, SEGMENTS
from tests.simulator.profile import quiet_profile
from tests.simulator.rng import FastRandom
from tests.simulator.scenarios import (
    append,
    cluster,
    corrupt_entry,
    fill_segment,
    find_damage,
    in_both_modes,
    isolate,
    kill_nodes,
    lose_entries_after,
    start_nodes,
    transfer_leadership,
    wait_until,
)
from tests.simulator.world import World
from tests.support.variants import slow_except


def recover_without_an_operator(world) -> None:
    check_recovery(world)
    assert not [event for event in world.counts if event.startswith("operator")]


def first_id_on(node) -> int:
    return node.directory.log.first_id


# --- corruption ---------------------------------------------------------------------------------


def test_logs_corrupted_at_different_offsets_repair_each_other_without_a_master() -> None:
    world = cluster()
    kill_nodes(world, world.nodes)
    for node, entry_id in zip(world.nodes, (10, 8, 6), strict=True):
        corrupt_entry(world, node, entry_id)
    start_nodes(world, world.nodes)
    for node in world.nodes:
        for _ in node.disk.cached_files(SEGMENTS):
            node.reader.scrub()
    assert all(node.directory.log.damage for node in world.nodes)
    recover_without_an_operator(world)


def test_no_node_campaigns_if_every_copy_of_an_entry_is_corrupt() -> None:
    world = cluster()
    epoch = world.master.core.epoch
    kill_nodes(world, world.nodes)
    for node in world.nodes:
        corrupt_entry(world, node, 11)
    start_nodes(world, world.nodes)
    world.run_for(seconds(10.0))
    assert all(node.core.state.damage for node in world.nodes)
    assert {node.core.epoch for node in world.nodes} == {epoch}


def test_master_finds_its_corruption_when_a_follower_rejects_its_bytes() -> None:
    """A read checks only the CRC-32s between two index points."""
    world = cluster(segment_bytes_max=100_000)
    master, behind = world.master, world.secondaries[0]
    kill_nodes(world, [behind])
    entry_id = append(world, "majority", size=INDEX_SPACING_BYTES).last_id
    append(world, "majority")
    world.run_for(seconds(1.0))  # No client may read it, because its read would not notice either.
    corrupt_entry(world, master, entry_id, keeps_crc=True)
    master.directory.log.recent.clear()
    start_nodes(world, [behind])
    wait_until(world, lambda: master.core.state.damage)
    assert world.counts["refusal: bad-bytes"]
    recover_without_an_operator(world)


def test_node_whose_only_membership_is_corrupt_finds_its_peers_without_a_master() -> None:
    world = cluster(segment_bytes_max=100_000)
    master, (other, lost) = world.master, world.secondaries
    kill_nodes(world, [other, lost])
    append(world, "majority")  # Only the damaged node can win the next election.
    kill_nodes(world, [master])
    master.seed_urls = ()
    world.faults.corrupt_batch(master, world.faults.stored_batches(master)[0])
    start_nodes(world, [master, other])
    assert master.core.members is None
    wait_until(world, lambda: world.is_serving)
    start_nodes(world, [lost])
    recover_without_an_operator(world)


def test_failover_is_not_enabled_when_an_unreachable_founder_falls_silent() -> None:
    world = World(FastRandom(0), quiet_profile(has_failover=True))
    master, first, second = world.nodes
    world.network.sever(first.name, second.name)
    start_nodes(world, world.nodes)
    wait_until(world, lambda: world.is_serving)
    world.run_for(seconds(1.0))
    second.suspend()
    world.run_for(seconds(4.0))
    assert master.core.members is None


def test_first_master_enables_failover_only_with_an_intact_log() -> None:
    world = World(
        FastRandom(0), replace(quiet_profile(has_failover=True), waits_for_all_founders=False)
    )
    master, (early, late) = world.master, world.secondaries
    start_nodes(world, [master, early])
    wait_until(world, lambda: world.is_serving)
    assert isinstance(append(world, 2), Stored)
    start_nodes(world, [late])
    wait_until(world, lambda: late.core.state.visible_id)
    fail_all_reads(world, [master])
    find_damage(world, master)
    world.run_for(seconds(2.0))
    assert master.is_leading
    assert not master.core.leader.has_other_voters
    recover_without_an_operator(world)


@pytest.mark.parametrize("seed", range(6))  # A failed sync may also have written the batch.
def test_batch_of_a_failed_sync_becomes_durable_although_corruption_precedes_it(seed) -> None:
    world = cluster(seed, has_failover=False, entries=3, segment_bytes_max=100_000)
    master = world.master
    kill_nodes(world, world.secondaries)
    corrupt_entry(world, master, 2)
    master.disk.syncs_to_fail = 1
    world.clients.append(concern=1)
    wait_until(world, lambda: master.process is None)
    start_nodes(world, [master])
    head = master.core.state.durable_head
    world.faults.lose_power(master)
    start_nodes(world, [master])
    assert master.core.state.durable_head == head
    recover_without_an_operator(world)


def test_repair_reports_the_damage_that_the_core_has_not_heard_of_yet() -> None:
    world = cluster()
    node = world.secondaries[0]
    world.repair_time = lambda: seconds(1.0)
    corrupt_entry(world, node, 10)
    find_damage(world, node)
    wait_until(world, lambda: node.core.state.repair.is_storing_repair)
    node.reader.report_damage = lambda: None
    corrupt_entry(world, node, 2)
    with pytest.raises(DamagedLogError):
        EntryReader(node.directory.log.segment_set, first=1, last=3).next_chunk()
    wait_until(world, lambda: not node.core.state.repair.is_storing_repair)
    assert node.core.state.visible_id == 1


def test_repair_fetches_the_empty_batches_at_the_end_of_a_corrupt_range() -> None:
    world = cluster(window=1)
    master, (successor, damaged) = world.master, world.secondaries
    transfer_leadership(world, successor)
    transfer_leadership(world, master)
    append(world, "all")
    *_, entry, first_empty, second_empty, _ = world.faults.stored_batches(damaged)
    for batch in (entry, first_empty, second_empty):
        world.faults.corrupt_batch(damaged, batch)
    find_damage(world, damaged)
    recover_without_an_operator(world)
    assert "refusal: diverged" not in world.counts


# --- lost segments ------------------------------------------------------------------------------


def lose_segments_through(world, node, last_id: int) -> None:
    for name, _ in node.disk.durable_files(SEGMENTS):
        if int(name[:20]) <= last_id:
            node.disk.lose_file(SEGMENTS, name)
    world.checker.lost_oldest_id = last_id
    world.faults.record_loss(node)
    node.reader.scrub()


@pytest.mark.parametrize("is_new_master", [True, False])
def test_follower_keeps_replicating_if_it_rejoins_while_it_restores_a_segment(is_new_master):
    world = cluster()
    successor, restoring = world.secondaries
    last_id = fill_segment(world)
    append(world, "all")
    world.repair_time = lambda: seconds(1.0)
    lose_segments_through(world, restoring, last_id)
    wait_until(world, lambda: restoring.core.state.repair.is_storing_repair)
    if is_new_master:
        transfer_leadership(world, successor)
    else:
        isolate(world, restoring)
        world.network.resume()
    recover_without_an_operator(world)


def test_lost_segment_is_restored_if_the_next_one_starts_with_an_empty_batch() -> None:
    world = cluster()
    successor, restoring = world.secondaries
    last_id = fill_segment(world)
    transfer_leadership(world, successor)
    append(world, "all")
    lose_segments_through(world, restoring, last_id)
    recover_without_an_operator(world)
    assert first_id_on(restoring) == 1


@in_both_modes
def test_wait_for_all_copies_ends_when_the_master_has_restored_its_segment(has_failover) -> None:
    world = cluster(has_failover=has_failover)
    master, slow = world.master, world.secondaries[-1]
    slow.suspend()
    request = world.clients.append(concern="all", size=world.profile.segment_bytes_max, node=master)
    world.run_for(seconds(0.1))
    append(world, 2)
    world.repair_time = lambda: seconds(1.0)
    lose_segments_through(world, master, request.last_id)
    wait_until(world, lambda: master.core.state.repair.missing_range)
    slow.wake()  # Its acknowledgement is the last one, and arrives before the segment.
    wait_until(world, lambda: request.outcome)
    assert request.outcome.acks == 3


# --- trims --------------------------------------------------------------------------------------


def test_follower_that_missed_a_trim_deletes_its_damage_in_the_trimmed_segments() -> None:
    world = cluster()
    damaged, other = world.secondaries
    isolate(world, damaged)
    corrupt_entry(world, damaged, 2)
    find_damage(world, damaged)
    trim(world, 12)
    wait_until(world, lambda: first_id_on(other) > 2)  # No node can supply the entry any more.
    recover_without_an_operator(world)
    assert "truncated to quarantine" not in world.counts, "it keeps the rest of its log"


def miss_trim_with_damage(world, offsets):
    """Return a follower that missed a trim, and is corrupt at these offsets from the log start."""
    damaged, other = world.secondaries
    trimmed_id = fill_segment(world)
    for _ in range(3):
        append(world, "all")
    world.run_for(seconds(2.0))
    kill_nodes(world, [damaged])
    for offset in offsets:
        corrupt_entry(world, damaged, trimmed_id + 1 + offset)
    trim(world, trimmed_id + 1)
    wait_until(world, lambda: first_id_on(other) == trimmed_id + 1)
    start_nodes(world, [damaged])
    find_damage(world, damaged)
    return damaged


@in_both_modes
@pytest.mark.parametrize("offset", [0, -1])
def test_follower_damaged_on_one_side_of_a_missed_trim_is_repaired(has_failover, offset) -> None:
    world = cluster(has_failover=has_failover, entries=2)
    miss_trim_with_damage(world, [offset])
    recover_without_an_operator(world)


@in_both_modes
def test_follower_damaged_on_both_sides_of_a_missed_trim_needs_a_new_disk(has_failover) -> None:
    world = cluster(has_failover=has_failover, entries=2)
    damaged = miss_trim_with_damage(world, [0, -1])
    [peer] = [peer for peer in world.master.core.leader.replicas.peers if peer.url == damaged.url]
    wait_until(world, lambda: peer.diverged_at is not None)

    advice = f"stop {damaged.url}, move its data directory away"
    assert advice in peer.last_error
    outcome = append(world, 2)
    assert isinstance(outcome, Stored) if has_failover else advice in outcome.detail
    check_recovery(world)
    assert [event for event in world.counts if event.startswith("operator")] == [
        "operator: damaged log start"
    ]


def test_master_advises_no_new_disk_for_a_damaged_follower_with_a_longer_log(monkeypatch) -> None:
    world = cluster(has_failover=False, entries=2)
    replicas = world.master.core.leader.replicas
    handle = type(replicas).handle_log_report

    def lengthen(self, peer, report, out):
        handle(self, peer, structs.replace(report, log_end=Position(1, 1000)), out)

    monkeypatch.setattr(type(replicas), "handle_log_report", lengthen)
    miss_trim_with_damage(world, [0, -1])
    wait_until(world, lambda: any(peer.diverged_at for peer in replicas.peers))
    assert "may be an old copy" in append(world, 2).detail


def test_master_reports_a_proven_divergence_before_a_damaged_log_start() -> None:
    world = cluster(has_failover=False, entries=2)
    miss_trim_with_damage(world, [0, -1])
    peers = damaged, other = world.master.core.leader.replicas.peers
    wait_until(world, lambda: damaged.is_log_start_damaged)
    other.diverged_at = Position(1, 5)
    assert describe_divergence(peers, lambda _: False, None).startswith(other.url)


@in_both_modes
def test_follower_with_a_corrupt_first_batch_resyncs_after_missing_a_trim(has_failover) -> None:
    world = cluster(has_failover=has_failover, entries=2)  # It has only one segment.
    damaged, other = world.secondaries
    kill_nodes(world, [damaged])
    world.faults.corrupt_batch(damaged, world.faults.stored_batches(damaged)[0])
    for _ in range(3):
        last_id = append(world, 2, size=world.profile.segment_bytes_max).last_id
    trim(world, last_id)
    wait_until(world, lambda: first_id_on(other) == last_id)
    kill_nodes(world, [world.master])  # A fixed master then has no batch in its epoch.
    start_nodes(world, [world.master, damaged])
    world.run_for(seconds(3.0))
    recover_without_an_operator(world)


@in_both_modes
def test_follower_resyncs_if_the_master_trims_the_range_that_it_repairs(has_failover) -> None:
    world = cluster(has_failover=has_failover, entries=1)
    damaged, other = world.secondaries
    fill_segment(world)
    last_id = fill_segment(world)
    world.run_for(seconds(2.0))
    corrupt_entry(world, damaged, last_id)
    find_damage(world, damaged)
    wait_until(world, lambda: damaged.core.state.phase is LinkPhase.REPAIRING)
    for node in (world.master, other):  # They read the range only after the trim.
        node.reader.hangs_until = world.clock.now + seconds(3.0)
    trim(world, append(world, 2).last_id)
    wait_until(world, lambda: first_id_on(other) == last_id + 1)
    assert damaged.core.state.damage
    recover_without_an_operator(world)


def test_slow_repair_of_the_empty_batches_that_start_a_trimmed_log_finishes() -> None:
    world = cluster(has_failover=False, entries=2, segment_bytes_max=3000)
    damaged = world.secondaries[0]
    last_id = fill_segment(world)
    world.checker.record_trim(last_id)
    for first_id in (1, 1, last_id + 1, last_id + 1):  # Each request appends an empty batch.
        world.master.deliver(TrimRequested(first_id))
        world.run_for(seconds(2.0))
    kill_nodes(world, [damaged])
    world.faults.corrupt_batch(damaged, world.faults.stored_batches(damaged)[1])
    world.read_time = lambda: seconds(0.6)  # This is longer than the heartbeat interval.
    start_nodes(world, [damaged])
    assert damaged.core.state.damage
    wait_until(world, lambda: not damaged.core.state.damage)


def test_follower_resyncs_if_the_empty_batches_that_it_repairs_are_trimmed() -> None:
    world = cluster(has_failover=False, entries=3, segment_bytes_max=40_000)
    master, damaged = world.master, world.secondaries[0]
    for _ in range(2):  # Each request appends an empty batch.
        master.deliver(TrimRequested(1))
        world.run_for(seconds(2.0))
    kill_nodes(world, [damaged])
    world.faults.corrupt_batch(damaged, world.faults.stored_batches(damaged)[-2])
    start_nodes(world, [damaged])
    wait_until(world, lambda: damaged.core.state.phase is LinkPhase.REPAIRING)
    master.reader.hangs_until = world.clock.now + seconds(4.0)
    master.directory.log.seal_after_ms = 0  # As with `keep_age`, an empty batch ends the segment.
    master.deliver(TrimRequested(1))
    world.run_for(seconds(0.5))
    trim(world, append(world, 2).last_id)
    wait_until(world, lambda: first_id_on(master) == 4)
    assert damaged.core.state.damage
    recover_without_an_operator(world)


def begin_resync(world, behind) -> None:
    """Trim past the end of a follower's log while it is isolated, and let it reconnect."""
    isolate(world, behind)
    for _ in range(3):
        last_id = append(world, 2, size=world.profile.segment_bytes_max).last_id
    trim(world, last_id)
    wait_until(world, lambda: first_id_on(world.master) == last_id)
    world.network.resume()
    wait_until(world, lambda: behind.core.state.phase is LinkPhase.PROBING)


@pytest.mark.parametrize("calls_to_death", slow_except(range(1, 25), *range(3, 25, 6)))
def test_follower_that_dies_in_a_resync_presents_no_shortened_log(calls_to_death: int) -> None:
    world = cluster(has_failover=False)
    behind = world.secondaries[0]
    begin_resync(world, behind)
    world.run_for(seconds(5.0))
    assert behind.directory.missing_tail.load() is None, "a finished resync leaves no record"
    for _ in range(4):
        fill_segment(world)
    world.run_for(seconds(2.0))
    begin_resync(world, behind)
    behind.disk.calls_to_death = calls_to_death
    wait_until(world, lambda: behind.process is None)
    recover_without_an_operator(world)


def test_damaged_follower_that_discards_acknowledged_entries_records_a_lost_tail() -> None:
    """Otherwise it could elect the third node, which lacks a committed entry."""
    world = cluster()
    master, (damaged, slow) = world.master, world.secondaries
    last_id = fill_segment(world)
    slow.suspend()
    assert isinstance(append(world, "majority"), Stored)
    isolate(world, damaged)
    world.network.drop_messages_to(damaged)
    slow.wake()
    corrupt_entry(world, damaged, 2)
    find_damage(world, damaged)
    assert damaged.core.state.commit_index == last_id, "it has not heard of the commit"
    trim(world, last_id + 1)
    wait_until(world, lambda: first_id_on(master) == last_id + 1)
    world.network.resume()
    wait_until(world, lambda: "truncated to quarantine" in world.counts)
    assert damaged.directory.state.is_loss_unsettled
    recover_without_an_operator(world)
    assert not damaged.directory.state.is_loss_unsettled


@in_both_modes
def test_corrupt_first_batch_of_a_trimmed_log_is_repaired(has_failover: bool) -> None:
    world = cluster(has_failover=has_failover, window=1)
    damaged = world.secondaries[0]
    last_id = fill_segment(world)
    for _ in range(2):
        append(world, "all")
    trim(world, last_id + 1)
    wait_until(world, lambda: all(first_id_on(node) == last_id + 1 for node in world.nodes))
    corrupt_entry(world, damaged, last_id + 1)
    find_damage(world, damaged)
    recover_without_an_operator(world)


def test_fixed_master_adopts_its_lost_log_from_a_secondary_that_missed_a_trim() -> None:
    """The other secondary shares no entry with what the master copies first."""
    world = cluster(has_failover=False, window=1)
    master, behind = world.master, world.secondaries[0]
    last_id = fill_segment(world)
    append(world, "all")
    isolate(world, behind)
    trim(world, last_id + 1)
    world.run_for(seconds(2.0))
    assert [first_id_on(node) for node in world.nodes] == [last_id + 1, 1, last_id + 1]
    kill_nodes(world, [master])
    lose_entries_after(world, master, last_id)
    recover_without_an_operator(world)


def test_fixed_master_applies_a_trim_that_it_lost_and_adopts_again() -> None:
    world = cluster(has_failover=False)
    master, (holder, absent) = world.master, world.secondaries
    last_id = fill_segment(world)
    append(world, "all")
    kill_nodes(world, [absent])
    trim(world, last_id + 1)
    wait_until(world, lambda: holder.directory.log.latest_membership_record)
    kill_nodes(world, [holder, master])
    lose_entries_after(world, master, last_id)
    recover_without_an_operator(world)
    assert first_id_on(master) == last_id + 1


def test_fixed_master_on_a_copy_from_before_a_trim_is_restored_from_a_secondary() -> None:
    world = cluster(has_failover=False, entries=2)
    master = world.master
    backups.back_up(world, master)
    fill_segment(world)
    last_id = fill_segment(world)
    trim(world, last_id)
    wait_until(world, lambda: all(first_id_on(node) == last_id for node in world.nodes))
    kill_nodes(world, [master])
    master.disk.replace(master.backup)
    world.faults.record_loss(master)
    world.checker.nodes[master.name].presented_id = 0  # An old copy looks like a lagging node.
    start_nodes(world, [master])
    world.run_for(seconds(5.0))
    assert "replog restore --from" in append(world, 1).detail
    check_recovery(world)
    assert world.counts["operator: copy from before a trim"] == 1


# --- read errors that pass ----------------------------------------------------------------------


def fail_all_reads(world, nodes, error: int = errno.EIO) -> None:
    for node in nodes:
        node.disk.read_error = error
        world.checker.mark_unreadable(node.name)


@in_both_modes
def test_cluster_resumes_without_a_restart_after_reads_failed_everywhere(has_failover) -> None:
    world = cluster(has_failover=has_failover)
    processes = [node.process for node in world.nodes]
    fail_all_reads(world, world.nodes)
    for node in world.nodes:
        find_damage(world, node)
    world.run_for(seconds(2.0))
    recover_without_an_operator(world)
    assert [node.process for node in world.nodes] == processes


@in_both_modes
def test_nodes_that_start_while_no_read_succeeds_discard_nothing(has_failover: bool) -> None:
    world = cluster(has_failover=has_failover)
    kill_nodes(world, world.nodes)
    fail_all_reads(world, world.nodes)
    start_nodes(world, world.nodes)
    world.run_for(seconds(5.0))
    recover_without_an_operator(world)
    assert "truncated to quarantine" not in world.counts


@pytest.mark.parametrize("count", [1, 2])
def test_nodes_that_start_while_their_last_segments_are_unreadable_discard_nothing(count) -> None:
    world = cluster()
    kill_nodes(world, world.nodes)
    fail_all_reads(world, world.nodes)
    for node in world.nodes:
        files = node.disk.cached_files(SEGMENTS)[-count:]
        node.disk.unreadable_paths = tuple(f"{SEGMENTS}/{name}" for name, _ in files)
    start_nodes(world, world.nodes)
    world.run_for(seconds(5.0))
    assert all(node.core.state.damage for node in world.nodes)
    assert "truncated to quarantine" not in world.counts
    for node in world.nodes:  # Once there is a master, a node may copy its tail from there.
        world.checker.mark_corrupt(node.name)
    recover_without_an_operator(world)


@in_both_modes
@pytest.mark.parametrize("is_master", [True, False])
@pytest.mark.parametrize("entry_id", slow_except([2, 11, 12], 2, 12))
def test_bad_block_that_never_passes_is_repaired(entry_id, is_master, has_failover) -> None:
    world = cluster(has_failover=has_failover, window=1)
    node = world.master if is_master else world.secondaries[0]
    kill_nodes(world, [node])
    batch = next(one for one in world.faults.stored_batches(node) if one.last_id == entry_id)
    node.disk.add_bad_block(f"{SEGMENTS}/{batch.name}", batch.stop - 1, batch.stop)
    world.checker.mark_unreadable(node.name, is_intermittent=True)
    start_nodes(world, [node])
    find_damage(world, node)
    recover_without_an_operator(world)


@in_both_modes
def test_tail_with_corruption_and_a_bad_block_is_replaced_in_a_log_with_a_consumer(has_failover):
    world = cluster(has_failover=has_failover, entries=2)
    node = world.secondaries[0]
    while not world.master.directory.log.consumers.all:
        world.leases.acquire()
        world.run_for(seconds(0.5))
    corrupt_id = fill_segment(world)
    append(world, "all")
    world.run_for(seconds(2.0))
    kill_nodes(world, [node])
    last = world.faults.stored_batches(node)[-1]
    corrupt_entry(world, node, corrupt_id)
    node.disk.add_bad_block(f"{SEGMENTS}/{last.name}", last.stop - 1, last.stop)
    start_nodes(world, [node])
    assert [(one.is_read_error, one.last_id) for one in node.core.state.damage] == [(True, None)]
    wait_until(world, lambda: not node.core.state.damage, within_s=5.0)


def test_one_repair_clears_every_range_that_has_become_readable() -> None:
    world = cluster()
    node = world.secondaries[0]
    node.writer.probe_disk = lambda: None  # A recheck would clear the ranges too.
    isolate(world, node)
    fail_all_reads(world, [node])
    for name, _ in reversed(node.disk.cached_files(SEGMENTS)[:2]):
        node.disk.unreadable_paths = (f"{SEGMENTS}/{name}",)
        find_damage(world, node)
    wait_until(world, lambda: len(node.core.state.damage) == 2)
    node.disk.read_error = None
    world.network.resume()
    wait_until(world, lambda: not node.core.state.damage)
    assert world.counts["effect: Repair"] == 1


def test_corruption_behind_a_read_error_is_repaired_once_the_error_passes() -> None:
    """No other node has the whole range that the read error covered."""
    world = cluster(has_failover=False, entries=1)
    master = world.master
    kill_nodes(world, world.secondaries)
    append(world, 1)
    world.run_for(seconds(2.0))
    corrupt_entry(world, master, 1)
    fail_all_reads(world, [master])
    find_damage(world, master)
    assert master.core.state.damage[0].last_id == 2
    recover_without_an_operator(world)


def test_repair_during_read_errors_keeps_the_entries_after_a_second_damaged_range() -> None:
    """Only the master has the last entry, and zeros must not replace it while it is unreadable."""
    world = cluster(has_failover=False, entries=4, segment_bytes_max=100_000)
    master = world.master
    kill_nodes(world, world.secondaries)
    append(world, 1)
    world.run_for(seconds(2.0))
    kill_nodes(world, [master])
    for entry_id in (3, 1):
        corrupt_entry(world, master, entry_id)
    start_nodes(world, [master])
    assert len(master.core.state.damage) == 2
    fail_all_reads(world, [master])
    start_nodes(world, world.secondaries)
    wait_until(world, lambda: "effect: Repair" in world.counts)
    world.run_for(seconds(3.0))
    recover_without_an_operator(world)


def test_follower_keeps_an_unreadable_range_that_it_truncates() -> None:
    """The range has committed entries, and ends with some that the master does not have."""
    world = cluster(has_failover=False, entries=3, segment_bytes_max=100_000)
    master, (node, other) = world.master, world.secondaries
    kill_nodes(world, [other])
    master.disk.keeps_unsynced, master.sync_hook = 0.0, lambda: seconds(1.0)
    world.clients.append(concern=1, entries=5)
    wait_until(world, lambda: node.core.state.durable_head.last_id == 8)
    world.faults.lose_power(master)
    master.sync_hook = None
    [(name, file)] = node.disk.cached_files(SEGMENTS)
    content = bytes(file.cached)
    node.disk.add_bad_block(f"{SEGMENTS}/{name}", 0, len(content))
    world.checker.mark_unreadable(node.name, is_intermittent=True)
    find_damage(world, node)
    recover_without_an_operator(world)
    assert [file.durable for _, file in node.disk.durable_files(QUARANTINE)] == [content]


def test_serving_master_is_whole_again_if_its_tail_becomes_readable_after_a_failed_truncation():
    world = cluster(has_failover=False)
    master = world.master
    fail_all_reads(world, [master])
    master.disk.unreadable_paths = (f"{SEGMENTS}/{master.disk.cached_files(SEGMENTS)[-1][0]}",)
    master.directory.log.recover(frozenset())  # A repair does this, and sees a lost tail.
    master.disk.read_error = errno.ESTALE
    wait_until(world, lambda: master.core.leader.disk_error)
    master.disk.read_error = None
    master.writer.probe_disk()
    recover_without_an_operator(world)
    assert "truncation refused" in world.counts
    assert "truncated to quarantine" not in world.counts


def test_fixed_master_waits_for_lost_entries_that_a_secondary_cannot_read_yet() -> None:
    world = cluster(has_failover=False, entries=0)
    master, (holder, behind) = world.master, world.secondaries
    kill_nodes(world, [behind])
    master.sync_hook = lambda: seconds(0.1)
    request = world.clients.append(concern=2)
    wait_until(world, lambda: holder.core.state.durable_head.last_id)
    world.network.pause(master.name, holder.name)  # It never learns that the entry is committed.
    wait_until(world, lambda: isinstance(request.outcome, Stored))
    world.network.drop_messages_to(holder)
    kill_nodes(world, [master])
    master.disk.lose_end(SEGMENTS, master.disk.cached_files(SEGMENTS)[0][0], 0)
    master.disk.lose_file("/data", "marks")
    world.faults.record_loss(master)
    fail_all_reads(world, [holder])
    find_damage(world, holder)
    world.network.resume()
    start_nodes(world, [master, behind])
    world.run_for(seconds(5.0))
    assert not world.is_serving
    recover_without_an_operator(world)


# --- elections ----------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", slow_except(range(3), 0))
def test_cluster_continues_with_the_longest_log_when_all_logs_lose_their_tails(seed: int) -> None:
    world = cluster(seed)
    master = world.master
    isolate(world, master)
    for _ in range(2):
        world.clients.append(concern=1, node=master)
        world.run_for(seconds(0.6))
    kill_nodes(world, world.nodes)
    for node in world.nodes:
        lose_entries_after(world, node, 12 if node is master else 10)
    start_nodes(world, world.nodes)
    assert all(node.core.state.has_lost_tail for node in world.nodes)
    recover_without_an_operator(world)
    assert world.master is master


def test_operator_gives_up_an_uncommitted_corrupt_batch_that_blocks_the_election() -> None:
    world = cluster()
    master, (other, lost) = world.master, world.secondaries
    kill_nodes(world, [other, lost])
    for _ in range(2):
        world.clients.append(concern=1, node=master)
        world.run_for(seconds(0.6))
    kill_nodes(world, [master])
    corrupt_entry(world, master, 13)
    world.faults.install_empty_disk(lost)
    check_recovery(world)
    assert world.counts["operator: corrupt only copy"] == 1


def test_new_master_replaces_a_link_on_which_no_hello_arrived() -> None:
    world = cluster()
    old, (winner, silent) = world.master, world.secondaries
    world.network.cut(winner, silent)
    remote = next(one for one in winner.core.remotes if one.peer_url == silent.url)
    wait_until(world, lambda: remote.link is None)
    silent.suspend()  # Its host accepts the next connection, and then loses power.
    wait_until(world, lambda: remote.link is not None)
    world.network.process_ended(silent, silently=True)
    world.faults.lose_power(silent)
    transfer_leadership(world, winner)
    assert old.core.role is RaftRole.FOLLOWER
    recover_without_an_operator(world)


def test_non_voter_gets_no_vote_until_it_has_a_batch_of_the_take_over() -> None:
    """It could not use that vote, so nobody could be elected if the new master then restarted."""
    world = cluster()
    survivor, non_voter = world.secondaries
    world.faults.wipe(world.master)
    kill_nodes(world, [survivor])
    survivor.role = Role.MASTER
    world.restart_with_flags(survivor, takes_over=True)
    survivor.role, survivor.takes_over = Role.SECONDARY, False
    wait_until(world, lambda: survivor.is_leading)
    peers = survivor.core.leader.replicas.peers
    wait_until(world, lambda: any(peer.state is LinkState.STREAMING for peer in peers))
    non_voter.suspend()
    world.run_for(seconds(1.0))
    kill_nodes(world, [survivor, non_voter])
    recover_without_an_operator(world)


def test_master_refuses_a_read_whose_lag_limit_is_shorter_than_a_round_trip() -> None:
    world = cluster(latency=(300, 300))
    read = world.clients.read(world.master, max_lag=1)
    wait_until(world, lambda: read.answer, within_s=1.0)
    assert not read.answer.is_fresh_enough


# --- lost volumes -------------------------------------------------------------------------------


@pytest.mark.parametrize("survivor", range(3))
def test_two_empty_volumes_wait_for_the_survivor_and_for_an_operator(survivor: int) -> None:
    world = cluster()
    lost = [node for node in world.nodes if node is not world.nodes[survivor]]
    kill_nodes(world, world.nodes)
    world.faults.wipe(*lost)
    start_nodes(world, lost)
    world.run_for(seconds(10.0))
    assert [node.core.state.log_id for node in lost] == [None, None]
    check_recovery(world)
    assert world.counts["operator: lost majority"] == 1


def test_leader_check_completes_when_a_voter_that_it_awaits_is_removed() -> None:
    world = cluster(secondaries=3, delays=(0.0, 0.0, 0.0))
    master, (_, *silent) = world.master, world.secondaries
    for node in silent:
        node.suspend()
    read = world.clients.read(master, is_linearizable=True)
    world.run_for(seconds(0.1))  # Two of the four voters have confirmed the round.
    world.membership.remove(silent[0])
    wait_until(world, lambda: read.answer)
    assert read.answer.is_fresh_enough
    recover_without_an_operator(world)


def test_take_over_by_a_replacement_removes_the_member_that_it_replaced() -> None:
    world = cluster()
    master, (replaced, lost) = world.master, world.secondaries
    kill_nodes(world, [lost])
    world.faults.wipe(replaced)
    start_nodes(world, [replaced])  # It copies the log, but no majority can add it.
    wait_until(world, lambda: replaced.core.state.durable_head == master.core.state.durable_head)
    for node in (master, lost):
        world.faults.install_empty_disk(node)
    check_recovery(world)
    assert world.master is replaced
    assert len(world.membership.committed.nodes) == 3


@in_both_modes
def test_replacement_stays_incomplete_if_it_is_killed_after_its_first_batch(has_failover) -> None:
    world = cluster(has_failover=has_failover, window=1, tick=(3000, 3000))
    replaced = world.secondaries[0]
    world.faults.wipe(replaced)
    start_nodes(world, [replaced])
    wait_until(world, lambda: replaced.core.state.visible_id)
    kill_nodes(world, [replaced])
    start_nodes(world, [replaced])
    assert 0 < replaced.core.state.visible_id < 12
    assert replaced.completeness.incomplete_log() is not None
    recover_without_an_operator(world)


def test_replacement_is_incomplete_while_its_master_recovers_lost_entries() -> None:
    world = cluster(has_failover=False, window=1, sync=(2000, 2000), entries=0)
    for _ in range(6):
        world.clients.append(concern="all")
        world.run_for(seconds(2.0))
    master, replaced = world.master, world.secondaries[0]
    kill_nodes(world, [master])
    lose_entries_after(world, master, 1)
    world.faults.wipe(replaced)
    start_nodes(world, [master, replaced])
    wait_until(world, lambda: replaced.core.state.visible_id >= 2)
    assert replaced.completeness.incomplete_log() is not None
    recover_without_an_operator(world)


def test_first_master_leads_again_if_it_dies_before_its_new_epoch_is_durable() -> None:
    """The secondaries dial it before there is a membership, and adopt the epoch in its `Hello`."""
    world = World(FastRandom(0), quiet_profile(has_failover=True))
    master = world.master
    world.network.sever("n1", "n2")
    start_nodes(world, world.nodes)
    wait_until(world, lambda: all(node.core.remotes for node in world.nodes))
    assert isinstance(append(world, "all"), Stored)
    world.faults.kill(master)
    world.start(master)
    master.writer.hangs_until = world.clock.now + seconds(60.0)
    remotes = [node.core.remotes[0] for node in world.secondaries]
    wait_until(world, lambda: master.core.epoch == 2)
    old_links = [one.link for one in remotes]
    for node in world.secondaries:
        world.network.cut(master, node)
    wait_until(world, lambda: all(one.hello and one.link not in old_links for one in remotes))
    world.run_for(seconds(0.1))
    world.faults.kill(master)
    world.start(master)
    wait_until(world, lambda: world.is_serving)
    assert isinstance(append(world, "all"), Stored)
