"""The queue of a producer: appends wait here until a sender takes them in batches.

PURE. The queue takes no lock, because a signal handler may append, flush or close at any point of
an interrupted append, and would wait forever for a lock that its own thread holds. Instead, callers
only add to the end of one list, which is atomic, and a single sender does everything else.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import accumulate
from math import inf

import msgspec

from replog.client.arguments import Json, message_to_text
from replog.client.errors import ClientError, ClosedError, InDoubtError, NotSentError
from replog.client.wire import Appended, AppendedMany, OutgoingEntry, validate_topic

QUEUED_OVERHEAD_BYTES = 100
"""The approximate memory that a queued message needs in addition to its own bytes."""

FRAMING_BYTES = len('{"message":}\n')
"""The bytes that a message needs in the body of a batch in addition to its own."""

BATCH_ENTRIES_MAX = 10_000
"""The default limit of a node."""

DEFAULT_BATCH_BYTES = 1_000_000
"""The default size of a request body: nginx refuses more than 1 MiB unless it is configured to."""

_TOPIC_FIELD = b',"topic":'

_encode = msgspec.json.Encoder().encode
_decode_entries = msgspec.json.Decoder(OutgoingEntry).decode_lines


def encode_message(message: Json, topic: str | None = None) -> bytes:
    """Return a message as a JSON string, followed by the field for its topic if it has one.

    Raises:
        ValueError: the message contains a lone surrogate, or the topic is invalid.
        TypeError: the message has no JSON form.
    """
    encoded = _encode(message if type(message) is str else message_to_text(message))
    return encoded if topic is None else encoded + _TOPIC_FIELD + _encode(validate_topic(topic))


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """When a batch is full or due, and how much the queue may hold."""

    batch_entries: int
    batch_bytes: int
    linger_s: float
    buffer_bytes: int

    def __post_init__(self) -> None:
        if not 1 <= self.batch_entries <= BATCH_ENTRIES_MAX:
            raise ValueError(
                f"batch_entries must be 1 to {BATCH_ENTRIES_MAX}, got {self.batch_entries}"
            )
        if self.batch_bytes < 1 or self.buffer_bytes < 1 or self.linger_s < 0:
            raise ValueError(
                "batch_bytes and buffer_bytes must be above 0, and linger must be 0 or more"
            )


class QueuedAppend(msgspec.Struct, eq=False, gc=False):
    """One append in a queue. It is a struct because creating it is much of an append's cost.

    Attributes:
        message: the result of `encode`; emptied once it is sent, as programs may keep tickets.
        outcome: the result of its batch, in which it is at `index`.
    """

    message: bytes
    outcome: AppendedMany | ClientError | None = None
    index: int = 0


@dataclass(frozen=True, slots=True)
class ProducerBatch:
    """One request: the oldest appends of the queue, as an NDJSON body with an idempotency key."""

    key: str
    appends: list[QueuedAppend]
    body: bytes
    message_bytes: int

    @property
    def has_topics(self) -> bool:
        return _TOPIC_FIELD in self.body  # Quotes in a message are escaped, so they cannot match.

    def in_doubt_error(self, reason: str, cause: BaseException | None) -> InDoubtError:
        """Return an error that has everything that is needed to send the batch again."""
        entries = _decode_entries(self.body)
        messages, topics = zip(*((entry.message, entry.topic) for entry in entries), strict=True)
        error = InDoubtError(reason, self.key, messages, topics if any(topics) else None)
        error.__cause__ = cause
        return error


class BatchQueue:
    """Appends in the order of their arrival, each until its outcome is known.

    Attributes:
        failure: the error that stopped the sender. Nothing is sent after it.
        is_closed: no more appends are accepted.
        has_stopped: the sender has ended, so an append that is still queued will never be sent.
    """

    def __init__(self, limits: BatchLimits, make_key: Callable[[], str]) -> None:
        self._limits = limits
        self._buffer_bytes = limits.buffer_bytes
        self._make_key = make_key
        # Callers append to these two, and only the sender removes from them.
        self._appends: list[QueuedAppend] = []
        self._flushes: deque[QueuedAppend] = deque()
        # Only callers write these.
        self._added_bytes = 0
        self.is_closed = False
        # Only the sender writes the rest. Both byte counts include `QUEUED_OVERHEAD_BYTES`.
        self._released_bytes = 0
        self._wake_at_count: float = inf
        self._wake_at_bytes: float = inf
        self._due_at: float | None = None
        self._in_flight: ProducerBatch | None = None
        self._is_resending = False
        self._failed_count = 0
        self.failure: ClientError | None = None
        self.has_stopped = False

    # --- for callers ----------------------------------------------------------------------------

    def has_capacity(self) -> bool:
        """Return whether there is room for an append, which may then have any size.

        Raises:
            ClientError: a batch failed, or the queue is closed.
        """
        if self.is_closed or self.failure is not None:
            self.raise_if_failed()
            raise ClosedError("the producer is closed")
        return self._added_bytes - self._released_bytes < self._buffer_bytes

    def add(self, append: QueuedAppend) -> bool:
        """Queue an append, and return whether the sender must be woken."""
        size = len(append.message) + QUEUED_OVERHEAD_BYTES
        self._appends.append(append)
        # Counted last: after a KeyboardInterrupt the count may be too low, but it never blocks.
        self._added_bytes += size
        return len(self._appends) >= self._wake_at_count or self._added_bytes > self._wake_at_bytes

    def flush(self) -> QueuedAppend | None:
        """Make all queued appends due, and return the last one. The caller wakes the sender."""
        last = self._appends[-1:]
        self._flushes.extend(last)
        return last[0] if last else None

    def raise_if_failed(self) -> None:
        """Raise the error of the batch that failed, if one did."""
        if self.failure is not None:
            raise self.failure.with_traceback(None)  # or it would grow each time it is raised

    def is_done(self, append: QueuedAppend) -> bool:
        return append.outcome is not None or self.has_stopped

    def result(self, append: QueuedAppend) -> Appended:
        """Return the entry of an append that is done, or raise the error that it met."""
        outcome = append.outcome
        if outcome is None:
            raise NotSentError(self.failure or ClosedError("the producer is closed"))
        if isinstance(outcome, ClientError):
            raise outcome.with_traceback(None)
        assert outcome.key is not None, "a producer gives each batch a key"
        return Appended(
            id=outcome.first + append.index,
            is_pending=outcome.is_pending,
            is_replayed=outcome.is_replayed,
            held=outcome.held,
            nodes=outcome.nodes,
            key=outcome.key,
        )

    def withdraw_and_raise(self, append: QueuedAppend) -> None:
        """Take back an append that was added after the sender's last look at the queue."""
        assert self.has_stopped, "only the sender removes appends while it runs"
        if append in self._appends:
            self._appends.remove(append)
        self.raise_if_failed()
        raise ClosedError("the producer is closed")

    @property
    def completed_bytes(self) -> int:
        """A number that grows with each batch whose outcome is known."""
        return self._released_bytes

    def count_unstored(self) -> int:
        """Return how many appends were accepted and are not known to be stored."""
        return self._failed_count + len(self._appends)

    # --- for the sender -------------------------------------------------------------------------

    @property
    def is_drained(self) -> bool:
        # In this order: an append that is added after both reads finds the queue closed.
        return self.is_closed and not self._appends

    def time_until_due_s(self, now: float) -> float:
        """Return how long the sender may sleep unless it is woken; 0 if a batch is due.

        Each threshold is published before the queue is compared with it, so that either this
        method or `add` notices an append that arrives meanwhile.
        """
        limits = self._limits
        while self._flushes and self._flushes[0].outcome is not None:
            self._flushes.popleft()
        self._wake_at_count = 1
        if not self._appends:
            self._due_at = None
            return inf
        if self._due_at is None:
            self._due_at = now + limits.linger_s
        # The byte counts overestimate a body, so the sender wakes early and measures again.
        missing_bytes = limits.batch_bytes - self._body_bytes()
        self._wake_at_count = limits.batch_entries
        self._wake_at_bytes = self._added_bytes + missing_bytes
        is_full = len(self._appends) >= limits.batch_entries
        is_full = is_full or self._body_bytes() > limits.batch_bytes
        if is_full or self._flushes or self.is_closed or self._in_flight is not None:
            return 0.0
        return max(0.0, self._due_at - now)

    def _body_bytes(self) -> int:
        queued_bytes = self._added_bytes - self._released_bytes
        return queued_bytes - len(self._appends) * (QUEUED_OVERHEAD_BYTES - FRAMING_BYTES)

    def next_batch(self, now: float) -> ProducerBatch:
        """Return the oldest appends as a batch.

        The same batch is returned until `complete_batch` is called, so a sender that was
        interrupted sends it again under the same key.
        """
        self._wake_at_count = self._wake_at_bytes = inf
        self._is_resending = self._in_flight is not None
        if self._in_flight is None:
            appends = self._appends[: self._limits.batch_entries]
            messages = [append.message for append in appends]
            if sum(map(len, messages)) + FRAMING_BYTES * len(messages) > self._limits.batch_bytes:
                ends = list(accumulate([len(message) + FRAMING_BYTES for message in messages]))
                count = max(1, bisect_right(ends, self._limits.batch_bytes))
                del appends[count:], messages[count:]
            body = b'{"message":' + b'}\n{"message":'.join(messages) + b"}\n"
            message_bytes = len(body) - FRAMING_BYTES * len(messages)
            self._in_flight = ProducerBatch(self._make_key(), appends, body, message_bytes)
            self._due_at = now + self._limits.linger_s
        return self._in_flight

    def complete_batch(self, outcome: AppendedMany | ClientError) -> None:
        """Record the outcome of the batch that was taken.

        A failure stops the queue, because later appends must not overtake the batch.
        """
        batch, self._in_flight = self._in_flight, None
        if isinstance(outcome, ClientError):
            if batch is not None and isinstance(outcome, InDoubtError):
                outcome = batch.in_doubt_error(outcome.reason, outcome.__cause__)
            elif batch is not None and self._is_resending:  # The first attempt may be stored.
                outcome = batch.in_doubt_error(str(outcome), outcome)
            self.failure = outcome  # before anyone sees that the batch is done
            self._failed_count += len(batch.appends) if batch else 0
        if batch is not None:
            for index, append in enumerate(batch.appends):
                append.message, append.index, append.outcome = b"", index, outcome
            del self._appends[: len(batch.appends)]
            self._released_bytes += batch.message_bytes + QUEUED_OVERHEAD_BYTES * len(batch.appends)
        self.has_stopped = self.failure is not None

    def abort(self, reason: str, cause: BaseException) -> None:
        """Stop because the sender was cancelled or crashed. Only a taken batch may be stored."""
        error = ClosedError(reason) if self._in_flight is None else InDoubtError(reason, None)
        error.__cause__ = cause
        self.complete_batch(error)
