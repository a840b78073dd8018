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
from replog.http.auth import AUTHOR, CALLER, PASSED_ON
from replog.http.limits import Limits, WaitingAppends
from replog.http.peer_client import NoAnswerError, NoConnectionError, PeerClient
from replog.http.problems import ProblemError, refusal, unknown_outcome
from replog.http.responses import LOGS_PATH, WholeAnswer, response_of, whole_problem
from replog.http.routes.append_body import AppendRequest, keys_of_batch
from replog.http.routes.append_options import KEY_HEADER
from replog.node.node import Node
from replog.node.status import Role

PASS_ON: Final = Parameter(
    "Replog-Pass-On",
    "The value `1` lets this node forward the request to the cluster member that must serve it. "
    "Any other value is ignored.",
    {"type": "string"},
    str,
    place="header",
)

UNDER_WAY_MAX: Final = 1000
"""The limit on forwarded appends per write concern.

Each one occupies a connection to the master.
"""

MASTER_WITHIN_S: Final = 5.0
"""How long a request waits for a master.

An election takes less than a second, or about two if the old master hangs.
"""
LATE_S: Final = 0.9
"""The grace period after an append's timeout.

It lets a busy master report, slightly earlier, that the append was not stored.
"""
CONNECTED_BEFORE_S: Final = 0.1
"""Connecting must finish this long before the deadline.

A timeout while connecting is then known to have sent nothing, instead of having an unknown outcome.
"""
PAUSE_S: Final = 0.05
PAUSE_S_MAX: Final = 0.1
PAUSE_STEP_S: Final = 0.003
"""The pause between two tries grows by this much, so it is short during a normal election."""
MASTER_CHECK_INTERVAL_S: Final = 0.05
"""How often to check that the target of a forwarded request is still the master."""

_REQUEST_HEADERS = frozenset({b"content-type", b"content-encoding", KEY_HEADER.key, AUTHOR, CALLER})
_RESPONSE_HEADERS = frozenset(
    {b"content-type", b"cache-control", b"retry-after", b"log-acks", b"idempotency-replayed"}
)
"""The end-to-end headers that are forwarded in requests and responses. All others are dropped."""

_NOT_MASTER_PROBLEMS = frozenset({"not-the-master", "ask-the-master", "superseded", "stopping"})
"""Errors from a node that is not, or is no longer, the master. It has stored nothing."""

_UNKNOWN: Final = "outcome-unknown"
_PROBLEMS_AFTER_KEY_LOOKUP = frozenset({"precondition-failed", "idempotency-key-reused"})
"""Errors that a master returns after looking up the key.

They prove that no earlier attempt was stored.
"""

_PLAIN_KEY = re.compile(r"[!#-~]+")
"""Matches an idempotency key that can be sent in a header without quoting."""

Fields = Sequence[tuple[bytes, bytes]]

Here = Callable[[AppendRequest, float | None], Awaitable[WholeAnswer]]
"""Appends on this node when it is the master, given the timeout, and returns the response."""


def requests_forwarding(headers: Fields) -> bool:
    """Return whether the request opts in to forwarding and may be forwarded."""
    fields = dict(headers)
    return can_forward(fields) and fields.get(PASS_ON.key) == b"1"


def can_forward(fields: Mapping[bytes, bytes]) -> bool:
    """Return whether the headers show neither a cross-site nor an already forwarded request."""
    is_own = fields.get(b"sec-fetch-site", b"none") in (b"none", b"same-origin")
    return is_own and PASSED_ON[0] not in fields


