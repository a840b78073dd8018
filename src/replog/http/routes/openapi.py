"""The OpenAPI document, and the routes `/docs`, `/openapi.json` and `/problems`.

tests/http/routes/test_openapi.py checks that the document matches the routes.
"""

from __future__ import annotations

from functools import cache

from fastapi import APIRouter, FastAPI, Request
from fastapi.openapi.utils import get_openapi
from fastapi.responses import HTMLResponse, PlainTextResponse, Response

from replog.http.api_schema import (
    Parameter,
    Schema,
    components,
    problem_response,
    responses,
    text_answer,
)
from replog.http.problem_types import PROBLEMS, problem_index, problem_page, problem_schema
from replog.http.problems import refusal
from replog.http.responses import Entry, json_response
from replog.http.routes.acks import ACKS, ACKS_HEAD
from replog.http.routes.append import APPEND, Appended, AppendedBatch, Pending, PendingBatch
from replog.http.routes.append_body import APPEND_SCHEMA, BATCH_SCHEMA, BatchEntry
from replog.http.routes.append_options import CONCERN
from replog.http.routes.cluster import ClusterView
from replog.http.routes.consumers import ConsumerView, LeaseAsked, LeasedView, PlaceTold
from replog.http.routes.health import Delay, DelayChange, Liveness, Readiness, health_schemas
from replog.http.routes.ingest import INGEST, Ingested
from replog.http.routes.members import MembersView, NodeNamed
from replog.http.routes.pages import PAGE_HEADERS, docs_page
from replog.http.routes.read_openapi import HEAD, HEAD_ENTRY, READ, READ_ENTRY
from replog.http.routes.segments import SegmentsView
from replog.http.routes.stream import FOLLOW, HEAD_FOLLOW
from replog.http.routes.trim import TrimmedView, TrimTo
from replog.node.status import Receipt
from replog.storage.topic_index import Topic

DESCRIPTION = """\
A replicated log: append entries on the master, and read the same entries from every node.

Errors are RFC 9457 problem details (`application/problem+json`). `detail` says what to do, and
`type` is the path of a page on this node that explains the error. Unknown parameters and unknown
JSON fields are rejected. Wherever a path, query or header accepts an entry id, it also accepts a
cursor such as `43-1f3a9c2b`, which a different log rejects with `other-log`. GET /logs returns the
next cursor in `Log-Next`. Every path that supports GET also supports HEAD. An unsupported method
returns 405 `method-not-allowed` with `Allow`, and an unknown path returns 404 `not-found`.
`/replication` is reserved for connections between nodes, and a plain GET returns 426
`upgrade-required`. If authentication is enabled, a request without a valid token returns 401
`unauthorized`, and a token without the required role returns 403 `forbidden`.
"""

LOG_PATHS: dict[str, object] = {
    "/logs": {"get": READ, "head": HEAD, "post": APPEND},
    "/logs/stream": {"get": FOLLOW, "head": HEAD_FOLLOW},
    "/logs/{id}": {"get": READ_ENTRY, "head": HEAD_ENTRY},
    "/logs/{id}/acks": {"get": ACKS, "head": ACKS_HEAD},
    "/ingest/{topic}": {"post": INGEST},
}
"""The routes that bypass FastAPI, and so must be added to the document explicitly."""

_OPERATION_IDS = {
    "GET /health": "read_health",
    "GET /livez": "check_liveness",
    "GET /readyz": "check_readiness",
    "GET /delay": "read_delay",
    "PUT /delay": "set_delay",
    "GET /cluster": "read_cluster",
    "GET /members": "list_members",
    "POST /members": "add_member",
    "DELETE /members": "remove_member",
    "PUT /members/master": "set_master",
    "GET /segments": "list_segments",
    "GET /segments/{id}": "read_segment",
    "GET /topics": "list_topics",
    "POST /trim": "trim",
    "GET /consumers": "list_consumers",
    "GET /consumers/{name}": "read_consumer",
    "POST /consumers/{name}": "acquire_lease",
    "PUT /consumers/{name}": "commit_offset",
    "DELETE /consumers/{name}": "delete_consumer",
    "POST /consumers/{name}/failed/{id}/retry": "retry_failed",
    "DELETE /consumers/{name}/failed/{id}": "dismiss_failed",
    "GET /metrics": "read_metrics",
    "GET /problems": "list_problems",
    "GET /problems/{name}": "read_problem",
}
"""The names of FastAPI's routes in generated clients. Renaming one breaks those clients."""


