"""`POST /ingest/TOPIC`: store what log shippers and webhook senders send, in their own formats.

Unlike `POST /logs`, this route never reads options from a record. Most senders drop a batch after
a 4xx and retry after a 503, so every failure that a retry may cure is a 503, except for the 429 of
the rate limit. Records that are stored but lack the write concern get a 202, because each retry
would store another copy.
"""

from __future__ import annotations

import logging
import re
from bisect import bisect_left
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Annotated, Final, Literal
from urllib.parse import unquote

import msgspec
from msgspec import UNSET, UnsetType
from starlette.types import Receive, Scope, Send

from replog.credentials.tokens import Right, TokenIdentity
from replog.http.api_schema import (
    Parameters,
    Responses,
    Schema,
    describe_json_response,
    describe_operation,
    describe_problem_response,
    describe_responses,
)
from replog.http.auth import Access, missing_role_error
from replog.http.bodies.body import read_body
from replog.http.bodies.parser_thread import SMALL_BYTES_MAX, ParserThread
from replog.http.limits import ENTRY_LOG_OVERHEAD_BYTES, Limits
from replog.http.peers.forwarding import can_forward, problem_name
from replog.http.problems import (
    PROBLEMS,
    HttpError,
    ProblemDetails,
    as_service_unavailable,
    parameter_error,
)
from replog.http.request_parser import Headers, RequestHead
from replog.http.responses import (
    INGEST_PATH,
    JSON_HEADER,
    CompleteResponse,
    problem_response,
    send_response,
)
from replog.http.routes.append.append_request import AppendRequest, expand_batch_key
from replog.http.routes.append.options import TOPIC_PARAMETER
from replog.http.routes.append.rate_limit import batch_bytes
from replog.http.routes.append.route import AppendInProgress, AppendRoute, ResponseCallback
from replog.http.routes.ingest.body import (
    Delivery,
    IngestBatch,
    inflate,
    parse_batches,
    shrink_batch,
)
from replog.http.routes.ingest.options import (
    DEDUPE_BY_BODY,
    DEDUPE_PARAMETER,
    HEADER_PARAMETER,
    SPLIT_PARAMETER,
    TIMEOUT_PARAMETER,
    NamedHeader,
    OptionWarnings,
)
from replog.http.routes.ingest.otlp_responses import (
    PROTOBUF_MEDIA_TYPE,
    export_response,
    status_response,
)
from replog.http.routes.ingest.refusals import RefusalCounter
from replog.http.routing import AsgiHandler, Route
from replog.node.monitoring.status import Role, field_doc

log = logging.getLogger("replog.http")

OTLP_SUFFIX: Final = "/v1/logs"
_OTLP_PATH: Final = re.compile(r"/v1(development)?/(logs|traces|metrics|profiles)/*$")
_OTHER_PROTOCOL_PATH: Final = re.compile(
    r"/(_bulk|loki/api/v1/push|services/collector(/event|/raw)?|api/v[12]/(spans|write))$"
)
"""What the clients of Elasticsearch, Loki, Splunk, Zipkin and Prometheus add to a base URL."""

APPEND_TIMEOUT_S: Final = 8.0
"""The timeout of each append. It is below the 10 s after which OTLP exporters and GitHub give up.
"""

DEGRADED_TIMEOUT_S: Final = 2.0
"""The timeout after an append has missed its write concern, until one meets it again.

Most shippers send one request at a time, so they would fall behind while a node is down.
"""

_PARSER_SIZE_CLASSES: Final = (64 * 1024, 1024 * 1024)
"""Bodies up to each of these sizes have their own thread, and never wait for larger ones."""

INLINE_PARSE_SEPARATORS_MAX: Final = 1000
"""Even a small body goes to the thread if it has more commas and newlines: each may begin a
record, which takes 1 to 5 microseconds to parse.
"""

_TOPIC_PARAMETER = replace(
    TOPIC_PARAMETER,
    description=(
        f"The topic of all entries. For OTLP, add `{OTLP_SUFFIX}` to the path after the topic."
    ),
    location="path",
)
_PARAMETERS = Parameters(
    _TOPIC_PARAMETER, SPLIT_PARAMETER, HEADER_PARAMETER, DEDUPE_PARAMETER, TIMEOUT_PARAMETER
)


