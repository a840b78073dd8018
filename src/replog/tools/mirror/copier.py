"""The mirror's copy loop: find the stream's last entry, and publish what follows it.

The loop recovers from every transient failure in the same way: it reconnects and resumes after the
stream's last message. The mirror therefore stores no state of its own.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

import httpx2
import msgspec
from nats.js.api import PersistMode, RetentionPolicy, StorageType, StreamInfo

import replog
from replog.storage.format.listing import SegmentListing
from replog.tools.mirror.jetstream import (
    LastStreamMessage,
    PermanentMirrorError,
    SequenceConflictError,
    TargetStream,
    TransientMirrorError,
    stream_subjects,
)
from replog.tools.verified_reader import ChainVerificationError, VerifiedReader

BACKOFF_S = 0.2
BACKOFF_S_MAX = 5.0
PROGRESS_INTERVAL_S = 1.0
MONITOR_TIMEOUT_S = 5.0
CAUGHT_UP_PAUSE_S = 0.02
"""The pause after the mirror catches up, so that new entries accumulate into larger batches.

Each batch costs a node two requests.
"""

DELAYED_FSYNC_WARNING = (
    "JetStream acknowledges a message before it is synced to disk, up to two minutes earlier, so "
    "a power failure on all JetStream servers can lose acknowledged messages"
)


@dataclass(frozen=True, slots=True)
class FsyncRequirements:
    """How the mirror checks that the NATS servers fsync each message.

    Attributes:
        monitors: the URLs of the servers' monitoring ports, which report the fsync setting.
        accepts_late_sync: skip the check.
    """

    monitors: tuple[str, ...] = ()
    accepts_late_sync: bool = False


class ProgressListener(Protocol):
    """Receives the mirror's status messages and progress."""

    def report_status(self, text: str) -> None:
        """Report a change of state to the user."""

    def report_progress(self, stored_id: int, last_id: int) -> None:
        """Report the last id in the stream and in the log. Called once per second."""


