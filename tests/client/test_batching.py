"""The queue of a producer forms batches by count, size and age, and keeps their order."""

from itertools import count
from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replog.client import AppendedMany, InDoubtError, NotSentError, UnreachableError
from replog.client.batching import BatchLimits, BatchQueue, QueuedAppend, encode_message


def queue_of(*, batch_entries=10, batch_bytes=1000):
    keys = map(str, count(1))
    return BatchQueue(BatchLimits(batch_entries, batch_bytes, 0.5, 10_000), lambda: next(keys))


def add(queue, *texts):
    appends = [QueuedAppend(encode_message(text)) for text in texts]
    for append in appends:
        queue.add(append)
    return appends


def stored(first, last):
    return AppendedMany(first, last, False, False, 3, 3, "1")


def test_batch_is_due_when_it_is_full_or_has_lingered():
    queue = queue_of(batch_entries=2)
    assert queue.time_until_due_s(0.0) == inf
    add(queue, "a")
    assert (queue.time_until_due_s(10.0), queue.time_until_due_s(10.25)) == (0.5, 0.25)
    add(queue, "b", "c")
    assert queue.time_until_due_s(10.25) == 0
    assert queue.next_batch(10.25).body == b'{"message":"a"}\n{"message":"b"}\n'
    queue.complete_batch(stored(1, 2))
    assert (queue.time_until_due_s(10.5), queue.time_until_due_s(10.75)) == (0.25, 0)


@pytest.mark.parametrize("limit", [{"batch_entries": 3}, {"batch_bytes": 40}])
def test_append_wakes_the_sender_when_it_starts_or_fills_a_batch(limit):
    queue = queue_of(**limit)
    queue.time_until_due_s(0.0)
    assert queue.add(QueuedAppend(b'"a"'))
    assert queue.time_until_due_s(0.0) > 0
    add(queue, "b")
    assert queue.time_until_due_s(0.0) > 0
    assert queue.add(QueuedAppend(b'"c"'))
    assert queue.time_until_due_s(0.0) == 0


def test_batch_of_an_interrupted_sender_is_sent_again_and_is_in_doubt():
    queue = queue_of(batch_entries=1)
    first, _ = add(queue, "m", "n")
    batch = queue.next_batch(0.0)
    assert queue.count_unstored() == 2
    assert queue.next_batch(0.0) is batch
    queue.complete_batch(UnreachableError("nobody"))
    with pytest.raises(InDoubtError, match="nobody"):
        queue.result(first)


def test_traceback_does_not_grow_when_an_error_is_raised_repeatedly():
    queue = queue_of()
    [append] = add(queue, "m")
    queue.next_batch(0.0)
    queue.complete_batch(UnreachableError("nobody"))
    for _ in range(3):
        with pytest.raises(UnreachableError) as caught:
            queue.result(append)
        assert len(caught.traceback) == 2
        with pytest.raises(UnreachableError) as caught:
            queue.raise_if_failed()
        assert len(caught.traceback) == 2


@given(
    texts=st.lists(st.text(st.characters(exclude_categories=["Cs"]), max_size=20), max_size=40),
    batch_entries=st.integers(1, 5),
    batch_bytes=st.integers(1, 100),
    fails_at=st.integers(0, 40),
)
def test_messages_are_sent_once_in_order_and_within_the_limits(
    texts, batch_entries, batch_bytes, fails_at
):
    queue = queue_of(batch_entries=batch_entries, batch_bytes=batch_bytes)
    appends = add(queue, *texts)
    queue.flush()
    sent, stored_count = [], 0
    while not queue.has_stopped and queue.time_until_due_s(0.0) == 0:
        batch = queue.next_batch(0.0)
        assert len(batch.appends) <= batch_entries
        assert len(batch.body) <= batch_bytes or len(batch.appends) == 1
        sent += batch.body.splitlines()
        if len(sent) > fails_at:
            queue.complete_batch(UnreachableError("nobody"))
        else:
            queue.complete_batch(stored(stored_count + 1, len(sent)))
            stored_count = len(sent)
    assert sent == [b'{"message":%b}' % encode_message(text) for text in texts][: len(sent)]
    assert queue.count_unstored() == len(texts) - stored_count
    for number, append in enumerate(appends, start=1):
        assert queue.is_done(append)
        if number <= stored_count:
            assert queue.result(append).id == number
        else:
            with pytest.raises(UnreachableError if number <= len(sent) else NotSentError):
                queue.result(append)


@pytest.mark.parametrize(
    "limits",
    [(0, 1, 0.0, 1), (100_001, 1, 0.0, 1), (1, 0, 0.0, 1), (1, 1, -0.1, 1), (1, 1, 0.0, 0)],
)
def test_limits_that_cannot_work_are_refused(limits):
    with pytest.raises(ValueError, match="must be"):
        BatchLimits(*limits)
