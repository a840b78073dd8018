"""The table of error types, each with its name, status, cause and fix.

PURE. Errors are sent as problem details (RFC 9457). Their `type` is a path at which the node serves
a page that explains the error.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from textwrap import fill
from types import MappingProxyType

from replog.core.effects import RefusalReason

type_path = "/problems/{}".format


@dataclass(frozen=True, slots=True)
class ProblemType:
    """A type of error response.

    Attributes:
        is_retryable: True if nothing was stored and the same request may succeed on this node
            later.
        members: The extension fields that a response may have in addition to the five common ones.
        retry_after_s: The value of `Retry-After`, or None to omit the header.
    """

    name: str
    status: int
    title: str
    cause: str
    fix: str
    is_retryable: bool = False
    retry_after_s: int | None = None
    members: tuple[str, ...] = ()


# Each `RefusalReason` value is the name of a problem type, so no separate mapping is needed.
_TYPES = (
    ProblemType(
        "bad-request",
        400,
        "Not an HTTP request",
        "What arrived on the connection is not HTTP/1.1, so the node cannot know where the next "
        "request begins, and closes the connection.",
        "Send HTTP/1.1. A URL with spaces or raw non-ASCII characters must be percent-encoded.",
    ),
    ProblemType(
        "malformed-json",
        400,
        "The body is not strict JSON",
        "The body is empty, not UTF-8, not JSON, or JSON that cannot be written back strictly: "
        "NaN, Infinity, a lone surrogate, a key given twice. In a batch one such line is enough, "
        "and the member `line` names it. Nothing was stored.",
        'Send one JSON object in UTF-8, such as {"message": "hello"}. In a shell, put it in '
        'single quotes: curl -d \'{"message": "hello"}\' …',
        members=("line",),
    ),
    ProblemType(
        "malformed-text",
        400,
        "The body is no text",
        "The body was sent as text/plain, and is empty or not UTF-8. Nothing was stored.",
        "Send text in UTF-8. An empty message, and any other characters, can be sent as JSON.",
    ),
    ProblemType(
        "bad-field",
        400,
        "A field of the body is wrong",
        "A field is missing, unknown, or has the wrong type or value. Unknown fields are refused "
        "by name, so that a misspelt write concern is never ignored.",
        'POST /logs takes "message" (a string), and may take "w", "timeout", "key" and "expect"; '
        'an entry of a batch takes "message" and "key". PUT /delay takes "seconds" (a number), '
        'and may take "for".',
        members=("field", "line"),
    ),
    ProblemType(
        "bad-parameter",
        400,
        "A query parameter is wrong",
        "A parameter is unknown, given twice, or has a value that it cannot have. Unknown "
        "parameters are refused by name, so that a misspelt one is never ignored.",
        "docs/reference/http.md and /docs list the parameters of each call.",
        members=("parameter",),
    ),
    ProblemType(
        "bad-header",
        400,
        "A header is wrong",
        "A header that this call reads has a value that it cannot have, is given twice, or "
        "contradicts what the body or the query says.",
        'Idempotency-Key takes 1 to 255 bytes of printable text, If-Match an id such as "7". Say '
        "each of them once.",
        members=("header",),
    ),
    ProblemType(
        RefusalReason.BAD_WRITE_CONCERN.value,
        400,
        "The write concern cannot be met",
        "`w` says how many nodes must hold the entry on disk before the answer: 1 (the master) "
        'to n (all configured nodes, those that are down included), "majority" or "all". '
        "Something else was given, or w was given twice. Nothing was stored.",
        'Give w once, as 1 … n, "majority" or "all", or leave it out for the default. '
        "GET /health lists the configured nodes.",
    ),
    ProblemType(
        RefusalReason.UNKNOWN_ID.value,
        404,
        "There is no such entry",
        "The id is not in the log, or this node does not show it yet.",
        "GET /logs?last=1 shows the last entry; min_id waits for one that is on its way.",
        members=("committed",),
    ),
    ProblemType(
        "unknown-node",
        404,
        "There is no such node",
        "The URL or node_id is that of none of the nodes that share this log.",
        "GET /members lists them, and so does `replog members`.",
    ),
    ProblemType(
        "unknown-consumer",
        404,
        "There is no such consumer",
        "No consumer has this name: it was never created, or it was deleted.",
        "GET /consumers lists them, and so does `replog consumers`.",
    ),
    ProblemType(
        "unknown-failed-entry",
        404,
        "There is no such failed entry",
        "The entry is not on the consumer's list of failed entries. It never failed, was retried "
        "successfully, or was dismissed.",
        "GET /consumers lists the failed entries, and so does `replog consumers --json`.",
    ),
    ProblemType(
        "unauthorized",
        401,
        "A token is needed",
        "This node takes requests with a token alone, and none came, or one that does not count "
        "(any more). Nothing was stored.",
        "Send the header `Authorization: Bearer TOKEN`, or the token as a password: curl -u "
        ":TOKEN. `replog` and its Python client take it from REPLOG_TOKEN.",
    ),
    ProblemType(
        "forbidden",
        403,
        "The token is not good for this",
        "The token counts, and has not the role that the request asks for. Nothing was stored.",
        "Use a token with the role that `role` names; `replog token FILE NAME ROLES` makes one.",
        members=("role", "topic"),
    ),
    ProblemType(
        "not-found",
        404,
        "Nothing is there",
        "The path is none of this node's.",
        "The log is at /logs, all routes are described at /docs.",
    ),
    ProblemType(
        "method-not-allowed",
        405,
        "The path does not take this method",
        "The path exists, and the method is none of those that it takes.",
        "Use a method of the Allow header.",
    ),
    ProblemType(
        "not-the-master",
        405,
        "Only the master takes appends",
        "This node is a secondary: it follows the master's log and serves reads.",
        "Append at the URL in the member `master`. It is null as long as this secondary has not "
        "been found by its master.",
        members=("master",),
    ),
    ProblemType(
        "not-acceptable",
        406,
        "No form of the answer is acceptable",
        "The header Accept takes none of the media types that the path answers with.",
        "Leave Accept out, or name application/json or application/x-ndjson for GET /logs, "
        "text/event-stream or application/x-ndjson for GET /logs/stream.",
    ),
    ProblemType(
        "request-timeout",
        408,
        "The request did not arrive in time",
        "The headers or the body of the request stopped arriving, and the connection was closed. "
        "Nothing was stored.",
        "Send the request again, without pauses.",
        is_retryable=True,
    ),
    ProblemType(
        "not-a-secondary",
        409,
        "Only a secondary has a delay",
        "An injected delay is held at a secondary, before it stores what it received; this node "
        "is the master.",
        "Send the request to a secondary. GET /health lists them.",
    ),
    ProblemType(
        "fixed-master",
        409,
        "The master is fixed",
        "Nodes join, leave and take over while appends go on only where they elect their master; "
        "this log has a fixed one.",
        "Start the master again with --failover on and two secondaries or more. Or, to go on with "
        "a fixed one, start it again with other --secondary options.",
    ),
    ProblemType(
        "change-refused",
        409,
        "The nodes cannot be changed like this",
        "A node that is to join is there already, does not answer, or has another log; one that is "
        "to lead cannot; or without the one that is to leave, too few voters would answer to store "
        "anything. Nothing was changed.",
        "The detail says which it is, and what to do first. GET /members shows all nodes.",
    ),
    ProblemType(
        "other-log",
        409,
        "This place is in another log",
        "The request names an entry by its id and its log, as in 43-1f3a9c2b, and this node has "
        "another log, the one in the member `log`. A restore from a backup makes a new log: behind "
        "its last entry the same ids are other entries.",
        "Go on with the place that `replog restore` printed: 11-77aa0011 where it kept ten "
        "entries. Or begin with the first entry, 1-77aa0011.",
        members=("log",),
    ),
    ProblemType(
        "consumer-held",
        409,
        "Another process runs this consumer",
        "One process at a time runs a consumer: `holder`, which was heard `heard_s` seconds ago.",
        "Wait for it to end. If it is dead, the name is free 10 s after its last word. To have two "
        "consumers, give each its own name.",
        retry_after_s=3,
        members=("holder", "heard_s"),
    ),
    ProblemType(
        "lease-over",
        409,
        "This process runs the consumer no more",
        "Another process, `holder`, has the name by now, or its place was set by hand, or the "
        "consumer was deleted. The place was not moved.",
        "Ask for the consumer again with POST, and go on behind the place that it answers.",
        members=("holder",),
    ),
    ProblemType(
        "too-many-consumers",
        409,
        "There is no room for more consumers",
        "There are 1,000, or their failed entries take 1 MiB, and none makes room: a consumer does "
        "that whose next entry has waited for 30 days, if nobody runs it.",
        "Delete those that nobody needs: `replog consumers` lists them.",
        members=("limit",),
    ),
    ProblemType(
        "trimmed",
        410,
        "The log begins later",
        "What stood before the first entry of this node's log is not here: its oldest segments "
        "were removed. Everything from `first` on is whole.",
        "Read on from `first`. Another node may have the older entries; one that is linked gives "
        "them back by itself.",
        members=("first",),
    ),
    ProblemType(
        RefusalReason.PRECONDITION_FAILED.value,
        412,
        "The log has moved on",
        "The append was to be stored only behind a certain entry (`If-Match` or `expect`), and the "
        "log does not end there. Nothing was stored.",
        "Read what came since, and append again with the id in the member `last_id`.",
        members=("last_id", "topics"),
    ),
    ProblemType(
        "too-large",
        413,
        "The message or the batch is too large",
        "A message is limited to 1 MiB of UTF-8 by default, and a body to what such a message "
        "can take as JSON; a batch to 10,000 entries and a body of 16 MiB. Nothing was stored.",
        "Split the message, or store it elsewhere and append its address; send several batches. "
        "The operator sets the limits.",
        members=("limit", "line"),
    ),
    ProblemType(
        "unsupported-media-type",
        415,
        "The body is not sent as JSON or text",
        "The body's content type is none that this call takes, or the body is compressed. The "
        "type that `curl -d` sends by itself, and no type at all, are taken as JSON. These and "
        "text/plain are not taken from a browser page: a form on a foreign site must not be able "
        "to append.",
        "Send the header Content-Type: application/json; for a batch of lines "
        "application/x-ndjson, for a message as it is text/plain.",
    ),
    ProblemType(
        "range-not-satisfiable",
        416,
        "So much is not there",
        "The header Range asks for bytes of a segment behind the last committed one.",
        "Nothing new is there yet. GET /segments says how much of each segment is committed.",
    ),
    ProblemType(
        "foreign-name",
        421,
        "A browser asked under a foreign name",
        "The node listens on this machine alone and wants no tokens. So it answers browsers only "
        "under names of this machine and of its own URL: a foreign page, whose name points here, "
        "would read the log.",
        "Use http://127.0.0.1 with the node's port. Behind a proxy that passes its own name on, "
        "start the node with --tokens, or with that name in --advertise-url.",
    ),
    ProblemType(
        "ask-the-master",
        421,
        "Only the master knows that",
        "Which nodes hold an entry is counted by the master; this node is a secondary.",
        "Ask at the URL in the member `master`. It is null as long as this secondary has not "
        "been found by its master.",
        members=("master",),
    ),
    ProblemType(
        RefusalReason.KEY_REUSED.value,
        422,
        "The idempotency key was used for something else",
        "An entry with this key is stored, and it is not the one that was sent: another message, "
        "or not the same entries together. Nothing was stored.",
        "Send the same request again only as it was, and a new one under a new key. The member "
        "`id` is the entry that has the key.",
        members=("id",),
    ),
    ProblemType(
        "upgrade-required",
        426,
        "This path is for nodes",
        "Other nodes open their links to this one here; it is not for clients.",
        "Use GET /logs to read, GET /health to see links.",
    ),
    ProblemType(
        "headers-too-large",
        431,
        "The headers are too large",
        "There may be 100 headers, of 16 KiB together with the request line.",
        "Send fewer or shorter headers; cookies of the host are a common cause.",
    ),
    ProblemType(
        "unknown-transfer-coding",
        501,
        "The transfer coding is unknown",
        "The header Transfer-Encoding may say chunked, and nothing else.",
        "Send the body in chunks, or as a whole with its Content-Length.",
    ),
    ProblemType(
        "internal-error",
        500,
        "The node made an error",
        "This is a defect of the node, and stands in its log with a traceback. If the request "
        "was an append, it may be stored.",
        "Look with GET /logs before you append again, and report the defect.",
    ),
    ProblemType(
        "outcome-unknown",
        500,
        "It is unknown whether the append was stored",
        "While the append was being stored, the master's disk failed, and the node ends; or it did "
        "not answer until the timeout had passed. Or another master took over before enough nodes "
        "had it, or no majority of the nodes had it in time. It may be in the log or not.",
        "When there is a master again, look there with GET /logs before you append again, or send "
        "it again under the same idempotency key.",
        members=("id",),
    ),
    ProblemType(
        "no-answer",
        502,
        "Another node did not answer",
        "The request asked this node to pass it on (`Replog-Pass-On`), and the node that it is for "
        "cannot be reached, or broke off. An append may be stored.",
        "Look with GET /logs before you append again, or give an idempotency key and send it "
        "again. GET /cluster shows which nodes answer.",
    ),
    ProblemType(
        RefusalReason.NO_QUORUM.value,
        503,
        "The master cannot reach enough nodes",
        "The master is configured with a quorum and does not hear that many nodes, so it refuses "
        "appends before it stores anything. It recovers by itself. Reads go on.",
        "Wait and send it again; GET /health shows which nodes are not heard.",
        is_retryable=True,
        retry_after_s=1,
    ),
    ProblemType(
        RefusalReason.SUPERSEDED.value,
        503,
        "Another master reigns",
        "This master heard of an epoch that another one opened, so it takes no appends: two "
        "masters must never order one log.",
        "Append at the other master. If this one is to reign, stop the other one and start this "
        "one with --take-over.",
    ),
    ProblemType(
        RefusalReason.LOG_FOUND_ELSEWHERE.value,
        503,
        "A secondary holds the log that this master lacks",
        "This master started with an empty directory while another node holds a log; or it gave "
        "ids again, as after an old backup was put back, and a secondary knows the first entries "
        "under them to be committed. It does not go on over them.",
        "Stop the master, move its directory away, run `replog restore --from URL DATA_DIR`, and "
        "start it again. The detail names other ways out.",
    ),
    ProblemType(
        RefusalReason.DAMAGED.value,
        503,
        "Part of the log does not verify",
        "Bytes of the log on this node's disk are not what was written. They are never served. "
        "A master takes no appends until the range is repaired from a secondary, which it asks "
        "by itself.",
        "GET /health and `replog verify` name segment, id and byte offset. Start a secondary "
        "that holds the range, or read at another node meanwhile.",
        is_retryable=True,
        retry_after_s=5,
    ),
    ProblemType(
        RefusalReason.OVERLOADED.value,
        503,
        "Too much is waiting",
        "One of the node's limits is reached: of appends that wait, of clients that wait for a "
        "receipt, of the bytes of requests in flight, of large reads on their way, or of clients "
        "that follow the log. Nothing was stored.",
        "Wait for the Retry-After seconds and send it again; wait for answers before sending more. "
        "Read and follow at another node, and read pages with limit.",
        is_retryable=True,
        retry_after_s=1,
    ),
    ProblemType(
        RefusalReason.STOPPING.value,
        503,
        "The node is stopping",
        "The node was told to stop. Nothing of this request was stored.",
        "Send it again when the node is back.",
        is_retryable=True,
        retry_after_s=2,
    ),
    ProblemType(
        RefusalReason.NOT_READY.value,
        503,
        "The node is not ready",
        "The node runs, and does not serve in full, or its cluster has no master now. The member "
        "`reasons`, or else the detail, "
        "says why. Nothing of this request was stored.",
        "Wait, or do what the reasons say. GET /livez says whether the process itself is well.",
        is_retryable=True,
        retry_after_s=1,
        members=("reasons",),
    ),
    ProblemType(
        "too-far-behind",
        503,
        "This node is further behind than max_lag_ms allows",
        "This node was last level with its master longer ago than the read allows, or has no "
        "master now.",
        "Read at another node, allow more, or wait until it has caught up.",
        is_retryable=True,
        retry_after_s=1,
        members=("committed", "lag_ms"),
    ),
    ProblemType(
        "no-master",
        503,
        "This node cannot ask its master",
        "The read is to be checked with the master (`level=master`), and there is none that "
        "answers: the link is down, or another master reigns.",
        "Read with level=committed, or at the master itself.",
        is_retryable=True,
        retry_after_s=1,
        members=("committed",),
    ),
    ProblemType(
        "not-fresh",
        504,
        "The entry did not get here in time",
        "The read was to wait until this node shows a certain entry (`min_id`), and the timeout "
        "passed.",
        "Wait longer, or read at another node; the member `committed` is what this node shows.",
        is_retryable=True,
        members=("committed",),
    ),
    ProblemType(
        RefusalReason.DISK_FULL.value,
        507,
        "The disk is full",
        "The write found no space and left nothing behind. The node goes on serving reads, and "
        "takes appends again by itself when there is space.",
        "Free some space on the master's disk.",
        is_retryable=True,
        retry_after_s=5,
    ),
)

PROBLEMS: Mapping[str, ProblemType] = MappingProxyType({kind.name: kind for kind in _TYPES})
"""All problem types by name."""

assert all(reason.value in PROBLEMS for reason in RefusalReason)

# --- pages under /problems -----------------------------------------------------------------

_WIDTH = 88


def problem_page(kind: ProblemType) -> str:
    """Return the plain-text page that explains a problem type."""
    retry = (
        "Nothing was stored, and the same request may succeed here later."
        if kind.is_retryable
        else "The same request will not succeed here by itself: something must change first."
    )
    return "\n\n".join(
        (
            f"{kind.status} {kind.name}: {kind.title}",
            _paragraph(f"Cause: {kind.cause}"),
            _paragraph(f"Fix: {kind.fix}"),
            _paragraph(f"Retry: {retry}"),
            "All problems: /problems\n",
        )
    )


def _paragraph(text: str) -> str:
    return fill(
        text, _WIDTH, subsequent_indent="  ", break_on_hyphens=False, break_long_words=False
    )


def problem_index() -> str:
    """Return the plain-text page that lists all problem types."""
    lines = [f"{kind.status}  {type_path(kind.name):34} {kind.title}" for kind in PROBLEMS.values()]
    return "\n".join(("What this node may answer instead of success:\n", *lines, ""))


# --- OpenAPI schema ------------------------------------------------------------------------

_MEMBERS: Mapping[str, tuple[object, str]] = MappingProxyType(
    {
        "field": ("string", "The field of the body that is wrong, shortened."),
        "parameter": (
            "string",
            "The parameter that is wrong, shortened; missing where the query is no UTF-8.",
        ),
        "header": ("string", "The header that is wrong."),
        "role": ("string", "The role that the token lacks."),
        "topic": (["string", "null"], "The first topic that the token may not append to."),
        "limit": ("integer", "The limit: bytes, or entries where a batch has too many."),
        "holder": (["string", "null"], "The process that runs the consumer; null for none."),
        "heard_s": ("number", "How many seconds ago it was heard."),
        "master": (
            ["string", "null"],
            "Where to append; null while this secondary does not know it.",
        ),
        "reasons": ("array", "Why the node is not ready."),
        "line": (
            "integer",
            "The line of the batch that is wrong, or the place in its array, from 1.",
        ),
        "id": ("integer", "The entry that has the key."),
        "log": ("string", "The log that is here."),
        "first": ("integer", "The first entry that is here."),
        "last_id": ("integer", "The id of the last entry of the log; 0 is an empty log."),
        "topics": ("object", "The last id of each topic whose `expect=TOPIC:ID` failed."),
        "committed": ("integer", "This node shows everything up to this id."),
        "lag_ms": (
            ["integer", "null"],
            "Since this node was level with its master; null: not yet.",
        ),
    }
)
"""The JSON type and description of each extension field."""

assert {name for kind in PROBLEMS.values() for name in kind.members} == set(_MEMBERS)


def problem_schema() -> dict[str, object]:
    """Return the JSON schema that covers all problem types."""
    members: dict[str, object] = {
        "type": {
            "type": "string",
            "enum": [type_path(name) for name in PROBLEMS],
            "description": "A path of this node: cause and fix.",
        },
        "title": {"type": "string", "description": "The type in words."},
        "status": {
            "type": "integer",
            "enum": sorted({kind.status for kind in PROBLEMS.values()}),
            "description": "The status of the answer.",
        },
        "detail": {"type": "string", "description": "What was got, and what to do."},
        "retryable": {
            "type": "boolean",
            "description": "Nothing was stored, and the same request may succeed here later.",
        },
    }
    always = list(members)
    for name, (type_, meaning) in _MEMBERS.items():
        kinds = [f"`{kind.name}`" for kind in PROBLEMS.values() if name in kind.members]
        member = {"type": type_, "description": f"With {' and '.join(kinds)}: {meaning}"}
        members[name] = {**member, "items": {"type": "string"}} if type_ == "array" else member
    return {
        "type": "object",
        "description": "Why a request was refused (RFC 9457).",
        "required": always,
        "properties": members,
    }
