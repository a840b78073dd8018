"""Declare a route's parameters and responses once, for both parsing and the OpenAPI document.

PURE. A parameter is declared with a description and bounds, and is called to get its value:

    LIMIT = whole_number("limit", "The maximum number of entries.")
    LEVEL = one_word("level", "The read consistency level.", ("committed", "master"))
    PARAMETERS = Parameters(LIMIT, LEVEL)

    given = PARAMETERS.parse(scope["query_string"])  # refuses what is not declared
    limit = LIMIT(given)                             # int | None; refuses what is out of bounds

Read a header with `LAST_EVENT_ID.in_headers(headers)`, and a path parameter with `ID.read(text)`.
For other types, create a `Parameter` with a parse function.

A JSON request or response is a struct whose fields are described with `node.status.says`.
`components` builds the schemas, `reference(Entry)` refers to one, and `read_object` parses a small
body into a struct:

    class Entry(msgspec.Struct):
        '''One message of the log.'''

        id: Annotated[int, says("The position in the log.", minimum=1)]

A plain ASGI route is described by an operation, which is defined next to its handler:

    READ = operation(
        "read_log",
        "Read the log",
        "In order, as one array.",
        takes=PARAMETERS,
        answers=responses(answer("The entry.", Entry), "trimmed", "damaged"),
    )

`openapi.LOG_PATHS` adds these operations to the document. FastAPI routes instead pass `responses`
and `openapi_extra={"parameters": PARAMETERS.described}` to their decorator. FastAPI's own
parameters are not used, because pydantic would parse each value again and its errors suggest no
fix.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Generic, TypeVar
from urllib.parse import parse_qsl

import msgspec

from replog.http.json_body import decode_object, named, quoted, without_nulls
from replog.http.problems import PROBLEMS, ProblemError, ProblemType, refusal, type_path

Schema = dict[str, object]

Responses = dict[int | str, Schema]
"""OpenAPI response objects by status code."""

NUMBER_MAX = 10**15 - 1
"""The largest id or count that a parameter may give."""

QUERY_BYTES_MAX = 8 * 1024
"""Enough for all parameters together. Parsing needs up to 190 bytes of memory per query byte."""

_WHOLE = re.compile(r"0|[1-9][0-9]{0,14}")
_NUMBER = re.compile(r"(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")

_Struct = TypeVar("_Struct", bound=msgspec.Struct)
_Value_co = TypeVar("_Value_co", covariant=True)


# --- parameters ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Parameter(Generic[_Value_co]):
    """One parameter in the query, in the path, or in a header.

    Attributes:
        meaning: The description in the OpenAPI document.
        parse: Converts the text to a value. For invalid text it returns None or raises
            ProblemError.
        must_be: Describes valid values. It completes "must be …" in the error message.
        place: "query", "path" or "header".
        key: The lower-case name, as it appears in ASGI headers.
    """

    name: str
    meaning: str
    schema: Schema
    parse: Callable[[str], _Value_co | None]
    must_be: str = ""
    place: str = "query"
    key: bytes = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "key", self.name.lower().encode())

    def __call__(self, given: Mapping[str, str]) -> _Value_co | None:
        """Return the value from a parsed query, or None if absent.

        Raise ProblemError if invalid.
        """
        text = given.get(self.name)
        return None if text is None else self.read(text)

    def in_headers(self, headers: Iterable[tuple[bytes, bytes]]) -> _Value_co | None:
        """Return the value in a request's headers, whose names are in lower case.

        Raises:
            ProblemError: bad-header.
        """
        given = [value for name, value in headers if name == self.key]
        if not given:
            return None
        if len(given) > 1:
            raise self.refusal("is given twice; give it once.")
        try:
            text = given[0].strip(b" \t").decode()
        except UnicodeDecodeError as error:
            raise self.refusal("is not UTF-8.") from error
        return self.read(text)

    def read(self, text: str) -> _Value_co:
        """Return the value of `text`. Raises: ProblemError."""
        value = self.parse(text)
        if value is None:
            raise self.refusal(f"is {quoted(text)}, and must be {self.must_be}.")
        return value

    def refusal(self, what: str) -> ProblemError:
        """Return an error whose message is the parameter's name followed by `what`."""
        if self.place == "header":
            return refusal("bad-header", f"The header {self.name} {what}", header=self.name)
        return refusal("bad-parameter", f"The parameter {self.name} {what}", parameter=self.name)

    @property
    def described(self) -> Schema:
        return {
            "name": self.name,
            "in": self.place,
            "required": self.place == "path",
            "description": self.meaning,
            "schema": self.schema,
        }