_TYPES = (
    *(Entry, BatchEntry, Appended, AppendedBatch, Pending, PendingBatch, Receipt),
    *(SegmentsView, ClusterView, MembersView, NodeNamed, Delay, DelayChange, Liveness, Readiness),
    *(TrimTo, TrimmedView, Topic, Ingested),
    *(ConsumerView, LeasedView, LeaseAsked, PlaceTold),
)
"""The request and response types whose schemas are generated."""


def schemas() -> dict[str, Schema]:
    """Return all schemas of the document by name."""
    return {
        "Append": APPEND_SCHEMA,
        "Batch": BATCH_SCHEMA,
        "Concern": CONCERN,
        **components(_TYPES),
        **health_schemas(),
        "Problem": problem_schema(),
    }


def openapi_document(app: FastAPI) -> dict[str, object]:
    """Return the document of all routes of `app`, those of /logs included."""
    document: dict[str, object] = get_openapi(
        title=app.title, version=app.version, description=DESCRIPTION, routes=app.routes
    )
    paths = document["paths"]
    assert isinstance(paths, dict)
    for path, item in paths.items():
        for method, operation in item.items():
            operation["operationId"] = _OPERATION_IDS[f"{method.upper()} {path}"]
            operation["responses"].pop("422", None)  # Validation errors are 400 in this API.
    document["paths"] = {**LOG_PATHS, **paths}
    document["security"] = [{}, {"token": []}, {"password": []}]  # Authentication is optional.
    document["components"] = {
        "schemas": schemas(),
        "securitySchemes": {
            "token": {"type": "http", "scheme": "bearer"},
            "password": {"type": "http", "scheme": "basic", "description": "Any user name."},
        },
        "responses": {
            "MethodNotAllowed": problem_response([PROBLEMS["method-not-allowed"]]),
            "NotFound": problem_response([PROBLEMS["not-found"]]),
            "UpgradeRequired": problem_response([PROBLEMS["upgrade-required"]]),
        },
    }
    return document


# --- the routes ----------------------------------------------------------------------------

_PROBLEM_NAME = Parameter(
    "name",
    "The last segment of an error's `type`.",
    {"type": "string", "enum": [*PROBLEMS]},
    str,
    place="path",
)
# This is not a route argument, because FastAPI would then also import pydantic version 1.


def documentation_router(url: str) -> APIRouter:
    """Return the documentation routes. `url` is the node's address, for use in examples."""
    router = APIRouter(tags=["operations"])

    @router.get(
        "/problems",
        response_class=PlainTextResponse,
        responses=responses(text_answer("One error type per line.")),
        summary="List error types",
    )
    async def problems() -> Response:
        """Lists every error type that a node can return, with its status code and title."""
        return _page(problem_index())

    @router.get(
        "/problems/{name}",
        response_class=PlainTextResponse,
        responses=responses(text_answer("The error's status code, cause and fix."), "not-found"),
        openapi_extra={"parameters": [_PROBLEM_NAME.described]},
        summary="Explain an error type",
    )
    async def problem(request: Request) -> Response:
        """Returns the page that an error's `type` points to."""
        name = request.path_params["name"]
        if name not in PROBLEMS:
            raise refusal("not-found", "There is no such error type. GET /problems lists them all.")
        return _page(problem_page(PROBLEMS[name]))

    @router.get("/openapi.json", include_in_schema=False)
    async def openapi(request: Request) -> Response:
        return json_response(_document(request.app))

    @router.get("/docs", include_in_schema=False)
    async def docs(request: Request) -> Response:
        return HTMLResponse(_docs(request.app, url), headers=PAGE_HEADERS)

    return router


@cache  # Building it blocks the event loop for 10 ms.
def _document(app: FastAPI) -> dict[str, object]:
    return openapi_document(app)


@cache
def _docs(app: FastAPI, url: str) -> str:
    return docs_page(_document(app), url)


def _page(text: str) -> Response:
    """Return a plain-text page, which is readable in both a terminal and a browser."""
    return PlainTextResponse(text, headers=PAGE_HEADERS)
