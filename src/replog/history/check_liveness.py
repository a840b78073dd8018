"""Check that appends and reads succeed again after all faults have healed.

PURE.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import accumulate
from math import inf

from replog.history.disk_losses import REPAIRED
from replog.history.findings import Finding, Kind
from replog.history.parser import History
from replog.history.records import Append, Fault, Read
from replog.history.reference_log import ReferenceLog


def check_liveness(history: History, log: ReferenceLog) -> Iterator[Finding]:
    """Yield findings for each "healed" record whose `within_s` deadline was missed.

    Each check covers the time until the next fault or disk snapshot, which stops the nodes.
    """
    ends = sorted(
        [
            *(fault.at for fault in history.faults if fault.what not in REPAIRED),
            *(disk.at for disk in history.disks),
        ]
    )
    appends = sorted(history.appends, key=_invoked)
    begins = [append.invoked for append in appends]
    latest = list(accumulate(map(_ended, appends), max))
    reads = sorted(history.reads, key=_invoked)
    for fault in history.faults:
        if fault.what == "healed" and fault.within_s is not None:
            end = next((at for at in ends if at > fault.at), inf)
            begin = bisect_left(begins, fault.at)
            stop = bisect_left(begins, end, begin)
            while begin > 0 and latest[begin - 1] > fault.at:
                begin -= 1
            waiting = [
                append
                for append in appends[begin:stop]
                if append.invoked >= fault.at or _ended(append) > fault.at
            ]
            yield from _check_appends(history, waiting, fault, fault.within_s, end)
            begin = bisect_left(reads, fault.at + fault.within_s, key=_invoked)
            stop = bisect_left(reads, end, begin, key=_invoked)
            yield from _check_reads(history, log, reads[begin:stop], fault, end)


def _check_appends(
    history: History, waiting: Sequence[Append], healed: Fault, within_s: float, end: float
) -> Iterator[Finding]:
    """Yield findings for appends that were too slow or failed between `healed` and `end`.

    Until the first "ok", only time during which some client is waiting counts, because clients may
    be idle or give up early. A "pending" response is never late, since the client chose its
    timeout.

    Args:
        waiting: the appends in flight at `healed` or started later, earliest first.
    """
    number = history.number
    waiting = [append for append in waiting if not _is_excused(append, history)]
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
        what = f"the first success came after {waited_s:.3f} s" if first_ok_at < end else "none did"
        text = f"an append must succeed within {within_s} s, but {what}"
        yield Finding(Kind.NOT_LIVE, number(healed), text)
    deadline = healed.at + within_s
    for append in waiting:
        waited_s = min(_ended(append), end) - max(append.invoked, deadline)
        if append.outcome != "pending" and waited_s > within_s:
            text = f"an append waited for {waited_s:.3f} s after the recovery deadline"
        elif append.outcome in {"ok", "pending"} or append.invoked < deadline:
            continue
        elif _has_ended(append, end):
            text = f"an append sent {append.invoked - healed.at:.3f} s after the faults healed "
            text += "was refused" if append.outcome == "refused" else "got no response"
        else:
            continue
        yield Finding(Kind.NOT_LIVE, number(append), text)


def _is_excused(append: Append, history: History) -> bool:
    """Return whether a healthy cluster may refuse it: its key may conflict, or `w` is too high."""
    is_refused_key = append.outcome == "refused" and append.key is not None
    return is_refused_key or append.w > len(history.nodes)


def _waited_s(appends: Sequence[Append], since: float, until: float) -> float:
    """Return the seconds between `since` and `until` during which any of `appends` was waiting."""
    waited_s = 0.0
    for append in appends:
        ended = min(_ended(append), until)
        waited_s += max(0.0, ended - max(append.invoked, since))
        since = max(since, ended)
    return waited_s


def _check_reads(
    history: History, log: ReferenceLog, reads: Sequence[Read], healed: Fault, end: float
) -> Iterator[Finding]:
    """Yield a finding for each node that served none of `reads`, which began after the deadline.

    One successful read clears a node, because the others may have hit a limit. Conditional reads
    and reads beyond the end of the log are ignored, since a healthy node may refuse them.
    """
    cleared = {read.node for read in reads if read.outcome == "ok"}
    failed: dict[str, list[Read]] = {}
    for read in reads:
        if read.node in cleared or read.is_conditional or read.first > len(log):
            continue
        if _has_ended(read, end):
            failed.setdefault(read.node, []).append(read)
    for node, each in failed.items():
        refused = sum(read.outcome == "refused" for read in each)
        text = (
            f"{node} served no read, and {refused} of {len(each)} were refused; the first was "
            f"sent {each[0].invoked - healed.at:.3f} s after the faults healed"
        )
        yield Finding(Kind.NOT_LIVE, history.number(each[0]), text)


def _invoked(line: Append | Read) -> float:
    return line.invoked


def _has_ended(line: Append | Read, end: float) -> bool:
    """Return whether the operation is known to have returned or been abandoned before `end`."""
    ended = line.given_up if line.returned is None else line.returned
    return ended is not None and ended < end


def _ended(append: Append) -> float:
    if append.returned is not None:
        return append.returned
    return append.invoked if append.given_up is None else append.given_up