class Forwarder:
    """Forwards requests that only the master can serve, and retries them across failovers."""

    def __init__(self, node: Node, exchange: PeerClient, limits: Limits) -> None:
        self._node = node
        self._exchange = exchange
        self._waiting = WaitingAppends(
            count_max=min(UNDER_WAY_MAX, limits.waiting_appends_max),
            bytes_max=limits.request_bytes_max,
        )
        self._in_flight: dict[asyncio.Timeout, str] = {}
        """The timeout of each request in flight, mapped to the URL of the master that it went to.
        """
        self._master_check_timer: asyncio.TimerHandle | None = None
        self._keys = map(f"{secrets.token_hex(8)}-{{}}".format, count(1))

    def takes(self, headers: Fields) -> bool:
        """Return whether this node should forward a request with these headers to the master."""
        if self._node.has_failover:
            return can_forward(dict(headers))
        return self._node.master_url is not None and requests_forwarding(headers)

    async def to(
        self,
        url: str,
        method: str,
        target: str,
        *,
        headers: Fields = (),
        body: bytes = b"",
        within_s: float | None = None,
    ) -> WholeAnswer:
        """Send a request once to the member at `url`, and return its response.

        Raises:
            ProblemError: no-answer.
        """
        try:
            async with asyncio.timeout(within_s):
                return await self._send(url, method, target, headers, body)
        except (NoAnswerError, TimeoutError) as error:
            raise refusal(
                "no-answer",
                f"This node forwarded the request to {url} and got no response: "
                f"{str(error) or 'it timed out'}. If this was an append, it may have been stored: "
                "check GET /logs before you retry.",
            ) from error

    async def at_master(
        self,
        request: Request,
        here: Callable[[], Awaitable[Response | None]],
        body: bytes,
        *,
        within_s: float,
    ) -> Response:
        """Serve a request on the current master, retrying if the master changes.

        Args:
            here: Serves the request if this node is the master. It returns None to retry.
            within_s: The timeout for each forwarded attempt.

        Raises:
            ProblemError: not-ready, no-answer, or an error from `here`.
        """
        node, headers = self._node, request.scope["headers"]
        clock = asyncio.get_running_loop().time
        gives_up_at = clock() + MASTER_WITHIN_S
        while clock() < gives_up_at and not node.stopping.is_set():
            if node.role is Role.MASTER:
                if (response := await here()) is not None:
                    return response
            elif not can_forward(dict(headers)):
                break
            elif node.master_url is not None:
                query = request.scope["query_string"].decode("latin-1")
                relayed = await self.to(
                    node.master_url,
                    request.method,
                    f"{request.url.path}?{query}".rstrip("?"),
                    headers=headers,
                    body=body,
                    within_s=within_s,
                )
                if relayed.status != 503:
                    return response_of(relayed)
            await asyncio.sleep(PAUSE_S)
        raise refusal(
            "not-ready",
            "The cluster has no master now, or the master has just changed. A master is elected "
            "as soon as a majority of the nodes is running. Retry shortly.",
        )

    async def _send(
        self,
        url: str,
        method: str,
        target: str,
        headers: Fields,
        body: bytes,
        *,
        connect_until: float = inf,
    ) -> WholeAnswer:
        """Send a request with only its end-to-end headers. Raises: NoAnswerError."""
        node = self._node
        assert url in node.members or url == node.master_url, url
        asked = [PASSED_ON, *(header for header in headers if header[0] in _REQUEST_HEADERS)]
        relayed = await self._exchange(
            node.peer_url(url),
            method,
            target,
            headers=asked,
            body=body,
            connect_until=connect_until,
        )
        answered = [header for header in relayed.headers if header[0] in _RESPONSE_HEADERS]
        if relayed.status != 204:  # RFC 9110, section 8.6
            answered.append((b"content-length", b"%d" % len(relayed.body)))
        return WholeAnswer(relayed.status, answered, relayed.body)

    # --- appends ------------------------------------------------------------------------------

    def is_for_another(self, answer: WholeAnswer, request: AppendRequest) -> bool:
        """Return whether an append that got this response can be retried on the next master."""
        if answer.status < 400 or not self._node.has_failover:
            return False
        name = problem_in(answer)
        return name in _NOT_MASTER_PROBLEMS or (name == _UNKNOWN and bool(request.keys))

    async def append(
        self,
        request: AppendRequest,
        here: Here,
        *,
        ends_at: float,
        before: WholeAnswer | None = None,
    ) -> WholeAnswer:
        """Forward an append to the current master, and return its response.

        Args:
            here: Performs the append if this node becomes the master.
            ends_at: The append's deadline on the event loop's clock.
            before: This node's own response, if it was the master when the append arrived.

        Raises:
            ProblemError: This node rejected the append, or no master responded.
        """
        copies, size = self._node.copies_of(request.concern), sum(map(len, request.messages))
        try:
            self._waiting.add(copies, size)
        except ProblemError:
            if before is None:
                raise
            return before  # The append may be stored, so `overloaded` would be untrue.
        try:
            if self._node.has_failover:
                return await self._append_with_retries(request, here, ends_at, before)
            url = self._node.master_url
            assert url is not None, "known when the request was taken"
            left_s = _left_s(ends_at)
            target, headers, body = _encoded(request, left_s)
            within_s = None if left_s is None else left_s + LATE_S
            return await self.to(url, "POST", target, headers=headers, body=body, within_s=within_s)
        finally:
            self._waiting.remove(copies, size)

    async def _append_with_retries(
        self, request: AppendRequest, here: Here, ends_at: float, answer: WholeAnswer | None
    ) -> WholeAnswer:
        """Retry the append on each successive master until one stores or rejects it.

        An idempotency key, generated here if the client sent none, prevents duplicates. After an
        attempt with an unknown outcome, a rejection is final only if the master looked up the key.
        """
        clock = asyncio.get_running_loop().time
        own_key = None if request.keys else next(self._keys)
        if own_key is not None:
            keys = keys_of_batch(own_key, len(request.messages))
            request = msgspec.structs.replace(request, keys=keys)
        log_at = self._node.head.last_id
        search = _RetryBudget(ends_at)
        is_in_doubt = False
        while True:
            if answer is not None:
                name = problem_in(answer)
                is_in_doubt |= name == _UNKNOWN
                is_final = not name or name in _PROBLEMS_AFTER_KEY_LOOKUP
                if is_final or not (is_in_doubt or name in _NOT_MASTER_PROBLEMS):
                    return answer if own_key is None else _without_replayed_header(answer)
                if is_in_doubt and clock() >= ends_at:
                    break
            is_forgotten = self._node.head.last_id - log_at >= KEY_WINDOW_ENTRIES // 2
            if self._node.stopping.is_set() or (is_in_doubt and is_forgotten):
                break
            if not await search.wait_for_next_attempt():
                break
            left_s = _left_s(ends_at)
            if self._node.role is Role.MASTER:
                answer = await here(request, left_s)
            else:
                answer = await self._append_on_master(request, ends_at)
        if is_in_doubt:
            raise ProblemError(unknown_outcome("no master confirmed it in time", own_key))
        raise self._no_master("Nothing was stored: send it again.")

    async def _append_on_master(self, request: AppendRequest, ends_at: float) -> WholeAnswer | None:
        """Send the append to the current master. Return None if nothing could be sent."""
        target, headers, body = _encoded(request, _left_s(ends_at))
        try:
            return await self._send_to_master("POST", target, headers, body, until=ends_at + LATE_S)
        except NoConnectionError:
            return None
        except NoAnswerError as error:
            return whole_problem(unknown_outcome(str(error)))

    # --- acknowledgements ---------------------------------------------------------------------

    async def receipt(self, scope: Scope, wait_s: float) -> WholeAnswer | None:
        """Forward an acknowledgement query. Return None if this node has become the master.

        Args:
            wait_s: How long the master may wait before it responds.

        Raises:
            ProblemError: No master responded.
        """
        node = self._node
        target = quote(scope["path"])
        if scope["query_string"]:
            target += f"?{scope['query_string'].decode('latin-1')}"
        if not node.has_failover:
            url = node.master_url
            assert url is not None, "known when the request was taken"
            return await self.to(url, "GET", target, within_s=wait_s + MASTER_WITHIN_S)
        search = _RetryBudget(inf)
        while not node.stopping.is_set() and await search.wait_for_next_attempt():
            if node.role is Role.MASTER:
                return None
            with suppress(NoAnswerError):
                answer = await self._send_to_master("GET", target)
                if answer is not None and problem_in(answer) not in _NOT_MASTER_PROBLEMS:
                    return answer
        raise self._no_master("Only the master tracks acknowledgements. Retry shortly.")

    # --- the master ---------------------------------------------------------------------------

    def _no_master(self, what_now: str) -> ProblemError:
        if self._node.stopping.is_set():
            return refusal("stopping", f"The node is stopping. {what_now}")
        why = (
            "The cluster has no master now. One is elected as soon as a majority of the nodes is "
            "running"
        )
        return refusal("not-ready", f"{'; '.join(self._node.readiness()) or why}. {what_now}")

    async def _send_to_master(
        self,
        method: str,
        target: str,
        headers: Fields = (),
        body: bytes = b"",
        *,
        until: float = inf,
    ) -> WholeAnswer | None:
        """Return the master's response, or None if no master is known.

        Args:
            until: The deadline on the event loop's clock.

        Raises:
            NoAnswerError: The connection failed, the deadline passed, or the master changed.
        """
        url = self._node.master_url
        if url is None:
            return None
        if self._master_check_timer is None:
            self._check_master()
        limit = asyncio.timeout_at(None if until == inf else until)
        self._in_flight[limit] = url
        try:
            async with limit:
                connect_until = until - CONNECTED_BEFORE_S
                asked = (url, method, target, headers, body)
                answer = await self._send(*asked, connect_until=connect_until)
        except TimeoutError as error:
            is_master = url == self._node.master_url
            why = "the master did not respond in time" if is_master else "the master changed"
            raise NoAnswerError(why) from error
        finally:
            self._in_flight.pop(limit, None)
        answer.headers.append((b"log-master", url.encode()))
        return answer

    def _check_master(self) -> None:
        """Time out requests to a former master, and repeat while requests are in flight.

        A master that hangs would never report that it has been replaced.
        """
        loop, master = asyncio.get_running_loop(), self._node.master_url
        for limit in [limit for limit, url in self._in_flight.items() if url != master]:
            del self._in_flight[limit]
            limit.reschedule(loop.time())
        is_needed = self._master_check_timer is None or self._in_flight
        self._master_check_timer = (
            loop.call_later(MASTER_CHECK_INTERVAL_S, self._check_master) if is_needed else None
        )