def whole_number(
    name: str,
    meaning: str,
    *,
    minimum: int = 0,
    maximum: int = NUMBER_MAX,
    default: int | None = None,
    place: str = "query",
) -> Parameter[int]:
    """Return a parameter that is a whole number from `minimum` to `maximum`."""

    def parse(text: str) -> int | None:
        is_whole = _WHOLE.fullmatch(text) is not None
        return int(text) if is_whole and minimum <= int(text) <= maximum else None

    schema: Schema = {"type": "integer", "minimum": minimum, "maximum": maximum}
    must_be = f"a whole number from {minimum} to {maximum}, such as {name}=10"
    return Parameter(name, meaning, _with_default(schema, default), parse, must_be, place)


def seconds(
    name: str, meaning: str, *, maximum: float, default: float | None = None
) -> Parameter[float]:
    """Return a parameter that is a number of seconds from 0 to `maximum`."""

    def parse(text: str) -> float | None:
        value = number(text)
        return None if value is None or value > maximum else value

    schema: Schema = {"type": "number", "minimum": 0, "maximum": maximum}
    must_be = f"a number of seconds from 0 to {maximum}, such as {name}=1.5"
    return Parameter(name, meaning, _with_default(schema, default), parse, must_be)


def one_word(
    name: str, meaning: str, words: Collection[str], *, default: str | None = None
) -> Parameter[str]:
    """Return a parameter that is one of `words`."""
    schema: Schema = {"type": "string", "enum": list(words)}
    return Parameter(
        name,
        meaning,
        _with_default(schema, default),
        lambda text: text if text in words else None,
        " or ".join(words),
    )


def _with_default(schema: Schema, default: object) -> Schema:
    return schema if default is None else {**schema, "default": default}


def number(text: str) -> float | None:
    """Parse a non-negative JSON number. Return None if it is invalid or overflows a float."""
    if _NUMBER.fullmatch(text) is None:
        return None
    value = float(text)
    return value if value < math.inf else None


class Parameters:
    """The query, path and header parameters of a route, in documentation order."""

    def __init__(self, *parameters: Parameter[object]) -> None:
        self.described = [one.described for one in parameters]
        self.names = tuple(one.name for one in parameters if one.place == "query")

    def parse(self, query: bytes) -> Mapping[str, str]:
        """Return the query parameters by name. See `parse_query` for the errors."""
        return parse_query(query, known=self.names) if query else {}


def parse_query(query: bytes, *, known: Collection[str]) -> dict[str, str]:
    """Return the parameters of `query` by name.

    Raises:
        ProblemError: bad-parameter, naming the one that is unknown or given twice.
    """
    if len(query) > QUERY_BYTES_MAX:
        raise refusal(
            "bad-parameter", f"The query is {len(query)} bytes, but the limit is {QUERY_BYTES_MAX}."
        )
    try:
        pairs = parse_qsl(query.decode("ascii"), keep_blank_values=True, errors="strict")
    except ValueError as error:
        raise refusal(
            "bad-parameter", "The query is not UTF-8; percent-encode it as UTF-8."
        ) from error
    given: dict[str, str] = {}
    for name, value in pairs:
        if name not in known:
            takes = f"takes {' and '.join(known)}" if known else "takes no parameters"
            raise refusal(
                "bad-parameter",
                f"The parameter {quoted(name)} is unknown: this call {takes}.",
                parameter=quoted(name)[1:-1],
            )
        if name in given:
            raise refusal(
                "bad-parameter",
                f"The parameter {quoted(name)} is given twice; give it once.",
                parameter=name,
            )
        given[name] = value
    return given


# --- JSON requests and responses -----------------------------------------------------------


def reference(kind: type | str) -> Schema:
    """Return a `$ref` to a component schema, given its type or its name."""
    name = kind if isinstance(kind, str) else kind.__name__
    return {"$ref": f"#/components/schemas/{name}"}


def either(*kinds: type | str) -> Schema:
    return {"oneOf": [reference(kind) for kind in kinds]}


