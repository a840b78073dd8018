"""A JetStream stream that holds a log: one message an entry, in order, each once.

NETWORK. What makes it so is `Nats-Expected-Last-Sequence`: the server stores a message only behind
the one that it names. So a message that is lost stops all that follow it, one that is sent twice is
refused, and what two mirrors send is the same.

`Nats-Msg-Id` is not sent. It would tell duplicates for the stream's duplicate window alone, and the
server holds each id in memory for as long: millions, while a mirror catches up.
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Self
from urllib.parse import unquote, urlsplit

import msgspec
import nats
from nats.errors import NoServersError
from nats.js.api import DiscardPolicy, RetentionPolicy, StorageType, StreamConfig, StreamInfo
from nats.js.errors import APIError, NotFoundError

from replog.mirror.publisher import Publisher, message

if TYPE_CHECKING:
    from nats.aio.client import Client

    from replog.verified_reader import Entry

ID: Final = "Replog-Id"
LOG: Final = "Replog-Log"
TIME: Final = "Replog-Time"
_HEADERS: Final = (
    b"NATS/1.0\r\nNats-Expected-Last-Sequence: %d\r\n"
    b"Replog-Id: %d\r\nReplog-Log: %b\r\nReplog-Time: %b\r\n\r\n"
)

ANSWER_WITHIN_S = 5.0
CONNECT_WITHIN_S = 2.0

ASKED_EVERY = 100
"""An acknowledgement covers all messages before it, since none is stored behind a gap."""
ASKED_EVERY_BYTES = 256 * 1024
UNDER_WAY_MAX = 40
"""So many acknowledgements: 4,000 messages. A server may refuse what comes when 10,000 wait."""

HEADERS_BYTES_MAX = 256
"""The server counts them, and cuts off whoever sends more than it takes."""

REPLICAS = 3

_BROKEN_OFF = "the connection to NATS broke off"
_SILENT = f"JetStream has not answered for {ANSWER_WITHIN_S:g} s"
_NO_ROOM = "the stream takes no more ({}): make room there"
_NO_LOGIN = "Authorization Violation"
_NO_SUCH_STREAM = 10059
_WRONG_LAST_SEQUENCE = 10071
_TOO_LARGE = 10054
_NOT_CLUSTERED = 10074
_FULL = frozenset({10002, 10023, 10028, 10047, 10077, 10122})
"""The stream, its account or the disk takes no more; room may be made."""


class TransientError(Exception):
    """It may work later: no server answers, or the stream has no leader. The text is for people."""


class MovedError(TransientError):
    """The stream has another end than it had: an older connection, or another mirror, was first."""


class RefusedError(Exception):
    """It will not work until somebody changes something. The text names what."""


# --- subjects -----------------------------------------------------------------------------------

_NOT_IN_SUBJECTS = re.compile(r"[\s%>*]|\A\.|\.\Z|(?<=\.)\.")
"""What a subject cannot hold, and dots that would make an empty part of it."""


def subject_of(stream: str, topic: str | None) -> str:
    """Return the subject of a topic: another one for each, below the stream's name."""
    if topic is None:
        return stream
    return f"{stream}.{_NOT_IN_SUBJECTS.sub(_escaped, topic)}"


def topic_of(stream: str, subject: str) -> str | None:
    """Return what `subject_of` was given."""
    return None if subject == stream else unquote(subject.removeprefix(f"{stream}."))


def _escaped(found: re.Match[str]) -> str:
    return "".join(f"%{byte:02X}" for byte in found[0].encode())


# --- the stream ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class End:
    """How far a stream is.

    Attributes:
        sequence: of its last message; 0 before the first.
        log_id, id: which entry of which log that is; None where the stream is new.
        message, time: of that entry.
    """

    sequence: int
    log_id: str | None = None
    id: int | None = None
    message: str = ""
    time: str = ""


class _Error(msgspec.Struct):
    err_code: int = 0
    description: str = ""


class _Answer(msgspec.Struct):
    """What a server says of a message: where it is stored, or why not."""

    seq: int = 0
    error: _Error | None = None


