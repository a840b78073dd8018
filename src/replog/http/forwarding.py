"""Forward requests to the master, or to another member of the cluster.

With failover, every node forwards the requests that only the master can serve. Without failover, a
client must opt in with `Replog-Pass-On`. The console does so, because a page may contact only its
own origin. Three rules prevent abuse as a proxy:
- A node forwards only to members of its own cluster.
- A forwarded request is marked, and is never forwarded again.
- Cross-site browser requests are never forwarded.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from itertools import count, zip_longest
from math import ceil, inf
from typing import Final
from urllib.parse import quote, urlencode

import msgspec
from fastapi import Request
from fastapi.responses import Response
from starlette.types import Scope

from replog.core.append.deduplication import KEY_WINDOW_ENTRIES
from replog.http.api_schema import Parameter
from replog.http.append_request import AppendRequest, expand_batch_key
from replog.http.auth import AUTHOR_HEADER, CALLER_HEADER, FORWARDED_HEADER
from replog.http.limits import Limits, WaitingAppends
from replog.http.peer_client import NoConnectionError, NoResponseError, PeerClient
from replog.http.problems import HttpError, http_error, unknown_outcome_problem
from replog.http.responses import LOGS_PATH, CompleteResponse, problem_response, to_fastapi_response
from replog.http.routes.append.options import KEY_HEADER
from replog.node.node import Node
from replog.node.status import Role

FORWARDING_OPT_IN_HEADER: Final = Parameter(
    "Replog-Pass-On",
    "The value `1` lets this node forward the request to the cluster member that must serve it. "
    "Any other value is ignored.",
    {"type": "string"},
    str,
    location="header",
)

FORWARDED_APPENDS_MAX: Final = 1000
"""The maximum number of forwarded appends in flight, counted separately per write concern.

Each one occupies a connection to the master.
"""

MASTER_WAIT_TIMEOUT_S: Final = 5.0
"""How long a request waits for a master to be elected before it fails.

An election takes less than a second, or about two if the old master hangs.
"""
RESPONSE_GRACE_S: Final = 0.9
"""How long after an append's timeout this node still waits for the master's response.

The extra time lets a busy master report that it did not store the append.
"""
CONNECT_MARGIN_S: Final = 0.1
"""A connection to the master must be established this long before the request's deadline.

A timeout while connecting is then known to have sent nothing, instead of having an unknown outcome.
"""
RETRY_INTERVAL_S: Final = 0.05
BACKOFF_S_MAX: Final = 0.1
BACKOFF_STEP_S: Final = 0.003
"""How much the backoff grows per attempt. Small steps keep it short during a normal election."""
MASTER_CHECK_INTERVAL_S: Final = 0.05
"""How often to check that the target of a forwarded request is still the master."""

_REQUEST_HEADERS = frozenset(
    {b"content-type", b"content-encoding", KEY_HEADER.key, AUTHOR_HEADER, CALLER_HEADER}
)
_RESPONSE_HEADERS = frozenset(
    {b"content-type", b"cache-control", b"retry-after", b"log-acks", b"idempotency-replayed"}
)
"""The end-to-end headers that are forwarded in requests and responses. All others are dropped."""

_NOT_MASTER_PROBLEMS = frozenset({"not-the-master", "ask-the-master", "superseded", "stopping"})
"""Errors from a node that is not, or is no longer, the master. That node has stored nothing."""

_OUTCOME_UNKNOWN: Final = "outcome-unknown"
_PROBLEMS_AFTER_KEY_LOOKUP = frozenset({"precondition-failed", "idempotency-key-reused"})
"""Errors that a master returns only after it has looked up the idempotency key.

