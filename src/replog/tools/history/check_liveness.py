"""Check that appends and reads succeed again after all faults have healed.

PURE.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import accumulate
from math import inf

from replog.tools.history.disk_losses import RECOVERY_EVENTS
from replog.tools.history.findings import FindingKind, HistoryFinding
from replog.tools.history.parser import History
from replog.tools.history.records import AppendRecord, FaultRecord, ReadRecord
from replog.tools.history.reference_log import ReferenceLog


def check_liveness(history: History, log: ReferenceLog) -> Iterator[HistoryFinding]:
    """Yield findings for each "healed" record whose `within_s` deadline was missed.

    Each check covers the time until the next fault or disk snapshot, which stops the nodes.
    """
    end_times = sorted(
        [
            *(fault.at for fault in history.faults if fault.what not in RECOVERY_EVENTS),
            *(disk.at for disk in history.disks),
        ]
    )
    appends = sorted(history.appends, key=_invoked_at)
    start_times = [append.invoked for append in appends]
    latest_end_times = list(accumulate(map(_ended_at, appends), max))
    reads = sorted(history.reads, key=_invoked_at)
    for fault in history.faults:
        if fault.what == "healed" and fault.within_s is not None:
            end = next((at for at in end_times if at > fault.at), inf)
            begin = bisect_left(start_times, fault.at)
            stop = bisect_left(start_times, end, begin)
            while begin > 0 and latest_end_times[begin - 1] > fault.at:
                begin -= 1
            waiting = [
                append
                for append in appends[begin:stop]
                if append.invoked >= fault.at or _ended_at(append) > fault.at
            ]
            yield from _check_appends(history, waiting, fault, fault.within_s, end)
            begin = bisect_left(reads, fault.at + fault.within_s, key=_invoked_at)
            stop = bisect_left(reads, end, begin, key=_invoked_at)
            yield from _check_reads(history, log, reads[begin:stop], fault, end)


def _check_appends(
    history: History,
    waiting: Sequence[AppendRecord],
    healed: FaultRecord,
    within_s: float,
    end: float,
) -> Iterator[HistoryFinding]:
    """Yield findings for appends that were too slow or failed between `healed` and `end`.

    Until the first "ok", only time during which some client is waiting counts, because clients may
    be idle or give up early. A "pending" response is never late, since the client chose its
    timeout.

    Args:
        waiting: the appends in flight at `healed` or started later, earliest first.
    """
    line_number = history.line_number
    waiting = [append for append in waiting if not _is_refusal_allowed(append, history)]
    first_ok_at = min(
        (
            append.returned
            for append in waiting
            if append.outcome == "ok" and append.returned is not None
        ),
        default=inf,
    )
    waited_s = _waited_s(waiting, healed.at, min(first_ok_at, end))
    if waited_s > within_s:
        outcome = (
            f"the first success came after {waited_s:.3f} s" if first_ok_at < end else "none did"
        )
        text = f"an append must succeed within {within_s} s after the faults healed, but {outcome}"
        yield HistoryFinding(FindingKind.NOT_LIVE, line_number(healed), text)
    deadline = healed.at + within_s
    for append in waiting:
        waited_s = min(_ended_at(append), end) - max(append.invoked, deadline)
        if append.outcome != "pending" and waited_s > within_s:
            text = f"an append waited for {waited_s:.3f} s after the recovery deadline"
        elif append.outcome in {"ok", "pending"} or append.invoked < deadline:
            continue
        elif _has_ended(append, end):
            text = f"an append sent {append.invoked - healed.at:.3f} s after the faults healed "
            text += "was refused" if append.outcome == "refused" else "got no response"
        else:
            continue
        yield HistoryFinding(FindingKind.NOT_LIVE, line_number(append), text)


def _is_refusal_allowed(append: AppendRecord, history: History) -> bool:
    """Return whether even a healthy cluster may refuse an append, because of its key or `w`."""
    is_refused_key = append.outcome == "refused" and append.key is not None
    return is_refused_key or append.w > len(history.nodes)


def _waited_s(appends: Sequence[AppendRecord], since: float, until: float) -> float:
    """Return the seconds between `since` and `until` during which any of `appends` was waiting."""
    waited_s = 0.0
    for append in appends:
        ended = min(_ended_at(append), until)
        waited_s += max(0.0, ended - max(append.invoked, since))
        since = max(since, ended)
    return waited_s


def _check_reads(
    history: History,
    log: ReferenceLog,
    reads: Sequence[ReadRecord],
    healed: FaultRecord,
    end: float,
) -> Iterator[HistoryFinding]:
    """Yield a finding for each node that served none of `reads`, which began after the deadline.

    One successful read clears a node, because the others may have hit a limit. Conditional reads
    and reads beyond the end of the log are ignored, since a healthy node may refuse them.
    """
    cleared = {read.node for read in reads if read.outcome == "ok"}
    failed: dict[str, list[ReadRecord]] = {}
    for read in reads:
        if read.node in cleared or read.is_conditional or read.first > len(log):
            continue
        if _has_ended(read, end):
            failed.setdefault(read.node, []).append(read)
    for node, failed_reads in failed.items():
        refused = sum(read.outcome == "refused" for read in failed_reads)
        text = (
            f"{node} served no read after the recovery deadline, and refused {refused} of "
            f"{len(failed_reads)} reads; the first was sent "
            f"{failed_reads[0].invoked - healed.at:.3f} s after the faults healed"
        )
        yield HistoryFinding(FindingKind.NOT_LIVE, history.line_number(failed_reads[0]), text)


def _invoked_at(operation: AppendRecord | ReadRecord) -> float:
    return operation.invoked


def _has_ended(operation: AppendRecord | ReadRecord, end: float) -> bool:
    """Return whether the operation is known to have returned or been abandoned before `end`."""
    ended = operation.given_up if operation.returned is None else operation.returned
    return ended is not None and ended < end


def _ended_at(append: AppendRecord) -> float:
    if append.returned is not None:
        return append.returned
    return append.invoked if append.given_up is None else append.given_up
