"""The schemas of an append's JSON body in the OpenAPI document."""

from __future__ import annotations

from itertools import combinations
from typing import Annotated

import msgspec
from msgspec import UNSET, UnsetType

from replog.http.api_schema import Schema, nullable_schema, schema_reference
from replog.http.routes.append.options import (
    KEY_PARAMETER,
    OPTION_PARAMETERS,
    TOPIC_PARAMETER,
    WRITE_CONCERN_SPELLINGS,
)
from replog.node.monitoring.status import field_doc

_MESSAGE_FIELD_DOC = field_doc(
    "A string, or any other JSON, which is stored as its compact text. At most 1 MiB of UTF-8 by "
    "default.",
    type=["string", "object", "array", "number", "boolean", "null"],
    items={},
    additionalProperties=True,
)


class BatchEntry(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """One entry of a batch. Options for the whole batch go in the query or the headers."""

    message: Annotated[object, _MESSAGE_FIELD_DOC]
    key: Annotated[
        str | UnsetType,
        field_doc(KEY_PARAMETER.description, **nullable_schema(KEY_PARAMETER.schema)),
    ] = UNSET
    topic: Annotated[
        str | UnsetType,
        field_doc(TOPIC_PARAMETER.description, **nullable_schema(TOPIC_PARAMETER.schema)),
    ] = UNSET


APPEND_SCHEMA: Schema = {
    "type": "object",
    "description": "One message and its append options.",
    "required": ["message"],
    "additionalProperties": False,
    "properties": {
        "message": {
            "description": _MESSAGE_FIELD_DOC.description,
            **(_MESSAGE_FIELD_DOC.extra_json_schema or {}),
        },
        **{
            parameter.name: {
                "description": parameter.description,
                **nullable_schema(parameter.schema),
            }
            for parameter in OPTION_PARAMETERS
            if parameter.name != "writeConcern"
        },
    },
    # As a property, client generators would give it the same name as `write_concern`. If it had a
    # type here, openapi-typescript would require that type of every field.
    "patternProperties": {"^writeConcern$": {"description": "An alias of `w`."}},
    "not": {
        "anyOf": [
            {"required": [a.name, b.name]} for a, b in combinations(WRITE_CONCERN_SPELLINGS, 2)
        ]
    },
    "example": {"message": "This is a test log entry."},
}

BATCH_SCHEMA: Schema = {
    "type": "array",
    "description": (
        "Entries to append atomically, with consecutive ids. By default the limits are 10,000 "
        "entries and 16 MiB. Keys must be unique within the batch."
    ),
    "items": schema_reference(BatchEntry),
    "minItems": 1,
    "example": [{"message": "order 17 paid"}, {"message": "order 17 shipped"}],
}
