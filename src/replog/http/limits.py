"""Size limits, concurrency limits and timeouts for HTTP clients.

PURE.
"""

from __future__ import annotations

from dataclasses import dataclass

from replog.core.errors import ConfigurationError
from replog.core.leader.append.deduplication import KEY_WINDOW_ENTRIES
from replog.http.problems import http_error
from replog.storage.format.lines import BATCH_BYTES_MAX

JSON_ESCAPE_FACTOR_MAX = 6
r"""The most bytes that one byte of a message can need when JSON-escaped, as in `\u0000`."""

BODY_SLACK_BYTES = 64 * 1024
"""The bytes that a request body may use for white space and for fields other than the message."""

MESSAGE_BYTES_MAX = (BATCH_BYTES_MAX - BODY_SLACK_BYTES) // JSON_ESCAPE_FACTOR_MAX
"""The highest message limit that can be set: such a message always fits into a batch."""

ENTRY_LOG_OVERHEAD_BYTES = 64
"""How many more bytes an entry can need in the log than in the body of a batch.

The canonical form of a string is never longer than another form, so only the framing grows: by 22
bytes for the id, and by 13 more for a key.
"""


@dataclass(frozen=True, slots=True)
class Limits:
    """Limits that are checked before anything is stored.

    Attributes:
        message_bytes_max: The size of one decoded message in UTF-8 (413 if exceeded).
        waiting_appends_max: Pending appends per write concern (503). A batch counts as one.
        request_bytes_max: The total size of the bodies being received, and separately of the
            pending appends of each write concern (503).
        batch_entries_max: Entries per batch (413).
        batch_bytes_max: The body size of a batch (413).
        followers_max: Concurrent subscribers, counting both streams and long polls (503).
        key_window: How many recent entries have their idempotency keys remembered.
        append_bytes_per_minute: What each name of a token with a prefix may store (429), or None.
    """

    message_bytes_max: int = 1024 * 1024
    waiting_appends_max: int = 10_000
    request_bytes_max: int = 64 * 1024 * 1024
    batch_entries_max: int = 10_000
    batch_bytes_max: int = 16 * 1024 * 1024
    followers_max: int = 2_000
    key_window: int = KEY_WINDOW_ENTRIES
    append_bytes_per_minute: int | None = None

    @property
    def body_bytes_max(self) -> int:
        """The largest body that can hold a message of `message_bytes_max` bytes."""
        return self.message_bytes_max * JSON_ESCAPE_FACTOR_MAX + BODY_SLACK_BYTES

    @property
    def batch_body_bytes_max(self) -> int:
        """The largest body of a batch, which must also fit within `request_bytes_max`."""
        return min(self.batch_bytes_max, self.request_bytes_max)

    @property
    def request_body_bytes_max(self) -> int:
        """The largest body of any append."""
        return max(self.body_bytes_max, self.batch_body_bytes_max)

    def __post_init__(self) -> None:
        if not 1 <= self.message_bytes_max <= MESSAGE_BYTES_MAX:
            raise ConfigurationError(
                f"The message limit is {self.message_bytes_max} bytes, and must be from 1 to "
                f"{MESSAGE_BYTES_MAX}, the most that the storage format allows."
            )
        if self.request_bytes_max < self.body_bytes_max:
            raise ConfigurationError(
                f"The limit of request bytes in flight is {self.request_bytes_max}, and must be "
                f"at least {self.body_bytes_max} to fit one message of the maximum size."
            )
        if self.waiting_appends_max < 1:
            raise ConfigurationError(
                f"The limit of waiting appends is {self.waiting_appends_max}, and must be at "
                "least 1."
            )
        if self.followers_max < 1:
            raise ConfigurationError(
                f"The limit of followers (open streams and long polls) is {self.followers_max}, "
                "and must be at least 1."
            )
        self._check_batches()

    def _check_batches(self) -> None:
        if self.batch_entries_max < 1 or self.batch_bytes_max < 1:
            raise ConfigurationError(
                f"The limits of a batch are {self.batch_entries_max} entries and "
                f"{self.batch_bytes_max} bytes, and must be at least 1 each."
            )
        stored_bytes = self.batch_bytes_max + self.batch_entries_max * ENTRY_LOG_OVERHEAD_BYTES
        if stored_bytes + BODY_SLACK_BYTES > BATCH_BYTES_MAX:
            raise ConfigurationError(
                f"The limits of a batch are {self.batch_entries_max} entries and "
                f"{self.batch_bytes_max} bytes, which may need {stored_bytes} bytes in the log. "
                f"The storage format allows at most {BATCH_BYTES_MAX} per batch. Lower one of the "
                "limits."
            )


@dataclass(frozen=True, slots=True)
class ClientTimeouts:
    """Timeouts for slow clients. They do not apply while the client is waiting for the node.

    Attributes:
        headers_s: Time from the first byte of a request to the end of its headers, and from opening
            a connection to its first request.
        body_s: Time to send each `body_progress_bytes_min` of a body, or the rest of it.
        idle_s: Time between requests. It exceeds the 60 s for which proxies keep idle connections.
        unread_response_s: The client must read part of a pending response in each such interval.
            Streams and large reads have additional rules.
    """

    headers_s: float = 10.0
    body_s: float = 10.0
    body_progress_bytes_min: int = 1024
    idle_s: float = 75.0
    unread_response_s: float = 10.0


class WaitingAppends:
    """Counts pending appends and their bytes, grouped by the number of nodes that they require.

    The limits apply to each group separately. Otherwise `w=all` appends that wait for an
    unreachable node would fill the limit and block `w=1` appends. Memory is bounded by the sum over
    the groups.
    """

    __slots__ = ("_bytes_max", "_count_and_bytes", "_count_max")

    def __init__(self, *, count_max: int, bytes_max: int) -> None:
        self._count_max = count_max
        self._bytes_max = bytes_max
        self._count_and_bytes: dict[int, tuple[int, int]] = {}

    @property
    def count(self) -> int:
        return sum(count for count, _ in self._count_and_bytes.values())

    @property
    def size(self) -> int:
        """The total body size of the pending appends, which stay in memory because a response can
        echo the message.
        """
        return sum(size for _, size in self._count_and_bytes.values())

    def add(self, required_nodes: int, size: int) -> None:
        """Count an append that requires `required_nodes` nodes and has a body of `size` bytes.

        Raises:
            HttpError: overloaded; nothing was counted.
        """
        count, total_bytes = self._count_and_bytes.get(required_nodes, (0, 0))
        if count >= self._count_max or total_bytes + size > self._bytes_max:
            nodes = "1 node" if required_nodes == 1 else f"{required_nodes} nodes"
            raise http_error(
                "overloaded",
                f"{count} appends with {total_bytes} bytes are waiting to be stored on {nodes}, "
                f"and the limits are {self._count_max} appends and {self._bytes_max} bytes. "
                "Nothing was stored. Retry after earlier appends complete, or use a lower write "
                "concern.",
            )
        self._count_and_bytes[required_nodes] = (count + 1, total_bytes + size)

    def remove(self, required_nodes: int, size: int) -> None:
        count, total_bytes = self._count_and_bytes[required_nodes]
        self._count_and_bytes[required_nodes] = (count - 1, total_bytes - size)
