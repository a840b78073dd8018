"""Requests that a node passes on to the master, or to another member of its cluster.

NETWORK. Where masters are elected, every node takes what only the master answers. Elsewhere a
request is passed on because its header asks for it: a page may speak to the node that it came from
alone. Three rules keep others from using this: a node asks members of its own cluster alone; what
it passes on says so, and goes no farther; and nothing is passed on for a page of another site.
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
    "`1` has the asked node pass the request on, where it is for another one; it asks the members "
    "of its own cluster alone. Any other value asks for nothing.",
    {"type": "string"},
    str,
    place="header",
)

UNDER_WAY_MAX: Final = 1000
"""For each number of nodes that is asked for. Each holds a connection to the master."""

MASTER_WITHIN_S: Final = 5.0
"""How long a request waits for a master. An election takes less than a second, and about two where
the old master hangs."""
LATE_S: Final = 0.9
"""So much later than its timeout an append is answered at the latest: a master that is busy says
a little earlier that it was stored nowhere."""
CONNECTED_BEFORE_S: Final = 0.1
"""So much earlier a connection must be there: without one nothing was sent, nor is in doubt."""
PAUSE_S: Final = 0.05
PAUSE_S_MAX: Final = 0.1
PAUSE_STEP_S: Final = 0.003
"""The pause between two tries grows by this much, so it is short during a normal election."""
LOOK_EVERY_S: Final = 0.05
"""How often a node that waits for the master's answer looks whether that is still the master."""

_ASKED = frozenset({b"content-type", b"content-encoding", KEY_HEADER.key, AUTHOR, CALLER})
_ANSWERED = frozenset(
    {b"content-type", b"cache-control", b"retry-after", b"log-acks", b"idempotency-replayed"}
)
"""The headers that are passed on; all others are between two ends of a connection."""

_ELSEWHERE = frozenset({"not-the-master", "ask-the-master", "superseded", "stopping"})
"""Problems of a node that is not the master, or not any more: it has stored nothing."""

_UNKNOWN: Final = "outcome-unknown"
_KEY_LOOKED_FOR = frozenset({"precondition-failed", "idempotency-key-reused"})
"""Refusals of a master that looked for the key: had an earlier try been stored, it would say so."""

_PLAIN_KEY = re.compile(r"[!#-~]+")
"""A key that a header holds as it is."""

Fields = Sequence[tuple[bytes, bytes]]

Here = Callable[[AppendRequest, float | None], Awaitable[WholeAnswer]]
"""Appends at this node, which is the master, and returns its answer; given the timeout."""


def asks_to_pass_on(headers: Fields) -> bool:
    """Return whether a request is to be passed on; one of a foreign page never is."""
    fields = dict(headers)
    return may_pass_on(fields) and fields.get(PASS_ON.key) == b"1"


def may_pass_on(fields: Mapping[bytes, bytes]) -> bool:
    """Return whether a request comes from a client itself, and not from a page of another site.

    Args:
        fields: its headers by name.
    """
    is_own = fields.get(b"sec-fetch-site", b"none") in (b"none", b"same-origin")
    return is_own and PASSED_ON[0] not in fields


