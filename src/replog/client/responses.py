"""Classify the outcome of one request: success, try another node, retry later, or give up.

PURE. `retry.py` acts on the verdicts.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TypeAlias
from urllib.parse import urljoin

import msgspec

from replog.client.errors import (
    ClientError,
    LogFoundElsewhereError,
    NotAllowedError,
    NotANodeError,
    NotTheMasterError,
    OtherLogError,
    Problem,
    RequestError,
    SupersededError,
    TooLargeError,
    TrimmedError,
    UnreachableError,
    error_of,
)
from replog.client.wire import (
    PROBLEM,
    Answer,
    Failed,
    url_of,
)

STATUSES_OF_PROXIES = frozenset({408, 425, 429})
"""Without a node's problem details, these statuses and 5xx come from a proxy."""
PROBLEMS_OF_NODES = "/problems/"
"""The prefix of `type` in a node's errors. Gateways also send problem details, with other types."""

_MEMBERS_OF_ALL = {"type", "title", "status", "detail", "retryable"}


@dataclass(frozen=True, slots=True)
class TryOtherNode:
    """This URL cannot serve the request, but another node may.

    Attributes:
        master: the master's URL, if the node reported one.
    """

    error: ClientError
    master: str | None = None


@dataclass(frozen=True, slots=True)
class RetryLater:
    """The same request may succeed later, or at another node.

    Attributes:
        after_s: the pause that the node requested.
        may_be_stored: the failed request may still have stored an append.
    """

    error: ClientError
    after_s: float = 0.0
    may_be_stored: bool = False


@dataclass(frozen=True, slots=True)
class PermanentFailure:
    """The request was rejected, and a retry would get the same result."""

    error: ClientError


class OutdatedNodeError(RequestError):
    """The node runs a version that does not support a filter of this read."""


NODE_SPECIFIC_ERRORS = (
    SupersededError, LogFoundElsewhereError, TrimmedError, NotAllowedError, OtherLogError,
)  # fmt: skip
"""Errors that another node may not give: a new token file, for example, arrives node by node."""

Verdict: TypeAlias = Answer | TryOtherNode | RetryLater | PermanentFailure


def judge(outcome: Answer | Failed) -> Verdict:
    if isinstance(outcome, Failed):
        text = f"{outcome.url}: {outcome.reason}"
        error = UnreachableError(text, url=outcome.url, reason=outcome.reason)
        if outcome.is_hopeless:
            return PermanentFailure(error)
        return RetryLater(error, may_be_stored=outcome.has_left)
    if 200 <= outcome.status < 300:
        return outcome
    problem = problem_in(outcome)
    if problem is not None and problem.name == "other-log":
        return TryOtherNode(OtherLogError(f"{outcome.url}: {problem.detail}"))
    if problem is None:
        text = strange(outcome)
        if outcome.status == 413:
            said = {"status": 413, "title": "The body is too large", "detail": text}
            return PermanentFailure(TooLargeError(_problem("too-large", said, outcome)))
        is_of_proxy = outcome.status >= 500 or outcome.status in STATUSES_OF_PROXIES
        if is_of_proxy and outcome.status != 501:  # 501 means that nothing was done.
            after_s = _retry_after_s(outcome) or 0.0
            return RetryLater(UnreachableError(text), after_s=after_s, may_be_stored=True)
        return TryOtherNode(NotANodeError(text))
    if (feature := _missing_feature(problem)) is not None:
        detail = f"This node runs an older version that cannot {feature}. Upgrade the node."
        return TryOtherNode(OutdatedNodeError(replace(problem, detail=detail)))
    refused = error_of(problem)
    if isinstance(refused, NotTheMasterError):
        return TryOtherNode(refused, None if refused.master is None else url_of(refused.master))
    if isinstance(refused, NODE_SPECIFIC_ERRORS):
        return TryOtherNode(refused)
    if problem.status in {500, 502}:  # The failure may have come after the write.
        return RetryLater(refused, may_be_stored=True)
    if problem.is_retryable:
        return RetryLater(refused, after_s=problem.retry_after_s or 0.0)
    return PermanentFailure(refused)


