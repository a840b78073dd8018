"""A JetStream stream that holds a log: exactly one message per entry, in order.

Every message carries `Nats-Expected-Last-Sequence`, so the server stores it only directly after its
predecessor. A lost message makes the server reject all later ones, a duplicate is rejected, and two
mirrors that run at once cannot interleave.

That check compares only numbers. If a message of another program takes an entry's number, the
server rejects that entry, but accepts later ones that are already on their way. The mirror
therefore waits for each acknowledgement unless it has fallen behind. It also hears every rejection,
and looks for such a gap before it resumes.

`Nats-Expected-Last-Msg-Id` would prevent the gap, but is unsafe. A replica that restarts may forget
the last id, and then silently rejects every message that the other replicas store.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Self
from urllib.parse import unquote, urlsplit

import msgspec
import nats
from nats.errors import ConnectionClosedError, NoServersError
from nats.js.api import DiscardPolicy, RetentionPolicy, StorageType, StreamConfig, StreamInfo
from nats.js.errors import APIError, NotFoundError

if TYPE_CHECKING:
    from nats.aio.client import Client
    from nats.aio.msg import Msg
    from nats.js.api import RawStreamMsg

    from replog.tools.verified_reader import VerifiedEntry

ID_HEADER: Final = "Replog-Id"
LOG_HEADER: Final = "Replog-Log"
TIME_HEADER: Final = "Replog-Time"
PENDING_HEADER: Final = "Replog-Pending"
"""How many preceding messages were unacknowledged when this one was sent. It is omitted if 0."""

RESPONSE_TIMEOUT_S = 5.0
CONNECT_TIMEOUT_S = 2.0

ONE_AT_A_TIME_S = 0.05
"""How long new entries are sent one at a time. The rest are then sent without waiting."""

PENDING_MESSAGES_MAX = 4000
"""The most unacknowledged messages. A server may reject messages once 10,000 are queued."""
PENDING_BYTES_MAX = 10 * 1024 * 1024
MESSAGES_PER_WRITE = 100
CONCURRENT_READS_MAX = 100

HEADERS_BYTES_MAX = 256
"""The bytes reserved for headers within the NATS `max_payload` limit.

A server disconnects a client whose message exceeds `max_payload`.
"""

REPLICAS = 3

_TIMEOUT_MESSAGE = f"JetStream has not responded for {RESPONSE_TIMEOUT_S:g} s"
_STREAM_FULL_MESSAGE = "the stream is full ({}): free space or raise its limits"
_LOGIN_REJECTED = "Authorization Violation"
_NO_SUCH_STREAM_CODE = 10059
_WRONG_LAST_SEQUENCE_CODE = 10071
_MESSAGE_TOO_LARGE_CODE = 10054
_NOT_CLUSTERED_CODE = 10074
_STORAGE_FULL_CODES = frozenset({10002, 10023, 10028, 10047, 10077, 10122})
"""Error codes for a full stream, account or disk. They are transient: space may be freed."""


class TransientMirrorError(Exception):
    """A failure that a retry may fix, such as an unreachable server or a leaderless stream."""


class SequenceConflictError(TransientMirrorError):
    """The stream's last sequence changed: an earlier connection or another mirror wrote to it."""


class PermanentMirrorError(Exception):
    """A failure that needs an operator. The message says what to change."""


# --- subjects -----------------------------------------------------------------------------------

_INVALID_IN_SUBJECT = re.compile(r"[\s%>*]|\A\.|\.\Z|(?<=\.)\.")
"""Characters that a subject cannot contain, and dots that would create an empty token."""


def topic_to_subject(stream: str, topic: str | None) -> str:
    """Return a topic's subject, which starts with the stream's name and is unique to the topic."""
    if topic is None:
        return stream
    return f"{stream}.{_INVALID_IN_SUBJECT.sub(_percent_encode, topic)}"


def _percent_encode(match: re.Match[str]) -> str:
    return "".join(f"%{byte:02X}" for byte in match[0].encode())


# --- the stream ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class LastStreamMessage:
    """The last message of a stream.

    Attributes:
        sequence: the message's sequence number, or 0 if the stream is new.
        log_id, id: the log and the entry that it holds; None if no mirror has written it.
        message, time: the text and the timestamp of that entry.
        pending_count: the value of `PENDING_HEADER`.
    """

    sequence: int
    log_id: str | None = None
    id: int | None = None
    message: str = ""
    time: str = ""
    pending_count: int = 0


class _JetStreamError(msgspec.Struct):
    err_code: int = 0
    description: str = ""


class _PublishAck(msgspec.Struct):
    """JetStream's reply to a publish: the message's sequence number, or an error."""

    seq: int = 0
    error: _JetStreamError | None = None


