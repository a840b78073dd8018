"""Check that each append is on at least `w` disks, and that all disks end up identical.

PURE.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from math import inf

from replog.history.appends import Answer, AppendIndex
from replog.history.check_reads import Observations, last_of
from replog.history.disk_losses import Losses
from replog.history.findings import Finding, Kind, quoted
from replog.history.parser import History, HistoryError
from replog.history.records import Disk
from replog.history.reference_log import END, ReferenceLog


def check_disks(
    history: History,
    log: ReferenceLog,
    appends: AppendIndex,
    observations: Observations,
    losses: Losses,
) -> Iterator[Finding]:
    """Yield findings for entries that the disk snapshots lack or should not contain."""
    snapshots = _snapshots(history)
    for name, disks in snapshots.items():
        yield from _check_contents(
            history, log, observations, losses, disks.values(), is_end=name == END
        )
    yield from _check_copy_counts(history, appends, observations, snapshots, losses)


def _snapshots(history: History) -> dict[str, dict[str, Disk]]:
    """Return the disks of each snapshot, by node, earliest snapshot first."""
    found: dict[str, dict[str, Disk]] = {}
    for disk in history.disks:
        if found.setdefault(disk.snapshot, {}).setdefault(disk.node, disk) is not disk:
            raise HistoryError(
                f"line {history.number(disk)}: there is a second disk record for {disk.node} in "
                f"snapshot {disk.snapshot!r}"
            )
    return dict(sorted(found.items(), key=lambda each: _snapshot_time(each[1])))


def _snapshot_time(disks: dict[str, Disk]) -> float:
    return min(disk.at for disk in disks.values())


def _check_contents(
    history: History,
    log: ReferenceLog,
    observations: Observations,
    losses: Losses,
    disks: Iterable[Disk],
    *,
    is_end: bool,
) -> Iterator[Finding]:
    """Yield findings for disks whose contents differ from the log.

    Before the final snapshot, a secondary may hold uncommitted entries that will be truncated, so
    only entries that no client sent are an anomaly there. Corrupted disks are skipped.
    """
    for disk in disks:
        if not is_end and losses.is_corrupt(disk.node, disk.at):
            continue
        finding = observations.check_disk(disk)
        if finding is None and (early := observations.too_early(disk)) is not None:
            yield early
        if is_end:
            last, number = last_of(disk), history.number(disk)
            if finding is not None:
                yield Finding(Kind.DIVERGED, number, f"at the end of the history, {finding.text}")
            elif last < len(log):
                text = (
                    f"at the end of the history, {disk.node} held entries up to id {last}, but "
                    f"the log ends at {len(log)}"
                )
                yield Finding(Kind.DIVERGED, number, text)
        elif finding is not None and (
            disk.node == history.nodes[0] or finding.kind is Kind.PHANTOM
        ):
            yield finding


def _check_copy_counts(
    history: History,
    appends: AppendIndex,
    observations: Observations,
    snapshots: dict[str, dict[str, Disk]],
    losses: Losses,
) -> Iterator[Finding]:
    """Report the highest acknowledged append per snapshot and `w`, if too few disks have it."""
    answers = appends.answers
    bounds = [
        _HighestAcknowledged(None),
        *(_HighestAcknowledged(node) for node in history.nodes if losses.has(node)),
    ]
    counted = 0
    for name, disks in snapshots.items():
        moment = _snapshot_time(disks)
        while counted < len(answers) and answers[counted].returned <= moment:
            for bound in bounds:
                bound.record(answers[counted], losses)
            counted += 1
        for bound in bounds:
            since = bound.since_at(moment, losses)
            if since == bound.since:
                clean = {
                    node: disk
                    for node, disk in disks.items()
                    if losses.since(node, moment) <= since
                }
                yield from _under_replicated(history, observations, bound, clean, name)


class _HighestAcknowledged:
    """The highest acknowledged append for each number of copies, since one node last lost data.

    With `node=None`, it covers the whole history. An append that started after the loss must be
    fully present on disks that have lost nothing since. An earlier one may have had a copy on the
    lost disk.
    """

    def __init__(self, node: str | None) -> None:
        self._node = node
        self.since = -inf
        self.furthest: dict[int, Answer] = {}

    def since_at(self, at: float, losses: Losses) -> float:
        return -inf if self._node is None else losses.since(self._node, at)

    def record(self, answer: Answer, losses: Losses) -> None:
        since = self.since_at(answer.returned, losses)
        if since != self.since:
            self.since, self.furthest = since, {}
        if answer.invoked > since:
            before = self.furthest.get(answer.copies)
            if before is None or before.last < answer.last:
                self.furthest[answer.copies] = answer


def _under_replicated(
    history: History,
    observations: Observations,
    bound: _HighestAcknowledged,
    clean: dict[str, Disk],
    snapshot: str,
) -> Iterator[Finding]:
    """Yield findings for the appends in `bound` that are on too few of the `clean` disks.

    A node whose disk was lost or not inspected is assumed to have held a copy.
    """
    held = {node: observations.held(disk) for node, disk in clean.items()}
    others = len(history.nodes) - sum(last is not None for last in held.values())
    for copies, answer in sorted(bound.furthest.items()):
        holding = [node for node, last in held.items() if last is not None and last >= answer.last]
        master = held.get(history.nodes[0])
        if len(holding) + others >= copies and (master is None or master >= answer.last):
            continue
        append = answer.append
        text = (
            f"{quoted(append.messages[-1])}, id {answer.last}, was acknowledged with "
            f'"{append.outcome}" at w={append.w}, but in snapshot {snapshot!r} it is on '
            f"{len(holding)} of {len(history.nodes)} disks"
            + (f" ({others} could not be checked)" if others else "")
            + ("" if master is None or master >= answer.last else ", and not on the master's")
        )
        yield Finding(Kind.TOO_FEW_DISKS, history.number(append), text)
