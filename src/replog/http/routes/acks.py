"""`GET /logs/{id}/acks`: report which nodes have an entry, optionally waiting for `w` of them."""

from __future__ import annotations

import msgspec
from starlette.types import Receive, Scope, Send

from replog.core.effects import RefusalReason, Refused
from replog.core.errors import StorageError
from replog.core.types import EntryId, NodeId
from replog.http.api_schema import Parameters, answer, operation, responses, seconds, whole_number
from replog.http.body import read_nothing
from replog.http.forwarding import PASS_ON, Forwarder
from replog.http.limits import Limits
from replog.http.problems import PROBLEMS, Problem, ProblemError, refuse_trimmed, unreadable
from replog.http.responses import JSON_HEADER, NO_STORE, send_answer
from replog.http.routes.append import LOG_MASTER, refused_problem
from replog.http.routes.append_options import W
from replog.node.node import Node
from replog.node.status import BatchOfEntry, Holder, Receipt, Role

_ID = whole_number("id", "The id of the entry.", minimum=1, place="path")
_WAIT = seconds(
    "wait",
    "The maximum number of seconds to wait for `w` acknowledgements. 0 responds immediately.",
    maximum=3600,
    default=0,
)
PARAMETERS = Parameters(_ID, W, _WAIT, PASS_ON)

_PROBLEMS = (
    "bad-write-concern",
    "unknown-id",
    "other-log",
    "trimmed",
    "ask-the-master",
    "no-answer",
    "overloaded",
    "damaged",
    "superseded",
    "log-found-elsewhere",
    "not-ready",
    "stopping",
)

_EXAMPLE = Receipt(
    id=EntryId(7),
    required=3,
    is_met=False,
    batch=BatchOfEntry(EntryId(6), EntryId(8), hash="5f" * 32),
    holders=(
        Holder(
            "http://127.0.0.1:8000",
            NodeId("6f0c8f6f3c5f4b6c9f1ad1f0b2b9e2a1"),
            since="2026-11-22T22:10:00.123Z",
            last_id=EntryId(10),
            hash="9c" * 32,
        ),
    ),
)

ACKS = operation(
    "read_acks",
    "Get the acknowledgements of an entry",
    "With `wait`, the response is sent as soon as `w` nodes have the entry on disk or the wait "
    "times out. The `met` field says whether `w` was reached. A client that received 202 can use "
    "this to wait for its entry without appending it again.",
    takes=PARAMETERS,
    answers=responses(
        answer(
            "The nodes that have the entry.", Receipt, LOG_MASTER, {"on one of three": _EXAMPLE}
        ),
        *_PROBLEMS,
    ),
)

ACKS_HEAD = operation(
    "head_acks",
    "The headers of GET /logs/{id}/acks",
    "Returns 200 if the entry is in the log. With `wait`, it waits like GET.",
    takes=PARAMETERS,
    answers=responses({"description": "The entry exists."}, *_PROBLEMS, has_body=False),
)


class AcksRoute:
    """Serves acknowledgement queries, forwarding them to the master if necessary.

    Attributes:
        waiting_max: The maximum number of clients that may wait at once. Others get 503.
    """

    def __init__(self, node: Node, limits: Limits, forwarder: Forwarder) -> None:
        self._node = node
        self._forwarder = forwarder
        self.waiting_max = limits.waiting_appends_max
        self._waiting = 0

    async def acks(self, scope: Scope, receive: Receive, send: Send, text: str) -> None:
        """Serve `GET /logs/{id}/acks`, where `text` is the id from the path.

        Raises: ProblemError.
        """
        must_forward = self._node.role is not Role.MASTER
        if must_forward and not self._forwarder.takes(scope["headers"]):
            raise ProblemError(_ask_the_master(self._node.master_url))
        await read_nothing(receive)
        asked_id = EntryId(_ID.read(text))
        given = PARAMETERS.parse(scope["query_string"])
        concern, wait_s = W(given), _WAIT(given) or 0.0
        if must_forward and await self._forward_to_master(scope, send, wait_s):
            return
        refuse_trimmed(asked_id, self._node.first_id)
        if self._waiting >= self.waiting_max:
            raise ProblemError(self._overloaded())
        self._waiting += 1
        try:
            receipt = await self._node.receipt(asked_id, concern=concern, timeout_s=wait_s)
        except StorageError as error:
            raise unreadable(error) from error
        finally:
            self._waiting -= 1
        if isinstance(receipt, Refused):
            has_stepped_down = (
                receipt.reason is RefusalReason.SUPERSEDED and self._node.has_failover
            )
            if has_stepped_down and await self._forward_to_master(scope, send, wait_s):
                return
            raise ProblemError(self._refused(receipt))
        body = msgspec.json.encode(receipt)
        length = (b"content-length", b"%d" % len(body))
        await send_answer(send, 200, (JSON_HEADER, NO_STORE, length), body)

    async def _forward_to_master(self, scope: Scope, send: Send, wait_s: float) -> bool:
        """Relay the master's response, or return False if this node has become the master."""
        answer = await self._forwarder.receipt(scope, wait_s)
        if answer is not None:
            await send_answer(send, answer.status, answer.headers, answer.body)
        return answer is not None

    def _refused(self, refused: Refused) -> Problem:
        problem = refused_problem(refused)
        if refused.reason is not RefusalReason.UNKNOWN_ID:
            return problem
        committed = {"committed": self._node.feed.shown_id}
        return Problem(problem.kind, problem.detail, committed)

    def _overloaded(self) -> Problem:
        return Problem(
            PROBLEMS["overloaded"],
            f"{self._waiting} clients are waiting for acknowledgements, which is the limit. Wait, "
            "then retry.",
        )


def _ask_the_master(master_url: str | None) -> Problem:
    where = (
        f"Ask the master, at {master_url}."
        if master_url is not None
        else "It does not know the master's URL yet. Ask the node that you started as master."
    )
    return Problem(
        PROBLEMS["ask-the-master"],
        f"This node is a secondary, and does not know which nodes hold an entry. {where}",
        members={"master": master_url},
    )
