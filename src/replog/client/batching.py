"""The queue of a producer: appends wait here until a sender takes them in batches.

PURE. The queue takes no lock, because a signal handler may append, flush or close at any point of
an interrupted append, and would wait forever for a lock that its own thread holds. Instead, callers
only add to the end of one list, which is atomic, and a single sender does everything else.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from math import inf

import msgspec

from replog.client.arguments.topics import validate_topic
from replog.client.arguments.values import Json, message_to_text
from replog.client.errors import ClientError, ClosedError, InDoubtError, NotSentError, TooLargeError
from replog.client.results import Appended, AppendedMany
from replog.client.wire import OutgoingEntry

QUEUED_OVERHEAD_BYTES = 100
"""The approximate memory that a queued message needs in addition to its own bytes."""

FRAMING_BYTES = len('{"message":}\n')
"""The bytes of JSON that surround each message in the body of a batch."""

DEFAULT_BATCH_ENTRIES = 10_000
"""The most entries that a node accepts in one batch by default."""
BATCH_ENTRIES_MAX = 100_000
"""The highest value of a node's `batch_entries_max`."""

DEFAULT_BATCH_BYTES = 1_000_000
"""The default size limit of a batch. It stays below nginx's default body limit of 1 MiB."""

_TOPIC_FIELD = b',"topic":'

encode_text = msgspec.json.Encoder().encode
"""What `encode_message` does for a plain `str` without a topic."""

_decode_entries = msgspec.json.Decoder(OutgoingEntry).decode_lines


def encode_message(message: Json, topic: str | None = None) -> bytes:
    """Return a message as a JSON string, followed by the field for its topic if it has one.

    Raises:
        ValueError: the message contains a lone surrogate, or the topic is invalid.
        TypeError: the message has no JSON form.
    """
    encoded = encode_text(message if type(message) is str else message_to_text(message))
    return encoded if topic is None else encoded + _TOPIC_FIELD + encode_text(validate_topic(topic))


