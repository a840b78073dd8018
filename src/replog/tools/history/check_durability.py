"""Check that each acknowledged append is on at least `w` disks, and that all disks converge.

PURE.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from math import inf

from replog.tools.history.appends import AppendAcknowledgement, AppendIndex
from replog.tools.history.check_reads import Observations, last_observed_id
from replog.tools.history.disk_losses import DataLosses
from replog.tools.history.findings import FindingKind, HistoryFinding, quote_message
from replog.tools.history.parser import History, HistoryError
from replog.tools.history.records import DiskRecord
from replog.tools.history.reference_log import FINAL_SNAPSHOT, ReferenceLog


def check_disks(
    history: History,
    log: ReferenceLog,
    appends: AppendIndex,
    observations: Observations,
    losses: DataLosses,
) -> Iterator[HistoryFinding]:
    """Yield findings for entries that the disk snapshots lack or should not contain."""
    snapshots = _group_snapshots(history)
    for name, disks in snapshots.items():
        yield from _check_contents(
            history, log, observations, losses, disks.values(), is_end=name == FINAL_SNAPSHOT
        )
    yield from _check_copy_counts(history, appends, observations, snapshots, losses)


def _group_snapshots(history: History) -> dict[str, dict[str, DiskRecord]]:
    """Return the disks of each snapshot, by node, earliest snapshot first."""
    snapshots: dict[str, dict[str, DiskRecord]] = {}
    for disk in history.disks:
        if snapshots.setdefault(disk.snapshot, {}).setdefault(disk.node, disk) is not disk:
            raise HistoryError(
                f"line {history.line_number(disk)}: there is a second disk record for {disk.node} "
                f"in snapshot {disk.snapshot!r}"
            )
    return dict(sorted(snapshots.items(), key=lambda item: _snapshot_time(item[1])))


def _snapshot_time(disks: dict[str, DiskRecord]) -> float:
    return min(disk.at for disk in disks.values())


def _check_contents(
    history: History,
    log: ReferenceLog,
    observations: Observations,
    losses: DataLosses,
    disks: Iterable[DiskRecord],
    *,
    is_end: bool,
) -> Iterator[HistoryFinding]:
    """Yield findings for disks whose contents differ from the log.

    Before the final snapshot, any node but a fixed master may hold uncommitted entries that will be
    truncated, so only entries that no client sent are an anomaly there. Corrupted disks are
    skipped.
    """
    for disk in disks:
        if not is_end and losses.is_corrupt(disk.node, disk.at):
            continue
        finding = observations.check_disk(disk)
        if (
            finding is None
            and (premature := observations.check_no_unsent_entries(disk)) is not None
        ):
            yield premature
        if is_end:
            last = last_observed_id(disk)
            line_number = history.line_number(disk)
            if finding is not None:
                yield HistoryFinding(
                    FindingKind.DIVERGED, line_number, f"at the end of the history, {finding.text}"
                )
            elif last < len(log):
                text = (
                    f"at the end of the history, {disk.node} held entries up to id {last}, but "
                    f"the log ends at {len(log)}"
                )
                yield HistoryFinding(FindingKind.DIVERGED, line_number, text)
        elif finding is not None and (
            disk.node == history.master or finding.kind is FindingKind.PHANTOM
        ):
            yield finding


def _check_copy_counts(
    history: History,
    appends: AppendIndex,
    observations: Observations,
    snapshots: dict[str, dict[str, DiskRecord]],
    losses: DataLosses,
) -> Iterator[HistoryFinding]:
    """Yield findings for acknowledged appends that are on fewer than `w` disks in a snapshot.

    The log is a sequence, so it is enough to check the highest acknowledged append for each `w`.
    """
    acknowledgements = appends.acknowledgements
    trackers = [
        _HighestAckTracker(None),
        *(_HighestAckTracker(node) for node in history.nodes if losses.has_loss(node)),
    ]
    counted = 0
    for name, disks in snapshots.items():
        moment = _snapshot_time(disks)
        while counted < len(acknowledgements) and acknowledgements[counted].returned <= moment:
            for tracker in trackers:
                tracker.record(acknowledgements[counted], losses)
            counted += 1
        for tracker in trackers:
            since = tracker.last_loss_time(moment, losses)
            if since == tracker.since:
                intact_disks = {
                    node: disk
                    for node, disk in disks.items()
                    if losses.last_loss_at(node, moment) <= since
                }
                yield from _check_under_replicated(
                    history, observations, tracker, intact_disks, name
                )


class _HighestAckTracker:
    """Tracks the highest acknowledged append per write concern, since a given node last lost data.

    With `node=None`, it covers the whole history. An append that started after the loss must be
    fully present on disks that have lost nothing since. An earlier one may have had a copy on the
    lost disk.
    """

    def __init__(self, node: str | None) -> None:
        self._node = node
        self.since = -inf
        self.by_node_count: dict[int, AppendAcknowledgement] = {}

    def last_loss_time(self, at: float, losses: DataLosses) -> float:
        return -inf if self._node is None else losses.last_loss_at(self._node, at)

    def record(self, acknowledgement: AppendAcknowledgement, losses: DataLosses) -> None:
        since = self.last_loss_time(acknowledgement.returned, losses)
        if since != self.since:
            self.since = since
            self.by_node_count = {}
        if acknowledgement.invoked_at > since:
            previous = self.by_node_count.get(acknowledgement.node_count)
            if previous is None or previous.last_id < acknowledgement.last_id:
                self.by_node_count[acknowledgement.node_count] = acknowledgement


def _check_under_replicated(
    history: History,
    observations: Observations,
    tracker: _HighestAckTracker,
    intact_disks: dict[str, DiskRecord],
    snapshot: str,
) -> Iterator[HistoryFinding]:
    """Yield findings for the appends in `tracker` that are on too few of the `intact_disks` disks.

    A node whose disk was lost or not inspected is assumed to have held a copy.
    """
    last_id_by_node = {
        node: observations.matching_prefix_length(disk) for node, disk in intact_disks.items()
    }
    unchecked_count = len(history.nodes) - sum(
        last is not None for last in last_id_by_node.values()
    )
    for node_count, acknowledgement in sorted(tracker.by_node_count.items()):
        holders = [
            node
            for node, last in last_id_by_node.items()
            if last is not None and last >= acknowledgement.last_id
        ]
        master = None if history.master is None else last_id_by_node.get(history.master)
        is_missing_on_master = master is not None and master < acknowledgement.last_id
        if len(holders) + unchecked_count >= node_count and not is_missing_on_master:
            continue
        append = acknowledgement.append
        text = (
            f"{quote_message(append.messages[-1])}, id {acknowledgement.last_id}, "
            "was acknowledged with "
            f'"{append.outcome}" at w={append.w}, but in snapshot {snapshot!r} it is on '
            f"{len(holders)} of {len(history.nodes)} disks"
        )
        if unchecked_count:
            text += f" ({unchecked_count} could not be checked)"
        if is_missing_on_master:
            text += ", and not on the master's"
        yield HistoryFinding(FindingKind.TOO_FEW_DISKS, history.line_number(append), text)
