"""Complete nodes in one process, with real loopback links and real directories.

`Nodes` starts them on the running event loop, and stops them when its context exits.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Literal, Self

from replog.config.settings import Settings
from replog.core.effects import AppendOutcome, AppendPending, Stored
from replog.core.types import EntryId
from replog.core.write_concern import WriteConcern
from replog.node.node import Node, start_node
from replog.node.pending_requests import AppendCommand
from replog.storage.files import Filesystem
from replog.storage.format.lines import encode_message
from replog.testing import free_ports
from tests.support.link_server import accept_links, close_server
from tests.support.waiting import DEADLINE_S, within_deadline


async def until(
    condition: Callable[[], bool], what: str, explain: Callable[[], object] = str
) -> None:
    """Wait until `condition` holds, or raise AssertionError with the output of `explain`."""
    end = time.monotonic() + DEADLINE_S
    while not condition():
        if time.monotonic() > end:
            raise AssertionError(f"not within {DEADLINE_S:g} s: {what} {explain()}")
        await asyncio.sleep(0.005)


class RunningNode:
    """A node and the server that accepts its replication links."""

    def __init__(self, settings: Settings, node: Node) -> None:
        self.settings = settings
        self.node = node
        self._server: asyncio.Server | None = None

    @property
    def directory(self) -> Path:
        return Path(self.settings.data_dir)

    async def serve(self) -> None:
        self._server = await accept_links(self.node.upgrade, self.settings.port)

    async def stop(self) -> None:
        await within_deadline(self.node.stop())
        if self._server is not None:
            server, self._server = self._server, None
            await close_server(server)

    # --- helpers for tests --------------------------------------------------------------

    async def append(
        self, *texts: str, w: WriteConcern | None = None, timeout_s: float | None = None
    ) -> AppendOutcome:
        messages = tuple(map(encode_message, texts))
        return await self.node.append(AppendCommand(messages, concern=w), timeout_s=timeout_s)

    async def stored(self, *texts: str, w: WriteConcern | None = None) -> Stored:
        outcome = await within_deadline(self.append(*texts, w=w))
        assert isinstance(outcome, Stored), outcome
        return outcome

    async def stored_on_some(self, text: str, *, nodes: int) -> AppendPending:
        """Store an entry on only `nodes` nodes, and return the outcome of an immediate retry."""
        message, keys = (encode_message(text),), (text,)
        first = self.node.append(AppendCommand(message, concern=nodes, keys=keys))
        assert isinstance(await within_deadline(first), Stored)
        outcome = await self.node.append(
            AppendCommand(message, concern="all", keys=keys), timeout_s=0
        )
        assert isinstance(outcome, AppendPending), outcome
        return outcome

    async def read(self) -> bytes:
        """Return the lines of all entries that are currently visible to readers."""
        point = await within_deadline(self.node.read_point())
        chunks = [chunk async for chunk in self.node.reader.read(EntryId(1), point.committed_id)]
        return b"".join(chunks)

    async def ids(self) -> list[int]:
        lines = (await self.read()).splitlines()
        return [int(line.split(b":", 1)[1].split(b",", 1)[0]) for line in lines]

    def segments(self) -> dict[str, bytes]:
        """Return the content of each segment file, skipping any that a repair has just renamed."""
        contents: dict[str, bytes] = {}
        for path in (self.directory / "segments").iterdir():
            with contextlib.suppress(FileNotFoundError):
                contents[path.name] = path.read_bytes()
        return contents

    def link_states(self) -> list[str]:
        return [secondary.link for secondary in self.node.health().secondaries]

    async def linked(self) -> None:
        """Wait until every secondary of this master is streaming."""
        await until(
            lambda: set(self.link_states()) <= {"streaming"},
            f"all links stream, not {self.link_states()}",
        )

    async def linked_some(self, count: int) -> None:
        """Wait until `count` secondaries of this master are streaming."""
        await until(lambda: self.link_states().count("streaming") >= count, f"{count} stream")

    async def ready(self) -> None:
        await until(lambda: not self.node.readiness(), f"ready: {self.node.readiness()}")


class Nodes:
    """Starts nodes under one directory, and stops them all when the context exits."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._ports: dict[str, int] = {}
        self.failover: Literal["off", "new"] = "off"
        self.keep_age: float | None = None
        self.keep_entries: int | None = None
        self.keep_for: tuple[str, ...] = ()
        self.running: dict[str, RunningNode] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        for name in list(self.running):
            await self.stop(name)

    def port(self, name: str) -> int:
        """Return the port of a node, the same one at every start."""
        while name not in self._ports:
            [port] = free_ports(1)
            # it may be reserved for a node that has not started
            if port not in self._ports.values():
                self._ports[name] = port
        return self._ports[name]

    def url(self, name: str) -> str:
        return f"http://127.0.0.1:{self.port(name)}"

    async def secondary(self, name: str, **options) -> RunningNode:
        """Start a secondary. The options are those of `start`."""
        return await self.start(name, "secondary", **options)

    async def master(
        self,
        *secondaries: str,
        name: str = "master",
        urls: tuple[str, ...] | None = None,
        quorum: bool = False,
        **options,
    ) -> RunningNode:
        """Start a master for these secondaries. Pass `urls` if they are behind proxies."""
        return await self.start(
            name,
            "master",
            secondaries=urls if urls is not None else tuple(map(self.url, secondaries)),
            quorum="majority" if quorum else "none",
            **options,
        )

    async def start(
        self, name: str, role: str, *, filesystem: Filesystem | None = None, **overrides
    ) -> RunningNode:
        """Start a node. `overrides` are fields of `Settings`."""
        assert name not in self.running, name
        settings = replace(self._settings(name, role), **overrides)
        running = RunningNode(settings, await start_node(settings, filesystem=filesystem))
        self.running[name] = running
        await running.serve()
        return running

    async def stop(self, name: str) -> None:
        await self.running.pop(name).stop()

    def _settings(self, name: str, role: str) -> Settings:
        return Settings(
            role=role,
            host="127.0.0.1",
            port=self.port(name),
            data_dir=str(self._root / name),
            advertise_url=self.url(name),
            peer_url=self.url(name),
            failover=self.failover,
            keep_age=self.keep_age,
            keep_entries=self.keep_entries,
            keep_for=self.keep_for,
        )