@dataclass(frozen=True, slots=True)
class BatchSize:
    """The most entries and body bytes that one request may have."""

    entries_max: int
    bytes_max: int

    def count_fitting(self, messages: Iterable[bytes]) -> int:
        """Return how many of the first encoded `messages` fit into a batch; at least one."""
        count = 0
        bytes_left = self.bytes_max
        for message in islice(messages, self.entries_max):
            bytes_left -= len(message) + FRAMING_BYTES
            if bytes_left < 0:
                break
            count += 1
        return max(1, count)

    def reduced(self, error: ClientError, messages: Sequence[bytes]) -> BatchSize | None:
        """Return a size that would split the refused batch, or None if splitting cannot help.

        The refusal names the limit that was exceeded. Unlike a setting that was read earlier, it is
        right for whichever node is the master now, and a proxy's limit is found by halving.
        """
        if not isinstance(error, TooLargeError) or "line" in error.problem.members:
            return None
        if len(messages) == 1:
            return None
        limit = error.limit
        if limit is not None and 0 < limit < len(messages):
            return replace(self, entries_max=limit)
        size = _body_bytes(messages)
        # A JSON array is one byte longer than the same entries as lines.
        return replace(self, bytes_max=limit - 1 if limit and limit <= size else size // 2)


def _body_bytes(messages: Sequence[bytes]) -> int:
    return sum(map(len, messages)) + FRAMING_BYTES * len(messages)


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """A producer's limits on the size of a batch, on its linger time, and on buffered bytes."""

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
    """One append in a producer's queue. It is a msgspec struct because those are fast to create.

    Attributes:
        message: the result of `encode_message`; emptied once it is sent, as programs may keep
            tickets.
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
        # The field name cannot occur inside a message, where quotes are escaped.
        return _TOPIC_FIELD in self.body

    def in_doubt_error(self, reason: str, cause: BaseException | None) -> InDoubtError:
        """Return an error that has everything that is needed to send the batch again."""
        entries = _decode_entries(self.body)
        messages, topics = zip(*((entry.message, entry.topic) for entry in entries), strict=True)
        error = InDoubtError(reason, self.key, messages, topics if any(topics) else None)
        error.__cause__ = cause
        return error


class BatchQueue:
    """A producer's FIFO queue of appends. Each append stays queued until its outcome is known.

    Attributes:
        failure: the error that stopped the sender. Nothing is sent after it.
        is_closed: no more appends are accepted.
        has_stopped: the sender has ended, so an append that is still queued will never be sent.
    """

    def __init__(self, limits: BatchLimits, make_key: Callable[[], str]) -> None:
        self._limits = limits
        self._buffer_bytes = limits.buffer_bytes
        self._make_key = make_key
        # Calling threads add to these two collections, and only the sender removes from them.
        self._appends: list[QueuedAppend] = []
        self._flushes: deque[QueuedAppend] = deque()
        # Only calling threads write these two fields.
        self._added_bytes = 0
        self.is_closed = False
        # Only the sender writes the remaining fields. `_added_bytes` and `_released_bytes` include
        # `QUEUED_OVERHEAD_BYTES` for each append.
        self._released_bytes = 0
        self._wake_at_count: float = inf
        self._wake_at_bytes: float = inf
        self._size = BatchSize(limits.batch_entries, limits.batch_bytes)
        self._due_at: float | None = None
        self._in_flight: ProducerBatch | None = None
        self._is_resending = False
        self._failed_count = 0
        self.failure: ClientError | None = None
        self.has_stopped = False

    # --- for callers ----------------------------------------------------------------------------

    def has_capacity(self) -> bool:
        """Return whether the buffer is below its limit. If so, an append of any size may be added.

        Raises:
            ClientError: a batch failed, or the queue is closed.
        """
        if self.is_closed or self.failure is not None:
            self.raise_if_failed()
            raise ClosedError("the producer is closed")
        return self._added_bytes - self._released_bytes < self._buffer_bytes

    @property
    def fills_batch_bytes(self) -> bool:
        """Whether more bytes are queued than one batch may have."""
        return self._body_bytes() > self._size.bytes_max

    def add(self, append: QueuedAppend) -> bool:
        """Queue an append, and return whether the sender must be woken."""
        size = len(append.message) + QUEUED_OVERHEAD_BYTES
        self._appends.append(append)
        # The size is counted after the append is queued. A KeyboardInterrupt in between leaves the
        # count too low, which is harmless. A count that is too high could block appends forever.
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
            # Clear the traceback, which would otherwise grow each time the error is raised.
            raise self.failure.with_traceback(None)

    def is_done(self, append: QueuedAppend) -> bool:
        return append.outcome is not None or self.has_stopped

    def result(self, append: QueuedAppend) -> Appended:
        """Return the result of a completed append, or raise its error."""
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
        """Remove an append that was added after the sender stopped, and raise the cause."""
        assert self.has_stopped, "only the sender removes appends while it runs"
        if append in self._appends:
            self._appends.remove(append)
        self.raise_if_failed()
        raise ClosedError("the producer is closed")

    @property
    def completed_bytes(self) -> int:
        """The total size of all completed batches, by which a waiter detects progress."""
        return self._released_bytes

    def count_unstored(self) -> int:
        """Return how many appends were accepted and are not known to be stored."""
        return self._failed_count + len(self._appends)

    # --- for the sender -------------------------------------------------------------------------

    @property
    def is_drained(self) -> bool:
        # `is_closed` must be read first. An append that is added after both reads then sees that
        # the queue is closed, and is not silently lost.
        return self.is_closed and not self._appends

    def time_until_due_s(self, now: float) -> float:
        """Return how long the sender may sleep unless it is woken; 0 if a batch is due.

        Each threshold is published before the queue is compared with it, so that either this
        method or `add` notices an append that arrives meanwhile.
        """
        size = self._size
        while self._flushes and self._flushes[0].outcome is not None:
            self._flushes.popleft()
        self._wake_at_count = 1
        if not self._appends:
            self._due_at = None
            return inf
        if self._due_at is None:
            self._due_at = now + self._limits.linger_s
        # The wake-up threshold is measured in `_added_bytes`, which includes memory overhead. The
        # sender may therefore wake before the batch is full, and then sets a new threshold.
        missing_bytes = size.bytes_max - self._body_bytes()
        self._wake_at_count = size.entries_max
        self._wake_at_bytes = self._added_bytes + missing_bytes
        is_full = len(self._appends) >= size.entries_max or self.fills_batch_bytes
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
            count = self._size.count_fitting(append.message for append in self._appends)
            appends = self._appends[:count]
            messages = [append.message for append in appends]
            body = b'{"message":%b}\n' % b'}\n{"message":'.join(messages)
            message_bytes = len(body) - FRAMING_BYTES * len(messages)
            self._in_flight = ProducerBatch(self._make_key(), appends, body, message_bytes)
            self._due_at = now + self._limits.linger_s
        return self._in_flight

    def complete_batch(self, outcome: AppendedMany | ClientError) -> None:
        """Record the outcome of the batch that `next_batch` returned.

        A failure stops the queue, because later appends must not overtake the batch. If the batch
        was only too large, its appends stay queued for smaller ones.
        """
        batch = self._in_flight
        self._in_flight = None
        if isinstance(outcome, ClientError):
            if batch is not None and not self._is_resending:
                size = self._size.reduced(outcome, [append.message for append in batch.appends])
                if size is not None:
                    self._size = size
                    self._due_at = -inf
                    return
            if batch is not None and isinstance(outcome, InDoubtError):
                outcome = batch.in_doubt_error(outcome.reason, outcome.__cause__)
            elif batch is not None and self._is_resending:
                # The batch was sent before, and that attempt may have stored it.
                outcome = batch.in_doubt_error(str(outcome), outcome)
            outcome.consequence = "This error has stopped the producer: create a new producer"
            # The failure is set first, so that no waiter sees a completed batch without it.
            self.failure = outcome
            self._failed_count += len(batch.appends) if batch else 0
        if batch is not None:
            for index, append in enumerate(batch.appends):
                append.message = b""
                append.index = index
                append.outcome = outcome
            del self._appends[: len(batch.appends)]
            self._released_bytes += batch.message_bytes + QUEUED_OVERHEAD_BYTES * len(batch.appends)
        self.has_stopped = self.failure is not None

    def abort(self, reason: str, cause: BaseException) -> None:
        """Fail the queue because the sender was cancelled or crashed.

        The batch in flight is reported as in doubt. The other appends were never sent.
        """
        error = ClosedError(reason) if self._in_flight is None else InDoubtError(reason, None)
        error.__cause__ = cause
        self.complete_batch(error)
