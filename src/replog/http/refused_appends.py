"""Tells the operator about refused appends, in the node's log and in `replog doctor`.

Most senders drop what a node refuses, and say so only in their own logs. The node that the sender
contacted reports the refusal, even if the master decided it, because only that node knows whether
the sender got an error in the end.
"""

from __future__ import annotations

import json
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from math import inf
from typing import Final

import msgspec

from replog.http.access_log import without_secrets
from replog.http.peers.forwarding import NOT_MASTER_PROBLEMS, problem_name
from replog.http.query import decode_query
from replog.http.responses import CompleteResponse
from replog.node.startup.setting_checks import SetupWarning, WarningKind

log = logging.getLogger("replog.http")

REFUSED_EVENT: Final = "append-refused"

WARNING_INTERVAL_S: Final = 60.0
"""A group gets one warning per interval. `RepeatFilter` limits the warnings of all groups."""
REPORT_FOR_S: Final = 3600.0
"""How long after its last refusal `replog doctor` still lists a group."""
GROUPS_MAX: Final = 30
SEARCHED_BODY_BYTES_MAX: Final = 4 * 1024 * 1024
"""A larger body is not searched for its topic, because that happens on the event loop."""

_ROUTINE_PROBLEMS: Final = NOT_MASTER_PROBLEMS | {
    "precondition-failed",
    "not-ready",
    "no-master",
    "outcome-unknown",
    "no-answer",
}
"""What the clients of `POST /logs` expect and handle: a lost race, an election or a restart."""

_UNKNOWN_OUTCOMES: Final = frozenset({"outcome-unknown", "no-answer", "internal-error"})

_REMEDY_BY_STATUS: Final = {
    401: "give the sender a valid token, as `Authorization: Bearer TOKEN`",
    403: "correct the sender's topic, or give the sender a token that may append there",
    413: "make the sender's batches or records smaller",
    429: "look for a runaway writer, or raise append_bytes_per_minute",
}


@dataclass(frozen=True, slots=True)
class AppendSource:
    """Where an append came from. None means that the node does not know.

    Attributes:
        by: the name of a valid token, or a description of an invalid one.
        is_ingested: it was sent to `/ingest`, whose senders may not retry after any error.
        is_forwarded: another node has forwarded it, and reports its refusal.
        sender_state: the `Sender.state`, which tells apart the causes of a 401.
    """

    topic: str | None
    by: str | None
    address: str | None = None
    is_ingested: bool = False
    is_forwarded: bool = False
    sender_state: str = "valid"


@dataclass(frozen=True, slots=True)
class RefusalGroup:
    """Refusals that are reported together. `reason` is the name of the error type."""

    topic: str | None
    by: str | None
    status: int
    reason: str
    sender_state: str


@dataclass(slots=True)
class _Refusals:
    """The refusals of one group. `last_at`, `last_time` and `detail` describe the latest one."""

    count: int = 0
    warned_at: float = -inf
    last_at: float = -inf
    last_time: str = ""
    detail: str = ""


class _Problem(msgspec.Struct, frozen=True):
    detail: str


