"""Recognize the errors with which a node refuses a read because its release is too old.

PURE. Nodes up to release 1.7.0 give the cause only in `detail`. Their texts can no longer change,
and only this module matches them. The errors of newer nodes are judged by their fields alone.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace

from replog.client.arguments.values import bad_parameter
from replog.client.errors import Problem, RequestError
from replog.client.wire import NodeRequest


class OutdatedNodeError(RequestError):
    """The node runs a version that does not support a part of this read."""


_FEATURE_BY_PARAMETER: Mapping[str, str] = {
    "topic": "read by topic",
    "until": "end a read at a given time",
    "with": "send the time and author of an entry",
    "by": "search by author or text in this request",
    "contains": "search by author or text in this request",
    "words": "search for several words",
    "case": "ignore case in this request",
    "escapes": "find this text where a JSON message has escaped it",
    "where": "filter by field",
    "syntax": "filter with an operator other than =",
    "times": "compare times as instants",
    "to": "end a read at a given id",
}
"""What a node cannot do if it does not know a parameter."""


def outdated_node_error(problem: Problem, call: NodeRequest | None) -> OutdatedNodeError | None:
    """Return the error to report if an upgraded node would not have responded with `problem`."""
    if call is not None and _refuses_several_topics(problem, call):
        detail = describe_missing_feature("read several topics at once")
        return OutdatedNodeError(replace(bad_parameter("topic", detail), url=problem.url))
    if (feature := _missing_feature(problem)) is not None:
        return OutdatedNodeError(replace(problem, detail=describe_missing_feature(feature)))
    return None


def describe_missing_feature(feature: str) -> str:
    return f"This node runs an older version that cannot {feature}. Upgrade the node."


def _missing_feature(problem: Problem) -> str | None:
    parameter = problem.members.get("parameter")
    if not isinstance(parameter, str):
        return None
    code = problem.members.get("code")
    if code is None:
        return _missing_feature_in_text(parameter, problem.detail)
    return _FEATURE_BY_PARAMETER.get(parameter) if code == "unknown" else None


# --- the texts of older nodes -------------------------------------------------------------------

_TOPIC_PREFIX_REJECTED_PATTERN = re.compile(
    r'[*…]", and must be the name of a topic, .* or \* alone'
)
"""Matches the error with which builds before 1.0.0 reject a topic prefix. They may replace the end
of a long value, including its `*`, with an ellipsis."""

_OPERATOR_REJECTED_PATTERN = re.compile(
    r'", but the only operator is =\. |^[^"]*"[^=]*", and must be PATH=VALUE in at most'
)
"""Matches the errors with which older nodes reject `a>=1` and `a>1`."""

_NOT_PREFIX_REJECTED_PATTERN = re.compile(
    r'is "[^=]*(?:!\^=.*|…)", but the operators are [^"]* and \^= \(prefix\)\. ', re.DOTALL
)
"""Matches the error with which releases 1.4.0 to 1.7.0 reject `a!^=b`. They may replace the end of
a long condition, including its operator, with an ellipsis."""


def _missing_feature_in_text(parameter: str, detail: str) -> str | None:
    if "is unknown: this call takes" in detail:
        return _FEATURE_BY_PARAMETER.get(parameter)
    if parameter == "topic" and _TOPIC_PREFIX_REJECTED_PATTERN.search(detail):
        return "read by topic prefix"
    if parameter == "where" and _OPERATOR_REJECTED_PATTERN.search(detail):
        return _FEATURE_BY_PARAMETER["syntax"]
    if parameter == "where" and _NOT_PREFIX_REJECTED_PATTERN.search(detail):
        return "exclude a prefix with !^="
    return None


def _refuses_several_topics(problem: Problem, call: NodeRequest) -> bool:
    """Return whether a node up to release 1.7.0 has refused a read for its second topic.

    Such a node tells a limited token that the token lacks the right, even if the token has that
    right for every topic. A newer node names the topic that it refuses.
    """
    if "code" in problem.members or len(re.findall(r"[?&]topic=", call.request.path)) < 2:
        return False
    if problem.name == "forbidden":
        return "topic" not in problem.members and "may read only with a topic" in problem.detail
    return problem.members.get("parameter") == "topic" and "is given twice" in problem.detail
