"""One mirror: it finds out where the stream ends, copies what follows, and begins again there.

NETWORK. Whatever goes wrong on the way is answered alike: look at the stream anew, and go on behind
what is there. So nothing is to be remembered, here or on a disk.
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
from replog.core.types import EntryId
from replog.mirror.jetstream import (
    End,
    MovedError,
    RefusedError,
    Stream,
    TransientError,
    subjects_of,
)
from replog.storage.backup import Listing
from replog.verified_reader import DoesNotVerifyError, VerifiedReader

PAUSE_S = 0.2
PAUSE_S_MAX = 5.0
LOOK_EVERY_S = 1.0
MONITOR_WITHIN_S = 5.0
REST_S = 0.02
"""Each turn costs a node two requests. The first entry after a pause goes on at once."""

LATE = (
    "JetStream acknowledges a message before it is synced to disk, up to two minutes earlier: a "
    "power cut of all its servers may lose what it acknowledged"
)


@dataclass(frozen=True, slots=True)
class ServerRequirements:
    """What must be known of the NATS servers.

    Attributes:
        monitors: URLs of their monitoring ports, which tell whether they sync each message.
        accepts_late_sync: they need not.
    """

    monitors: tuple[str, ...] = ()
    accepts_late_sync: bool = False


class ProgressListener(Protocol):
    """Who is told how it goes."""

    def say(self, text: str) -> None:
        """Hear, in words for people, what has changed."""

    def show(self, stored_id: int, last_id: int) -> None:
        """Hear each second what the stream has of the log."""


class Copier:
    """Copies a log into a stream, for ever.

    Attributes:
        log: how far the log goes.
        stored_id: the last entry that the stream has acknowledged, or had at the beginning.
        is_away: something is missing at the moment, and it was said what.
    """

    def __init__(
        self,
        client: replog.AsyncClient,
        servers: Sequence[str],
        stream: str,
        terms: ServerRequirements,
        audience: ProgressListener,
    ) -> None:
        """Args: servers: URLs of NATS servers; the others are learned from them."""
        self.log = VerifiedReader(client)
        self.stored_id = 0
        self.is_away = False
        self._servers, self._name = tuple(servers), stream
        self._terms, self._audience = terms, audience
        self._said = ""
        self._is_advised = False

    async def run(self) -> None:
        """Copy until cancelled.

        Raises:
            RefusedError: somebody must change something first.
            replog.ClientError: the nodes refuse, and will again.
        """
        looking = asyncio.create_task(self._look_on())
        pause_s = PAUSE_S
        try:
            while True:
                before = self.stored_id
                try:
                    await self._copy()
                except MovedError:
                    pass  # whoever was first sent the same entries
                except (TransientError, DoesNotVerifyError, replog.TrimmedError) as error:
                    self.miss(str(error))
                if self.stored_id > before:
                    pause_s = PAUSE_S
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, PAUSE_S_MAX)
        finally:
            looking.cancel()

    def miss(self, text: str) -> None:
        """Say what is missing, once."""
        self.is_away = True
        if text != self._said:
            self._said = text
            self._audience.say(f"{text}; trying on")

    def _is_stored(self, id: int) -> None:
        self.stored_id = id
        if self.is_away:
            self.is_away, self._said = False, ""
            self._audience.say(f"going on: entry {id} is in the stream")

    async def _look_on(self) -> None:
        while True:
            with suppress(replog.ClientError):  # `run` meets it as well
                await self.log.refresh_last_id()
            self._audience.show(self.stored_id, self.log.last_id)
            await asyncio.sleep(LOOK_EVERY_S)

    async def _copy(self) -> None:
        """Copy over one connection. Raises: as `run`; AwayError, DoesNotVerifyError: begin anew."""
        listing = await self.log.listing()
        if listing.log_id is None:
            raise TransientError("the nodes hold no log yet")
        stream = await Stream.open(self._servers, self._name)
        self._servers = tuple(dict.fromkeys((*self._servers, *stream.servers)))
        try:
            info = await stream.info()
            if info is None:
                info = await stream.create(listing.log_id)
            self._advise(info)
            self._refuse(info)
            if not self._terms.accepts_late_sync:
                await self._refuse_late_sync(info)
            end = self._judged(await stream.end(info), listing)
            await self._go_on(stream, end, listing)
            await self._publish_on(stream, listing.log_id)
        finally:
            self.stored_id = stream.acknowledged or self.stored_id
            await stream.close()

    async def _publish_on(self, stream: Stream, log_id: str) -> None:
        """Copy what comes; while some entries are published, the next ones are read."""
        reading = asyncio.create_task(self.log.read())
        try:
            while True:
                entries, is_caught_up = await reading, self.log.is_caught_up
                if not is_caught_up:
                    reading = asyncio.create_task(self.log.read())
                if entries:
                    await stream.publish(log_id, entries)
                if is_caught_up:
                    await stream.settle()
                self._is_stored(stream.acknowledged)  # one was, at least
                if is_caught_up:
                    await asyncio.sleep(REST_S)
                    await self.log.wait()
                    reading = asyncio.create_task(self.log.read())
        finally:
            reading.cancel()
            # It must not move on while the next attempt reads.
            await asyncio.gather(reading, return_exceptions=True)

    async def _go_on(self, stream: Stream, end: End, listing: Listing) -> None:
        """Place both behind the last entry of the stream, which must be that of the log."""
        first = listing.segments[0].first if listing.segments else EntryId(1)
        if end.id is None:
            self.log.seek(listing, first)
            stream.go_on(end, first)
            return
        if end.id < first:
            self.log.seek(listing, end.id + 1)
        else:
            self.log.seek(listing, end.id)
            while not (entries := await self.log.read()):
                self.miss(f"the stream has entry {end.id}, and no node shows so much yet")
                await self.log.wait()
            if (entries[0].message, entries[0].time) != (end.message, end.time):
                raise UselessStreamError(
                    f"entry {end.id} is another one in the stream {self._name}: the log has lost "
                    "entries since, and has new ones in their place"
                )
            self.log.seek(listing, end.id + 1)
        stream.go_on(end, end.id + 1)

    def _advise(self, info: StreamInfo) -> None:
        """Say once which servers would not be found if the others were gone."""
        count = 1 + len((info.cluster.replicas if info.cluster else None) or ())
        named = len(self._servers)
        if self._servers[0].startswith("tls:") and named < count and not self._is_advised:
            self._is_advised = True
            self._audience.say(
                f"the stream is on {count} servers, and --to names {named}. With tls:// the others "
                "are not found, since certificates are for names: name all, with commas between"
            )

    # --- what is refused ------------------------------------------------------------------------

    def _refuse(self, info: StreamInfo) -> None:
        """Refuse a stream whose settings would lose entries, or take none."""
        config = info.config
        edit = f"`nats stream edit {self._name}"
        if config.sealed or config.mirror or config.sources:
            raise RefusedError(f"the stream {self._name} is sealed, or filled from another one")
        if config.retention not in {None, RetentionPolicy.LIMITS}:
            raise RefusedError(
                f"the stream {self._name} deletes what was read, and its last message says where "
                "to go on"
            )
        wanted = subjects_of(self._name)
        if not set(wanted) <= set(config.subjects or ()):
            raise RefusedError(
                f"the stream {self._name} does not take all topics: {edit} "
                f"--subjects '{','.join(wanted)}'`"
            )
        if config.no_ack:
            raise RefusedError(f"the stream {self._name} acknowledges nothing: {edit} --ack`")
        if config.max_age:
            raise RefusedError(
                f"the stream {self._name} deletes what is old, its last message too, which says "
                f"where to go on: {edit} --max-age=0 --max-msgs=N`"
            )

    def _judged(self, end: End | None, listing: Listing) -> End:
        """Return where the stream ends, if this log can go on there."""
        if end is None:
            raise UselessStreamError(
                f"the last message of the stream {self._name} was deleted: it says where to go on"
            )
        if end.sequence and end.id is None:
            raise UselessStreamError(
                f"the last message of the stream {self._name} is not that of a mirror"
            )
        if end.log_id not in {None, listing.log_id}:
            raise UselessStreamError(
                f"the stream {self._name} holds the log {end.log_id}, and the nodes have "
                f"{listing.log_id}"
            )
        first = listing.segments[0].first if listing.segments else EntryId(1)
        if end.id is not None and end.id + 1 < first:
            raise UselessStreamError(
                f"the stream {self._name} ends with entry {end.id}, and the log was trimmed: it "
                f"begins with {first}"
            )
        return end

    async def _refuse_late_sync(self, info: StreamInfo) -> None:
        """Refuse servers that are not known to sync each message before they acknowledge it."""
        cluster, config = info.cluster, info.config
        if config.storage == StorageType.MEMORY or config.persist_mode == PersistMode.ASYNC:
            what = "is in memory" if config.storage == StorageType.MEMORY else "is written later"
            raise RefusedError(
                f"{LATE}. So does the stream {self._name}, which {what}, whatever its servers do: "
                "accept it with --accept-late-sync, or make another one"
            )
        names = {one.name or "" for one in (cluster.replicas if cluster else None) or ()}
        names |= {cluster.leader} if cluster and cluster.leader else set()
        for url in self._terms.monitors:
            server = await _monitored(url)
            if not (server.jetstream.config.sync_always and server.syncs_when_told):
                raise RefusedError(
                    f"{LATE}. So does {server.server_name}: set `sync_interval: always` in its "
                    "jetstream settings (NATS 2.10.23 or later), or accept it with "
                    "--accept-late-sync"
                )
            names.discard(server.server_name)
        if names or not self._terms.monitors:
            missing = f" of {', '.join(sorted(names))}" if names else ""
            raise RefusedError(
                f"{LATE}. Accept it with --accept-late-sync, or show with --monitor URL that the "
                f"server{missing} syncs always"
            )


class UselessStreamError(RefusedError):
    """This log cannot go on in that stream: it takes a new one."""


# --- what a server says of itself ---------------------------------------------------------------


class _Settings(msgspec.Struct):
    sync_always: bool = False


class _JetStream(msgspec.Struct):
    config: _Settings = msgspec.field(default_factory=_Settings)


class _Server(msgspec.Struct):
    """What a monitoring port answers to `GET /varz`."""

    server_name: str
    version: str = ""
    jetstream: _JetStream = msgspec.field(default_factory=_JetStream)

    @property
    def syncs_when_told(self) -> bool:
        """Whether it is of a version that does so with `sync_interval: always` in all cases."""
        numbers = re.findall(r"[0-9]+", self.version)[:3]
        return tuple(map(int, numbers)) >= (2, 10, 23)


async def _monitored(url: str) -> _Server:
    """Raises: AwayError."""
    try:
        async with httpx2.AsyncClient(trust_env=False, timeout=MONITOR_WITHIN_S) as client:
            answer = await client.get(f"{url.rstrip('/')}/varz")
        return msgspec.json.decode(answer.content, type=_Server)
    except (httpx2.HTTPError, httpx2.InvalidURL, msgspec.DecodeError) as error:
        raise TransientError(f"the monitoring port {url} does not answer: {error}") from error
