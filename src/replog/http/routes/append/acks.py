"""`GET /logs/{id}/acks`: report which nodes have an entry, optionally waiting for `w` of them."""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace
from urllib.parse import urlencode

from starlette.types import Receive, Scope, Send

from replog.core.effects import RefusalReason, Refused
from replog.core.errors import StorageError
from replog.core.topics import KeyScope
from replog.core.types import EntryId, Epoch, NodeId
from replog.core.write_concern import WriteConcern
from replog.credentials.tokens import Right
from replog.http.api_schema import (
    Parameters,
    describe_json_response,
    describe_operation,
    describe_responses,
    integer_parameter,
    seconds_parameter,
)
from replog.http.auth import HIDDEN_HASH, Access, key_scope_headers, refuse_ingest_keys
from replog.http.bodies.body import discard_body
from replog.http.limits import Limits
from replog.http.peers.forwarding import (
    FORWARDING_OPT_IN_HEADER,
    LOG_MASTER_HEADER_DOC,
    MASTER_WAIT_TIMEOUT_S,
    ForwardedRequest,
    Forwarder,
)
from replog.http.problems import (
    PROBLEMS,
    HttpError,
    ProblemDetails,
    raise_if_trimmed,
    translate_read_error,
)
from replog.http.responses import LOGS_PATH_PREFIX, CompleteResponse, json_response, send_response
from replog.http.routes.append.options import KEY_PARAMETER, WRITE_CONCERN_PARAMETER
from replog.http.routes.append.route import refusal_to_problem
from replog.http.routing import AsgiHandler, Route
from replog.node.monitoring.status import BatchOfEntry, Holder, Receipt, Role
from replog.node.node import Node

_ID_PARAMETER = integer_parameter("id", "The id of the entry.", minimum=1, location="path")
_WAIT_PARAMETER = seconds_parameter(
    "wait",
    "The maximum number of seconds to wait for `w` acknowledgements. 0 responds immediately.",
    maximum=3600,
    default=0,
)
_KEY_PARAMETER = replace(
    KEY_PARAMETER,
    description="The idempotency key of the append. If the entry has another key, the log has lost "
    "that append and reused its id, and the response is `unknown-id`.",
)
PARAMETERS = Parameters(
    _ID_PARAMETER,
    WRITE_CONCERN_PARAMETER,
    _WAIT_PARAMETER,
    _KEY_PARAMETER,
    FORWARDING_OPT_IN_HEADER,
)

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