class RefusedAppends:
    """Logs refused appends, and remembers the recent ones in bounded memory."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._groups: dict[RefusalGroup, _Refusals] = {}
        """At most `GROUPS_MAX` groups, in the order of their last refusals."""

    def record(self, source: AppendSource, response: CompleteResponse) -> RefusalGroup:
        """Report the error response to an append, and return the group that it belongs to."""
        topic = source.topic and _presentable(source.topic)
        group = RefusalGroup(
            topic, source.by, response.status, problem_name(response), source.sender_state
        )
        detail = _presentable(_detail_of(response))
        is_routine = not source.is_ingested and group.reason in _ROUTINE_PROBLEMS
        level = logging.INFO
        if not (is_routine or source.is_forwarded):
            refusals = self._count(group, detail)
            if refusals.last_at - refusals.warned_at >= WARNING_INTERVAL_S:
                refusals.warned_at = refusals.last_at
                level = logging.WARNING
        log.log(
            level,
            "append refused with %d %s (%s): %s",
            group.status,
            group.reason,
            _describe_source(group, source.address),
            detail,
            extra={"event": REFUSED_EVENT, "topic": topic, "by": source.by}
            | {"address": source.address, "status": group.status, "reason": group.reason},
        )
        return group

    def withdraw(self, group: RefusalGroup, count: int) -> None:
        """Forget refusals that have lost nothing, because their request came back with a token."""
        if (refusals := self._groups.get(group)) is not None:
            refusals.count = max(0, refusals.count - count)

    def warnings(self) -> Iterator[SetupWarning]:
        """Describe the recent groups, latest first. Only `admin_detail` has topics and names."""
        self._expire()
        for group, refusals in reversed(self._groups.items()):
            if refusals.count:
                yield _warning_about(group, refusals)

    def _count(self, group: RefusalGroup, detail: str) -> _Refusals:
        self._expire()
        refusals = self._groups[group] = self._groups.pop(group, _Refusals())
        refusals.count += 1
        refusals.last_at = self._clock()
        refusals.last_time = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
        refusals.detail = detail
        if len(self._groups) > GROUPS_MAX:
            self._evict()
        return refusals

    def _expire(self) -> None:
        since = self._clock() - REPORT_FOR_S
        expired = [group for group, refusals in self._groups.items() if refusals.last_at <= since]
        for group in expired:
            del self._groups[group]

    def _evict(self) -> None:
        """Drop the oldest group of the sender that has the most, so that it hides no other."""
        senders = Counter(group.by for group in self._groups)
        causes = Counter((group.by, group.reason) for group in self._groups)
        del self._groups[
            max(self._groups, key=lambda group: (senders[group.by], causes[group.by, group.reason]))
        ]


def _warning_about(group: RefusalGroup, refusals: _Refusals) -> SetupWarning:
    """Describe past errors. The node does not know whether a retry has succeeded since then."""
    attempts = "1 append attempt" if refusals.count == 1 else f"{refusals.count} append attempts"
    if group.reason in _UNKNOWN_OUTCOMES:
        verb = "answered"
        advice = "these entries may have been stored, so look for them in the log"
    else:
        verb = "refused"
        advice = (
            f"if this continues, {_remedy_for(group.status)}. Unless the sender has retried "
            "successfully, check whether the log lacks the sender's entries"
        )
    detail = f" ({_describe_source(group)})"
    # The other responses describe a state that may have ended, such as a full disk.
    if group.status < 500 and group.status != 429:
        detail += f". The response was: {refusals.detail}"
    return SetupWarning(
        WarningKind.REFUSED_APPEND,
        f"this node has {verb} {attempts} with {group.status} {group.reason}, most recently at "
        f"{refusals.last_time}",
        f"{advice}. The node's log has the details",
        admin_detail=detail,
        cause=f"{group.reason} {group.sender_state}",
    )


def _remedy_for(status: int) -> str:
    if status >= 500:
        return "fix the cause"
    return _REMEDY_BY_STATUS.get(status, "correct the sender's URL, headers or format")


def _describe_source(group: RefusalGroup, address: str | None = None) -> str:
    """Quote the topic as JSON, so that a client's text cannot pass for a part of the record."""
    topic = json.dumps(group.topic, ensure_ascii=False)
    parts = [f"topic {topic}" if group.topic else "no known topic"]
    if group.by:
        parts.append(f"by {group.by}")
    if address:
        parts.append(f"from {address}")
    return ", ".join(parts)


def _presentable(text: str) -> str:
    return without_secrets(text).encode(errors="replace").decode()


def _detail_of(response: CompleteResponse) -> str:
    try:
        return msgspec.json.decode(response.body, type=_Problem).detail
    except msgspec.DecodeError:  # Something other than a node has answered a forwarded append.
        return "The response has no details."


# --- the topic of a request that was not parsed ---------------------------------------------------


class _Entry(msgspec.Struct, frozen=True):
    topic: str | None = None


class _Batch(msgspec.Struct, frozen=True, array_like=True):
    first: _Entry


def topic_in_query(query: bytes) -> str | None:
    return dict(decode_query(query).pairs).get("topic") or None


def topic_in_body(body: bytes) -> str | None:
    """Return the topic of the first entry in an invalid body of `POST /logs`, if it is readable."""
    if len(body) > SEARCHED_BODY_BYTES_MAX:
        return None
    for document in (body, body.partition(b"\n")[0]):
        with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
            if document.lstrip().startswith(b"["):
                return msgspec.json.decode(document, type=_Batch).first.topic
            return msgspec.json.decode(document, type=_Entry).topic
    return None
