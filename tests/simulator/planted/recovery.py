"""Bugs that keep a cluster from recovering, or let a node present a part of the log as whole.

PURE.
"""

from __future__ import annotations

from replog.core.follower.follower import Follower
from replog.core.follower.handshake import Handshake
from replog.core.leader.leader import Leader
from replog.core.leader.membership_changes import MembershipChanges
from replog.core.leader.reads import LeaderReads
from replog.core.leader.replication import Replicator
from replog.core.leader.single_voter import adoption, reasons
from replog.core.raft import Raft
from replog.core.repair import LogRepair
from replog.core.retention import Retention
from replog.node.disk.disk_jobs import DiskJobs
from replog.node.disk.read_jobs import ReadJobs
from replog.node.reading.completeness import Completeness
from replog.storage import repair, repairer
from replog.storage.files import DataFiles
from replog.storage.recent_batches import RecentBatches
from replog.storage.recovery import recovery
from tests.simulator.planted.bug import ONLY_A_SINGLE_VOTER_RECOVERS, PlantedBug, edit

SCENARIOS = "tests/simulator/test_recovery.py::"
NEEDS_ELECTIONS = "a fixed master holds no elections"


def ignore_unreadable_entries(patch) -> None:
    """A master that lost its tail does not wait for entries that a secondary cannot read."""
    edit(adoption, "last_id_to_recover", " or may_hold_lost_entries", "")(patch)
    patch.setattr(reasons, "last_id_to_recover", adoption.last_id_to_recover)


def keep_the_range_of_a_read_error(patch) -> None:
    """A node verifies damage again only if its first batch has become valid."""
    edit(recovery, "reads_differently", "damage.is_read_error", "False")(patch)
    patch.setattr(repairer, "reads_differently", recovery.reads_differently)


