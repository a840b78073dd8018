"""Error responses as problem details (RFC 9457), and the exception that carries them.

PURE. The types are defined in `problem_types`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType

import msgspec

from replog.core.errors import DamagedLogError, StorageError, TrimmedError
from replog.core.types import EntryId
from replog.http.problem_types import PROBLEMS, ProblemType, type_path

PROBLEM_CONTENT_TYPE = b"application/problem+json"

__all__ = [
    "PROBLEMS",
    "Problem",
    "ProblemError",
    "ProblemType",
    "internal_error",
    "not_found",
    "refusal",
    "refuse_trimmed",
    "type_path",
    "unknown_outcome",
    "unreadable",
]

_NO_MEMBERS: Mapping[str, object] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class Problem:
    """An error response.

    Attributes:
        detail: One or two sentences for a person: what was received, what was expected, what to do.
        members: Machine-readable extension fields, which must be declared in `kind.members`.
        headers: Additional response headers, such as `Allow`.
    """

    kind: ProblemType
    detail: str
    members: Mapping[str, object] = field(default_factory=lambda: _NO_MEMBERS)
    headers: tuple[tuple[bytes, bytes], ...] = ()

    @property
    def status(self) -> int:
        return self.kind.status

    def body(self) -> bytes:
        assert self.members.keys() <= set(self.kind.members), self
        return msgspec.json.encode(
            {
                "type": type_path(self.kind.name),
                "title": self.kind.title,
                "status": self.kind.status,
                "detail": self.detail,
                "retryable": self.kind.is_retryable,
                **self.members,
            }
        )

    def all_headers(self, body: bytes) -> list[tuple[bytes, bytes]]:
        headers = [
            (b"content-type", PROBLEM_CONTENT_TYPE),
            (b"content-length", b"%d" % len(body)),
            (b"cache-control", b"no-store"),
            *self.headers,
        ]
        if self.kind.retry_after_s is not None:
            headers.append((b"retry-after", b"%d" % self.kind.retry_after_s))
        return headers


class ProblemError(Exception):
    """Aborts a request. The application catches it and sends `problem` as the response."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem.detail)
        self.problem = problem


def refusal(name: str, detail: str, **members: object) -> ProblemError:
    """Return the problem `name` as an exception to raise."""
    return ProblemError(Problem(PROBLEMS[name], detail, members or _NO_MEMBERS))


def not_found(path: str) -> Problem:
    return Problem(
        PROBLEMS["not-found"],
        f"There is nothing at {path}. The log is at /logs, and /docs lists all routes.",
    )


def internal_error() -> Problem:
    """Return the error response for an unexpected exception."""
    return Problem(
        PROBLEMS["internal-error"],
        "The node hit an internal error and logged it. If this was an append, it may have been "
        "stored: check GET /logs before you retry.",
    )


def unknown_outcome(why: str, key: str | None = None) -> Problem:
    """Return the error for an append that may or may not have been stored.

    The error has no entry id, because a new master may assign that id to a different entry.

    Args:
        key: The idempotency key that was used, if the client does not know it.
    """
    its_key = "the same Idempotency-Key" if key is None else f"the header Idempotency-Key: {key}"
    return Problem(
        PROBLEMS["outcome-unknown"],
        f"The append may or may not have been stored: {why}. Retry with {its_key}, and it is "
        "stored only once. If it had no key, check GET /logs first.",
    )


def refuse_trimmed(asked: int, first_id: EntryId) -> None:
    """Raise the `trimmed` ProblemError if entry `asked` is before the start of the log."""
    if asked < first_id:
        raise unreadable(TrimmedError(first_id))


def unreadable(error: StorageError) -> ProblemError:
    """Translate a storage error during a read into `trimmed`, `damaged` or `not-ready`."""
    if isinstance(error, TrimmedError):
        return refusal("trimmed", f"{error}.", first=error.first_id)
    if isinstance(error, DamagedLogError):
        return refusal("damaged", str(error))
    return refusal("not-ready", f"The log cannot be read right now: {error}")
