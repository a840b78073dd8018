"""What a client asks of a node and gets from it, as values, and how they are written.

PURE. docs/reference/http.md describes requests and answers.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache
from itertools import repeat
from typing import Literal, TypeAlias, TypeVar
from urllib.parse import quote, urlencode, urlsplit

import msgspec

from replog.client.arguments import consumer_name, plain
from replog.client.errors import NotANodeError

JSON = "application/json"
NDJSON = "application/x-ndjson"
PROBLEM = "application/problem+json"

ANSWER_WITHIN_S = 10.0
"""How long a node may be silent beside the time that it was asked to wait."""

STATUS_WITHIN_S = 5.0

Value = str | int | float | None
T = TypeVar("T")


# --- what the calls of a client give back -------------------------------------------------------

WriteConcern: TypeAlias = int | Literal["majority", "all"]
"""How many nodes, the master counted, must hold an entry on disk before the answer."""

Level: TypeAlias = Literal["committed", "master"]


class Entry(
    msgspec.Struct,
    frozen=True,
    gc=False,
    eq=False,
    omit_defaults=True,
    repr_omit_defaults=True,
):
    """One message and its place in the log. Two are equal also if one lacks `time` and `by`.

    Attributes:
        topic: None where it has none, and where the read did not ask for topics.
        time: when it was stored, by the master's clock; None if the read did not ask for details.
        by: the name of the token that appended it, if the nodes want tokens; as `time`.
    """

    id: int
    message: str
    topic: str | None = None
    time: datetime | None = None
    by: str | None = None

    def json(self) -> object:
        """Parse the message as JSON, and raise `ValueError` if it is not JSON."""
        return json.loads(self.message)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Entry):
            return NotImplemented
        return self._compared == other._compared

    def __hash__(self) -> int:
        return hash(self._compared)

    @property
    def _compared(self) -> tuple[int, str, str | None]:
        return self.id, self.message, self.topic


Place: TypeAlias = int | str
"""What names an entry: its id, or that and the log that it is of, such as "43-1f3a9c2b"."""

Expect: TypeAlias = Place | Mapping[str, Place]
"""The condition of an append: the last entry of the log or its topic, or of each named topic."""

LOG_DIGITS = 8
_PLACE = re.compile(rf"(0|[1-9][0-9]{{0,14}})(?:-([0-9a-f]{{{LOG_DIGITS}}}))?")


def is_place(text: str) -> bool:
    return _PLACE.fullmatch(text) is not None


def id_and_log(place: Place) -> tuple[int, str]:
    """Return the id in a place, and how the id of its log begins: "" where it does not say.

    Raises:
        ValueError: it is none.
    """
    found = _PLACE.fullmatch(str(place))
    if found is None:
        raise ValueError(f"got {place!r}, expected an id, or a cursor such as 43-1f3a9c2b")
    return int(found[1]), found[2] or ""


class Part(list[Entry]):
    """Some entries in their order, and how the id of their log begins: "" if nobody told."""

    __slots__ = ("log",)

    def __init__(self, entries: Iterable[Entry], log: str) -> None:
        super().__init__(entries)
        self.log = log

    def place_behind(self, count: int) -> str:
        """Return where to go on behind the first `count` of them."""
        next_id = self[count - 1].id + 1
        return f"{next_id}-{self.log}" if self.log else str(next_id)


class Topic(msgspec.Struct, frozen=True, gc=False):
    """A topic that has entries.

    Attributes:
        topic: its name.
        count: how many entries it has.
        last_id: of its last entry: what an append to it expects.
    """

    topic: str
    count: int
    last_id: int


SILENT_AFTER_S = 10.0
"""Whoever runs a consumer says every 3 s that it lives."""


class Consumer(msgspec.Struct, frozen=True, kw_only=True):
    """A consumer, whose place the log keeps.

    Attributes:
        handled_id: every entry up to there was handled, or is among `failed`.
        lag: how many entries stand behind that.
        holder: the process that runs it; None for none.
        heard_s: how long ago that was heard; None where the master did not say so.
        failed: the entries that are set aside, each with its error.
    """

    name: str = msgspec.field(name="consumer")
    handled_id: int
    lag: int
    holder: str | None = None
    heard_s: float | None = None
    failed: dict[int, str] = {}

    @property
    def is_silent(self) -> bool:
        """Whether the process that ran it seems to be gone: another one gets the name at once."""
        return self.heard_s is not None and self.heard_s > SILENT_AFTER_S


class Leased(Consumer, frozen=True, kw_only=True):
    """A consumer that this process runs, under a lease."""

    lease: str | None = None
    retry: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Appended:
    """An entry that is stored.

    Attributes:
        is_pending: it is not on as many nodes as asked for yet, and gets there by itself;
            `wait_for` waits for it. Never append it again.
        is_replayed: it was stored by an earlier request with the same key.
        held: how many nodes hold it on disk, as far as the answer says.
        nodes: how many nodes the cluster has; None where the answer does not say.
        key: its idempotency key, the one that was given or one that was made.
        required: how many nodes `w` asks for; None where the answer does not say.
        holders: the URLs of nodes that hold it, where it had to be waited for.
    """

    id: int
    is_pending: bool
    is_replayed: bool
    held: int
    nodes: int | None
    key: str
    required: int | None = None
    holders: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class AppendedMany:
    """A batch that is stored: all of it, as the ids `first` to `last`. Else as `Appended`.

    Attributes:
        key: of the whole batch; None where the messages have keys of their own.
    """

    first: int
    last: int
    is_pending: bool
    is_replayed: bool
    held: int
    nodes: int | None
    key: str | None
    required: int | None = None
    holders: tuple[str, ...] = ()

    @property
    def ids(self) -> range:
        return range(self.first, self.last + 1)


class Ack(msgspec.Struct, frozen=True, kw_only=True):
    """One node that holds an entry on disk.

    Attributes:
        since: when the master learned of it, RFC 3339; None where it does not know.
        last_id: of the node's durable log.
        head: hash of the node's durable log.
    """

    url: str
    node_id: str | None = None
    since: str | None = None
    last_id: int | None = None
    head: str | None = None


class Acks(msgspec.Struct, frozen=True, kw_only=True):
    """Which nodes hold an entry on disk.

    Attributes:
        required: how many nodes `w` asks for.
        is_met: so many hold it.
    """

    id: int
    required: int
    is_met: bool = msgspec.field(name="met")
    nodes: tuple[Ack, ...] = msgspec.field(name="acks")


class SecondaryStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A secondary as its master sees it; None is "not known".

    Attributes:
        delay_s: an injected delay.
        problem: why its link was ended.
        unreached: URLs of nodes that it does not reach, though they answer the master.
    """

    url: str
    health: str | None = None
    link: str | None = None
    last_id: int | None = None
    lag: int | None = None
    last_contact_s: float | None = None
    delay_s: float | None = None
    problem: str | None = None
    unreached: tuple[str, ...] = ()


class MasterStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A master as its secondary sees it, or saw it last."""

    url: str | None = None
    health: str | None = None
    last_contact_s: float | None = None


class Reach(msgspec.Struct, frozen=True, kw_only=True):
    """How many nodes a master needs, where it needs any, and reaches.

    Attributes:
        voters: how many elect it.
    """

    required: int | None = None
    reachable: int = 0
    voters: int = 0


class DamagedRange(msgspec.Struct, frozen=True, kw_only=True):
    """Entries from `first_id` on that do not verify on a node's disk."""

    first_id: int | None = None
    segment: str | None = None
    offset: int | None = None
    reason: str | None = None


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """What one node says of itself.

    Attributes:
        status: "ok", or the first reason why not.
        committed_id: readers of this node see everything up to here.
        head: hash of the durable log: equal heads mean identical logs.
        secondaries: on a master, each of the others.
        members: on a secondary, the URLs of all nodes, its master's first.
        first_id: the first entry that it has.
        missing_id: up to here entries are missing that nobody trimmed; 0 where none are.
        trim_paused: on a master, why old entries stay beyond the limits, for people.
        reasons: why it is not ready, and ways out, for people.
        master: on a secondary, as far as one is known.
        voting: None where the master is fixed.
    """

    url: str = ""
    role: str
    status: str
    node_id: str | None = None
    log_id: str | None = None
    epoch: int | None = None
    last_id: int = 0
    committed_id: int = 0
    head: str | None = None
    secondaries: tuple[SecondaryStatus, ...] = ()
    members: tuple[str, ...] = ()
    first_id: int = 1
    missing_id: int = 0
    trim_paused: str | None = None
    reasons: tuple[str, ...] = ()
    master: MasterStatus | None = None
    voting: Reach | None = None
    quorum: Reach | None = None
    damage: tuple[DamagedRange, ...] = ()
    delay_s: float | None = None


