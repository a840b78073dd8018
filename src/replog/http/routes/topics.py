"""`GET /topics`: list the topics of the log.

The entries of a topic are read with `/logs?topic=…`, which `read.py` serves.
"""

from __future__ import annotations

from typing import Final
from urllib.parse import urlencode

from fastapi import APIRouter, Request
from fastapi.responses import Response

from replog.core.errors import StorageError
from replog.http.api_schema import (
    Parameter,
    Parameters,
    Schema,
    answer,
    one_word,
    reference,
    responses,
    whole_number,
)
from replog.http.problems import unreadable
from replog.http.responses import json_response
from replog.node.node import Node
from replog.storage.topic_index import Topic

TOPICS_PATH: Final = "/topics"
PAGE_MAX: Final = 1000

_PREFIX = Parameter(
    "prefix", "List only topics with this prefix, such as `order-`.", {"type": "string"}, str
)
_AFTER = Parameter(
    "after", "List only topics whose names sort after this one.", _PREFIX.schema, str
)
_LIMIT = whole_number(
    "limit",
    "The maximum number of topics to return.",
    minimum=1,
    maximum=PAGE_MAX,
    default=PAGE_MAX,
)
_SORT = one_word(
    "sort",
    "`name` sorts by the UTF-8 bytes of the name. `count` puts the topics with the most entries "
    "first, and ignores `after`.",
    ("name", "count"),
    default="name",
)
_PARAMETERS = Parameters(_PREFIX, _AFTER, _LIMIT, _SORT)
_NEXT = {"Link": 'The next page when sorting by name: `<topics?after=…>; rel="next"`.'}


def topics_router(node: Node) -> APIRouter:
    router = APIRouter(tags=["log"])
    listed: Schema = {"type": "array", "items": reference(Topic)}
    examples = {"a topic with two entries": [{"topic": "order-17", "count": 2, "last_id": 5}]}

    @router.get(
        TOPICS_PATH,
        responses=responses(answer("The topics.", listed, _NEXT, examples), "not-ready", "damaged"),
        openapi_extra={"parameters": _PARAMETERS.described},
        summary="List topics",
    )
    async def topics(request: Request) -> Response:
        """Returns each topic with its number of committed entries and its last id."""
        given = _PARAMETERS.parse(request.scope["query_string"])
        prefix, after, limit = _PREFIX(given) or "", _AFTER(given) or "", _LIMIT(given) or PAGE_MAX
        try:
            if _SORT(given) == "count":
                return json_response(await node.topics.busiest(prefix, count=limit))
            found = await node.topics.names(prefix, after=after, count=limit + 1)
        except StorageError as error:
            raise unreadable(error) from error
        response = json_response(found[:limit])
        if len(found) > limit:
            query = {**given, "after": found[limit - 1].topic}
            response.headers["link"] = f'<topics?{urlencode(query)}>; rel="next"'
        return response

    return router
