"""How appends are gathered: by count, bytes and time, in order, within a bounded memory."""

from collections import deque
from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replog.client import (
    AppendedMany,
    ClientError,
    InDoubtError,
    KeyReusedError,
    UnreachableError,
    errors,
)
from replog.client.producers import Batch, BatchLimits, BatchQueue, encode


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


class Done:
    is_set = False

    def set(self):
        self.is_set = True


def pile_of(*, batch_entries=10, batch_bytes=1000, linger_s=0.5, buffer_bytes=10_000, clock=None):
    keys = map(str, count(1))
    bounds = BatchLimits(batch_entries, batch_bytes, linger_s, buffer_bytes)
    return BatchQueue(bounds, clock=clock or Clock(), make_key=lambda: next(keys), make_done=Done)


def stored(first, last):
    return AppendedMany(first, last, False, False, 3, 3, "1")


def test_a_batch_leaves_when_it_is_full_or_its_time_has_come():
    clock = Clock()
    pile = pile_of(batch_entries=2, clock=clock)
    assert not pile.is_ready(10.0)
    clock.now = 10.0
    pile.add(b'"a"')
    assert (pile.is_ready(10.4), pile.is_ready(10.5), pile.due_at) == (False, True, 10.5)
    clock.now = 10.2
    pile.add(b'"b"')
    assert pile.is_ready(10.2)
    clock.now = 10.3
    pile.add(b'"c"')
    assert pile.take().body() == b'{"message":"a"}\n{"message":"b"}\n'
    pile.settle(stored(1, 2))
    assert not pile.is_ready(10.7)
    assert pile.is_ready(10.8)


def test_a_batch_stays_within_its_bytes_but_for_a_message_that_is_larger_alone():
    pile = pile_of(batch_bytes=30)
    for message in (b"123456789", b"12345678", b"x" * 50, b"y"):
        pile.add(message)
    pile.seal()
    sizes = []
    while pile.due_at is not None:
        batch = pile.take()
        sizes.append(len(batch.messages))
        pile.settle(stored(1, len(batch.messages)))
    assert sizes == [1, 1, 1, 1]
    two = pile_of(batch_bytes=30)
    assert two.add(b"12") is two.add(b"12")


def test_a_batch_whose_sender_was_interrupted_leaves_again_and_is_in_doubt():
    pile = pile_of(batch_entries=1)
    batch = pile.add(b'"m"')
    pile.add(b'"n"')
    assert pile.take() is batch
    assert pile.count_unstored() == 2
    assert pile.is_ready(0.0)
    assert pile.take() is batch
    pile.settle(UnreachableError("nobody"))
    with pytest.raises(InDoubtError, match="nobody"):
        batch.appended(0)


def test_an_error_that_is_raised_again_and_again_does_not_grow():
    pile = pile_of(batch_entries=1)
    batch = pile.add(b'"m"')
    pile.take()
    pile.settle(UnreachableError("nobody"))
    for _ in range(3):
        with pytest.raises(UnreachableError) as caught:
            batch.appended(0)
        assert len(caught.traceback) == 2
        with pytest.raises(UnreachableError) as caught:
            pile.check()
        assert len(caught.traceback) == 2


class Interrupted(deque[Batch[Done]]):
    """Where Ctrl-C comes right behind the first `append`, as it does in CPython."""

    is_armed = True

    def append(self, batch):
        super().append(batch)
        if self.is_armed:
            self.is_armed = False
            raise KeyboardInterrupt


def test_a_batch_leaves_once_where_ctrl_c_comes_as_it_is_sealed():
    pile = pile_of(batch_entries=2)
    pile._full = Interrupted()
    pile.add(b'"a"')
    with pytest.raises(KeyboardInterrupt):
        pile.add(b'"b"')
    pile.add(b'"c"')
    pile.close()
    left = []
    while pile.due_at is not None:
        left.append(pile.take().messages)
        pile.settle(stored(1, 1))
    assert left == [[b'"a"', b'"b"'], [b'"c"']]


@given(
    texts=st.lists(st.text(st.characters(exclude_categories=["Cs"]), max_size=20), max_size=40),
    batch_entries=st.integers(1, 5),
    batch_bytes=st.integers(1, 100),
    fails_at=st.integers(0, 40),
)
def test_all_messages_leave_in_order_and_once(texts, batch_entries, batch_bytes, fails_at):
    pile = pile_of(batch_entries=batch_entries, batch_bytes=batch_bytes)
    taken = [pile.add(encode(text)) for text in texts]
    pile.seal()
    left = []
    next_id = 1
    while pile.due_at is not None:
        batch = pile.take()
        size = len(batch.messages)
        assert size <= batch_entries
        left += batch.messages
        is_failing = len(left) > fails_at
        pile.settle(
            KeyReusedError(problem()) if is_failing else stored(next_id, next_id + size - 1)
        )
        next_id += size
    assert left == [encode(text) for text in texts][: len(left)]
    assert pile.failure is not None or len(left) == len(texts)
    assert all(batch.done.is_set for batch in taken)
    assert pile._buffered == 0
    ids = [batch.outcome for batch in taken if not isinstance(batch.outcome, ClientError)]
    assert None not in ids


def problem():
    return errors.Problem("idempotency-key-reused", 422, "t", "d", False, "http://a")


@pytest.mark.parametrize(
    ("message", "kind"), [("\ud800", ValueError), (b"bytes", TypeError), (None, TypeError)]
)
def test_what_is_no_message_is_refused_at_once(message, kind):
    with pytest.raises(kind):
        encode(message)


@pytest.mark.parametrize(
    "bounds", [(0, 1, 0.0, 1), (10_001, 1, 0.0, 1), (1, 0, 0.0, 1), (1, 1, -0.1, 1), (1, 1, 0.0, 0)]
)
def test_bounds_that_cannot_work_are_refused(bounds):
    with pytest.raises(ValueError, match=r"got|above 0"):
        BatchLimits(*bounds)
