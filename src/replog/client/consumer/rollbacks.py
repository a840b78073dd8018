"""Notice work that an exactly-once handler stores after it has rolled back.

A rollback also removes the mark from the consumer's row. If the handler then raises, the row looks
the same whether or not the handler has committed other work in between. Only the driver can tell.

`sqlite3` would tell only a trace callback, and the program's own callback could not be restored.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from types import GetSetDescriptorType

from replog.client.consumer.databases import DriverObject, Transaction, library_of

type WorkCheck = Callable[[], bool]
"""Returns whether the handler may have stored work outside the consumer's transaction."""

_COMMITTING_METHODS = ("commit", "begin", "transaction")
"""The last two can return a block that commits when it ends."""


def watching_rollbacks(transaction: Transaction) -> AbstractContextManager[WorkCheck]:
    """Watch the connection during one call of the handler, as far as its driver allows."""
    connection = transaction.driver_object
    is_shared_by_threads = library_of(connection) in {"peewee", "playhouse"}
    if is_shared_by_threads or not _has_own_attributes(connection):
        return nullcontext(lambda: False)
    return _recording_calls(connection)


def _has_own_attributes(connection: object) -> bool:
    """A proxy shows the attributes of its target. A wrapper there would call itself forever."""
    is_disguised = connection.__class__ is not type(connection)
    descriptor = inspect.getattr_static(connection, "__dict__", None)
    return isinstance(descriptor, GetSetDescriptorType) and not is_disguised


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