class Copier:
    """Copies a log into a stream until it is cancelled.

    Attributes:
        log: the reader of the source log.
        stored_id: the last entry that is known to be in the stream.
        is_stalled: a transient failure was reported, and copying has not resumed yet.
    """

    def __init__(
        self,
        client: replog.AsyncClient,
        servers: Sequence[str],
        stream: str,
        requirements: FsyncRequirements,
        listener: ProgressListener,
    ) -> None:
        """Create a copier. `servers` are NATS URLs; the rest of that cluster is discovered."""
        self.log = VerifiedReader(client)
        self.stored_id = 0
        self.is_stalled = False
        self._servers = tuple(servers)
        self._name = stream
        self._requirements = requirements
        self._listener = listener
        self._stall_reason = ""
        self._has_warned = False

    async def run(self) -> None:
        """Copy until cancelled.

        Raises:
            PermanentMirrorError: an operator must change the stream or its servers first.
            replog.ClientError: the nodes rejected a request, and a retry would not help.
        """
        progress_task = asyncio.create_task(self._report_progress())
        backoff_s = BACKOFF_S
        try:
            while True:
                previous_id = self.stored_id
                try:
                    await self._copy()
                except SequenceConflictError:
                    pass  # The next attempt finds out whether another mirror wrote to the stream.
                except (TransientMirrorError, ChainVerificationError, replog.TrimmedError) as error:
                    self.report_stall(str(error))
                if self.stored_id > previous_id:
                    backoff_s = BACKOFF_S
                await asyncio.sleep(backoff_s)
                backoff_s = min(2 * backoff_s, BACKOFF_S_MAX)
        finally:
            progress_task.cancel()

    def report_stall(self, text: str) -> None:
        """Mark the mirror as stalled, and report the reason unless it was just reported."""
        self.is_stalled = True
        if text != self._stall_reason:
            self._stall_reason = text
            self._listener.report_status(f"{text}; retrying")

    def _record_progress(self, id: int) -> None:
        self.stored_id = id
        if self.is_stalled:
            self.is_stalled = False
            self._stall_reason = ""
            self._listener.report_status(f"copying resumed: entry {id} is in the stream")

    async def _report_progress(self) -> None:
        while True:
            with suppress(replog.ClientError):  # `run` gets the same error and handles it.
                await self.log.refresh_last_id()
            self._listener.report_progress(self.stored_id, self.log.last_id)
            await asyncio.sleep(PROGRESS_INTERVAL_S)

    async def _copy(self) -> None:
        """Copy over one connection until an error occurs; `run` decides whether to retry."""
        listing = await self.log.listing()
        if listing.log_id is None:
            raise TransientMirrorError("the cluster has not created its log yet")
        stream = await TargetStream.open(self._servers, self._name)
        self._servers = tuple(dict.fromkeys((*self._servers, *stream.servers)))
        try:
            info = await stream.info()
            if info is None:
                info = await stream.create(listing.log_id)
            self._warn_of_unlisted_servers(info)
            self._check_settings(info)
            if not self._requirements.accepts_late_sync:
                await self._check_fsync(info)
            end = self._validate_last_message(await stream.last_message(info), listing)
            if (displaced_id := await stream.find_displaced_id(end)) is not None:
                raise UnresumableStreamError(
                    f"the stream {self._name} lacks entry {displaced_id}, because a message of "
                    "another program has taken its place"
                )
            await self._resume(stream, end, listing)
            await self._publish_forever(stream, listing.log_id)
        finally:
            self.stored_id = stream.acknowledged_id or self.stored_id
            await stream.close()

    async def _publish_forever(self, stream: TargetStream, log_id: str) -> None:
        """Publish entries forever, reading the next ones while the current ones are sent."""
        read_task = asyncio.create_task(self.log.read())
        try:
            while True:
                entries = await read_task
                is_caught_up = self.log.is_caught_up
                if not is_caught_up:
                    read_task = asyncio.create_task(self.log.read())
                if entries:
                    await stream.publish(log_id, entries)
                elif (await self.log.listing()).log_id not in {None, log_id}:
                    # A restored or erased log may end before the reader's byte offset, so no data
                    # would arrive and fail verification.
                    raise TransientMirrorError("the cluster has a new log")
                if is_caught_up:
                    await stream.flush()
                self._record_progress(stream.acknowledged_id)
                if is_caught_up:
                    await asyncio.sleep(CAUGHT_UP_PAUSE_S)
                    await self.log.wait()
                    read_task = asyncio.create_task(self.log.read())
        finally:
            read_task.cancel()
            # The old read must not advance the reader during the next attempt.
            await asyncio.gather(read_task, return_exceptions=True)

    async def _resume(
        self, stream: TargetStream, end: LastStreamMessage, listing: SegmentListing
    ) -> None:
        """Position the reader and the stream after the stream's last entry.

        That entry is compared with the log's. After a restore from a backup, the same id can belong
        to a different entry, and resuming would mix two histories.
        """
        first = listing.first_id
        if end.id is None:
            self.log.seek(listing, first)
            stream.resume(end, first)
            return
        if end.id < first:
            self.log.seek(listing, end.id + 1)
        else:
            self.log.seek(listing, end.id)
            while not (entries := await self.log.read()):
                self.report_stall(
                    f"the stream has entry {end.id}, but no node of the cluster can return "
                    "that entry yet"
                )
                await self.log.wait()
            if (entries[0].message, entries[0].time) != (end.message, end.time):
                raise UnresumableStreamError(
                    f"entry {end.id} in the stream {self._name} differs from the log's: the log "
                    "has lost entries and reused their ids"
                )
            self.log.seek(listing, end.id + 1)
        stream.resume(end, end.id + 1)

    def _warn_of_unlisted_servers(self, info: StreamInfo) -> None:
        """Warn once if `--to` omits NATS servers, because they cannot be discovered over TLS."""
        count = 1 + len((info.cluster.replicas if info.cluster else None) or ())
        listed_count = len(self._servers)
        if self._servers[0].startswith("tls:") and listed_count < count and not self._has_warned:
            self._has_warned = True
            self._listener.report_status(
                f"the stream is on {count} servers, and --to names {listed_count}. With tls:// "
                "the others cannot be discovered: list all their host names, separated by commas"
            )

    # --- safety checks --------------------------------------------------------------------------

    def _check_settings(self, info: StreamInfo) -> None:
        """Raise PermanentMirrorError if the stream's settings would lose or reject entries."""
        config = info.config
        edit = f"`nats stream edit {self._name}"
        if config.sealed or config.mirror or config.sources:
            raise PermanentMirrorError(
                f"the stream {self._name} is sealed, or is configured to copy another stream, "
                "so nothing can be published to this stream: use a new stream"
            )
        if config.retention not in {None, RetentionPolicy.LIMITS}:
            raise PermanentMirrorError(
                f"the stream {self._name} deletes consumed messages, but the mirror resumes from "
                "the last message: use a stream with `limits` retention"
            )
        required_subjects = stream_subjects(self._name)
        if not set(required_subjects) <= set(config.subjects or ()):
            raise PermanentMirrorError(
                f"the stream {self._name} does not accept all topics: run {edit} "
                f"--subjects '{','.join(required_subjects)}'`"
            )
        if config.no_ack:
            raise PermanentMirrorError(
                f"the stream {self._name} sends no acknowledgements: run {edit} --ack`"
            )
        if config.max_age:
            raise PermanentMirrorError(
                f"the stream {self._name} deletes old messages, but the mirror resumes from the "
                f"last message: run {edit} --max-age=0 --max-msgs=N --discard=old`"
            )

    def _validate_last_message(
        self, end: LastStreamMessage | None, listing: SegmentListing
    ) -> LastStreamMessage:
        """Return the stream's last message `end`, or raise if copying cannot resume after it."""
        if end is None:
            raise UnresumableStreamError(
                f"the last message of the stream {self._name} was deleted, so resuming is unsafe"
            )
        if end.sequence and end.id is None:
            raise UnresumableStreamError(
                f"the last message of the stream {self._name} was not written by a mirror"
            )
        if end.log_id not in {None, listing.log_id}:
            raise UnresumableStreamError(
                f"the stream {self._name} holds the log {end.log_id}, "
                f"but the cluster has a different log, {listing.log_id}"
            )
        first = listing.first_id
        if end.id is not None and end.id + 1 < first:
            raise UnresumableStreamError(
                f"the stream {self._name} ends with entry {end.id}, but the log was trimmed and "
                f"starts at entry {first}"
            )
        return end

    async def _check_fsync(self, info: StreamInfo) -> None:
        """Raise PermanentMirrorError unless all servers are known to fsync before acknowledging."""
        cluster = info.cluster
        config = info.config
        if config.storage == StorageType.MEMORY or config.persist_mode == PersistMode.ASYNC:
            cause = (
                "is in memory"
                if config.storage == StorageType.MEMORY
                else "is written asynchronously"
            )
            raise PermanentMirrorError(
                f"{DELAYED_FSYNC_WARNING}. The stream {self._name} {cause}, so no server setting "
                "helps: use another stream, or accept the risk with --accept-late-sync"
            )
        names: set[str] = set()
        if cluster and cluster.replicas:
            names.update(peer.name or "" for peer in cluster.replicas)
        if cluster and cluster.leader:
            names.add(cluster.leader)
        for url in self._requirements.monitors:
            server = await _fetch_server_status(url)
            if not (server.jetstream.config.sync_always and server.supports_sync_always):
                raise PermanentMirrorError(
                    f"{DELAYED_FSYNC_WARNING}. This applies to {server.server_name}: set "
                    "`sync_interval: always` in its jetstream settings (NATS 2.10.23 or later), "
                    "or accept the risk with --accept-late-sync"
                )
            names.discard(server.server_name)
        if names or not self._requirements.monitors:
            missing = ", ".join(sorted(names)) or "each server"
            raise PermanentMirrorError(
                f"{DELAYED_FSYNC_WARNING}. Accept the risk with --accept-late-sync, or pass "
                f"--monitor URL for {missing} so that the mirror can check the server's fsync "
                "setting"
            )