@dataclass(frozen=True, slots=True)
class Status:
    """The nodes of a client, as they answer now.

    Attributes:
        unreachable: URLs that did not answer, with the reason.
    """

    nodes: tuple[NodeStatus, ...]
    unreachable: dict[str, str]

    @property
    def master(self) -> NodeStatus | None:
        masters = [node for node in self.nodes if node.role == "master"]
        return max(masters, key=lambda node: node.epoch or 0, default=None)


# --- URLs ---------------------------------------------------------------------------------------

DEFAULT_URL = "http://127.0.0.1:8000"

_LOGIN = re.compile(r"(?:(?<=//)|^(?!\w+://)).*@")
"""What may be a name and a password in a text that is no URL."""


_NEXT_URL = re.compile(r"\s*,\s*(?=https?://)", re.IGNORECASE)
"""A comma between two URLs. Other commas may be part of a password."""


def split_urls(given: str | Sequence[str]) -> list[str]:
    """Return the URLs in a comma-separated string, or in a sequence of such strings."""
    texts = [given] if isinstance(given, str) else given
    return [url for text in texts for url in _NEXT_URL.split(plain(text).rstrip(", "))]


def urls_of(given: str | Sequence[str]) -> tuple[str, ...]:
    """Return the URLs of nodes, their scheme in small letters, without login and slash at the end.

    Raises:
        ValueError: one of them is no URL of a node, or there is none.
    """
    urls = []
    for text in split_urls(given):
        url = url_of(text)
        if url is None:
            shown = _LOGIN.sub("", text)
            raise ValueError(f'got "{shown}", which is no URL of a node: one is {DEFAULT_URL}')
        host = urlsplit(url).netloc
        urls.append(url.replace(host, host.rpartition("@")[2], 1))
    if not urls:
        raise ValueError("give at least one URL of a node")
    return tuple(urls)


def url_of(text: str) -> str | None:
    """Return a URL as it is asked; None where it is none. A proxy may show a node under a path."""
    try:
        parts = urlsplit(text)
        is_host = bool(parts.hostname) and parts.port != 0  # raises ValueError where it is none
    except ValueError:
        return None
    is_more = parts.query or parts.fragment or not text.isprintable() or " " in text
    is_more = is_more or "," in (parts.hostname or "")
    if parts.scheme not in {"http", "https"} or not is_host or is_more:
        return None
    return parts.scheme + text[len(parts.scheme) :].rstrip("/")


# --- requests and answers -----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Request:
    """`path` holds the query, percent-encoded."""

    method: str
    path: str
    headers: tuple[tuple[str, str], ...] = ()
    body: bytes | None = None


HEALTH = Request("GET", "/health")


@dataclass(frozen=True, slots=True)
class Call:
    """A request to one node.

    Attributes:
        answer_within_s: how long the node may be silent; None is without limit.
        bytes_max: about where a longer answer is cut; None takes it whole.
    """

    url: str
    request: Request
    answer_within_s: float | None
    bytes_max: int | None = None


@dataclass(frozen=True, slots=True)
class Answer:
    """An answer, whole unless `is_cut`; the names of headers are in small letters."""

    url: str
    status: int
    headers: Mapping[str, str]
    body: bytes
    is_cut: bool = False


@dataclass(frozen=True, slots=True)
class Failed:
    """No answer, or not a whole one.

    Attributes:
        has_left: the request may have reached a node.
        is_hopeless: it cannot be sent as it is, now or later.
    """

    url: str
    reason: str
    has_left: bool
    is_hopeless: bool = False


def path_of(path: str, query: Mapping[str, Value]) -> str:
    """Return `path` with those parameters that are given."""
    given = {name: value for name, value in query.items() if value is not None}
    return f"{path}?{urlencode(given)}" if given else path


# --- appending ----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class AppendOptions:
    """On which terms an append is made: what goes beside the messages.

    Attributes:
        topic: of all messages.
        has_own_topics: messages carry topics of their own.
    """

    w: WriteConcern | None = None
    timeout_s: float | None = None
    expect: Expect | None = None
    topic: str | None = None
    has_own_topics: bool = False

    @property
    def is_of_topics(self) -> bool:
        return self.topic is not None or self.has_own_topics or isinstance(self.expect, Mapping)

    def query(self) -> dict[str, Value]:
        """Return the options as parameters, except conditions on several topics."""
        expect = None if isinstance(self.expect, Mapping) else self.expect
        return {"w": self.w, "timeout": self.timeout_s, "expect": expect, "topic": self.topic}

    def path(self, query: Mapping[str, Value]) -> str:
        """Return the path of the append, with `query` and any conditions on several topics."""
        path = path_of("/logs", query)
        if not isinstance(self.expect, Mapping):
            return path
        conditions = [("expect", f"{topic}:{place}") for topic, place in self.expect.items()]
        return f"{path}{'&' if '?' in path else '?'}{urlencode(conditions, safe=':')}"


