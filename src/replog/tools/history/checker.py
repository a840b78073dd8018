"""Check a history against the log's guarantees.

PURE. The checker uses only what clients and disk snapshots observed, never a node's own status.
Apart from sorting, it runs in time linear in the size of the history.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from replog.tools.history.appends import AppendIndex
from replog.tools.history.check_appends import check_appends
from replog.tools.history.check_durability import check_disks
from replog.tools.history.check_liveness import check_liveness
from replog.tools.history.check_reads import Observations, check_freshness
from replog.tools.history.disk_losses import DataLosses
from replog.tools.history.findings import FindingKind, HistoryFinding
from replog.tools.history.parser import History, read_history
from replog.tools.history.records import FaultRecord
from replog.tools.history.reference_log import reconstruct_log

_RANK_BY_KIND = {kind: rank for rank, kind in enumerate(FindingKind)}


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of checking a history.

    Attributes:
        findings: the violations in the order of `FindingKind`. It is empty if all guarantees held.
        counts: the numbers of "appends", "reads", "disks", "faults" and log "entries" checked.
    """

    findings: tuple[HistoryFinding, ...]
    counts: Mapping[str, int]


def check_history(source: Iterable[bytes]) -> CheckResult:
    """Check the history in the lines of `source`.

    Raises:
        HistoryError: the history is malformed, or lacks information needed for the check.
    """
    history = read_history(source)
    appends = AppendIndex(history)
    disk_losses = DataLosses(history.faults, history.nodes, history.master)
    log = reconstruct_log(history, disk_losses)
    appends.locate_in_log(log.ids_by_message)
    visibility_losses = _visible_entry_losses(history)
    observations = Observations(history, log, appends, master_wiped_at=disk_losses.master_wiped_at)

    def findings() -> Iterator[HistoryFinding]:
        yield from check_appends(history, log, appends, disk_losses)
        yield from observations.check_reads()
        yield from check_freshness(
            history,
            appends,
            observations.reads,
            visibility_losses=visibility_losses,
            disk_losses=disk_losses,
        )
        yield from check_disks(history, log, appends, observations, disk_losses)
        yield from check_liveness(history, log)

    ordered = sorted(findings(), key=lambda finding: (_RANK_BY_KIND[finding.kind], finding.line))
    return CheckResult(tuple(ordered), _count_records(history, len(log)))


def _visible_entry_losses(history: History) -> DataLosses:
    """Return the faults after which a node may serve fewer entries than it did before.

    A secondary may serve fewer after it loses power or the master's disk is wiped, until it learns
    the commit index again. A fixed master serves all its durable entries, so it must serve as many
    after a power loss as before.
    """
    master = history.master
    secondaries = [node for node in history.nodes if node != master]
    resets = [
        FaultRecord(fault.at, "lost-power")
        for fault in history.faults
        if fault.what == "wiped" and fault.node in {master, None}
    ]
    return DataLosses(
        [*history.faults, *resets], history.nodes, master, power_sensitive=secondaries
    )


def _count_records(history: History, entries: int) -> Mapping[str, int]:
    return {
        "appends": len(history.appends),
        "reads": len(history.reads),
        "disks": len(history.disks),
        "faults": len(history.faults),
        "entries": entries,
    }