class UnresumableStreamError(PermanentMirrorError):
    """Mirroring cannot resume in the existing stream, so the user must create a new one."""


# --- the monitoring port ------------------------------------------------------------------------


class _JetStreamSettings(msgspec.Struct):
    sync_always: bool = False


class _JetStreamStatus(msgspec.Struct):
    config: _JetStreamSettings = msgspec.field(default_factory=_JetStreamSettings)


class _NatsServerStatus(msgspec.Struct):
    """The response of a NATS monitoring port to `GET /varz`."""

    server_name: str
    version: str = ""
    jetstream: _JetStreamStatus = msgspec.field(default_factory=_JetStreamStatus)

    @property
    def supports_sync_always(self) -> bool:
        """Whether this version honours `sync_interval: always` in all cases."""
        numbers = re.findall(r"[0-9]+", self.version)[:3]
        return tuple(map(int, numbers)) >= (2, 10, 23)


async def _fetch_server_status(url: str) -> _NatsServerStatus:
    """Fetch a server's settings from its monitoring port. Raises: TransientMirrorError."""
    try:
        async with httpx2.AsyncClient(trust_env=False, timeout=MONITOR_TIMEOUT_S) as client:
            response = await client.get(f"{url.rstrip('/')}/varz")
        return msgspec.json.decode(response.content, type=_NatsServerStatus)
    except (httpx2.HTTPError, httpx2.InvalidURL, msgspec.DecodeError) as error:
        raise TransientMirrorError(f"cannot read the monitoring port {url}: {error}") from error
