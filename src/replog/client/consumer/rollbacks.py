"""Notice work that an exactly-once handler stores after it has rolled back.

A rollback also removes the mark from the consumer's row. If the handler then raises, the row looks
the same whether or not the handler has committed other work in between. Only the driver can tell.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from typing import TypeAlias

from replog.client.consumer.databases import DriverObject, Transaction, library_of

WorkCheck: TypeAlias = Callable[[], bool]
"""Returns whether the handler may have stored work outside the consumer's transaction."""

_COMMITTING_METHODS = ("commit", "begin", "transaction")
"""The last two return a block that commits when it ends."""


def watching_rollbacks(transaction: Transaction) -> AbstractContextManager[WorkCheck]:
    """Watch the connection during one call of the handler, as far as its driver allows."""
    connection = transaction.driver_object
    sqlite3 = sys.modules.get("sqlite3")
    if sqlite3 is not None and isinstance(connection, sqlite3.Connection):
        return _tracing_statements(connection)
    is_shared_by_threads = library_of(connection) in {"peewee", "playhouse"}
    if is_shared_by_threads or not hasattr(connection, "__dict__"):
        return nullcontext(lambda: False)
    return _recording_calls(connection)


@contextmanager
def _tracing_statements(connection: DriverObject) -> Iterator[WorkCheck]:
    """Count the changes after the transaction's end. The methods of sqlite3 cannot be wrapped."""
    changes_at_end: int | None = None

    def trace(_statement: str) -> None:
        nonlocal changes_at_end
        if changes_at_end is None and not connection.in_transaction:
            changes_at_end = connection.total_changes

    def has_changed_after_end() -> bool:
        return changes_at_end is not None and connection.total_changes > changes_at_end

    connection.set_trace_callback(trace)
    try:
        yield has_changed_after_end
    finally:
        with suppress(connection.ProgrammingError):  # The handler may have closed the connection.
            connection.set_trace_callback(None)


@contextmanager
def _recording_calls(connection: DriverObject) -> Iterator[WorkCheck]:
    calls: list[str] = []

    def has_committed_after_rollback() -> bool:
        if "rollback" not in calls:
            return False
        later_calls = calls[calls.index("rollback") :]
        return any(name in later_calls for name in _COMMITTING_METHODS)

    with ExitStack() as wrappers:
        for name in ("rollback", *_COMMITTING_METHODS):
            if callable(getattr(type(connection), name, None)):
                wrappers.enter_context(_observing(connection, name, partial(calls.append, name)))
        yield has_committed_after_rollback


@contextmanager
def _observing(target: object, name: str, observe: Callable[[], None]) -> Iterator[None]:
    """Call `observe` before each call of the method `name` of this one object."""
    method = getattr(target, name)
    attributes = vars(target)
    was_overridden = name in attributes

    def wrapper(*arguments: object, **keywords: object) -> object:
        observe()
        return method(*arguments, **keywords)

    attributes[name] = wrapper
    try:
        yield
    finally:
        if was_overridden:
            attributes[name] = method
        else:
            del attributes[name]