They prove that no earlier attempt was stored.
"""

_HEADER_SAFE_KEY = re.compile(r"[!#-~]+")
"""Matches an idempotency key that can be sent in a header without quoting."""

HeaderPairs = Sequence[tuple[bytes, bytes]]

LocalAppend = Callable[[AppendRequest, float | None], Awaitable[CompleteResponse]]
"""A function that appends on this node, as the master, with a timeout and returns the response."""


def opts_in_to_forwarding(headers: HeaderPairs) -> bool:
    """Return whether the request opts in to forwarding and may be forwarded."""
    fields = dict(headers)
    return can_forward(fields) and fields.get(FORWARDING_OPT_IN_HEADER.key) == b"1"


def can_forward(fields: Mapping[bytes, bytes]) -> bool:
    """Return whether a request may be forwarded: it is neither cross-site nor already forwarded."""
    is_same_site = fields.get(b"sec-fetch-site", b"none") in (b"none", b"same-origin")
    return is_same_site and FORWARDED_HEADER[0] not in fields


class Forwarder:
    """Forwards requests that only the master can serve, and retries them across failovers."""

    def __init__(self, node: Node, peer_client: PeerClient, limits: Limits) -> None:
        self._node = node
        self._peer_client = peer_client
        self._waiting = WaitingAppends(
            count_max=min(FORWARDED_APPENDS_MAX, limits.waiting_appends_max),
            bytes_max=limits.request_bytes_max,
        )
        self._in_flight: dict[asyncio.Timeout, str] = {}
        """The timeout of each request in flight, mapped to the URL of the master that it went to.
        """
        self._master_check_timer: asyncio.TimerHandle | None = None
        self._generated_keys = map(f"{secrets.token_hex(8)}-{{}}".format, count(1))

    def should_forward(self, headers: HeaderPairs) -> bool:
        """Return whether this node should forward a request with these headers to the master."""
        if self._node.has_failover:
            return can_forward(dict(headers))
        return self._node.master_url is not None and opts_in_to_forwarding(headers)

    async def forward_once(
        self,
        url: str,
        method: str,
        target: str,
        *,
        headers: HeaderPairs = (),
        body: bytes = b"",
        timeout_s: float | None = None,
    ) -> CompleteResponse:
        """Send a request once to the member at `url`, and return its response.

        Raises:
            HttpError: no-answer.
        """
        try:
            async with asyncio.timeout(timeout_s):
                return await self._send(url, method, target, headers, body)
        except (NoResponseError, TimeoutError) as error:
            raise http_error(
                "no-answer",
                f"This node forwarded the request to {url} and got no response: "
                f"{str(error) or 'it timed out'}. If this was an append, it may have been stored: "
                "check GET /logs before you retry.",
            ) from error

    async def serve_on_master(
        self,
        request: Request,
        serve_locally: Callable[[], Awaitable[Response | None]],
        body: bytes,
        *,
        timeout_s: float,
    ) -> Response:
        """Serve a request on the current master, retrying if the master changes.

        Args:
            serve_locally: Serves the request if this node is the master. It returns None to retry.
            timeout_s: The timeout for each forwarded attempt.

        Raises:
            HttpError: not-ready, no-answer, or an error from `serve_locally`.
        """
        node, headers = self._node, request.scope["headers"]
        clock = asyncio.get_running_loop().time
        give_up_at = clock() + MASTER_WAIT_TIMEOUT_S
        while clock() < give_up_at and not node.stopping.is_set():
            if node.role is Role.MASTER:
                if (response := await serve_locally()) is not None:
                    return response
            elif not can_forward(dict(headers)):
                break
            elif node.master_url is not None:
                query = request.scope["query_string"].decode("latin-1")
                relayed = await self.forward_once(
                    node.master_url,
                    request.method,
                    f"{request.url.path}?{query}".rstrip("?"),
                    headers=headers,
                    body=body,
                    timeout_s=timeout_s,
                )
                if relayed.status != 503:
                    return to_fastapi_response(relayed)
            await asyncio.sleep(RETRY_INTERVAL_S)
        raise http_error(
            "not-ready",
            "The cluster has no master now, or the master has just changed. A master is elected "
            "as soon as a majority of the nodes is running. Retry shortly.",
        )

    async def _send(
        self,
        url: str,
        method: str,
        target: str,
        headers: HeaderPairs,
        body: bytes,
        *,
        connect_deadline: float = inf,
    ) -> CompleteResponse:
        """Send a request with only its end-to-end headers. Raises: NoResponseError."""
        node = self._node
        assert url in node.members or url == node.master_url, url
        request_headers = [
            FORWARDED_HEADER,
            *(header for header in headers if header[0] in _REQUEST_HEADERS),
        ]
        relayed = await self._peer_client(
            node.peer_url(url),
            method,
            target,
            headers=request_headers,
            body=body,
            connect_deadline=connect_deadline,
        )
        response_headers = [header for header in relayed.headers if header[0] in _RESPONSE_HEADERS]
        if relayed.status != 204:  # RFC 9110, section 8.6
            response_headers.append((b"content-length", b"%d" % len(relayed.body)))
        return CompleteResponse(relayed.status, response_headers, relayed.body)

    # --- appends ------------------------------------------------------------------------------

    def can_retry_on_next_master(self, response: CompleteResponse, request: AppendRequest) -> bool:
        """Return whether an append that got this response can be retried on the next master."""
        if response.status < 400 or not self._node.has_failover:
            return False
        name = problem_name(response)
        return name in _NOT_MASTER_PROBLEMS or (name == _OUTCOME_UNKNOWN and bool(request.keys))

    async def append(
        self,
        request: AppendRequest,
        serve_locally: LocalAppend,
        *,
        deadline: float,
        local_response: CompleteResponse | None = None,
    ) -> CompleteResponse:
        """Forward an append to the current master, and return its response.

        Args:
            serve_locally: Performs the append if this node becomes the master.
            deadline: The append's deadline on the event loop's clock.
            local_response: This node's own response, if it was the master when the append arrived.

        Raises:
            HttpError: This node rejected the append, or no master responded.
        """
        required_nodes, size = (
            self._node.required_acks(request.concern),
            sum(map(len, request.messages)),
        )
        try:
            self._waiting.add(required_nodes, size)
        except HttpError:
            if local_response is None:
                raise
            # Return the local attempt's response, because an `overloaded` error would wrongly tell
            # the client that nothing was stored.
            return local_response
        try:
            if self._node.has_failover:
                return await self._append_with_retries(
                    request, serve_locally, deadline, local_response
                )
            url = self._node.master_url
            assert url is not None, "`should_forward` checked that the master is known"
            remaining_s = _remaining_s(deadline)
            target, headers, body = _encode_append(request, remaining_s)
            timeout_s = None if remaining_s is None else remaining_s + RESPONSE_GRACE_S
            return await self.forward_once(
                url, "POST", target, headers=headers, body=body, timeout_s=timeout_s
            )
        finally:
            self._waiting.remove(required_nodes, size)

    async def _append_with_retries(
        self,
        request: AppendRequest,
        serve_locally: LocalAppend,
        deadline: float,
        response: CompleteResponse | None,
    ) -> CompleteResponse:
        """Retry the append on each successive master until one stores or rejects it.

        An idempotency key, generated here if the client sent none, prevents duplicates. After an
        attempt with an unknown outcome, a rejection is final only if the master looked up the key.
        """
        clock = asyncio.get_running_loop().time
        generated_key = None if request.keys else next(self._generated_keys)
        if generated_key is not None:
            keys = expand_batch_key(generated_key, len(request.messages))
            request = msgspec.structs.replace(request, keys=keys)
        initial_last_id = self._node.head.last_id
        budget = _RetryBudget(deadline)
        is_in_doubt = False
        while True:
            if response is not None:
                name = problem_name(response)
                is_in_doubt |= name == _OUTCOME_UNKNOWN
                is_final = not name or name in _PROBLEMS_AFTER_KEY_LOOKUP
                if is_final or not (is_in_doubt or name in _NOT_MASTER_PROBLEMS):
                    return response if generated_key is None else _without_replayed_header(response)
                if is_in_doubt and clock() >= deadline:
                    break
            key_may_have_expired = (
                self._node.head.last_id - initial_last_id >= KEY_WINDOW_ENTRIES // 2
            )
            if self._node.stopping.is_set() or (is_in_doubt and key_may_have_expired):
                break
            if not await budget.wait_for_next_attempt():
                break
            remaining_s = _remaining_s(deadline)
            if self._node.role is Role.MASTER:
                response = await serve_locally(request, remaining_s)
            else:
                response = await self._append_on_master(request, deadline)
        if is_in_doubt:
            raise HttpError(
                unknown_outcome_problem("no master confirmed it in time", generated_key)
            )
        raise self._no_master_error("Nothing was stored: send it again.")

    async def _append_on_master(
        self, request: AppendRequest, deadline: float
    ) -> CompleteResponse | None:
        """Send the append to the current master. Return None if nothing could be sent."""
        target, headers, body = _encode_append(request, _remaining_s(deadline))
        try:
            return await self._send_to_master(
                "POST", target, headers, body, deadline=deadline + RESPONSE_GRACE_S
            )
        except NoConnectionError:
            return None
        except NoResponseError as error:
            return problem_response(unknown_outcome_problem(str(error)))

    # --- acknowledgements ---------------------------------------------------------------------

    async def forward_acks_query(self, scope: Scope, wait_s: float) -> CompleteResponse | None:
        """Forward an acknowledgement query. Return None if this node has become the master.

        Args:
            wait_s: How long the master may wait before it responds.

        Raises:
            HttpError: No master responded.
        """
        node = self._node
        target = quote(scope["path"])
        if scope["query_string"]:
            target += f"?{scope['query_string'].decode('latin-1')}"
        if not node.has_failover:
            url = node.master_url
            assert url is not None, "`should_forward` checked that the master is known"
            return await self.forward_once(
                url, "GET", target, timeout_s=wait_s + MASTER_WAIT_TIMEOUT_S
            )
        budget = _RetryBudget(inf)
        while not node.stopping.is_set() and await budget.wait_for_next_attempt():
            if node.role is Role.MASTER:
                return None
            with suppress(NoResponseError):
                response = await self._send_to_master("GET", target)
                if response is not None and problem_name(response) not in _NOT_MASTER_PROBLEMS:
                    return response
        raise self._no_master_error("Only the master tracks acknowledgements. Retry shortly.")

    # --- the master ---------------------------------------------------------------------------

    def _no_master_error(self, advice: str) -> HttpError:
        if self._node.stopping.is_set():
            return http_error("stopping", f"The node is stopping. {advice}")
        reason = (
            "The cluster has no master now. One is elected as soon as a majority of the nodes is "
            "running"
        )
        return http_error("not-ready", f"{'; '.join(self._node.readiness()) or reason}. {advice}")

    async def _send_to_master(
        self,
        method: str,
        target: str,
        headers: HeaderPairs = (),
        body: bytes = b"",
        *,
        deadline: float = inf,
    ) -> CompleteResponse | None:
        """Return the master's response, or None if no master is known.

        Args:
            deadline: The deadline on the event loop's clock.

        Raises:
            NoResponseError: The connection failed, the deadline passed, or the master changed.
        """
        url = self._node.master_url
        if url is None:
            return None
        if self._master_check_timer is None:
            self._time_out_stale_requests()
        timeout = asyncio.timeout_at(None if deadline == inf else deadline)
        self._in_flight[timeout] = url
        try:
            async with timeout:
                connect_deadline = deadline - CONNECT_MARGIN_S
                arguments = (url, method, target, headers, body)
                response = await self._send(*arguments, connect_deadline=connect_deadline)
        except TimeoutError as error:
            is_master = url == self._node.master_url
            reason = "the master did not respond in time" if is_master else "the master changed"
            raise NoResponseError(reason) from error
        finally:
            self._in_flight.pop(timeout, None)
        response.headers.append((b"log-master", url.encode()))
        return response

    def _time_out_stale_requests(self) -> None:
        """Time out the requests that were sent to a node that is no longer the master.

        This method reschedules itself while any request is in flight.

        A master that hangs would never report that it has been replaced.
        """
        loop, master = asyncio.get_running_loop(), self._node.master_url
        for timeout in [timeout for timeout, url in self._in_flight.items() if url != master]:
            del self._in_flight[timeout]
            timeout.reschedule(loop.time())
        is_needed = self._master_check_timer is None or self._in_flight
        self._master_check_timer = (
            loop.call_later(MASTER_CHECK_INTERVAL_S, self._time_out_stale_requests)
            if is_needed
            else None
        )


class _RetryBudget:
    """The retry budget and backoff of a request that is waiting for a master."""

    def __init__(self, deadline: float) -> None:
        """`deadline` is the request's deadline on the event loop's clock."""
        self._clock = asyncio.get_running_loop().time
        self._final_deadline = deadline + RESPONSE_GRACE_S
        self._last_attempt_at = self._clock()
        self._give_up_at = self._last_attempt_at + MASTER_WAIT_TIMEOUT_S
        self._backoff_s = 0.0

    async def wait_for_next_attempt(self) -> bool:
        """Wait before each attempt except the first. Return False if the budget is used up."""
        now = self._clock()
        # An attempt that took this long reached a master, so the wait for a master starts over.
        if now - self._last_attempt_at > 2 * BACKOFF_S_MAX:
            self._give_up_at = now + MASTER_WAIT_TIMEOUT_S
        if now >= min(self._give_up_at, self._final_deadline):
            return False
        await asyncio.sleep(self._backoff_s)
        self._backoff_s = min(self._backoff_s + BACKOFF_STEP_S, BACKOFF_S_MAX)
        self._last_attempt_at = self._clock()
        return True


class _ProblemBody(msgspec.Struct):
    type: str = ""


def problem_name(response: CompleteResponse) -> str:
    """Return the name of the problem type in a response, or "" if it has none."""
    if response.status < 400:
        return ""
    try:
        return msgspec.json.decode(response.body, type=_ProblemBody).type.rpartition("/")[2]
    except msgspec.DecodeError:
        return ""


def _without_replayed_header(response: CompleteResponse) -> CompleteResponse:
    """Remove `Idempotency-Replayed`, because only this node retried and the client did not."""
    headers = [header for header in response.headers if header[0] != b"idempotency-replayed"]
    return CompleteResponse(response.status, headers, response.body)


def _remaining_s(deadline: float) -> float | None:
    """Return the seconds until `deadline`, or None if there is no deadline.

    The value is rounded up to 10 ms. Forwarded requests then often have identical request lines,
    which the master finds in its cache of parsed request heads.
    """
    if deadline == inf:
        return None
    return max(0, ceil(100 * (deadline - asyncio.get_running_loop().time()))) / 100


def _encode_append(
    request: AppendRequest, timeout_s: float | None
) -> tuple[str, HeaderPairs, bytes]:
    """Encode an append as a request target, headers and body."""
    expect = request.expect
    query: dict[str, str | float | list[str] | None] = {
        "w": request.concern,
        "timeout": timeout_s,
        # An older master rejects `expect=TOPIC:ID`, so it cannot silently ignore the conditions.
        "expect": [f"{topic}:{last_id}" for topic, last_id in expect.items()]
        if isinstance(expect, Mapping)
        else expect,
    }
    topics = request.topics
    if topics and len(set(topics)) == 1:
        query["topic"], topics = topics[0], ()
    keys, messages = request.keys, request.messages
    kind = b"application/x-ndjson" if request.is_batch else b"application/json"
    headers = [(b"content-type", kind)]
    if request.author is not None:
        headers.append((AUTHOR_HEADER, quote(request.author).encode()))
    if keys and keys[0] == keys[-1]:  # one key for the whole batch
        assert keys[0] is not None
        if _HEADER_SAFE_KEY.fullmatch(keys[0]):
            headers.append((KEY_HEADER.key, keys[0].encode()))
        else:
            query["key"] = keys[0]
        keys = ()
    if keys or topics:
        entries = zip_longest(messages, keys, topics)
        body = b"\n".join(
            b'{"message":%b%b%b}'
            % (
                message,
                b"" if key is None else b',"key":%b' % msgspec.json.encode(key),
                b"" if topic is None else b',"topic":%b' % msgspec.json.encode(topic),
            )
            for message, key, topic in entries
        )
    else:
        body = b'{"message":' + b'}\n{"message":'.join(messages) + b"}"
    query_string = urlencode(
        {name: value for name, value in query.items() if value is not None}, doseq=True, safe=":"
    )
    return f"{LOGS_PATH}?{query_string}" if query_string else LOGS_PATH, headers, body
