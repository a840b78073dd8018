"""Check that acknowledged appends are stored exactly once, atomically and in real-time order.

PURE.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from replog.history.appends import AppendIndex, LogicalAppend
from replog.history.disk_losses import Losses
from replog.history.findings import Finding, Kind, quoted
from replog.history.parser import History
from replog.history.records import Append
from replog.history.reference_log import ReferenceLog


def check_appends(
    history: History, log: ReferenceLog, appends: AppendIndex, losses: Losses
) -> Iterator[Finding]:
    """Yield the anomalies between append responses and the log. Call `AppendIndex.find` first."""
    number = history.number
    yield from _duplicates(log, appends, number)
    yield from _phantoms(log, appends, number)
    for logical in appends.each:
        if len(logical.messages) > 1 and logical.log_position and not _is_contiguous(logical, log):
            text = (
                f"{_describe(logical)} must be stored as one unit, but the log has only part of "
                f"it at id {logical.log_position}"
            )
            yield Finding(Kind.TORN, number(logical.first), text)
        elif logical.retries or logical.first.first_id not in {logical.log_position, None}:
            yield from _misplaced(logical, log, history, losses)
    yield from _out_of_order(appends, number, losses.wiped_at(history.nodes[0]))


def _describe(logical: LogicalAppend) -> str:
    more = f" and {len(logical.messages) - 1} more" if len(logical.messages) > 1 else ""
    return f"{quoted(logical.messages[0])}{more}"


def _is_contiguous(logical: LogicalAppend, log: ReferenceLog) -> bool:
    """Return whether an append's messages are contiguous. Unobserved ids are assumed to match."""
    differs_at = log.differs_at(logical.log_position, logical.messages)
    return differs_at is None or (differs_at > len(log) and not log.is_final)


def _duplicates(
    log: ReferenceLog, appends: AppendIndex, number: Callable[[Append], int]
) -> Iterator[Finding]:
    for message, entry_id in log.duplicates():
        logical = appends.of.get(message)
        line = number(logical.attempts[-1]) if logical is not None else 0
        first_id = log.ids_by_message[message]
        text = f"{quoted(message)} is stored at id {first_id} and again at id {entry_id}"
        yield Finding(Kind.DUPLICATE, line, text)
    by_key: dict[str, LogicalAppend] = {}
    for logical in appends.each:
        key = logical.first.key
        if key is not None and logical.log_position:
            other = by_key.setdefault(key, logical)
            if other is not logical:
                text = (
                    f"key {key!r} is stored with both {_describe(other)} and {_describe(logical)}"
                )
                yield Finding(Kind.DUPLICATE, number(logical.attempts[-1]), text)


def _phantoms(
    log: ReferenceLog, appends: AppendIndex, number: Callable[[Append], int]
) -> Iterator[Finding]:
    of = appends.of
    for message, entry_id in log.ids_by_message.items():
        logical = of.get(message)
        if logical is None:
            text = f"{quoted(message)} is stored at id {entry_id}, but no client sent it"
            yield Finding(Kind.PHANTOM, 0, text)
        elif logical.is_refused:
            text = f"{quoted(message)} was refused, but is stored at id {entry_id}"
            yield Finding(Kind.PHANTOM, number(logical.attempts[-1]), text)


def _misplaced(
    logical: LogicalAppend, log: ReferenceLog, history: History, losses: Losses
) -> Iterator[Finding]:
    """Yield a finding for each response that gave an id at which the append is not stored."""
    for append in logical.attempts:
        reported_id = append.first_id
        if (
            reported_id is None
            or reported_id == logical.log_position
            or losses.may_have_taken(append)
        ):
            continue
        if logical.log_position:
            text = (
                f"{_describe(logical)} was acknowledged as id {reported_id}, but is stored at id "
                f"{logical.log_position}"
            )
            yield Finding(Kind.INCONSISTENT_ID, history.number(append), text)
        elif append.outcome == "unknown":
            continue  # the id was provisional, so the append may never have been stored
        elif not log.is_final:
            text = (
                f"{_describe(logical)} was acknowledged as id {reported_id}, but that id holds "
                f"{quoted(log.at(reported_id))}"
            )
            yield Finding(Kind.INCONSISTENT_ID, history.number(append), text)
        else:
            there = f"that id holds {quoted(log.at(reported_id))}"
            where = there if log.at(reported_id) is not None else f"the log ends at {len(log)}"
            text = (
                f'{_describe(logical)} was acknowledged with "{append.outcome}" as id '
                f"{reported_id}, but {where}"
            )
            yield Finding(Kind.LOST, history.number(append), text)


def _out_of_order(
    appends: AppendIndex, number: Callable[[Append], int], master_wiped_at: float
) -> Iterator[Finding]:
    """Yield appends that precede, in the log, one that was acknowledged before they started.

    Acknowledgements from before `master_wiped_at` are ignored, because those appends may have been
    lost and stored again.
    """
    placed = sorted(
        (logical for logical in appends.each if logical.log_position),
        key=lambda logical: -logical.log_position,
    )
    earliest: LogicalAppend | None = None
    for logical in placed:
        if earliest is not None and earliest.answered < logical.invoked:
            text = (
                f"{_describe(logical)} was sent after {_describe(earliest)} was acknowledged, but "
                f"is stored before it (id {logical.log_position} before id "
                f"{earliest.log_position})"
            )
            yield Finding(Kind.OUT_OF_ORDER, number(logical.first), text)
        if logical.answered > master_wiped_at and (
            earliest is None or logical.answered < earliest.answered
        ):
            earliest = logical