BUGS = (
    PlantedBug(
        "announce the epoch that a single voter is still storing",
        "P9",
        edit(Handshake, "handle_link_opened", "self._durable_epoch,", "state.epoch,"),
        not_with_fixed_master=NEEDS_ELECTIONS,
        test=f"{SCENARIOS}test_first_master_leads_again_if_it_dies_before_its_new_epoch_is_durable",
    ),
    PlantedBug(
        "forget the report after restoring a segment",
        "R13",
        edit(
            Follower, "_handle_slow_path_event", "self._handshake.maybe_send_report(out)",
            "isinstance(event, LogStartChanged | RepairStored) or "
            "self._handshake.maybe_send_report(out)",
        ),
        test=f"{SCENARIOS}test_follower_keeps_replicating_if_it_rejoins_while_it_restores_a_segment",
    ),
    PlantedBug(
        "never check damage again",
        "R13",
        edit(repairer.Repairer, "recheck_damage", "elif damage and", "elif False and"),
        focus="fail reads",
    ),
    PlantedBug(
        "take an outage of the disk for corruption",
        "recovery",
        edit(recovery, "_require_readable_disk", "surveyed.files[-1:]", "()"),
        test=f"{SCENARIOS}test_nodes_that_start_while_no_read_succeeds_discard_nothing",
    ),
    PlantedBug(
        "keep a silent link after an election",
        "R11",
        edit(Raft, "_hand_links_to_leader", "remote.link is None", "remote.hello is None"),
        test=f"{SCENARIOS}test_new_master_replaces_a_link_on_which_no_hello_arrived",
    ),
    PlantedBug(
        "dial no peer while damage hides the membership",
        "R13",
        edit(Raft, "_dial_all", "self._had_membership and", "False and"),
        test=f"{SCENARIOS}test_node_whose_only_membership_is_corrupt_finds_its_peers_without_a_master",
    ),
    PlantedBug(
        "keep the replaced member after a take-over",
        "P9",
        edit(
            MembershipChanges, "membership_after_take_over", "node.peer_url != state.peer_url",
            "node.node_id != state.node_id",
        ),
        test=f"{SCENARIOS}test_take_over_by_a_replacement_removes_the_member_that_it_replaced",
    ),
    PlantedBug(
        "end a fetch before its last empty batches",
        "R13",
        edit(ReadJobs, "_fetched_batches", "after.last_id == job.through", "False"),
        test=f"{SCENARIOS}test_repair_fetches_the_empty_batches_at_the_end_of_a_corrupt_range",
    ),
    PlantedBug(
        "refuse a segment that empty batches follow",
        "R13",
        edit(repair, "restore_preceding_segment", "if not part", "if len(parts) > 1 or not part"),
        test=f"{SCENARIOS}test_lost_segment_is_restored_if_the_next_one_starts_with_an_empty_batch",
    ),
    PlantedBug(
        "serve trimmed batches as the log start",
        "R13",
        edit(RecentBatches, "read_cached", "self._segment_set.first_id > 1", "False"),
        test=f"{SCENARIOS}test_corrupt_first_batch_of_a_trimmed_log_is_repaired",
    ),
    PlantedBug(
        "compare logs while adopting trimmed entries",
        "R8",
        edit(Replicator, "_resolve_mismatch", " or ends_before_trim", ""),
        not_with_failover=ONLY_A_SINGLE_VOTER_RECOVERS,
        test=f"{SCENARIOS}test_fixed_master_adopts_its_lost_log_from_a_secondary_that_missed_a_trim",
    ),
    PlantedBug(
        "ignore unreadable entries",
        "R8",
        ignore_unreadable_entries,
        not_with_failover=ONLY_A_SINGLE_VOTER_RECOVERS,
        test=f"{SCENARIOS}test_fixed_master_waits_for_lost_entries_that_a_secondary_cannot_read_yet",
    ),
    PlantedBug(
        "truncate an unreadable tail without a master",
        "R13",
        edit(Handshake, "truncate_damaged_tail", " and not damage[0].is_read_error", ""),
        test=f"{SCENARIOS}test_nodes_that_start_while_their_last_segments_are_unreadable_discard_nothing",
    ),
    PlantedBug(
        "keep the ranges that storage no longer lists",
        "R13",
        edit(LogRepair, "set_damage", "damage, version\n", "damage or self.damage[1:], version\n"),
        test=f"{SCENARIOS}test_one_repair_clears_every_range_that_has_become_readable",
    ),
    PlantedBug(
        "count the confirmations of a leader check only when one arrives",
        "P9",
        edit(LeaderReads, "maybe_start_leader_check", "self._maybe_finish_leader_check(out)", ""),
        test=f"{SCENARIOS}test_leader_check_completes_when_a_voter_that_it_awaits_is_removed",
    ),
    PlantedBug(
        "enable failover on a damaged master",
        "R13",
        edit(Leader, "_maybe_change_membership", " and not self.state.damage", ""),
        test=f"{SCENARIOS}test_first_master_enables_failover_only_with_an_intact_log",
    ),
    PlantedBug(
        "report a repair without the remaining damage",
        "R13",
        edit(
            DiskJobs, "_events_after_recovery", "(before, *self._state_change_events(), after)",
            "(*self._state_change_events(), msgspec.structs.replace(after, damage=()))",
        ),
        test=f"{SCENARIOS}test_repair_reports_the_damage_that_the_core_has_not_heard_of_yet",
    ),
    PlantedBug(
        "try to repair a first batch that was trimmed",
        "R13",
        edit(Retention, "is_first_batch_beyond_repair", "< self.first_id", "< 0"),
        test=f"{SCENARIOS}test_follower_with_a_corrupt_first_batch_resyncs_after_missing_a_trim",
    ),
    PlantedBug(
        "overlook an adopted trim",
        "P7",
        edit(Leader, "record_recovered_trim", "self._pending_membership is None", "False"),
        not_with_failover=ONLY_A_SINGLE_VOTER_RECOVERS,
        test=f"{SCENARIOS}test_fixed_master_applies_a_trim_that_it_lost_and_adopts_again",
    ),
    PlantedBug(
        "keep the range of a read error that has passed",
        "R13",
        keep_the_range_of_a_read_error,
        test=f"{SCENARIOS}test_corruption_behind_a_read_error_is_repaired_once_the_error_passes",
    ),
    PlantedBug(
        "promote a non-voter that missed the take-over",
        "P9",
        edit(MembershipChanges, "next_membership", "self._has_latest_epoch(peer)", "True"),
        test=f"{SCENARIOS}test_non_voter_gets_no_vote_until_it_has_a_batch_of_the_take_over",
    ),
    PlantedBug(
        "repeat leader checks that are too slow for a read",
        "P9",
        edit(LeaderReads, "release_reads", "read.deadline = min(", "min("),
        test=f"{SCENARIOS}test_master_refuses_a_read_whose_lag_limit_is_shorter_than_a_round_trip",
    ),
    PlantedBug(
        "let reads wait for a new master without a timeout",
        "P4",
        edit(LeaderReads, "expire_reads", "deadline <= self._state.now", "False"),
        focus="read",
        not_with_fixed_master="a fixed master knows its commit index from the start",
    ),
    PlantedBug(
        "start a log without all founding nodes",
        "R9",
        edit(Raft, "bootstrap_wait_reason", "nodes if requires_all else ", ""),
        focus="wipe two",
        not_with_fixed_master=NEEDS_ELECTIONS,
    ),
    PlantedBug(
        "present an unfinished copy as whole",
        "P3",
        edit(Completeness, "incomplete_log", " or self.unfinished_copy()", ""),
        focus="wipe",
    ),
    PlantedBug(
        "trust any commit index during the first copy",
        "P3",
        edit(Completeness, "_record_first_commit_index", "confirmation |=", "confirmation &="),
        test=f"{SCENARIOS}test_replacement_is_incomplete_while_its_master_recovers_lost_entries",
    ),
    PlantedBug(
        "record the first copy only once its end is known",
        "P3",
        edit(Completeness, "_store_missing_tail", " or is_unknown", ""),
        test=f"{SCENARIOS}test_replacement_stays_incomplete_if_it_is_killed_after_its_first_batch",
    ),
    PlantedBug(
        "forget a lost tail once it is truncated",
        "P3",
        edit(Completeness, "__init__", "damage.last_id is None", "False"),
        focus="lose tail",
        not_with_failover="the core keeps `has_lost_tail` until its master says that it caught up",
    ),
    PlantedBug(
        "keep repairing a log that the master has trimmed",
        "R13",
        edit(Handshake, "maybe_truncate_unrepairable_range", "heartbeat.log_start_id", "0"),
        test=f"{SCENARIOS}test_follower_resyncs_if_the_master_trims_the_range_that_it_repairs",
    ),
    PlantedBug(
        "start a resync without recording it",
        "P3",
        edit(DiskJobs, "_apply_change", "self._record_resync()", "pass"),
        test=f"{SCENARIOS}test_follower_that_dies_in_a_resync_presents_no_shortened_log",
    ),
    PlantedBug(
        "replace every unreadable block after a repair with zeros",
        "R13",
        edit(repair, "_copy_range", "=skips_bad_blocks)", "=True)"),
        test=f"{SCENARIOS}test_repair_during_read_errors_keeps_the_entries_after_a_second_damaged_range",
    ),
    PlantedBug(
        "keep appends waiting after the master has restored a segment",
        "R10",
        edit(Raft, "_handle_repair_progress", "isinstance(event, LogStartChanged)", "False"),
        test=f"{SCENARIOS}test_wait_for_all_copies_ends_when_the_master_has_restored_its_segment",
    ),
    PlantedBug(
        "truncate bytes that cannot be read without keeping them",
        "R14",
        edit(DataFiles, "_link_file", "self.filesystem.link(self.path(name), path)", "pass"),
        test=f"{SCENARIOS}test_follower_keeps_an_unreadable_range_that_it_truncates",
    ),
)  # fmt: skip