class TargetStream:
    """One connection to the stream. After any error, the caller closes it and opens a new one.

    Attributes:
        acknowledged_id: the id of the last entry that is known to be stored.
    """

    def __init__(
        self, connection: Client, name: str, changed: asyncio.Event, server_errors: list[str]
    ) -> None:
        self._nats = connection
        self._server_errors = server_errors
        self._manager = connection.jsm(timeout=RESPONSE_TIMEOUT_S)
        self._inbox = connection.new_inbox()
        self._name = name
        self._sequence = 0
        self._offset = 0  # A message's sequence number minus its entry's id.
        self._pending_sizes: deque[int] = deque()  # Of the unacknowledged messages, oldest first.
        self._pending_bytes = 0
        self._reply_task: asyncio.Task[None] | None = None
        self._is_subscribed = False
        self._changed = changed
        self._failure: Exception | None = None
        self.acknowledged_id = 0

    @classmethod
    async def open(cls, servers: Sequence[str], name: str) -> Self:
        """Connect to one of `servers`. Raises: TransientMirrorError, PermanentMirrorError."""
        changed = asyncio.Event()
        server_errors: list[str] = []
        login = parse_credentials(servers[0])

        async def closed() -> None:
            changed.set()

        async def record_error(error: Exception) -> None:
            server_errors.append(str(error).removeprefix("nats: "))
            changed.set()

        try:
            connection = await nats.connect(
                list(servers),
                name="replog mirror",
                allow_reconnect=False,
                max_reconnect_attempts=1,
                reconnect_time_wait=0,
                connect_timeout=CONNECT_TIMEOUT_S,
                # `PENDING_BYTES_MAX` bounds the buffer. With a limit of its own, `publish` would
                # block on a hung server, and ignore a cancellation meanwhile.
                pending_size=0,
                closed_cb=closed,
                error_cb=record_error,
                user=login.get("user"),
                password=login.get("password"),
                token=login.get("token"),
            )
        except (OSError, nats.errors.Error) as error:
            hosts = ", ".join(server.rpartition("@")[2].rpartition("/")[2] for server in servers)
            if _LOGIN_REJECTED in str(error):
                text = f"NATS at {hosts} rejected the login: use --to nats://USER:PASSWORD@…"
                raise PermanentMirrorError(text) from error
            detail = "" if isinstance(error, NoServersError) else f": {error}"
            raise TransientMirrorError(f"cannot connect to NATS at {hosts}{detail}") from error
        server_errors.clear()  # They concern the servers that did not accept the connection.
        return cls(connection, name, changed, server_errors)

    async def close(self) -> None:
        """Close the connection. If the server hangs, this finishes in the background.

        `nats-py` sends its buffer first, and would leave the socket open if that were cancelled.
        """
        if self._reply_task is not None:
            self._reply_task.cancel()
        await asyncio.wait([asyncio.create_task(self._close())], timeout=CONNECT_TIMEOUT_S)

    async def _close(self) -> None:
        with suppress(nats.errors.Error, OSError):
            await self._nats.close()

    @property
    def servers(self) -> list[str]:
        """The URLs of all discovered servers, with the current login.

        The list is empty over TLS, because servers are advertised by IP address and their
        certificates are issued for host names.
        """
        connected = self._nats.connected_url
        if connected is None or connected.scheme == "tls":
            return []
        login, at, _ = connected.netloc.rpartition("@")
        hosts = [server.netloc.rpartition("@")[2] for server in self._nats.servers]
        return [f"{connected.scheme}://{login}{at}{host}" for host in hosts]

    async def info(self) -> StreamInfo | None:
        """Return the stream's settings and state, or None if it does not exist."""
        try:
            return await self._manager.stream_info(self._name)
        except NotFoundError as error:
            if error.err_code == _NO_SUCH_STREAM_CODE:
                return None
            raise self._transient_error(error) from error
        except (nats.errors.Error, OSError) as error:
            raise self._transient_error(error) from error

    async def create(self, log_id: str) -> StreamInfo:
        """Create the stream with three replicas, or with one if NATS is not clustered."""
        config = StreamConfig(
            name=self._name,
            description=f"a mirror of the replicated log {log_id}",
            subjects=stream_subjects(self._name),
            retention=RetentionPolicy.LIMITS,
            storage=StorageType.FILE,
            discard=DiscardPolicy.NEW,
            num_replicas=REPLICAS,
        )
        try:
            try:
                return await self._manager.add_stream(config)
            except APIError as error:
                if error.err_code != _NOT_CLUSTERED_CODE:
                    raise
                return await self._manager.add_stream(config.evolve(num_replicas=1))
        except (nats.errors.Error, OSError) as error:
            raise self._transient_error(error) from error

    async def last_message(self, info: StreamInfo) -> LastStreamMessage | None:
        """Return the stream's last message, or None if that message was deleted."""
        last = info.state.last_seq
        if last == 0:
            return LastStreamMessage(0)
        message = await self._read_message(last)
        if message is None:
            return None
        headers = message.headers or {}
        return LastStreamMessage(
            last,
            headers.get(LOG_HEADER),
            _number_in_header(message, ID_HEADER),
            (message.data or b"").decode(errors="replace"),
            headers.get(TIME_HEADER, ""),
            _number_in_header(message, PENDING_HEADER) or 0,
        )

    async def find_displaced_id(self, end: LastStreamMessage) -> int | None:
        """Return the first entry whose place a message of another program has taken, if any.

        Only the messages that were unacknowledged when `end` was sent can be affected. Those that
        the stream has deleted since cannot be checked.
        """
        if end.id is None:
            return None
        offset = end.sequence - end.id
        sequences = range(end.sequence - end.pending_count, end.sequence)
        for start in range(0, len(sequences), CONCURRENT_READS_MAX):
            group = sequences[start : start + CONCURRENT_READS_MAX]
            messages = await asyncio.gather(*map(self._read_message, group))
            for sequence, message in zip(group, messages, strict=True):
                entry_id = sequence - offset
                if message is not None and _number_in_header(message, ID_HEADER) != entry_id:
                    return entry_id
        return None

    async def _read_message(self, sequence: int) -> RawStreamMsg | None:
        """Return None if the message was deleted."""
        try:
            return await self._manager.get_msg(self._name, seq=sequence)
        except NotFoundError:
            return None
        except (nats.errors.Error, OSError) as error:
            raise self._transient_error(error) from error

    # --- publishing -----------------------------------------------------------------------------

    def resume(self, end: LastStreamMessage, next_id: int) -> None:
        """Continue publishing after `last_message`, starting with entry `next_id`."""
        self._sequence = end.sequence
        self._offset = end.sequence + 1 - next_id
        self.acknowledged_id = next_id - 1

    async def publish(self, log_id: str, entries: Sequence[VerifiedEntry]) -> None:
        """Send the next consecutive entries, waiting while too many are unacknowledged.

        Raises: TransientMirrorError, PermanentMirrorError. `acknowledged_id` then says what is
        stored.
        """
        try:
            await self._publish(log_id, entries)
        except (nats.errors.Error, OSError) as error:
            raise self._transient_error(error) from error

    async def _publish(self, log_id: str, entries: Sequence[VerifiedEntry]) -> None:
        if not self._is_subscribed:
            await self._nats.subscribe(self._inbox, cb=self._receive_reply)
            self._is_subscribed = True
        # Safety: a message that another program has published since the last acknowledgement
        # makes the server reject the first entry, but not the second.
        is_one_at_a_time = not self._pending_sizes
        deadline = time.monotonic() + ONE_AT_A_TIME_S
        for entry in entries:
            await self._send(log_id, entry)
            if is_one_at_a_time:
                await self.flush()
                is_one_at_a_time = time.monotonic() < deadline
            elif self._sequence % MESSAGES_PER_WRITE == 0 or self._has_too_many_pending_bytes:
                await asyncio.sleep(0)  # The library writes its buffer in another task.
                await self._wait_for_acks(PENDING_MESSAGES_MAX - MESSAGES_PER_WRITE)

    @property
    def _has_too_many_pending_bytes(self) -> bool:
        return self._pending_bytes > PENDING_BYTES_MAX

    async def _send(self, log_id: str, entry: VerifiedEntry) -> None:
        payload = self._payload(entry)
        headers = {
            "Nats-Expected-Last-Sequence": str(self._sequence),
            ID_HEADER: str(entry.id),
            LOG_HEADER: log_id,
            TIME_HEADER: entry.time,
        }
        if self._pending_sizes:
            headers[PENDING_HEADER] = str(len(self._pending_sizes))
        self._sequence += 1
        self._pending_sizes.append(len(payload))
        self._pending_bytes += len(payload)
        subject = topic_to_subject(self._name, entry.topic)
        await self._nats.publish(subject, payload, reply=self._inbox, headers=headers)

    def _payload(self, entry: VerifiedEntry) -> bytes:
        payload = entry.message.encode()
        if len(payload) + HEADERS_BYTES_MAX > self._nats.max_payload:
            raise PermanentMirrorError(
                f"entry {entry.id} has {len(payload)} bytes, but the NATS server accepts only "
                f"{self._nats.max_payload} including headers: raise the server's `max_payload`"
            )
        return payload

    async def flush(self) -> None:
        """Wait until every message sent is acknowledged. Raises the same errors as `publish`."""
        await self._wait_for_acks(0)

    async def _wait_for_acks(self, pending_max: int) -> None:
        while self._failure is None:
            if self._nats.is_closed:
                raise self._connection_lost_error()
            if self._server_errors:
                raise TransientMirrorError(f"NATS reported an error: {self._server_errors.pop()}")
            if len(self._pending_sizes) <= pending_max and not self._has_too_many_pending_bytes:
                return
            self._changed.clear()
            try:
                async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                    await self._changed.wait()
            except TimeoutError:
                raise TransientMirrorError(_TIMEOUT_MESSAGE) from None
        raise self._failure

    async def _receive_reply(self, reply: Msg) -> None:
        """The subscription's callback, which costs a fraction of its iterator."""
        # `nats-py` would leak this task if the connection broke with unsent data.
        self._reply_task = self._reply_task or asyncio.current_task()
        try:
            self._handle_reply(reply)
        except msgspec.DecodeError as error:
            self._fail(self._transient_error(error))

    def _handle_reply(self, reply: Msg) -> None:
        """Handle the acknowledgement or the rejection of the oldest unacknowledged message."""
        if not reply.data:  # NATS sends an empty reply if no stream has the subject.
            self._fail(
                TransientMirrorError(
                    f"no JetStream stream is accepting messages for the subject {self._name}"
                )
            )
            return
        ack = msgspec.json.decode(reply.data, type=_PublishAck)
        if ack.error is not None:
            self._fail(self._publish_error(ack.error))
            return
        if ack.seq - self._offset != self.acknowledged_id + 1:
            # The reply for an earlier entry is missing, so that entry may be missing too.
            self._fail(SequenceConflictError("an acknowledgement is missing"))
            return
        self._pending_bytes -= self._pending_sizes.popleft()
        self.acknowledged_id += 1
        self._changed.set()

    def _transient_error(self, error: Exception) -> TransientMirrorError:
        """Translate an error of `nats-py` or of the socket."""
        if isinstance(error, APIError) and error.err_code in _STORAGE_FULL_CODES:
            return TransientMirrorError(_STREAM_FULL_MESSAGE.format(error.description))
        if isinstance(error, ConnectionClosedError):
            return self._connection_lost_error()
        if self._server_errors:
            return TransientMirrorError(f"NATS reported an error: {self._server_errors.pop()}")
        detail = str(error) or type(error).__name__
        return TransientMirrorError(f"a JetStream request failed: {detail}")

    def _connection_lost_error(self) -> TransientMirrorError:
        """Include the reason, because `error_cb` misses a server error that ends the connection."""
        reason = str(self._nats.last_error or "").removeprefix("nats: ")
        detail = f": {reason}" if reason else ""
        return TransientMirrorError(f"the connection to NATS was lost{detail}")

    def _publish_error(self, error: _JetStreamError) -> Exception:
        if error.err_code == _MESSAGE_TOO_LARGE_CODE:
            edit = f"`nats stream edit {self._name} --max-msg-size=-1`"
            return PermanentMirrorError(
                f"an entry exceeds the stream's message size limit: run {edit}"
            )
        if error.err_code in _STORAGE_FULL_CODES:
            return TransientMirrorError(_STREAM_FULL_MESSAGE.format(error.description))
        if error.err_code == _WRONG_LAST_SEQUENCE_CODE:
            return SequenceConflictError("another publisher has written to the stream")
        return TransientMirrorError(f"JetStream rejected a message: {error.description}")

    def _fail(self, error: Exception) -> None:
        self._failure = self._failure or error
        self._changed.set()


def _number_in_header(message: RawStreamMsg, name: str) -> int | None:
    text = (message.headers or {}).get(name, "")
    return int(text) if text.isdecimal() else None


def handle_loop_exception(loop: asyncio.AbstractEventLoop, context: Mapping[str, object]) -> None:
    """Log an unhandled exception of the event loop, unless it is a broken connection.

    A task of `nats-py` ends with such an exception if the connection breaks with unsent data. The
    mirror reports that itself and reconnects, so a traceback would only mislead.
    """
    if not isinstance(context.get("exception"), ConnectionError):
        loop.default_exception_handler(dict(context))


def parse_credentials(server: str) -> dict[str, str]:
    """Return a URL's credentials as arguments of `nats.connect`: user and password, or token."""
    parts = urlsplit(server)
    if not parts.username:
        return {}
    user = unquote(parts.username)
    if parts.password is None:
        return {"token": user}
    return {"user": user, "password": unquote(parts.password)}


def stream_subjects(stream: str) -> list[str]:
    """Return the subjects that a stream needs for entries with and without a topic."""
    return [stream, f"{stream}.>"]
