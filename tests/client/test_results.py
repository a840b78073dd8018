"""The public result types compare by value."""

import dataclasses
from datetime import UTC, datetime
from unittest.mock import ANY

import msgspec
import pytest

import replog.client
from replog.client import (
    Ack,
    Acks,
    Appended,
    AppendedMany,
    AsyncTicket,
    Consumer,
    Counts,
    Entry,
    NodeStatus,
    Problem,
    SecondaryStatus,
    Status,
    Ticket,
    Topic,
)

FACTORIES = {
    Ack: lambda number: Ack(url="a", last_id=number),
    Acks: lambda number: Acks(id=number, required=1, is_met=True, nodes=(Ack(url="a"),)),
    Appended: lambda number: Appended(number, False, False, 1, 3, "key"),
    AppendedMany: lambda number: AppendedMany(1, number, False, False, 1, 3, "key"),
    Consumer: lambda number: Consumer(name="mail", handled_id=number, lag=0),
    Counts: lambda number: Counts(number, 0, 1, trimmed=False, groups=[("paid", number)]),
    Entry: lambda number: Entry(number, "paid"),
    NodeStatus: lambda number: NodeStatus(role="master", status="ok", last_id=number),
    Problem: lambda number: Problem("trimmed", number, "title", "detail", False, "a"),
    SecondaryStatus: lambda number: SecondaryStatus(url="b", lag=number),
    Status: lambda number: Status((), {"a": f"reason {number}"}),
    Topic: lambda number: Topic("orders", 1, number),
}
WITH_A_DICT_OR_LIST = {Consumer, Counts, Problem, Status}


def test_every_public_result_type_has_a_factory():
    exported = [getattr(replog.client, name) for name in replog.client.__all__]
    classes = [kind for kind in exported if isinstance(kind, type)]
    structs = {kind for kind in classes if issubclass(kind, msgspec.Struct)}
    records = structs | set(filter(dataclasses.is_dataclass, classes))
    assert records - {Ticket, AsyncTicket} == set(FACTORIES)  # A ticket is equal only to itself.


@pytest.mark.parametrize("kind", FACTORIES)
def test_inequality_is_the_opposite_of_equality(kind):
    create = FACTORIES[kind]
    result = create(1)
    for other, is_equal in [(create(1), True), (create(2), False), (1, False), (ANY, True)]:
        assert (result == other, result != other) == (is_equal, not is_equal), other


@pytest.mark.parametrize("kind", FACTORIES)
def test_equal_results_have_one_hash_or_are_unhashable(kind):
    create = FACTORIES[kind]
    if kind in WITH_A_DICT_OR_LIST:
        with pytest.raises(TypeError):
            hash(create(1))
    else:
        assert len({create(1), create(1), create(2)}) == 2


def test_entries_compare_by_topic_but_not_by_details_or_checkpoint():
    plain = Entry(1, "paid", "orders")
    detailed = Entry(1, "paid", "orders", datetime(2026, 1, 2, tzinfo=UTC), "ann")
    for same in (detailed, plain.with_checkpoint()):
        assert (same == plain, same != plain, plain != same) == (True, False, False)
        assert hash(same) == hash(plain)
    assert plain != Entry(1, "paid")


@pytest.mark.parametrize("is_met", [False, True])
def test_acks_have_no_truth_value(is_met):
    with pytest.raises(TypeError, match="is_met"):
        bool(Acks(id=1, required=1, is_met=is_met, nodes=()))