_REFUSED_PREFIX = re.compile(r'[*…]", and must be the name of a topic, .* or \* alone')
"""How versions without prefix reads refuse one. They shorten a long value."""


def _missing_feature(problem: Problem) -> str | None:
    """Return what an older node cannot do, if that is why it refused a read."""
    parameter = problem.members.get("parameter")
    if parameter in ("by", "contains") and "is unknown: this call takes" in problem.detail:
        return "search by author or text"
    if parameter == "topic" and _REFUSED_PREFIX.search(problem.detail):
        return "read by topic prefix"
    return None


WAYS_OUT: Mapping[int, str] = {
    401: "it requires a login: give it in the URL, as https://user:password@host",
    403: "it denied access: check the proxy's access rules",
    404: "the node may be under a path there, or at another port",
    413: "the body is too large: raise its limit (nginx: client_max_body_size 17m), or append "
    "smaller batches",
    502: "the proxy cannot reach the node: is the node running?",
    503: "the proxy cannot reach the node: is the node running?",
    504: "the proxy timed out: raise its limit (nginx: proxy_read_timeout 310s)",
}
"""Advice for each status that a proxy or an unrelated web server may return."""

_OWN_PATH = re.compile(r"/(logs|health)([/?].*)?$")


def strange(answer: Answer) -> str:
    """Describe a response that did not come from a node, and say what to do about it."""
    if not answer.body and answer.headers.get("content-type", "").startswith(PROBLEM):
        why = ": the token does not have the required role" if answer.status == 403 else ""
        return f"{answer.url} answered {answer.status}{why}"  # A response to HEAD has no body.
    way = WAYS_OUT.get(answer.status, "is this a node?")
    if answer.status in range(300, 400) and "location" in answer.headers:
        target = urljoin(answer.url, answer.headers["location"])
        base = _OWN_PATH.sub("", target)
        way = (
            f"it redirects to {target}"
            if base == target
            else f"use the URL {base}, to which it redirects"
        )
    elif answer.status in {400, 404, 405} and answer.url.endswith("/logs"):
        way = f"use the URL {answer.url.removesuffix('/logs')}, without /logs"
    return f"{answer.url} answered {answer.status}, which is not a replog response: {way}"


def problem_in(answer: Answer) -> Problem | None:
    """Return the response's problem details, or None if they did not come from a node."""
    if not answer.headers.get("content-type", "").startswith(PROBLEM):
        return None
    try:
        value: object = msgspec.json.decode(answer.body)
    except msgspec.DecodeError:
        return None
    if not isinstance(value, dict):
        return None
    name = value.get("type")
    if not isinstance(name, str) or not name.startswith(PROBLEMS_OF_NODES):
        return None
    name = name.removeprefix(PROBLEMS_OF_NODES)
    is_no_route = name in {"not-found", "method-not-allowed"} or value.get("parameter") == "id"
    if is_no_route and answer.url.endswith("/logs"):  # The request went to /logs/logs.
        return None
    return _problem(name, value, answer)


def _problem(name: str, value: Mapping[str, object], answer: Answer) -> Problem:
    return Problem(
        name=name,
        status=answer.status,
        title=str(value.get("title", "")),
        detail=str(value.get("detail") or value.get("title", "")),
        is_retryable=value.get("retryable") is True,
        url=answer.url,
        members={name: value[name] for name in value if name not in _MEMBERS_OF_ALL},
        retry_after_s=_retry_after_s(answer),
    )


def _retry_after_s(answer: Answer) -> float | None:
    text = answer.headers.get("retry-after", "")
    return float(text) if text.isascii() and text.isdigit() and len(text) < 6 else None