def or_null(schema: Schema) -> Schema:
    """Return `schema` extended to allow `null`, which is the same as omitting the field."""
    kinds, null = schema.get("type"), {"type": "null"}
    if isinstance(kinds, str):
        return {**schema, "type": [kinds, "null"]}
    if isinstance(kinds, list):
        return schema
    if isinstance(either_or := schema.get("anyOf"), list):
        return {**schema, "anyOf": [*either_or, null]}
    return {"anyOf": [schema, null]}


def components(kinds: Iterable[type]) -> dict[str, Schema]:
    """Return the schemas of `kinds` and their nested types, by name.

    A struct that forbids unknown fields is a request, and its fields with defaults are optional.
    Any other struct is a response, and all its fields are required.
    """
    _, schemas = msgspec.json.schema_components(kinds, ref_template="#/components/schemas/{name}")
    for schema in schemas.values():
        del schema["title"]
        schema["description"] = " ".join(schema["description"].partition("\n\n")[0].split())
        members = {
            name: _simplify_field_schema(one) for name, one in schema.get("properties", {}).items()
        }
        if "additionalProperties" in schema:
            needed = schema.get("required", ())
            members = {
                name: one if name in needed else or_null(one) for name, one in members.items()
            }
        if members:
            schema["properties"] = members
        if members and "additionalProperties" not in schema:
            schema["required"] = list(members)
    return schemas


def _simplify_field_schema(member: Schema) -> Schema:
    """Simplify a generated field schema: drop the default, inline `null`, add a minimum of 0."""
    member = {word: says for word, says in member.items() if word != "default"}
    either_or = member.get("anyOf")
    if isinstance(either_or, list) and either_or[1:] == [{"type": "null"}]:
        [schema, _] = either_or
        if "type" in schema:
            del member["anyOf"]
            member = {**_simplify_field_schema(schema), **member, "type": [schema["type"], "null"]}
    if member.get("type") in ("integer", "number"):
        member.setdefault("minimum", 0)
    return member


def read_object(body: bytes, kind: type[_Struct], example: str) -> _Struct:
    """Parse a small body as strict JSON, and validate it as a `kind`.

    Raises:
        ProblemError: malformed-json, bad-field.
    """
    fields = _fields(kind)
    given = decode_object(body, example=example)
    for name in given:
        if name not in fields:
            text = f"The field {quoted(name)} is unknown: send {example}."
            raise refusal("bad-field", text, field=quoted(name)[1:-1])
    optional = [name for name, is_required in fields.items() if not is_required]
    given = dict(without_nulls(given, of=optional))
    for name, is_required in fields.items():
        if is_required and name not in given:
            text = f'The field "{name}" is missing. Send it as in {example}.'
            raise refusal("bad-field", text, field=name)
    try:
        return msgspec.convert(given, kind)
    except msgspec.ValidationError as error:
        name = re.split(r"[.\[`]", str(error).rpartition("`$.")[2])[0]
        what = f"is {named(given[name])}, and must be {_must_be(kind, name)}, as in {example}"
        raise refusal("bad-field", f'The field "{name}" {what}.', field=name) from error


@cache  # Inspecting the annotations is slower than parsing a body.
def _fields(kind: type[msgspec.Struct]) -> Mapping[str, bool]:
    """Return whether each field of `kind` is required, by its JSON name."""
    return {field.encode_name: field.required for field in msgspec.structs.fields(kind)}


def _must_be(kind: type, name: str) -> str:
    members = components([kind])[kind.__name__]["properties"]
    assert isinstance(members, dict)
    schema = members[name]
    return " or ".join(filter(None, map(_describe_type, schema.get("anyOf", [schema]))))


def _describe_type(schema: Schema) -> str:
    nouns = {"string": "a string", "boolean": "true or false", "object": "an object", "null": ""}
    kind = schema["type"][0] if isinstance(schema["type"], list) else str(schema["type"])
    if kind in nouns:
        return nouns[kind]
    if kind == "array":
        items = schema["items"]
        assert isinstance(items, dict), items
        return f"an array in which each element is {_describe_type(items)}"
    noun = "a whole number" if kind == "integer" else "a number"
    return f"{noun} from {schema['minimum']} to {schema['maximum']}"


# --- operations ----------------------------------------------------------------------------

EVERYWHERE = (
    "bad-request",
    "bad-parameter",
    "request-timeout",
    "headers-too-large",
    "unknown-transfer-coding",
    "internal-error",
)
"""Problems that any request may get, whatever its path and method."""


