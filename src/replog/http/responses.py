"""Sending whole answers, problems among them, over plain ASGI.

NETWORK.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Annotated

import msgspec
from fastapi.responses import Response
from msgspec import UNSET, UnsetType
from starlette.types import Send

from replog.http.problems import Problem
from replog.http.server.parser import Headers
from replog.node.status import says

log = logging.getLogger("replog.http")

JSON_HEADER = (b"content-type", b"application/json")
NO_STORE = (b"cache-control", b"no-store")

LOGS_PATH = "/logs"
BELOW_LOGS = "/logs/"
INGEST_PATH = "/ingest/"
CONSUMERS_PATH = "/consumers"

CLOSE = (b"connection", b"close")


class Entry(msgspec.Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """One message of the log."""

    id: Annotated[int, says("Its place: 1, 2, 3 … no gaps.", minimum=1)]
    message: Annotated[msgspec.Raw, says("As it was appended.", type="string")]
    topic: Annotated[
        str | UnsetType, says("Where it has one, and topics are asked for, or just given.")
    ] = UNSET
    time: Annotated[
        str | UnsetType, says("With `with=time`: when it was stored.", format="date-time")
    ] = UNSET
    by: Annotated[
        str | UnsetType, says("With `with=by`: the name of the token that appended it.")
    ] = UNSET
    salt: Annotated[str | UnsetType, says("With `with=leaf`: what makes its hash a secret.")] = (
        UNSET
    )


class WholeAnswer(msgspec.Struct, frozen=True):
    """A status, the headers with its content-length among them, and the body."""

    status: int
    headers: Headers
    body: bytes


def response_of(answer: WholeAnswer) -> Response:
    """Return a whole answer as a route of FastAPI does."""
    headers = {name.decode(): value.decode("latin-1") for name, value in answer.headers}
    return Response(answer.body, answer.status, headers)


def json_response(value: object, *, status: int = 200) -> Response:
    """Return `value` as JSON that no cache keeps: it describes this moment."""
    body = msgspec.json.encode(value)
    length = (b"content-length", b"%d" % len(body))
    return response_of(WholeAnswer(status, [JSON_HEADER, length, NO_STORE], body))


def whole_problem(problem: Problem) -> WholeAnswer:
    body = problem.body()
    return WholeAnswer(problem.status, problem.all_headers(body), body)


IS_SHARED = "replog.is_shared"
"""Stands in the start of an answer whose bytes many clients get: this project's own server does not
count them for each one that is slow."""


async def send_answer(
    send: Send, status: int, headers: Sequence[tuple[bytes, bytes]], body: bytes
) -> None:
    """Send a whole answer; `headers` hold its content-length, but to HEAD and in a 304 may not."""
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


async def send_problem(send: Send, problem: Problem) -> None:
    answer = whole_problem(problem)
    await send_answer(send, answer.status, answer.headers, answer.body)


def is_append(method: str, path: str) -> bool:
    """Return whether a request wants something appended."""
    return method == "POST" and path == LOGS_PATH


def log_refused_append(client: tuple[str, int] | None, problem: Problem) -> None:
    """Say that an append was refused before it came to the node, which says its own."""
    host, port = client or ("unknown", 0)
    log.info(
        "append refused, nothing stored: %s (%d, from %s:%d)",
        problem.detail,
        problem.status,
        host,
        port,
        extra={"reason": problem.kind.name},
    )
