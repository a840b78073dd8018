"""Judges a history: were the promises kept, as far as clients and disks can tell?

PURE. It takes no node's word for anything, and works in about linear time: it sorts, and looks
at each message that stands in the history a few times.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from replog.history.appends import AppendIndex
from replog.history.check_appends import judge_appends
from replog.history.check_durability import judge_disks
from replog.history.check_liveness import judge_liveness
from replog.history.check_reads import Observations, judge_freshness
from replog.history.disk_losses import Losses
from replog.history.findings import Finding, Kind
from replog.history.parser import History, read_history
from replog.history.records import Fault
from replog.history.reference_log import log_of

_ORDER = {kind: place for place, kind in enumerate(Kind)}


@dataclass(frozen=True, slots=True)
class Verdict:
    """What came of judging a history.

    Attributes:
        findings: what was broken, by kind, in the order of `Kind`; empty if all was kept.
        counts: of what was judged: "appends", "reads", "disks", "faults", and "entries" of the log.
    """

    findings: tuple[Finding, ...]
    counts: Mapping[str, int]


def judge(source: Iterable[bytes]) -> Verdict:
    """Judge the lines of a history.

    Raises:
        HistoryError: it is none, or it leaves open what has to be known.
    """
    history = read_history(source)
    asked = AppendIndex(history)
    held = Losses(history.faults, history.nodes)
    log = log_of(history, held)
    asked.find(log.places)
    shown = _losses_of_sight(history)
    sights = Observations(history, log, asked, forgot=held.wiped_at(history.nodes[0]))

    def findings() -> Iterator[Finding]:
        yield from judge_appends(history, log, asked, held)
        yield from sights.judge_reads()
        yield from judge_freshness(history, asked, sights.reads, shown=shown, held=held)
        yield from judge_disks(history, log, asked, sights, held)
        yield from judge_liveness(history, log)

    found = sorted(findings(), key=lambda finding: (_ORDER[finding.kind], finding.line))
    return Verdict(tuple(found), _counts(history, len(log)))


def _losses_of_sight(history: History) -> Losses:
    """Return since when each node can be held to what it showed.

    A master shows all that it holds durably. A secondary learns anew what it may show when its
    power was lost, and from a master that has another disk.
    """
    master, *secondaries = history.nodes
    anew = [
        Fault(fault.at, "lost-power")
        for fault in history.faults
        if fault.what == "wiped" and fault.node in {master, None}
    ]
    return Losses([*history.faults, *anew], history.nodes, powered=secondaries)


def _counts(history: History, entries: int) -> Mapping[str, int]:
    return {
        "appends": len(history.appends),
        "reads": len(history.reads),
        "disks": len(history.disks),
        "faults": len(history.faults),
        "entries": entries,
    }