class Forwarder:
    """Passes on what only the master answers."""

    def __init__(self, node: Node, exchange: PeerClient, limits: Limits) -> None:
        self._node = node
        self._exchange = exchange
        self._waiting = WaitingAppends(
            count_max=min(UNDER_WAY_MAX, limits.waiting_appends_max),
            bytes_max=limits.request_bytes_max,
        )
        self._asked: dict[asyncio.Timeout, str] = {}
        """What is under way, with the URL of the master that has it."""
        self._looking: asyncio.TimerHandle | None = None
        self._keys = map(f"{secrets.token_hex(8)}-{{}}".format, count(1))

    def takes(self, headers: Fields) -> bool:
        """Return whether this node passes on what only the master answers."""
        if self._node.has_failover:
            return may_pass_on(dict(headers))
        return self._node.master_url is not None and asks_to_pass_on(headers)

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
        """Return what the member at `url` answers to a request that is sent once.

        Raises:
            ProblemError: no-answer.
        """
        try:
            async with asyncio.timeout(within_s):
                return await self._ask(url, method, target, headers, body)
        except (NoAnswerError, TimeoutError) as error:
            raise refusal(
                "no-answer",
                f"This node passed the request on to {url}, and got no answer: "
                f"{str(error) or 'it took too long'}. If this was an append, it may be stored: "
                "look with GET /logs before you send it again.",
            ) from error

    async def at_master(
        self,
        request: Request,
        here: Callable[[], Awaitable[Response | None]],
        body: bytes,
        *,
        within_s: float,
    ) -> Response:
        """Answer a request at the master, whichever node that is by then.

        Args:
            here: for where it is this node; returns None where the next master must be asked.
            within_s: how long another one may take.

        Raises:
            ProblemError: not-ready, no-answer, or one of `here`.
        """
        node, headers = self._node, request.scope["headers"]
        clock = asyncio.get_running_loop().time
        gives_up_at = clock() + MASTER_WITHIN_S
        while clock() < gives_up_at and not node.stopping.is_set():
            if node.role is Role.MASTER:
                if (response := await here()) is not None:
                    return response
            elif not may_pass_on(dict(headers)):
                break
            elif node.master_url is not None:
                query = request.scope["query_string"].decode("latin-1")
                told = await self.to(
                    node.master_url,
                    request.method,
                    f"{request.url.path}?{query}".rstrip("?"),
                    headers=headers,
                    body=body,
                    within_s=within_s,
                )
                if told.status != 503:
                    return response_of(told)
            await asyncio.sleep(PAUSE_S)
        raise refusal(
            "not-ready",
            "The cluster has no master now, or another one than a moment ago. Its nodes elect one "
            "as soon as a majority of them runs: ask again.",
        )

    async def _ask(
        self,
        url: str,
        method: str,
        target: str,
        headers: Fields,
        body: bytes,
        *,
        connect_until: float = inf,
    ) -> WholeAnswer:
        """Raises: NoAnswerError."""
        node = self._node
        assert url in node.members or url == node.master_url, url
        asked = [PASSED_ON, *(header for header in headers if header[0] in _ASKED)]
        told = await self._exchange(
            node.peer_url(url),
            method,
            target,
            headers=asked,
            body=body,
            connect_until=connect_until,
        )
        answered = [header for header in told.headers if header[0] in _ANSWERED]
        if told.status != 204:  # RFC 9110, section 8.6
            answered.append((b"content-length", b"%d" % len(told.body)))
        return WholeAnswer(told.status, answered, told.body)

    # --- appends ------------------------------------------------------------------------------

    def is_for_another(self, answer: WholeAnswer, request: AppendRequest) -> bool:
        """Return whether the next master can take an append that got this answer."""
        if answer.status < 400 or not self._node.has_failover:
            return False
        name = problem_in(answer)
        return name in _ELSEWHERE or (name == _UNKNOWN and bool(request.keys))

    async def append(
        self,
        request: AppendRequest,
        here: Here,
        *,
        ends_at: float,
        before: WholeAnswer | None = None,
    ) -> WholeAnswer:
        """Return what the master answers to an append, whichever node that is by then.

        Args:
            here: for where it is this node.
            ends_at: when its timeout passes, by the clock of the loop.
            before: what this node answered, which was the master until now.

        Raises:
            ProblemError: it was refused here, or there was no answer.
        """
        copies, size = self._node.copies_of(request.concern), sum(map(len, request.messages))
        try:
            self._waiting.add(copies, size)
        except ProblemError:
            if before is None:
                raise
            return before  # it may be stored, and must not be told that nothing was
        try:
            if self._node.has_failover:
                return await self._until_answered(request, here, ends_at, before)
            url = self._node.master_url
            assert url is not None, "known when the request was taken"
            left_s = _left_s(ends_at)
            target, headers, body = _encoded(request, left_s)
            within_s = None if left_s is None else left_s + LATE_S
            return await self.to(url, "POST", target, headers=headers, body=body, within_s=within_s)
        finally:
            self._waiting.remove(copies, size)

    async def _until_answered(
        self, request: AppendRequest, here: Here, ends_at: float, answer: WholeAnswer | None
    ) -> WholeAnswer:
        """Send it to one master after the other, until one has stored or refused it.

        It is stored once, for it has a key, if only one that is made here. Once a try is in doubt,
        a refusal says nothing of it unless the master looked for the key.
        """
        clock = asyncio.get_running_loop().time
        own_key = None if request.keys else next(self._keys)
        if own_key is not None:
            keys = keys_of_batch(own_key, len(request.messages))
            request = msgspec.structs.replace(request, keys=keys)
        log_at = self._node.head.last_id
        search = _Search(ends_at)
        is_in_doubt = False
        while True:
            if answer is not None:
                name = problem_in(answer)
                is_in_doubt |= name == _UNKNOWN
                is_final = not name or name in _KEY_LOOKED_FOR
                if is_final or not (is_in_doubt or name in _ELSEWHERE):
                    return answer if own_key is None else _as_first(answer)
                if is_in_doubt and clock() >= ends_at:
                    break
            is_forgotten = self._node.head.last_id - log_at >= KEY_WINDOW_ENTRIES // 2
            if self._node.stopping.is_set() or (is_in_doubt and is_forgotten):
                break
            if not await search.goes_on():
                break
            left_s = _left_s(ends_at)
            if self._node.role is Role.MASTER:
                answer = await here(request, left_s)
            else:
                answer = await self._at_master(request, ends_at)
        if is_in_doubt:
            raise ProblemError(unknown_outcome("no master said so in time", own_key))
        raise self._no_master("Nothing was stored: send it again.")

    async def _at_master(self, request: AppendRequest, ends_at: float) -> WholeAnswer | None:
        """Return what the other node answers that is the master now; None where there is none."""
        target, headers, body = _encoded(request, _left_s(ends_at))
        try:
            return await self._ask_master("POST", target, headers, body, until=ends_at + LATE_S)
        except NoConnectionError:
            return None
        except NoAnswerError as error:
            return whole_problem(unknown_outcome(str(error)))

    # --- receipts -----------------------------------------------------------------------------

    async def receipt(self, scope: Scope, wait_s: float) -> WholeAnswer | None:
        """Return what the master answers to a question for a receipt.

        None where this node is the master by now.

        Args:
            wait_s: how long the master may wait itself.

        Raises:
            ProblemError: there was no answer.
        """
        node = self._node
        target = quote(scope["path"])
        if scope["query_string"]:
            target += f"?{scope['query_string'].decode('latin-1')}"
        if not node.has_failover:
            url = node.master_url
            assert url is not None, "known when the request was taken"
            return await self.to(url, "GET", target, within_s=wait_s + MASTER_WITHIN_S)
        search = _Search(inf)
        while not node.stopping.is_set() and await search.goes_on():
            if node.role is Role.MASTER:
                return None
            with suppress(NoAnswerError):
                answer = await self._ask_master("GET", target)
                if answer is not None and problem_in(answer) not in _ELSEWHERE:
                    return answer
        raise self._no_master("It alone knows: ask again.")

    # --- the master ---------------------------------------------------------------------------

    def _no_master(self, what_now: str) -> ProblemError:
        if self._node.stopping.is_set():
            return refusal("stopping", f"The node is stopping. {what_now}")
        why = (
            "The cluster has no master now. Its nodes elect one as soon as a majority of them runs"
        )
        return refusal("not-ready", f"{'; '.join(self._node.readiness()) or why}. {what_now}")

    async def _ask_master(
        self,
        method: str,
        target: str,
        headers: Fields = (),
        body: bytes = b"",
        *,
        until: float = inf,
    ) -> WholeAnswer | None:
        """Return what the master answers, None where there is none now.

        Args:
            until: how long it may take, by the clock of the loop.

        Raises:
            NoAnswerError: it broke off, the time is up, or another one reigns meanwhile.
        """
        url = self._node.master_url
        if url is None:
            return None
        if self._looking is None:
            self._look()
        limit = asyncio.timeout_at(None if until == inf else until)
        self._asked[limit] = url
        try:
            async with limit:
                connect_until = until - CONNECTED_BEFORE_S
                asked = (url, method, target, headers, body)
                answer = await self._ask(*asked, connect_until=connect_until)
        except TimeoutError as error:
            is_master = url == self._node.master_url
            why = "it did not answer in time" if is_master else "it is the master no more"
            raise NoAnswerError(why) from error
        finally:
            self._asked.pop(limit, None)
        answer.headers.append((b"log-master", url.encode()))
        return answer

    def _look(self) -> None:
        """Wait no more for a node that is not the master any more, now and as long as one is asked.

        One that hangs would never say so.
        """
        loop, master = asyncio.get_running_loop(), self._node.master_url
        for limit in [limit for limit, url in self._asked.items() if url != master]:
            del self._asked[limit]
            limit.reschedule(loop.time())
        is_needed = self._looking is None or self._asked
        self._looking = loop.call_later(LOOK_EVERY_S, self._look) if is_needed else None