_EXAMPLE_RESPONSE = Receipt(
    id=EntryId(7),
    required=3,
    is_met=False,
    batch=BatchOfEntry(EntryId(6), EntryId(8), hash="5f" * 32, epoch=Epoch(1)),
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

ACKS_OPERATION = describe_operation(
    "read_acks",
    "Get the acknowledgements of an entry",
    "With `wait`, the response is sent as soon as `w` nodes have the entry on disk or the wait "
    "times out. The `met` field says whether `w` was reached. A client that received 202 can use "
    "this to wait for its entry without appending it again.",
    parameters=PARAMETERS,
    responses=describe_responses(
        describe_json_response(
            "The nodes that have the entry.",
            Receipt,
            LOG_MASTER_HEADER_DOC,
            {"stored on one of three nodes": _EXAMPLE_RESPONSE},
        ),
        *_PROBLEMS,
    ),
)

HEAD_ACKS_OPERATION = describe_operation(
    "head_acks",
    "Get only the headers of GET /logs/{id}/acks",
    "Returns 200 if the entry is in the log. With `wait`, the request waits like GET.",
    parameters=PARAMETERS,
    responses=describe_responses({"description": "The entry exists."}, *_PROBLEMS, has_body=False),
)

_HASH_FIELD = re.compile(rb'("(?:hash|head)":")[0-9a-f]{64}')


class AcksRoute:
    """Serves acknowledgement queries, forwarding them to the master if necessary.

    Attributes:
        waiting_max: The maximum number of clients that may wait at once. Others get 503.
    """

    def __init__(self, node: Node, limits: Limits, forwarder: Forwarder, access: Access) -> None:
        self._access = access
        self._node = node
        self._forwarder = forwarder
        self.waiting_max = limits.waiting_appends_max
        self._waiting_count = 0

    def routes(self) -> list[Route]:
        handler = AsgiHandler(self.acks)
        without_id = AsgiHandler(_refuse_missing_id)
        return [
            Route("GET", "/logs/{id}/acks", Right.APPEND, ACKS_OPERATION, handler),
            Route("HEAD", "/logs/{id}/acks", Right.APPEND, HEAD_ACKS_OPERATION, handler),
            Route("GET", "/logs/acks", Right.APPEND, None, without_id),
            Route("HEAD", "/logs/acks", Right.APPEND, None, without_id),
        ]

    async def acks(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve `GET /logs/{id}/acks`. Raises: HttpError."""
        node = self._node
        headers = scope["headers"]
        if node.role is not Role.MASTER and not self._forwarder.should_forward(headers):
            raise HttpError(_ask_the_master_problem(node.master_url))
        await discard_body(receive)
        entry_id = EntryId(_ID_PARAMETER.parse_or_raise(scope["path_params"]["id"]))
        params = PARAMETERS.parse(scope["query_string"])
        concern = WRITE_CONCERN_PARAMETER(params)
        wait_s = _WAIT_PARAMETER(params) or 0.0
        key = _KEY_PARAMETER(params)
        holder = self._access.author(dict(headers))
        refuse_ingest_keys(holder, [key])
        clock = asyncio.get_running_loop().time
        started_at = clock()

        def remaining_s() -> float:
            return round(max(0.0, wait_s - (clock() - started_at)), 2)

        def make_request() -> ForwardedRequest:
            query = urlencode({**params, _WAIT_PARAMETER.name: remaining_s()})
            target = f"{LOGS_PATH_PREFIX}{entry_id}/acks?{query}"
            return ForwardedRequest("GET", target, key_scope_headers(holder.key_scope, target))

        response = await self._forwarder.on_master(
            scope,
            make_request,
            lambda: self._serve_locally(entry_id, concern, key, holder.key_scope, remaining_s()),
            timeout_s=wait_s + MASTER_WAIT_TIMEOUT_S,
            is_repeatable=True,
        )
        body = response.body
        if not holder.sees_other_topics:  # The body keeps its length.
            body = _HASH_FIELD.sub(rb"\g<1>" + HIDDEN_HASH.encode(), body)
        await send_response(send, response.status, response.headers, body)

    async def _serve_locally(
        self,
        entry_id: EntryId,
        concern: WriteConcern | None,
        key: str | None,
        key_scope: KeyScope,
        wait_s: float,
    ) -> CompleteResponse | None:
        """Respond as the master. Return None if the request must go to the next master."""
        raise_if_trimmed(entry_id, self._node.first_id)
        if self._waiting_count >= self.waiting_max:
            raise HttpError(self._overloaded_problem())
        self._waiting_count += 1
        try:
            receipt = await self._node.receipt(entry_id, concern=concern, timeout_s=wait_s)
            if key is not None and isinstance(receipt, Receipt):
                await self._require_key(entry_id, key, key_scope)
        except StorageError as error:
            raise translate_read_error(error) from error
        finally:
            self._waiting_count -= 1
        if not isinstance(receipt, Refused):
            return json_response(receipt)
        is_master_changing = receipt.reason in (RefusalReason.SUPERSEDED, RefusalReason.NOT_READY)
        if is_master_changing and self._node.has_failover:
            return None
        raise HttpError(self._refusal_problem(receipt))

    async def _require_key(self, entry_id: EntryId, key: str, key_scope: KeyScope) -> None:
        """Raise `unknown-id` unless the entry was appended with `key`, and is in `key_scope`.

        The key is read from the log, so this works however long ago the append was.
        """
        if not await self._node.reader.has_key(entry_id, key, key_scope):
            # The text depends only on the token, or it would confirm another customer's key.
            where = "" if "" in key_scope else " in a topic to which this token may append"
            detail = (
                f"Entry {entry_id} does not have this idempotency key{where}. If your append with "
                "the key got this id, the log has lost that append: send it again with the same "
                "key."
            )
            raise HttpError(self._refusal_problem(Refused(RefusalReason.UNKNOWN_ID, detail)))

    def _refusal_problem(self, refused: Refused) -> ProblemDetails:
        problem = refusal_to_problem(refused)
        if refused.reason is not RefusalReason.UNKNOWN_ID:
            return problem
        committed = {"committed": self._node.commit_watcher.visible_id}
        return ProblemDetails(problem.kind, problem.detail, committed)

    def _overloaded_problem(self) -> ProblemDetails:
        return ProblemDetails(
            PROBLEMS["overloaded"],
            f"{self._waiting_count} clients are waiting for acknowledgements, which is the limit. "
            "Wait, then retry.",
        )


async def _refuse_missing_id(_scope: Scope, _receive: Receive, _send: Send) -> None:
    raise _ID_PARAMETER.invalid_error("is missing. Give it as in /logs/7/acks.")


def _ask_the_master_problem(master_url: str | None) -> ProblemDetails:
    advice = (
        f"Ask the master, at {master_url}."
        if master_url is not None
        else "It does not know the master's URL yet. Ask the node that you started as master."
    )
    return ProblemDetails(
        PROBLEMS["ask-the-master"],
        f"This node is a secondary, and does not know which nodes hold an entry. {advice}",
        extensions={"master": master_url},
    )
