"""Read a consumer's entries, from nodes of any release, without passing one unnoticed."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from datetime import date, timedelta
from typing import TypeAlias

from replog.client.errors import (
    ClientError,
    ClosedError,
    NotAllowedError,
    OtherLogError,
    Problem,
    RequestError,
    TrimmedError,
)
from replog.client.pagination import (
    EVERY_TOPIC,
    PAGE_BYTES_MAX,
    ask,
    end_of_log,
    follow_log,
    matches_topic,
)
from replog.client.retry import Retrier
from replog.client.times import Time, time_text
from replog.client.wire import (
    WITH_DETAILS,
    Answer,
    Entry,
    Freshness,
    Request,
    Value,
    committed_of,
    decode_page,
    has_more,
    id_and_log,
    is_place,
    log_of,
    page_request,
)

PAGE_ENTRIES = 2000

PERMANENT_ERRORS = (ClosedError, NotAllowedError, OtherLogError, TrimmedError)
"""The errors that stop a running consumer. A restart, failover or upgrade may cure any other."""

Start: TypeAlias = int | Time
"""An id, a cursor, "start", "now" or a time."""

_START_FORMS = 'an id of 1 or more, a cursor, "start", "now" or a time'


# --- start positions ----------------------------------------------------------------------------


def parse_start(value: object, name: str) -> int | str:
    """Return a start position as an id or as text. Errors name the argument `name`."""
    if isinstance(value, bool) or not isinstance(value, int | str | date | timedelta):
        raise TypeError(f"{name} must be {_START_FORMS}, got {value!r}")
    text = str(int(value)) if isinstance(value, int) else time_text(value, name)
    if is_place(text):
        entry_id, log = id_and_log(text)
        if entry_id >= 1:
            return text if log else entry_id
    elif text in {"start", "now"} or (not isinstance(value, int) and text[:4].isdecimal()):
        return text
    raise ValueError(f"{name} must be {_START_FORMS}, got {value!r}")


async def resolve_start(retrier: Retrier, start: int | str, name: str) -> int:
    """Return the id that a result of `parse_start` stands for. No entry is read."""
    if isinstance(start, int):
        return start
    if start == "now":
        return 1 + await end_of_log(retrier)
    fresh = Freshness(retrier.nodes.seen_id or None)
    if start == "start":
        return _first_id(await _get(retrier, {"limit": 0}, fresh))
    if is_place(start):
        entry_id, log = id_and_log(start)
        _check_log(await _get(retrier, {"limit": 0}, fresh), log)
        return entry_id
    try:
        answer = await _get(retrier, {"since": start, "limit": 0}, fresh)
    except RequestError as error:
        if _refused_parameter(error) != "since":
            raise
        raise ValueError(f"{name} must be {_START_FORMS}, got {start!r}") from error
    if "log-next" in answer.headers:
        return id_and_log(answer.headers["log-next"])[0]
    answer = await _get(retrier, {"since": start, "limit": 1}, fresh)  # An older node.
    return next((entry.id for entry in decode_page(answer)), committed_of(answer) + 1)


async def _get(
    retrier: Retrier, query: Mapping[str, Value], fresh: Freshness, bytes_max: int | None = None
) -> Answer:
    def request(freshness: Mapping[str, Value]) -> Request:
        return page_request({**query, **freshness})

    return await ask(retrier, request, fresh, bytes_max=bytes_max)


def _first_id(answer: Answer) -> int:
    return int(answer.headers.get("log-first", "1"))


def _check_log(answer: Answer, log: str) -> None:
    if log and log_of(answer) not in {"", log}:
        raise OtherLogError(
            f"{answer.url} holds the log {log_of(answer)}, not {log}. After `replog restore`, "
            "the same ids may belong to other entries"
        )


def _refused_parameter(error: RequestError) -> object:
    return error.problem.members.get("parameter") if error.problem.name == "bad-parameter" else None


# --- entries ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Chunk:
    """All matching entries from some id up to `scanned_id`."""

    entries: list[Entry]
    scanned_id: int
    has_more: bool = False


@dataclass(frozen=True, slots=True)
class _Query:
    topic: str
    details: bool = True

    def simplified(self, error: RequestError) -> _Query:
        """Return the query without the feature that an older node refused, or else raise."""
        parameter = _refused_parameter(error)
        if parameter == "with" and self.details:
            return replace(self, details=False)
        if parameter == "topic" and self.topic.endswith("*") and self.topic != EVERY_TOPIC:
            return replace(self, topic=EVERY_TOPIC)
        raise error


@dataclass(frozen=True, slots=True)
class EntrySource:
    """Reads the entries that match the filter `topic`, from the log whose id starts with `log`."""

    retrier: Retrier
    topic: str
    log: str = ""

    async def connect(self) -> EntrySource:
        """Check that the token may read the topic, and return a source bound to the current log."""
        answer = await self._request({"last": 0}, Freshness(), None)
        if not self.retrier.nodes.is_told:  # Learn the other nodes now: later this one may be down.
            self.retrier.nodes.told(await self.retrier.status(answer.url))
        return replace(self, log=log_of(answer))

    async def page(self, first: int, limit: int, fresh: Freshness) -> Chunk:
        """Read from `first` on. Raises `TrimmedError` if that entry has been deleted."""
        bytes_max = PAGE_BYTES_MAX if limit > 1 else None
        answer = await self._request({"from": first, "limit": limit}, fresh, bytes_max)
        _check_log(answer, self.log)
        if first < _first_id(answer):  # To a node, from=1 means the first entry that still exists.
            detail, fields = f"Entry {first} was deleted.", {"first": _first_id(answer)}
            problem = Problem("trimmed", 410, detail, detail, False, answer.url, fields)  # noqa: FBT003
            raise TrimmedError(problem)
        entries = decode_page(answer)
        if answer.is_cut and not entries:
            return await self.page(first, 1, fresh)
        if entries and (answer.is_cut or has_more(answer) or len(entries) == limit):
            return Chunk(self._matching(entries), entries[-1].id, has_more=True)
        return Chunk(self._matching(entries), max(first - 1, committed_of(answer)))

    async def follow(self, first: int) -> AsyncGenerator[Chunk, None]:
        """Yield new entries until one stream ends. The caller continues with `page`.

        A stream that reconnected by itself from id 1 would not notice a trim in between.
        """
        retrier, query = replace(self.retrier, retry_for_s=0), _Query(self.topic)
        cursor = f"{first}-{self.log}" if self.log else first
        while True:
            parts = follow_log(
                retrier, cursor, topic=query.topic, details=query.details, retry_for_s=0
            )
            try:
                async with aclosing(parts):
                    async for part in parts:
                        if part:
                            yield Chunk(self._matching(part), part[-1].id)
            except RequestError as error:
                with suppress(RequestError):
                    query = query.simplified(error)
                    continue
            except (ClosedError, OtherLogError):
                raise
            except ClientError:
                pass  # `page` asks every node, and so can tell whether the error is permanent.
            return

    async def _request(
        self, where: Mapping[str, Value], fresh: Freshness, bytes_max: int | None
    ) -> Answer:
        query, refusal = _Query(self.topic), None
        while True:
            selection = {"topic": query.topic, "with": WITH_DETAILS if query.details else None}
            try:
                return await _get(self.retrier, {**where, **selection}, fresh, bytes_max)
            except NotAllowedError:
                if refusal is None or query.topic == self.topic:
                    raise
                detail = (
                    "This node is too old to read by prefix, and the token may not read all "
                    "topics. Upgrade the node, or consume a single topic."
                )
                raise RequestError(replace(refusal, detail=detail)) from None
            except RequestError as error:
                query, refusal = query.simplified(error), error.problem

    def _matching(self, entries: list[Entry]) -> list[Entry]:
        return [entry for entry in entries if matches_topic(self.topic, entry.topic)]
