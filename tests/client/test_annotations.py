"""A user's functions and classes work even if their annotations cannot be evaluated."""

import sqlite3
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import msgspec
import pytest
lazy from package_that_is_not_installed import Missing

from replog import Client
from replog.client.arguments.values import message_to_text
from replog.client.consumer.options import check_function
from replog.testing import LocalCluster

if TYPE_CHECKING:
    from replog import Entry


def handle(entry: Entry) -> None: ...


def handle_lazily_imported(entry: Missing) -> None: ...


class Handler:
    def __init__(self, entry: Entry | None = None) -> None: ...

    def __call__(self, entry: Entry) -> Missing: ...

    def handle(self, entry: Entry, extra: Missing = None) -> None: ...


@pytest.mark.parametrize(
    "function",
    [
        handle,
        handle_lazily_imported,
        Handler,
        Handler(),
        Handler().handle,
        partial(Handler.handle, Handler()),
    ],
    ids=["function", "lazy import", "class", "object", "method", "partial"],
)
def test_only_the_parameters_of_a_callback_are_checked(function):
    check_function(function, "handle", "entry", allows_async=False)
    with pytest.raises(TypeError, match="cannot call handle"):
        check_function(function, "handle", "a", "b", "c", allows_async=False)


def test_consumers_call_annotated_callbacks(tmp_path):
    seen = []

    def remember(entry: Entry, connection: Missing = None) -> None:
        seen.append(entry.message)

    def after() -> Missing:
        return 0

    def transaction() -> Missing:
        return database

    with (
        LocalCluster(secondaries=0) as cluster,
        Client(cluster.urls) as client,
        closing(sqlite3.connect(tmp_path / "db", check_same_thread=False)) as database,
    ):
        client.append("one")
        client.consume("plain", remember, after=after, until_now=True)
        client.consume_exactly_once("once", remember, transaction=transaction, until_now=True)
    assert seen == ["one", "one"]


@dataclass
class Order:
    entry: Entry
    extra: Missing


class Payment(msgspec.Struct):
    order: Order
    extra: Missing


def test_annotated_models_are_messages():
    assert message_to_text(Order(1, 2)) == '{"entry":1,"extra":2}'
    assert message_to_text(Payment(Order(1, 2), 3)) == '{"order":{"entry":1,"extra":2},"extra":3}'