TOPIC_BYTES_MAX = 255
_TOPIC = re.compile(r"[^\x00-\x1f\x7f-\x9f*\ud800-\udfff]+")


def topic_of(topic: object) -> str:
    """Return the topic of an append as a plain string.

    Raises:
        TypeError, ValueError: it is invalid, and would make the node refuse a whole batch.
    """
    if not isinstance(topic, str):
        raise TypeError(f"a topic must be a str, got {topic!r}")
    return _valid_topic(topic)


@lru_cache(maxsize=10_000)  # A producer checks the same few topics again for each append.
def _valid_topic(topic: str) -> str:
    if _TOPIC.fullmatch(topic) is None or len(topic.encode()) > TOPIC_BYTES_MAX:
        raise ValueError(
            f"a topic has 1 to {TOPIC_BYTES_MAX} bytes of UTF-8 without control characters and *, "
            f"got {topic[:50]!r}"
        )
    return plain(topic)


def append_request(message: str, key: str, terms: AppendOptions) -> Request:
    body: dict[str, Value] = {"message": message, "key": key}
    body |= {name: value for name, value in terms.query().items() if value is not None}
    query: dict[str, Value] = {}
    if terms.expect is not None and not isinstance(terms.expect, Mapping):
        body["expect"], log = id_and_log(terms.expect)
        if log:  # JSON has a number there, and a query may have a place
            query["expect"] = terms.expect
            del body["expect"]
    request = msgspec.json.encode(body)
    return Request("POST", terms.path(query), (("Content-Type", JSON),), request)


class BatchEntry(msgspec.Struct, gc=False, omit_defaults=True):
    """One entry of a batch, as it is sent."""

    message: str
    key: str | None = None
    topic: str | None = None


def encode_batch(
    messages: Iterable[str], keys: Iterable[str] | None, topics: Iterable[str | None] | None
) -> bytes:
    """Return a batch as a JSON array."""
    none = repeat(None)
    return msgspec.json.encode([*map(BatchEntry, messages, keys or none, topics or none)])


def batch_request(
    body: bytes, *, media_type: str, key: str | None, terms: AppendOptions
) -> Request:
    """Return the append of a batch.

    Args:
        key: the whole batch's. It goes into the query, which takes any key as it stands: a header
            has no room for spaces at its ends, quotes mean something else in it, and it is ASCII.
    """
    query = {"key": key, **terms.query()}
    return Request("POST", terms.path(query), (("Content-Type", media_type),), body)


class _Log(msgspec.Struct):
    id: int


class _OneAnswer(msgspec.Struct):
    log: _Log
    required: int | None = None
    acks: tuple[str, ...] = ()


class _ManyAnswer(msgspec.Struct):
    first: int
    last: int
    required: int | None = None
    acks: tuple[str, ...] = ()


def appended(answer: Answer, key: str) -> Appended:
    body = decoded(answer, _OneAnswer)
    held, nodes = _counted(answer, body.acks)
    return Appended(
        id=body.log.id,
        is_pending=answer.status == 202,
        is_replayed=_is_replayed(answer),
        held=held,
        nodes=nodes,
        key=key,
        required=body.required,
        holders=body.acks,
    )


def appended_many(answer: Answer, key: str | None) -> AppendedMany:
    body = decoded(answer, _ManyAnswer)
    held, nodes = _counted(answer, body.acks)
    return AppendedMany(
        first=body.first,
        last=body.last,
        is_pending=answer.status == 202,
        is_replayed=_is_replayed(answer),
        held=held,
        nodes=nodes,
        key=key,
        required=body.required,
        holders=body.acks,
    )


def _counted(answer: Answer, acks: tuple[str, ...]) -> tuple[int, int | None]:
    held, _, nodes = answer.headers.get("log-acks", "").partition("/")
    return (
        int(held) if held.isdigit() else len(acks),
        int(nodes) if nodes.isdigit() else None,
    )


def _is_replayed(answer: Answer) -> bool:
    return answer.headers.get("idempotency-replayed") == "true"


