"""Group each append in a history with its retries, which share its idempotency key.

PURE.
"""

from __future__ import annotations

from functools import cached_property
from math import inf
from operator import attrgetter

import msgspec

from replog.tools.history.findings import quote_message
from replog.tools.history.parser import History, HistoryError
from replog.tools.history.records import AppendRecord


class LogicalAppend(msgspec.Struct, eq=False, gc=False):
    """An append and its retries: messages that must be stored together and only once.

    Attributes:
        first_attempt: the first attempt in the history.
        invoked_at: when the earliest attempt started. Refused attempts count only if all were
            refused.
        acknowledged_at: when an attempt was first acknowledged, or infinity if none was.
        retries: the other attempts with the same key.
        log_position: the id of the first message in the reference log, or 0 if it is not there.
    """

    messages: list[str]
    first_attempt: AppendRecord
    invoked_at: float
    acknowledged_at: float
    is_refused: bool
    retries: tuple[AppendRecord, ...] = ()
    log_position: int = 0

    @property
    def attempts(self) -> tuple[AppendRecord, ...]:
        return self.first_attempt, *self.retries

    @property
    def last_id(self) -> int:
        return self.log_position + len(self.messages) - 1

    def add_retry(self, append: AppendRecord) -> None:
        is_refused = append.outcome == "refused"
        if is_refused == self.is_refused:
            self.invoked_at = min(self.invoked_at, append.invoked)
        elif self.is_refused:
            self.invoked_at = append.invoked
            self.is_refused = False
        self.acknowledged_at = min(self.acknowledged_at, acknowledged_at(append))
        self.retries = (*self.retries, append)


class AppendAcknowledgement(msgspec.Struct, frozen=True, eq=False, gc=False):
    """An "ok" or "pending" response to an append that was found in the log.

    Attributes:
        last_id: the id of the last message.
        node_count: the number of nodes, including the master, that the response says have stored
            it.
    """

    returned: float
    invoked_at: float
    last_id: int
    node_count: int
    append: AppendRecord


def acknowledged_at(append: AppendRecord) -> float:
    """Return when an append was acknowledged as stored, or infinity if it never was."""
    if append.returned is not None and append.outcome in {"ok", "pending"}:
        return append.returned
    return inf


class AppendIndex:
    """The appends of a history, grouped with their retries and indexed by message."""

    def __init__(self, history: History) -> None:
        """Index the appends. Raise HistoryError if two that are not retries share a message."""
        self._commit_copies = history.commit_copies
        self.logical_appends: list[LogicalAppend] = []
        self.by_message: dict[str, LogicalAppend] = {}
        by_message = self.by_message
        by_key: dict[tuple[str, tuple[str, ...]], LogicalAppend] = {}
        for append in history.appends:
            messages = append.messages
            logical = LogicalAppend(
                messages,
                append,
                append.invoked,
                acknowledged_at(append),
                append.outcome == "refused",
            )
            if append.key is not None:
                original = by_key.setdefault((append.key, tuple(messages)), logical)
                if original is not logical:
                    original.add_retry(append)
                    continue
            self.logical_appends.append(logical)
            for message in messages:
                if by_message.setdefault(message, logical) is not logical:
                    raise HistoryError(
                        f"line {history.line_number(append)}: {quote_message(message)} was also "
                        "appended on line "
                        f"{history.line_number(by_message[message].first_attempt)}; only retries "
                        "with the same key may repeat a message"
                    )

    def locate_in_log(self, ids_by_message: dict[str, int]) -> None:
        """Set each append's `log_position` from the first of its messages that is in the log."""
        get = ids_by_message.get
        for logical in self.logical_appends:
            messages = logical.messages
            log_position = get(messages[0], 0)
            if not log_position and len(messages) > 1:
                log_position = next(
                    (
                        entry_id - n
                        for n, message in enumerate(messages)
                        if (entry_id := get(message, 0))
                    ),
                    0,
                )
                log_position = max(log_position, 0)
            logical.log_position = log_position

    @cached_property
    def acknowledgements(self) -> list[AppendAcknowledgement]:
        """The acknowledgements of all appends that are in the log, earliest first."""
        acknowledgements = []
        for logical in self.logical_appends:
            if not logical.log_position or logical.acknowledged_at == inf:
                continue
            last_id = logical.log_position + len(logical.messages) - 1
            attempts = logical.attempts if logical.retries else (logical.first_attempt,)
            for append in attempts:
                if append.returned is None or append.outcome not in {"ok", "pending"}:
                    continue
                if append.first_id != logical.log_position:
                    continue  # `check_appends` reports responses with a wrong id.
                copies = max(append.w if append.outcome == "ok" else 1, self._commit_copies)
                acknowledgements.append(
                    AppendAcknowledgement(append.returned, append.invoked, last_id, copies, append)
                )
        return sorted(acknowledgements, key=attrgetter("returned"))
