"""Send the concurrent appends of an `AsyncClient` in one request, which saves CPU time.

This happens below the retry loops. Each append gets the response that it would have got alone, and
decides for itself whether to retry.

Safety: a node stores a batch with a key for each entry just as it stores single appends that arrive
together. It therefore recognizes a later single append with one of those keys, and refuses the
batch if such an append has overtaken it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Sequence
from dataclasses import replace

from replog.client.errors import ClosedError
from replog.client.transport import Fetch
from replog.client.wire import (
    HEALTH_REQUEST,
    NodeRequest,
    NodeResponse,
    TransportFailure,
    combined_request,
    split_combined_response,
)

GROUP_REQUESTS_MAX = 100
GROUP_BYTES_MAX = 64 * 1024
"""Larger groups would save little more, and a refusal makes the client resend the whole group."""

_STATUSES_ABOUT_ONE_ENTRY = frozenset({400, 403, 413, 422})
"""After these refusals nothing is stored, and the other appends may succeed alone."""

type _SharedOutcome = NodeResponse | TransportFailure | None
"""One caller's part of a shared request. If it has none, the caller sends its own request."""


def can_combine(call: NodeRequest) -> bool:
    """Health requests are shared too, because after a pause each append begins with one."""
    return call.request.combinable is not None or call.request is HEALTH_REQUEST


class Combiner:
    """Groups the requests that start in one iteration of an event loop."""

    def __init__(self, fetch_alone: Fetch) -> None:
        self._fetch_alone = fetch_alone
        self._running_count = 0
        self._open_groups: dict[Hashable, _Group] = {}
        """The latest unsent group for each value of `_shared_settings`."""

    async def fetch(self, call: NodeRequest) -> NodeResponse | TransportFailure:
        """An idle client sends its request at once, so a lone append pays nothing for a group."""
        self._running_count += 1
        try:
            shared = await self._group_for(call).join(call) if self._running_count > 1 else None
            return shared or await self._fetch_alone(call)
        finally:
            self._running_count -= 1

    def _group_for(self, call: NodeRequest) -> _Group:
        settings = _shared_settings(call)
        group = self._open_groups.get(settings)
        if group is None or not group.accepts(call):
            group = self._open_groups[settings] = _Group(self._fetch_alone)
            # The tasks that are ready run first and can join, so no append waits for a timer.
            asyncio.get_running_loop().call_soon(self._send, settings, group)
        return group

    def _send(self, settings: Hashable, group: _Group) -> None:
        if self._open_groups.get(settings) is group:
            del self._open_groups[settings]
        group.send()


def _shared_settings(call: NodeRequest) -> Hashable:
    """Return what requests must have in common, so that none gets another's `w` or timeout."""
    append = call.request.combinable
    # Calls with the same `timeout` have read timeouts that differ by microseconds.
    read_timeout_s = call.read_timeout_s and round(call.read_timeout_s, 1)
    return call.url, read_timeout_s, append and (append.w, append.timeout_s)


class _Group:
    """The callers that share a request. It runs in its own task, which outlives any one of them."""

    def __init__(self, fetch: Fetch) -> None:
        self._fetch = fetch
        self._calls: dict[asyncio.Future[_SharedOutcome], NodeRequest] = {}
        self._keys: set[str | None] = set()
        self._body_bytes = 0
        self._task: asyncio.Task[Sequence[_SharedOutcome]] | None = None

    def accepts(self, call: NodeRequest) -> bool:
        append = call.request.combinable
        body_bytes = len(call.request.body or b"")
        return (
            len(self._calls) < GROUP_REQUESTS_MAX
            and self._body_bytes + body_bytes <= GROUP_BYTES_MAX
            and (append is None or append.entry.key not in self._keys)
        )

    async def join(self, call: NodeRequest) -> _SharedOutcome:
        """Add `call` to the unsent group, and wait for its part of the outcome."""
        future: asyncio.Future[_SharedOutcome] = asyncio.get_running_loop().create_future()
        self._calls[future] = call
        self._body_bytes += len(call.request.body or b"")
        if append := call.request.combinable:
            self._keys.add(append.entry.key)
        try:
            return await future
        except asyncio.CancelledError:
            if self._task and not self._task.cancelling() and not self._waiting_calls():
                self._task.cancel()  # This closes the connection, and discards its unsent data.
            raise

    def send(self) -> None:
        """Start the request for the callers that still wait. A single caller sends its own."""
        self._calls = self._waiting_calls()
        if len(self._calls) > 1:
            self._task = asyncio.create_task(self._fetch_together(), name="replog-combined")
            self._task.add_done_callback(self._deliver)
        else:
            for future in self._calls:
                future.set_result(None)

    def _waiting_calls(self) -> dict[asyncio.Future[_SharedOutcome], NodeRequest]:
        return {future: call for future, call in self._calls.items() if not future.done()}

    async def _fetch_together(self) -> Sequence[_SharedOutcome]:
        calls = list(self._calls.values())
        appends = [call.request.combinable for call in calls if call.request.combinable]
        first = calls[0]
        shared = replace(
            first,
            request=combined_request(appends) if appends else first.request,
            watch=first.watch and replace(first.watch, is_lost=self._is_node_lost),
        )
        try:
            outcome = await self._fetch(shared)
        except ClosedError:  # Nothing was sent, so each caller can raise its own exception.
            return [None] * len(calls)
        if isinstance(outcome, TransportFailure) or not appends:
            return [outcome] * len(calls)
        if outcome.status in _STATUSES_ABOUT_ONE_ENTRY:
            return [None] * len(calls)
        return split_combined_response(outcome, len(calls))

    async def _is_node_lost(self) -> bool:
        """Safety: the request leaves a hung node early only if each waiting append may do so."""
        for call in self._waiting_calls().values():
            if call.watch is None or not await call.watch.is_lost():
                return False
        return True

    def _deliver(self, task: asyncio.Task[Sequence[_SharedOutcome]]) -> None:
        """Wake every caller, even if the task has failed or the application has cancelled it."""
        self._task = None
        error = None if task.cancelled() else task.exception()
        for index, (future, call) in enumerate(self._calls.items()):
            if future.done():
                continue
            if task.cancelled():
                reason = "the request was cancelled"
                future.set_result(TransportFailure(call.url, reason, may_have_arrived=True))
            elif error is not None:
                future.set_exception(error)
            else:
                future.set_result(task.result()[index])