# --- reading ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Freshness:
    """How fresh a read must be; `timeout_s` is how long it may take until it is, None is 10."""

    min_id: Place | None = None
    max_lag_s: float | None = None
    level: Level | None = None
    timeout_s: float | None = None

    def query(self, wait_s: float) -> dict[str, Value]:
        """Args: wait_s: how long the node may wait until it is so fresh."""
        lag = None if self.max_lag_s is None else round(1000 * self.max_lag_s)
        query: dict[str, Value] = {"min_id": self.min_id, "max_lag_ms": lag, "level": self.level}
        if any(value is not None for value in query.values()):
            query["timeout"] = round(wait_s, 3)
        return query


WITH_DETAILS = "all"
"""Of the parameter `with`: an entry's topic, time and author."""


def page_request(where: Mapping[str, Value]) -> Request:
    return Request("GET", path_of("/logs", where), (("Accept", NDJSON),))


def decode_page(answer: Answer) -> list[Entry]:
    """Return the entries of a page; of one that was cut, those that are whole."""
    if not answer.body.endswith(b"\n") and answer.body and not answer.is_cut:
        raise NotANodeError(f"{answer.url} answered half a page: is this a node?")
    return Lines().feed(answer.body)


def committed_of(answer: Answer) -> int:
    """Return up to where the node shows the log."""
    text = answer.headers.get("log-committed", "")
    if not (text.isascii() and text.isdigit()):
        raise NotANodeError(f"{answer.url} answered without Log-Committed: is this a node?")
    return int(text)


def log_of(answer: Answer) -> str:
    """Return how the id of the log begins that a page is of; "" where an older node answered."""
    return answer.headers.get("log-next", "").partition("-")[2]


def stream_request(first: int, topic: str | None, *, details: bool = False) -> Request:
    query = {"from": first, "topic": topic, "with": WITH_DETAILS if details else None}
    return Request("GET", path_of("/logs/stream", query), (("Accept", NDJSON),))


def topics_request(prefix: str, after: str | None, query: Mapping[str, Value]) -> Request:
    return Request("GET", path_of("/topics", {"prefix": prefix or None, "after": after, **query}))


def has_more(answer: Answer) -> bool:
    """Return whether another page follows."""
    return "link" in answer.headers


class Lines:
    """Splits a stream of NDJSON into entries as it arrives; blank lines are signs of life."""

    def __init__(self) -> None:
        self._rest: list[bytes] = []
        self._decoder = msgspec.json.Decoder(Entry)

    def feed(self, data: bytes) -> list[Entry]:
        """Return the entries that are whole now.

        Raises:
            NotANodeError: a line is no entry.
        """
        head, newline, tail = data.rpartition(b"\n")
        if not newline:
            self._rest.append(tail)
            return []
        whole = b"".join((*self._rest, head))
        self._rest = [tail] if tail else []
        try:
            return self._decoder.decode_lines(whole)
        except msgspec.MsgspecError as error:
            raise NotANodeError(
                f"a line of the stream is no entry ({error}): is this a node?"
            ) from error


# --- consumers ----------------------------------------------------------------------------------


CONSUMERS = Request("GET", "/consumers")


def consumer_request(method: str, name: str, body: object = None, *, below: str = "") -> Request:
    """Return a request about one consumer."""
    content = None if body is None else msgspec.json.encode(body)
    headers = () if body is None else (("Content-Type", JSON),)
    return Request(
        method, f"/consumers/{quote(consumer_name(name), safe='')}{below}", headers, content
    )


# --- receipts, status ---------------------------------------------------------------------------


def acks_request(id: Place, *, w: WriteConcern | None, wait_s: float | None) -> Request:
    return Request("GET", path_of(f"/logs/{id}/acks", {"w": w, "wait": wait_s}))


def decode_acks(answer: Answer) -> Acks:
    return decoded(answer, Acks)


def decode_status(answer: Answer) -> NodeStatus:
    return msgspec.structs.replace(decoded(answer, NodeStatus), url=answer.url)


def decoded(answer: Answer, kind: type[T]) -> T:
    """Raises: NotANodeError: the body is not what a node answers."""
    try:
        return msgspec.json.decode(answer.body, type=kind)
    except msgspec.MsgspecError as error:
        raise NotANodeError(
            f"{answer.url} does not answer as a node ({error}): is this one?"
        ) from error


# msgspec looks at a type when it meets it first, and crashes where two threads do so at once. An
# import runs in one thread.
for _kind in (
    Acks,
    Entry,
    NodeStatus,
    _OneAnswer,
    _ManyAnswer,
    list[Topic],
    Leased,
    list[Consumer],
):
    msgspec.json.Decoder(_kind)