class _RetryBudget:
    """The retry budget and backoff of a request that is waiting for a master."""

    def __init__(self, ends_at: float) -> None:
        """`ends_at` is the request's deadline on the event loop's clock."""
        self._clock = asyncio.get_running_loop().time
        self._latest = ends_at + LATE_S
        self._tried_at = self._clock()
        self._gives_up_at = self._tried_at + MASTER_WITHIN_S
        self._pause_s = 0.0

    async def wait_for_next_attempt(self) -> bool:
        """Wait before each attempt except the first. Return False if the budget is used up."""
        now = self._clock()
        # The last attempt reached a master, so restart the budget.
        if now - self._tried_at > 2 * PAUSE_S_MAX:
            self._gives_up_at = now + MASTER_WITHIN_S
        if now >= min(self._gives_up_at, self._latest):
            return False
        await asyncio.sleep(self._pause_s)
        self._pause_s = min(self._pause_s + PAUSE_STEP_S, PAUSE_S_MAX)
        self._tried_at = self._clock()
        return True


class _ProblemBody(msgspec.Struct):
    type: str = ""


def problem_in(answer: WholeAnswer) -> str:
    """Return the name of the problem type in a response, or "" if it has none."""
    if answer.status < 400:
        return ""
    try:
        return msgspec.json.decode(answer.body, type=_ProblemBody).type.rpartition("/")[2]
    except msgspec.DecodeError:
        return ""


