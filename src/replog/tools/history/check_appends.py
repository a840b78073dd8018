"""Check that acknowledged appends are stored exactly once, atomically and in real-time order.

PURE.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from replog.tools.history.appends import AppendIndex, LogicalAppend
from replog.tools.history.disk_losses import DataLosses
from replog.tools.history.findings import FindingKind, HistoryFinding, quote_message
from replog.tools.history.parser import History
from replog.tools.history.records import AppendRecord
from replog.tools.history.reference_log import ReferenceLog


def check_appends(
    history: History, log: ReferenceLog, appends: AppendIndex, losses: DataLosses
) -> Iterator[HistoryFinding]:
    """Yield a finding for each append response that contradicts the log.

    The caller must first call `AppendIndex.locate_in_log`.
    """
    line_number = history.line_number
    yield from _check_duplicates(log, appends, line_number)
    yield from _check_phantoms(log, appends, line_number)
    for logical in appends.logical_appends:
        if len(logical.messages) > 1 and logical.log_position and not _is_contiguous(logical, log):
            text = (
                f"{_describe_append(logical)} must be stored as one unit, but the log has only "
                f"part of it at id {logical.log_position}"
            )
            yield HistoryFinding(FindingKind.TORN, line_number(logical.first_attempt), text)
        elif logical.retries or logical.first_attempt.first_id not in {logical.log_position, None}:
            yield from _check_reported_ids(logical, log, history, losses)
    yield from _check_real_time_order(appends, line_number, losses.master_wiped_at)


def _describe_append(logical: LogicalAppend) -> str:
    more = f" and {len(logical.messages) - 1} more" if len(logical.messages) > 1 else ""
    return f"{quote_message(logical.messages[0])}{more}"


def _is_contiguous(logical: LogicalAppend, log: ReferenceLog) -> bool:
    """Return whether an append's messages are contiguous. Unobserved ids are assumed to match."""
    differs_at = log.first_difference(logical.log_position, logical.messages)
    return differs_at is None or (differs_at > len(log) and not log.is_final)


def _check_duplicates(
    log: ReferenceLog, appends: AppendIndex, line_number: Callable[[AppendRecord], int]
) -> Iterator[HistoryFinding]:
    for message, entry_id in log.duplicates():
        logical = appends.by_message.get(message)
        line = line_number(logical.attempts[-1]) if logical is not None else 0
        first_id = log.ids_by_message[message]
        text = f"{quote_message(message)} is stored at id {first_id} and again at id {entry_id}"
        yield HistoryFinding(FindingKind.DUPLICATE, line, text)
    by_key: dict[str, LogicalAppend] = {}
    for logical in appends.logical_appends:
        key = logical.first_attempt.key
        if key is not None and logical.log_position:
            other = by_key.setdefault(key, logical)
            if other is not logical:
                text = (
                    f"the idempotency key {key!r} is stored with two different appends, "
                    f"{_describe_append(other)} and {_describe_append(logical)}"
                )
                yield HistoryFinding(FindingKind.DUPLICATE, line_number(logical.attempts[-1]), text)


def _check_phantoms(
    log: ReferenceLog, appends: AppendIndex, line_number: Callable[[AppendRecord], int]
) -> Iterator[HistoryFinding]:
    by_message = appends.by_message
    for message, entry_id in log.ids_by_message.items():
        logical = by_message.get(message)
        if logical is None:
            text = f"{quote_message(message)} is stored at id {entry_id}, but no client sent it"
            yield HistoryFinding(FindingKind.PHANTOM, 0, text)
        elif logical.is_refused:
            text = f"{quote_message(message)} was refused, but is stored at id {entry_id}"
            yield HistoryFinding(FindingKind.PHANTOM, line_number(logical.attempts[-1]), text)


def _check_reported_ids(
    logical: LogicalAppend, log: ReferenceLog, history: History, losses: DataLosses
) -> Iterator[HistoryFinding]:
    """Yield a finding for each response that gave an id at which the append is not stored."""
    for append in logical.attempts:
        reported_id = append.first_id
        if (
            reported_id is None
            or reported_id == logical.log_position
            or losses.may_have_destroyed(append)
        ):
            continue
        if logical.log_position:
            text = (
                f"{_describe_append(logical)} was acknowledged as id {reported_id}, but is stored "
                f"at id {logical.log_position}"
            )
            yield HistoryFinding(FindingKind.INCONSISTENT_ID, history.line_number(append), text)
        elif append.outcome == "unknown":
            continue  # the id was provisional, so the append may never have been stored
        elif not log.is_final:
            text = (
                f"{_describe_append(logical)} was acknowledged as id {reported_id}, but that id "
                f"holds {quote_message(log.message_at(reported_id))}"
            )
            yield HistoryFinding(FindingKind.INCONSISTENT_ID, history.line_number(append), text)
        else:
            actual = f"that id holds {quote_message(log.message_at(reported_id))}"
            explanation = (
                actual if log.message_at(reported_id) is not None else f"the log ends at {len(log)}"
            )
            text = (
                f'{_describe_append(logical)} was acknowledged with "{append.outcome}" as id '
                f"{reported_id}, but {explanation}"
            )
            yield HistoryFinding(FindingKind.LOST, history.line_number(append), text)


def _check_real_time_order(
    appends: AppendIndex, line_number: Callable[[AppendRecord], int], master_wiped_at: float
) -> Iterator[HistoryFinding]:
    """Yield a finding for each violation of real-time order: if append A was acknowledged before
    append B was sent, A must precede B in the log.

    Acknowledgements from before `master_wiped_at` are ignored, because those appends may have been
    lost and stored again.
    """
    stored = sorted(
        (logical for logical in appends.logical_appends if logical.log_position),
        key=lambda logical: -logical.log_position,
    )
    earliest: LogicalAppend | None = None
    for logical in stored:
        if earliest is not None and earliest.acknowledged_at < logical.invoked_at:
            text = (
                f"{_describe_append(logical)} was sent after {_describe_append(earliest)} was "
                f"acknowledged, but is stored before it (id {logical.log_position} before id "
                f"{earliest.log_position})"
            )
            yield HistoryFinding(FindingKind.OUT_OF_ORDER, line_number(logical.first_attempt), text)
        if logical.acknowledged_at > master_wiped_at and (
            earliest is None or logical.acknowledged_at < earliest.acknowledged_at
        ):
            earliest = logical