class Stream:
    """One connection to the stream, until something goes wrong: then another one is made.

    Attributes:
        acknowledged: the last entry that is known to be stored.
    """

    def __init__(
        self,
        connection: Client,
        login: Mapping[str, str],
        name: str,
        changed: asyncio.Event,
        refusals: list[str],
    ) -> None:
        self._nats = connection
        self._login = login
        self._refusals = refusals
        self._manager = connection.jsm(timeout=ANSWER_WITHIN_S)
        self._inbox = connection.new_inbox()
        self._name = name
        self._sequence = 0
        self._offset = 0
        self._asked: deque[int] = deque()
        self._is_tried = False
        self._publisher: Publisher | None = None
        self._changed = changed
        self._failure: Exception | None = None
        self.acknowledged = 0

    @classmethod
    async def open(cls, servers: Sequence[str], name: str) -> Self:
        """Connect to one of `servers`. Raises: AwayError, RefusedError."""
        changed, refusals = asyncio.Event(), list[str]()
        login = login_in(servers[0])

        async def closed() -> None:
            changed.set()

        async def hear(error: Exception) -> None:
            refusals.append(str(error).removeprefix("nats: "))

        try:
            connection = await nats.connect(
                list(servers),
                name="replog mirror",
                allow_reconnect=False,
                max_reconnect_attempts=1,
                reconnect_time_wait=0,
                connect_timeout=CONNECT_WITHIN_S,
                closed_cb=closed,
                error_cb=hear,
                user=login.get("user"),
                password=login.get("password"),
                token=login.get("token"),
            )
        except (OSError, nats.errors.Error) as error:
            hosts = ", ".join(server.rpartition("@")[2].rpartition("/")[2] for server in servers)
            if _NO_LOGIN in str(error):
                text = f"NATS at {hosts} does not accept the login: --to nats://USER:PASSWORD@…"
                raise RefusedError(text) from error
            told = "" if isinstance(error, NoServersError) else f" as it should: {error}"
            raise TransientError(f"NATS does not answer at {hosts}{told}") from error
        return cls(connection, login, name, changed, refusals)

    async def close(self) -> None:
        if self._publisher is not None:
            self._publisher.close()
        with suppress(TimeoutError):  # a server that hangs does not take what is left, either
            async with asyncio.timeout(CONNECT_WITHIN_S):
                await self._nats.close()

    @property
    def servers(self) -> list[str]:
        """All servers that the one connected knows, each with the login that it took.

        None over TLS: they are told as addresses, and their certificates are for names.
        """
        connected = self._nats.connected_url
        if connected is None or connected.scheme == "tls":
            return []
        login, at, _ = connected.netloc.rpartition("@")
        hosts = [server.netloc.rpartition("@")[2] for server in self._nats.servers]
        return [f"{connected.scheme}://{login}{at}{host}" for host in hosts]

    async def info(self) -> StreamInfo | None:
        """Return what the stream is; None where there is none. Raises: AwayError."""
        try:
            return await self._manager.stream_info(self._name)
        except NotFoundError as error:
            if error.err_code == _NO_SUCH_STREAM:
                return None
            raise self._away(error) from error
        except (nats.errors.Error, OSError) as error:
            raise self._away(error) from error

    async def create(self, log_id: str) -> StreamInfo:
        """Make the stream, on three servers where there are so many. Raises: AwayError."""
        config = StreamConfig(
            name=self._name,
            description=f"a mirror of the replicated log {log_id}",
            subjects=subjects_of(self._name),
            retention=RetentionPolicy.LIMITS,
            storage=StorageType.FILE,
            discard=DiscardPolicy.NEW,
            num_replicas=REPLICAS,
        )
        try:
            try:
                return await self._manager.add_stream(config)
            except APIError as error:
                if error.err_code != _NOT_CLUSTERED:
                    raise
                return await self._manager.add_stream(config.evolve(num_replicas=1))
        except (nats.errors.Error, OSError) as error:
            raise self._away(error) from error

    async def end(self, info: StreamInfo) -> End | None:
        """Return how far the stream is; None where its last message is gone. Raises: AwayError."""
        last = info.state.last_seq
        if last == 0:
            return End(0)
        try:
            message = await self._manager.get_msg(self._name, seq=last)
        except NotFoundError:
            return None
        except (nats.errors.Error, OSError) as error:
            raise self._away(error) from error
        headers = message.headers or {}
        number = headers.get(ID, "")
        return End(
            last,
            headers.get(LOG),
            int(number) if number.isdecimal() else None,
            (message.data or b"").decode(errors="replace"),
            headers.get(TIME, ""),
        )

    # --- publishing -----------------------------------------------------------------------------

    def go_on(self, end: End, next_id: int) -> None:
        """Let entry `next_id` be the next one, behind `end`."""
        self._sequence, self._offset = end.sequence, end.sequence + 1 - next_id
        self.acknowledged = next_id - 1

    async def publish(self, log_id: str, entries: Sequence[Entry]) -> None:
        """Send entries, which follow on those before; return when few enough are under way.

        The first one goes alone: if the stream refuses it, the answer says why. Of later ones the
        answer may say no more than that another one is missing before them.

        Raises: AwayError, RefusedError: `acknowledged` says what is stored.
        """
        try:
            async with asyncio.timeout(None) as patience:
                await self._publish(log_id, entries, patience)
        except TimeoutError as error:
            raise TransientError(_SILENT) from error
        except (nats.errors.Error, OSError) as error:
            raise self._away(error) from error

    async def _publish(
        self, log_id: str, entries: Sequence[Entry], patience: asyncio.Timeout
    ) -> None:
        """Send entries; a server that hangs takes nothing, and `patience` ends."""
        now = asyncio.get_running_loop().time
        patience.reschedule(now() + ANSWER_WITHIN_S)
        publisher = self._publisher = self._publisher or await self._connect()
        log, last = log_id.encode(), entries[-1].id
        messages: list[bytes] = []
        size = 0
        for entry in entries:
            payload = self._payload(entry)
            headers = _HEADERS % (self._sequence, entry.id, log, entry.time.encode())
            self._sequence += 1
            size += len(payload)
            is_asked = (
                not self._is_tried
                or entry.id == last
                or self._sequence % ASKED_EVERY == 0
                or size > ASKED_EVERY_BYTES
            )
            subject = subject_of(self._name, entry.topic)
            messages.append(message(subject, self._inbox if is_asked else "", headers, payload))
            if is_asked:
                patience.reschedule(None)
                await self._settle(UNDER_WAY_MAX - 1)
                patience.reschedule(now() + ANSWER_WITHIN_S)
                self._asked.append(self._sequence)
                await publisher.send(messages)
                messages, size = [], 0
            if not self._is_tried:
                await self._settle(0)
                self._is_tried = True

    async def _connect(self) -> Publisher:
        """Publish to the server that `nats-py` has found."""
        server = self._nats.connected_url
        if server is None:
            raise TransientError(_BROKEN_OFF)
        try:
            return await Publisher.connect(
                server,
                self._login,
                self._inbox,
                heard=self._hear,
                refused=self._hear_refusal,
                ended=self._changed.set,
            )
        except msgspec.DecodeError as error:
            raise self._away(error) from error

    def _payload(self, entry: Entry) -> bytes:
        payload = entry.message.encode()
        if len(payload) + HEADERS_BYTES_MAX > self._nats.max_payload:
            raise RefusedError(
                f"entry {entry.id} has {len(payload)} bytes, and the NATS server takes "
                f"{self._nats.max_payload} with headers: raise its `max_payload`"
            )
        return payload

    async def settle(self) -> None:
        """Return when everything that was sent is stored. Raises: as `publish`."""
        await self._settle(0)

    async def _settle(self, under_way: int) -> None:
        while self._failure is None:
            if self._nats.is_closed or (self._publisher and self._publisher.is_closed):
                raise TransientError(_BROKEN_OFF)
            if len(self._asked) <= under_way:
                return
            self._changed.clear()
            try:
                await asyncio.wait_for(self._changed.wait(), ANSWER_WITHIN_S)
            except TimeoutError:
                raise TransientError(_SILENT) from None
        raise self._failure

    def _hear(self, data: bytes) -> None:
        """Take an acknowledgement, or a refusal: what was sent behind it is refused as well."""
        if not data:  # nobody takes the subject: the server says so at once
            self._fail(TransientError(f"no stream takes the subject {self._name} now"))
            return
        answer = msgspec.json.decode(data, type=_Answer)
        if answer.error is not None:
            self._fail(self._refused(answer.error))
            return
        while self._asked and self._asked[0] <= answer.seq:
            self._asked.popleft()
        self.acknowledged = max(self.acknowledged, answer.seq - self._offset)
        self._changed.set()

    def _hear_refusal(self, text: str) -> None:
        self._refusals.append(text)
        self._fail(TransientError(f"NATS refuses: {text}"))

    def _away(self, error: Exception) -> TransientError:
        """Return why JetStream did not do what it was asked."""
        if isinstance(error, APIError) and error.err_code in _FULL:
            return TransientError(_NO_ROOM.format(error.description))
        if self._refusals:
            return TransientError(f"NATS refuses: {self._refusals.pop()}")
        told = str(error) or type(error).__name__
        return TransientError(f"JetStream does not answer as it should: {told}")

    def _refused(self, error: _Error) -> Exception:
        if error.err_code == _TOO_LARGE:
            edit = f"`nats stream edit {self._name} --max-msg-size=-1`"
            return RefusedError(f"the stream does not take an entry that is so large: {edit}")
        if error.err_code in _FULL:
            return TransientError(_NO_ROOM.format(error.description))
        if error.err_code == _WRONG_LAST_SEQUENCE:
            return MovedError("the stream has another end than it had")
        return TransientError(f"JetStream refuses: {error.description}")

    def _fail(self, error: Exception) -> None:
        self._failure = self._failure or error
        self._changed.set()


def login_in(server: str) -> dict[str, str]:
    """Return the login in a URL, as `nats.connect` takes it: user and password, or a token."""
    parts = urlsplit(server)
    if not parts.username:
        return {}
    user = unquote(parts.username)
    if parts.password is None:
        return {"token": user}
    return {"user": user, "password": unquote(parts.password)}


def subjects_of(stream: str) -> list[str]:
    """Return what a stream must take: entries without a topic, and those of any."""
    return [stream, f"{stream}.>"]