def _without_replayed_header(answer: WholeAnswer) -> WholeAnswer:
    """Remove `Idempotency-Replayed`, because only this node retried and the client did not."""
    headers = [header for header in answer.headers if header[0] != b"idempotency-replayed"]
    return WholeAnswer(answer.status, headers, answer.body)


def _left_s(ends_at: float) -> float | None:
    """Return the remaining time, rounded up to 10 ms so that the master's head cache can hit."""
    if ends_at == inf:
        return None
    return max(0, ceil(100 * (ends_at - asyncio.get_running_loop().time()))) / 100


def _encoded(request: AppendRequest, timeout_s: float | None) -> tuple[str, Fields, bytes]:
    """Encode an append as a request target, headers and body."""
    expect = request.expect
    query: dict[str, str | float | list[str] | None] = {
        "w": request.concern,
        "timeout": timeout_s,
        # An older master refuses the form TOPIC:ID, so it never ignores these conditions.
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
        headers.append((AUTHOR, quote(request.author).encode()))
    if keys and keys[0] == keys[-1]:  # one key for the whole batch
        assert keys[0] is not None
        if _PLAIN_KEY.fullmatch(keys[0]):
            headers.append((KEY_HEADER.key, keys[0].encode()))
        else:
            query["key"] = keys[0]
        keys = ()
    if keys or topics:
        members = zip_longest(messages, keys, topics)
        body = b"\n".join(
            b'{"message":%b%b%b}'
            % (
                message,
                b"" if key is None else b',"key":%b' % msgspec.json.encode(key),
                b"" if topic is None else b',"topic":%b' % msgspec.json.encode(topic),
            )
            for message, key, topic in members
        )
    else:
        body = b'{"message":' + b'}\n{"message":'.join(messages) + b"}"
    given = urlencode(
        {name: value for name, value in query.items() if value is not None}, doseq=True, safe=":"
    )
    return f"{LOGS_PATH}?{given}" if given else LOGS_PATH, headers, body