def operation(
    name: str,
    summary: str,
    description: str,
    *,
    takes: Parameters,
    body: Schema | None = None,
    answers: Responses,
) -> Schema:
    """Return an operation of the OpenAPI document.

    Args:
        name: the `operationId`.
        body: the `requestBody`.
    """
    described: Schema = {
        "tags": ["log"],
        "summary": summary,
        "description": description,
        "operationId": name,
        "parameters": takes.described,
    }
    if body is not None:
        described["requestBody"] = body
    described["responses"] = {str(status): answers[status] for status in sorted(answers, key=int)}
    return described


def responses(success: Schema, *names: str, has_body: bool = True) -> Responses:
    """Return the responses of an operation: `success`, the problems `names`, and `EVERYWHERE`.

    Args:
        has_body: False for HEAD, whose error responses have no body.
    """
    of_status: dict[int, list[ProblemType]] = {}
    for kind in PROBLEMS.values():  # in table order
        if kind.name in names or kind.name in EVERYWHERE:
            of_status.setdefault(kind.status, []).append(kind)
    described: Responses = {200: success}
    for status, kinds in of_status.items():
        described[status] = problem_response(kinds)
        if not has_body:
            del described[status]["content"]
    return described


def problem_response(kinds: Collection[ProblemType]) -> Schema:
    """Return the OpenAPI response object for problem types that share a status code."""
    [status] = {kind.status for kind in kinds}
    headers: dict[str, str] = {}
    if status == 405:
        headers["Allow"] = "The methods that this node supports for the path."
    if status == 416:
        headers["Content-Range"] = "The number of bytes available, as in `bytes */2000`."
    if any(kind.retry_after_s is not None for kind in kinds):
        headers["Retry-After"] = "Seconds to wait before retrying. Sent only if a retry may help."
    types = {"type": {"enum": [type_path(one.name) for one in kinds]}, "status": {"const": status}}
    schema = {**reference("Problem"), "properties": types}  # With allOf, generators lose the type.
    return {
        "description": "; ".join(f"`{kind.name}`: {kind.title}" for kind in kinds),
        **({"headers": headers_of(headers)} if headers else {}),
        "content": {"application/problem+json": {"schema": schema}},
    }


def answer(
    description: str,
    schema: Schema | type,
    headers: Mapping[str, str] | None = None,
    examples: Mapping[str, object] | None = None,
) -> Schema:
    """Return the OpenAPI object for a successful JSON response, with `examples` by title."""
    content: Schema = {"schema": reference(schema) if isinstance(schema, type) else schema}
    if examples:
        content["examples"] = {
            name: {"value": msgspec.json.decode(msgspec.json.encode(example))}
            for name, example in examples.items()
        }
    return {
        "description": description,
        **({"headers": headers_of(headers)} if headers else {}),
        "content": {"application/json": content},
    }


def text_answer(description: str) -> Schema:
    """Return the OpenAPI object for a successful plain-text response."""
    return {"description": description, "content": {"text/plain": {"schema": {"type": "string"}}}}


def headers_of(meanings: Mapping[str, str]) -> Schema:
    """Return OpenAPI header objects, given the description of each header."""
    return {
        name: {"description": meaning, "schema": {"type": "string"}}
        for name, meaning in meanings.items()
    }


JSON_TEXT = (
    "Uncompressed JSON in UTF-8. A missing content type and the default type of `curl -d` "
    "(`application/x-www-form-urlencoded`) are also treated as JSON, except in requests from a "
    "browser page, which have an `Origin` or `Sec-Fetch-Site` header."
)


def json_body(kind: type, example: str) -> dict[str, Schema]:
    """Return the `requestBody` of an operation that takes one JSON object, such as `example`."""
    schema = reference(kind)
    content = {"schema": schema, "example": msgspec.json.decode(example)}
    return {
        "requestBody": {
            "description": JSON_TEXT,
            "required": True,
            "content": {
                "application/json": content,
                "application/x-www-form-urlencoded": text_body(schema),
            },
        }
    }


def text_body(schema: Schema) -> Schema:
    """Return the OpenAPI media type object for JSON that is labelled as a form, as by `curl -d`."""
    return {
        "schema": {
            "type": "string",
            "minLength": 1,
            "description": "Raw JSON text, not form-encoded.",
            "contentMediaType": "application/json",
            "contentSchema": schema,
        }
    }