class Ingested(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """All records are stored."""

    status: Annotated[
        Literal["success", "pending"],
        field_doc("`pending` if the records are not yet on the default number of nodes."),
    ]
    count: Annotated[int, field_doc("The number of records.")]
    first: Annotated[int | UnsetType, field_doc("The id of the first entry, if there is one.")] = (
        UNSET
    )
    last: Annotated[int | UnsetType, field_doc("The id of the last entry, if there is one.")] = (
        UNSET
    )
    truncated: Annotated[
        int | UnsetType,
        field_doc(
            "How many records exceeded the message limit and kept only small fields, if any did."
        ),
    ] = UNSET
    malformed: Annotated[
        int | UnsetType,
        field_doc("How many lines were stored as text because they are not JSON, if any were."),
    ] = UNSET


class _AppendResponse(msgspec.Struct, frozen=True):
    """The fields of an append's response that ingestion needs."""

    first: int = 0
    last: int = 0
    id: int = 0
    detail: str = ""
    limit: int = 0
    log: _AppendResponse | None = None
    """The entry, with its `id`, if the append was not a batch."""


@dataclass(slots=True)
class _IngestProgress:
    """Counts the records of one ingestion request that have been stored so far."""

    delivery: Delivery
    first: int = 0
    last: int = 0
    count: int = 0
    truncated: int = 0
    malformed: int = 0
    rejected: int = 0
    rejection_cause: str = ""
    is_pending: bool = False

    def add(self, batch: IngestBatch, response: CompleteResponse) -> CompleteResponse | None:
        """Count an appended batch. If the append failed, return the error response instead."""
        result = msgspec.json.decode(response.body, type=_AppendResponse)
        name = problem_name(response)
        if name == "idempotency-key-reused" and batch.may_differ_on_retry:
            # An earlier attempt has stored these records, for example with different headers.
            result = _AppendResponse(result.id, result.id + len(batch.messages) - 1)
        elif response.status not in (200, 202):
            return _failure_response(response, name, result.detail, stored_count=self.count)
        elif result.log is not None:
            result = _AppendResponse(result.log.id, result.log.id)
        self.first = self.first or result.first
        self.last = result.last
        self.count += len(batch.messages)
        self.truncated += batch.truncated
        self.malformed += batch.malformed
        self.rejected += batch.rejected
        self.rejection_cause = self.rejection_cause or batch.rejection_cause
        self.is_pending |= response.status == 202
        return None

    def warning(self) -> str:
        """Describe the records that are not stored as they were sent, or return ""."""
        counts = {
            "oversized records were truncated": self.truncated,
            "lines are not valid JSON and were stored as text": self.malformed,
            f"invalid records were rejected ({self.rejection_cause})": self.rejected,
        }
        return "; ".join(f"{count} {text}" for text, count in counts.items() if count)

    def success_response(self) -> CompleteResponse:
        status = 202 if self.is_pending else 200
        if self.delivery.is_otlp:
            is_json = self.delivery.is_json
            return export_response(status, self.rejected, self.warning(), is_json=is_json)
        outcome: Final = "pending" if self.is_pending else "success"
        ingested = Ingested(
            outcome,
            self.count,
            first=self.first or UNSET,
            last=self.last or UNSET,
            truncated=self.truncated or UNSET,
            malformed=self.malformed or UNSET,
        )
        body = msgspec.json.encode(ingested)
        return CompleteResponse(status, [JSON_HEADER, (b"content-length", b"%d" % len(body))], body)


class IngestRoute:
    """Parses ingestion requests, and appends their records within the limits of all appends."""

    def __init__(self, appends: AppendRoute, limits: Limits, access: Access) -> None:
        self._appends = appends
        self._limits = limits
        self._access = access
        self._inline_bytes_max = min(SMALL_BYTES_MAX, limits.batch_body_bytes_max)
        self._parsers = [
            ParserThread("replog-ingest") for _ in range(len(_PARSER_SIZE_CLASSES) + 1)
        ]
        self._is_degraded = False
        self._option_warnings = OptionWarnings()
        self.truncated_records = self.malformed_records = 0
        self.refusals = RefusalCounter()

    def routes(self) -> list[Route]:
        handler = AsgiHandler(self.serve)
        return [Route("POST", "/ingest/{topic:path}", Right.APPEND, INGEST_OPERATION, handler)]

    def begin_fast_path(
        self, head: RequestHead, body: bytes, on_response: ResponseCallback
    ) -> AppendInProgress | None:
        """Start a small request on the master. Return None if it needs the slower ASGI path."""
        if self._appends.node.role is not Role.MASTER:
            return None
        self.refusals.record_request(head.path, head.fields)
        with suppress(HttpError):
            delivery = _parse_delivery(head.raw_path, head.query, head.headers)
            if delivery.encoding != "identity":
                return None
            self._appends.check_rate(head.fields)
            batches = self._parse_inline(body, delivery)
            if batches and len(batches) == 1 and not (batch := batches[0]).truncated:
                progress = _IngestProgress(delivery)

                def respond(response: CompleteResponse) -> None:
                    self._is_degraded = response.status == 202
                    if (failure := progress.add(batch, response)) is None:
                        self._check_options(delivery)
                        on_response(progress.success_response())
                    else:
                        on_response(self.report_error(failure, head.path, head.fields))

                return self._appends.begin_parsed_request(
                    self._append_request(batch, progress),
                    batch.size,
                    respond,
                    self._access.author(head.fields),
                    may_forward=can_forward(head.fields),
                )
        return None

    async def serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            response = await self._ingest(scope, receive)
        except HttpError as error:
            problem = error.problem
            self._appends.outcomes[problem.kind.name] += 1
            if problem.status == 503:
                problem = replace(problem, kind=as_service_unavailable(problem.kind))
            response = problem_response(problem)
        if response.status >= 400:
            fields = dict(scope["headers"])
            response = self.report_error(response, scope["path"], fields, scope.get("client"))
        await send_response(send, response.status, response.headers, response.body)

    def report_error(
        self,
        problem: CompleteResponse,
        path: str,
        fields: Mapping[bytes, bytes],
        client: tuple[str, int] | None = None,
    ) -> CompleteResponse:
        """Report an error response, and return it in the format that the sender can read."""
        topic = _topic_part(path.rstrip("/")).lstrip("/")
        source = self._appends.source_of(topic or None, fields, client, is_ingested=True)
        group = self._appends.refused.record(source, problem)
        if problem.status < 500 and problem.status != 429:
            withdraw = partial(self._appends.refused.withdraw, group)
            self.refusals.record_refusal(problem.status, path, fields, withdraw)
        media_type = _media_type(fields)
        if _OTLP_PATH.search(path) and media_type in (PROTOBUF_MEDIA_TYPE, "application/json"):
            return status_response(problem, is_json=media_type != PROTOBUF_MEDIA_TYPE)
        return problem

    async def _ingest(self, scope: Scope, receive: Receive) -> CompleteResponse:
        delivery = _parse_delivery(scope["raw_path"], scope["query_string"], scope["headers"])
        self.refusals.record_request(scope["path"], delivery.fields)
        author = self._access.author(delivery.fields)
        if not author.allows(Right.APPEND, delivery.topic):
            raise missing_role_error(author, Right.APPEND)
        batches = await self._read_batches(receive, delivery)
        # This is the last check, so that a request is never refused halfway.
        self._appends.check_rate(delivery.fields)
        self._reserve(batches, author)
        progress = _IngestProgress(delivery)
        try:
            while batches:
                batch = batches.popleft()
                self._release([batch], author)  # The limits count it as an append from here on.
                response = await self._append(batch, progress, author)
                if limit := _exceeded_limit(response):
                    shrink = partial(shrink_batch, batch, delivery, limit)
                    parts = await self._parser_for(batch.messages[0]).run(shrink)
                    self._reserve(parts, author)
                    batches.extendleft(reversed(parts))
                elif (failure := progress.add(batch, response)) is not None:
                    return failure
        finally:
            self._release(batches, author)
            self.truncated_records += progress.truncated
            self.malformed_records += progress.malformed + progress.rejected
            if warning := progress.warning():
                log.warning("ingestion into topic %s: %s", delivery.topic, warning)
        self._check_options(delivery)
        return progress.success_response()

    def _check_options(self, delivery: Delivery) -> None:
        self._option_warnings.check(delivery.topic, delivery.split, delivery.id_header)

    def _reserve(self, batches: Sequence[IngestBatch], author: TokenIdentity) -> None:
        """Count batches that wait for their turn. Raises: HttpError: overloaded.

        If the rate limit saw only the first batch of each request, many concurrent requests could
        overdraw it.
        """
        self._appends.body_budget.reserve(sum(batch.size for batch in batches))
        if (rate_limit := self._appends.rate_limit) is not None:
            rate_limit.reserve(author, sum(batch_bytes(batch.messages) for batch in batches))

    def _release(self, batches: Sequence[IngestBatch], author: TokenIdentity) -> None:
        self._appends.body_budget.release(sum(batch.size for batch in batches))
        if (rate_limit := self._appends.rate_limit) is not None:
            rate_limit.release(author, sum(batch_bytes(batch.messages) for batch in batches))

    async def _read_batches(self, receive: Receive, delivery: Delivery) -> deque[IngestBatch]:
        """Read and parse the body. A token that is over its limit stays out of the parsers."""
        budget = self._appends.body_budget
        size_max = self._limits.batch_body_bytes_max
        body = await read_body(receive, delivery.fields, size_max, budget=budget, is_text=False)
        if delivery.encoding != "identity":
            size = len(body)
            try:
                self._appends.check_rate(delivery.fields)
                body = await self._parser_for(body).run(
                    partial(inflate, body, delivery.encoding, size_max)
                )
            finally:
                budget.release(size)
            budget.reserve(len(body))
        try:
            self._appends.check_rate(delivery.fields)
            if (batches := self._parse_inline(body, delivery)) is None:
                batches = await self._parser_for(body).run(
                    partial(parse_batches, body, delivery, self._limits)
                )
        finally:
            budget.release(len(body))
        return deque(batches)

    def _parser_for(self, body: bytes) -> ParserThread:
        return self._parsers[bisect_left(_PARSER_SIZE_CLASSES, len(body))]

    def _parse_inline(self, body: bytes, delivery: Delivery) -> list[IngestBatch] | None:
        """Parse a small body on the event loop. Return None to leave it to the parser thread."""
        if len(body) > self._inline_bytes_max or delivery.is_otlp:
            return None
        if len(body) - len(body.translate(None, b",\n")) <= INLINE_PARSE_SEPARATORS_MAX:
            with suppress(HttpError):
                return parse_batches(body, delivery, self._limits, is_inline=True)
        return None

    async def _append(
        self, batch: IngestBatch, progress: _IngestProgress, author: TokenIdentity
    ) -> CompleteResponse:
        node = self._appends.node
        may_forward = can_forward(progress.delivery.fields)
        is_forwardable = may_forward and (node.has_failover or node.master_url is not None)
        request = self._append_request(batch, progress)
        if node.role is Role.MASTER or is_forwardable:
            try:
                response = await self._appends.submit(
                    request, batch.size, author, may_forward=may_forward
                )
            except HttpError as error:
                problem = error.problem
            else:
                self._is_degraded = progress.is_pending or response.status == 202
                return response
        else:
            problem = ProblemDetails(
                PROBLEMS["not-ready"],
                "This node is a secondary and cannot forward the request to a master. "
                "Retry later, or send the request to the master.",
            )
        self._appends.outcomes[problem.kind.name] += 1
        return problem_response(problem)

    def _append_request(self, batch: IngestBatch, progress: _IngestProgress) -> AppendRequest:
        count = len(batch.messages)
        size = batch.size + ENTRY_LOG_OVERHEAD_BYTES
        timeout_s = DEGRADED_TIMEOUT_S if self._is_degraded else APPEND_TIMEOUT_S
        keys = () if batch.key is None else expand_batch_key(batch.key, count)
        request = AppendRequest(
            tuple(batch.messages),
            concern=None,
            timeout_s=timeout_s,
            keys=keys,
            # One record may exceed the limit of a batch. The master then accepts it only alone.
            is_batch=count > 1 or size <= self._limits.batch_body_bytes_max,
            is_ingested=True,
            topics=(progress.delivery.topic,) * count,
        )
        if not progress.is_pending:
            return request
        # The response is already a 202. If every further batch waited for the missing nodes, the
        # sender would time out and send all of them again.
        return msgspec.structs.replace(
            request,
            concern="majority" if self._appends.node.has_failover else 1,
            timeout_s=APPEND_TIMEOUT_S,
        )


def _media_type(fields: Mapping[bytes, bytes]) -> str:
    return fields.get(b"content-type", b"").partition(b";")[0].strip().lower().decode("latin-1")


def _topic_part(path: str) -> str:
    """Return the part of a path that names the topic, with the slashes before it."""
    return path.removesuffix(OTLP_SUFFIX)[len(INGEST_PATH) - 1 :].rstrip("/")


def _parse_topic(path: str) -> str:
    """Return the topic in a path. Refuse one that a sender's own suffix or a typo has produced."""
    rest = _topic_part(path)
    topic = rest.lstrip("/")
    if not topic:
        detail = f"The path must name a topic, as in {INGEST_PATH}audit."
    elif suffix := _OTLP_PATH.search(rest) or _OTHER_PROTOCOL_PATH.search(rest):
        detail = (
            f"The topic would end in {suffix[0]}. This node stores only logs: send JSON or text to "
            f"{INGEST_PATH}TOPIC, or OTLP logs to {INGEST_PATH}TOPIC{OTLP_SUFFIX}."
        )
    elif "//" in topic:
        detail = "The topic contains two slashes in a row. Remove one of them from the URL."
    else:
        return _TOPIC_PARAMETER.parse_or_raise(topic)
    raise parameter_error(detail, parameter=_TOPIC_PARAMETER.name)


def _parse_delivery(raw_path: bytes, query: bytes, headers: Headers) -> Delivery:
    """Parse a request's path, query and headers. Raise HttpError if they are invalid."""
    # Topic validation rejects surrogates.
    path = unquote(raw_path, errors="surrogateescape").rstrip("/")
    topic = _parse_topic(path)
    params = _PARAMETERS.parse(query)
    fields = dict(headers)
    dedupe = DEDUPE_PARAMETER(params)
    names = HEADER_PARAMETER.parse_all(query) if HEADER_PARAMETER.name in params else ()
    split = SPLIT_PARAMETER(params)
    media_type = _media_type(fields)
    named_headers = tuple(NamedHeader.find(name, headers) for name in names)
    id_header = None
    if dedupe and dedupe != DEDUPE_BY_BODY:
        id_header = NamedHeader.find(dedupe, headers)
    delivery = Delivery(
        topic=topic,
        is_otlp=path.endswith(OTLP_SUFFIX),
        split=split,
        deduplicates_by_body=dedupe == DEDUPE_BY_BODY,
        media_type=media_type,
        fields=fields,
        named_headers=named_headers,
        id_header=id_header,
    )
    delivery.check_format()
    return delivery


def _exceeded_limit(response: CompleteResponse) -> int:
    """Return the limit for which the master refused a batch, or 0 for any other response."""
    if response.status != 413:
        return 0
    return msgspec.json.decode(response.body, type=_AppendResponse).limit


def _failure_response(
    response: CompleteResponse, name: str, detail: str, *, stored_count: int
) -> CompleteResponse:
    """Return the response to an append that failed after `stored_count` records of the request."""
    if 400 <= response.status < 500 and name not in ("not-the-master", "ask-the-master"):
        return response
    kind = PROBLEMS.get(name, PROBLEMS["outcome-unknown"])
    if kind.status < 500:
        kind = PROBLEMS["not-ready"]
    if kind.name == "outcome-unknown":
        detail = "The nodes did not confirm the records in time, but may have stored them. Retry."
    if stored_count:
        # Some records are already stored, and `retryable` would tell the client that none are.
        kind = replace(kind, is_retryable=False)
        detail = f"The first {stored_count} records were stored. The next batch failed: {detail}"
    return problem_response(ProblemDetails(as_service_unavailable(kind), detail))


_TRANSIENT_PROBLEMS = (
    *("outcome-unknown", "no-answer", "no-quorum", "superseded", "log-found-elsewhere", "damaged"),
    *("overloaded", "not-ready", "stopping", "disk-full", "request-timeout", "internal-error"),
)
_ANY_JSON: Schema = {
    "type": ["object", "array", "string", "number", "boolean", "null"],
    "additionalProperties": True,
    "items": {},
}


def _describe_final_responses() -> Responses:
    """Return the success, and the errors that a sender does not get as a 503."""
    success = describe_json_response(
        "All records are committed. An OTLP request gets OTLP's responses instead of this body and "
        "of problem details.",
        Ingested,
    )
    refusals = ("malformed-json", "malformed-text", "too-large", "unsupported-media-type")
    responses = describe_responses(success, *refusals, "rate-limited")
    del responses[PROBLEMS["request-timeout"].status]
    return responses


INGEST_OPERATION = describe_operation(
    "ingest",
    "Store records from a log shipper or webhook",
    "Stores each JSON value, array element, line of text, CloudEvent or OTLP log record as one "
    "entry. Any node accepts the request. A large request is stored as several batches.",
    parameters=_PARAMETERS,
    body={
        "description": "JSON, JSON lines, text, CloudEvents or OTLP. It may be compressed.",
        "content": {
            "application/json": {"schema": _ANY_JSON, "example": {"event": "login", "user": "u1"}},
            "text/plain": {
                "schema": {
                    "type": "string",
                    "description": "One record per line, or one indented JSON document.",
                }
            },
        },
    },
    responses={
        **_describe_final_responses(),
        202: describe_json_response(
            "All records are stored, but not yet on enough nodes. Do not send them again.", Ingested
        ),
        503: describe_problem_response(
            [as_service_unavailable(PROBLEMS[name]) for name in _TRANSIENT_PROBLEMS]
        ),
    },
)