class _Search:
    """For how long a request looks for a master, and how it pauses between two tries."""

    def __init__(self, ends_at: float) -> None:
        """Args: ends_at: when the timeout of the request passes."""
        self._clock = asyncio.get_running_loop().time
        self._latest = ends_at + LATE_S
        self._tried_at = self._clock()
        self._gives_up_at = self._tried_at + MASTER_WITHIN_S
        self._pause_s = 0.0

    async def goes_on(self) -> bool:
        """Pause, but not before the first try; return False where it is to give up."""
        now = self._clock()
        if now - self._tried_at > 2 * PAUSE_S_MAX:  # a master had it for so long
            self._gives_up_at = now + MASTER_WITHIN_S
        if now >= min(self._gives_up_at, self._latest):
            return False
        await asyncio.sleep(self._pause_s)
        self._pause_s = min(self._pause_s + PAUSE_STEP_S, PAUSE_S_MAX)
        self._tried_at = self._clock()
        return True


class _Kind(msgspec.Struct):
    type: str = ""


def problem_in(answer: WholeAnswer) -> str:
    """Return the name of the problem that is answered; "" where it is none."""
    if answer.status < 400:
        return ""
    try:
        return msgspec.json.decode(answer.body, type=_Kind).type.rpartition("/")[2]
    except msgspec.DecodeError:
        return ""


def _as_first(answer: WholeAnswer) -> WholeAnswer:
    """Return the answer to an append that its client sent once, however often this node did."""
    headers = [header for header in answer.headers if header[0] != b"idempotency-replayed"]
    return WholeAnswer(answer.status, headers, answer.body)


def _left_s(ends_at: float) -> float | None:
    """Return what is left of a timeout, rounded up: heads that are equal are read faster."""
    if ends_at == inf:
        return None
    return max(0, ceil(100 * (ends_at - asyncio.get_running_loop().time()))) / 100


def _encoded(request: AppendRequest, timeout_s: float | None) -> tuple[str, Fields, bytes]:
    """Return an append as target, headers and body."""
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
    if keys and keys[0] == keys[-1]:  # one of all messages together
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
