"""The operations of the client API, implemented once for `AsyncClient` and `Client`.

Both classes take their methods, signatures and docstrings from here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from math import inf
from typing import Generic, TypeVar

from replog.client.arguments import Json, Key, filter_text, key_text, list_of, plain, text_of
from replog.client.consumer.source import Start, parse_start, resolve_start
from replog.client.errors import (
    ClientError,
    ClosedError,
    InDoubtError,
    NotANodeError,
    PreconditionFailedError,
)
from replog.client.pagination import (
    Entries,
    ReadRange,
    Topics,
    ask,
    follow_log,
    list_topics,
    read_pages,
)
from replog.client.retry import Doubt, Retrier, RetryBudget, is_forgotten
from replog.client.times import Time, time_text
from replog.client.wire import (
    ANSWER_WITHIN_S,
    CONSUMERS,
    HEALTH,
    JSON,
    STATUS_WITHIN_S,
    WITH_DETAILS,
    Acks,
    Answer,
    Appended,
    AppendedMany,
    AppendOptions,
    Call,
    Consumer,
    Entry,
    Expect,
    Freshness,
    Level,
    NodeStatus,
    Place,
    Request,
    Status,
    WriteConcern,
    acks_request,
    append_request,
    appended,
    appended_many,
    batch_request,
    consumer_request,
    decode_acks,
    decode_status,
    decoded,
    encode_batch,
    id_and_log,
    path_of,
    topic_of,
)


class Operations:
    """The operations of one client, which sends its requests through `asking`."""

    def __init__(self, asking: Retrier) -> None:
        self.asking = asking
        self.nodes = asking.nodes
        self._surroundings = asking.surroundings

    # --- appending ------------------------------------------------------------------------------

    async def append(
        self,
        message: Json,
        *,
        w: WriteConcern | None = None,
        timeout: float | None = None,
        key: Key | None = None,
        expect: Expect | None = None,
        topic: str | None = None,
        retry_for: float | None = None,
    ) -> Appended:
        """Append one entry and wait until `w` nodes have it on disk.

        Retries are safe: every append carries an idempotency key, so it is stored only once.

        Args:
            message: a string; or a dict, list or dataclass, which is stored as compact JSON.
            w: 1, 2 …, "majority" or "all"; None uses the node's setting ("all" by default).
            timeout: seconds after which the call returns a pending result, or raises if no node was
                reached. None waits for `w` indefinitely.
            key: your own idempotency key, a UUID or 1 to 255 bytes of text; None generates one.
            expect: append only if this is the log's last id, or, with a topic, only if the topic
                has no later entry. 0 means no entries at all. A dict gives such an id for each of
                several topics, which the append does not have to write.
            topic: the entry's topic, 1 to 255 bytes. A topic is created by its first entry.
            retry_for: seconds to retry after a failure, once any append of this client may be
                stored. It replaces the client's setting, and `timeout` then limits only the wait
                for `w`.

        Raises:
            InDoubtError: the entry may be stored; append it again with the error's `key`. Every
                other error means that nothing was stored.
            UnreachableError: no node could be reached.
            NotANodeError: the response did not come from a node.
            ProblemError: a node rejected the append; the subclass gives the reason.
        """
        key, text = self._key(key), text_of(message)
        result = await self._append(
            lambda terms: append_request(text, key, terms),
            lambda answer: appended(answer, key),
            AppendOptions(w, timeout, _expect(expect), _topic(topic)),
            key,
            retry_for,
        )
        self.nodes.appended(result.id)
        return result

    async def append_many(
        self,
        messages: Iterable[Json],
        *,
        w: WriteConcern | None = None,
        timeout: float | None = None,
        key: Key | None = None,
        keys: Iterable[Key] | None = None,
        expect: Expect | None = None,
        topic: str | None = None,
        topics: Iterable[str | None] | None = None,
        retry_for: float | None = None,
    ) -> AppendedMany:
        """Append a batch atomically, with consecutive ids.

        A node accepts up to 10,000 entries and 16 MiB at once; a `Producer` batches any number of
        appends. The other arguments and the errors are those of `append`.

        Args:
            key: one idempotency key for the whole batch.
            keys: one key per message, instead of `key`.
            topic: one topic for the whole batch.
            topics: one topic or None per message, instead of `topic`. If `expect` is a single id,
                they must all be the same.
        """
        listed = [text_of(message) for message in list_of(messages, "messages")]
        own_keys = None if keys is None else [key_text(one) for one in list_of(keys, "keys")]
        own_topics = None if topics is None else [_topic(one) for one in list_of(topics, "topics")]
        if not listed:
            raise ValueError("append_many needs at least one message")
        if own_keys is not None and (key is not None or len(own_keys) != len(listed)):
            raise ValueError("give one key for the batch, or as many keys as messages")
        if own_topics is not None and (topic is not None or len(own_topics) != len(listed)):
            raise ValueError("give one topic for the batch, or as many topics as messages")
        batch_key = None if own_keys is not None else self._key(key)
        body = encode_batch(listed, own_keys, own_topics)
        terms = AppendOptions(
            w, timeout, _expect(expect), _topic(topic), has_own_topics=own_topics is not None
        )
        return await self.append_encoded(
            body, JSON, key=batch_key, terms=terms, retry_for=retry_for
        )

    async def append_encoded(
        self,
        body: bytes,
        media_type: str,
        *,
        key: str | None,
        terms: AppendOptions,
        retry_for: float | None = None,
    ) -> AppendedMany:
        """Append a batch that is encoded already."""
        result = await self._append(
            lambda terms: batch_request(body, media_type=media_type, key=key, terms=terms),
            lambda answer: appended_many(answer, key),
            terms,
            key,
            retry_for,
        )
        self.nodes.appended(result.last)
        return result

    def new_key(self) -> str:
        return self._surroundings.new_key()

    def _key(self, given: Key | None) -> str:
        return self.new_key() if given is None else key_text(given)

    async def _append(
        self,
        make: Callable[[AppendOptions], Request],
        decode: Callable[[Answer], A],
        terms: AppendOptions,
        key: str | None,
        retry_for: float | None,
    ) -> A:
        started = self._surroundings.clock()
        appending = AppendOperation(self.asking, make, decode, terms, key, started, retry_for)
        return await appending.until_held()

    # --- acknowledgements -----------------------------------------------------------------------

    async def acks(self, id: Place, *, w: WriteConcern | None = None) -> Acks:
        """Return which nodes have the entry now, and whether `w` (default: all) is met."""
        request = acks_request(id, w=w, wait_s=None)
        return await self.asking.master(
            lambda url: Call(url, request, ANSWER_WITHIN_S),
            decode_acks,
            within_s=None,
        )

    async def wait_for(
        self, id: Place, *, w: WriteConcern | None = None, timeout: float | None = None
    ) -> Acks:
        """Wait until `w` nodes (default: all) have an entry that is already stored.

        After `timeout` seconds, the call returns with `is_met` False, or raises the last error if
        no node responded. None waits indefinitely.
        """
        clock = self._surroundings.clock
        ends_at = inf if timeout is None else clock() + timeout

        def make_call(url: str) -> Call:
            left_s = max(0.0, round(ends_at - clock(), 3))
            wait_s = min(ACKS_WAIT_S, left_s)
            silence_s = self.asking.silence_s(wait_s, left_s=None if timeout is None else left_s)
            return Call(url, acks_request(id, w=w, wait_s=wait_s), silence_s)

        while True:
            left_s = None if timeout is None else max(0.0, ends_at - clock())
            acks = await self.asking.master(make_call, decode_acks, within_s=left_s)
            if acks.is_met or clock() >= ends_at:
                return acks

    # --- reading --------------------------------------------------------------------------------

    async def get(
        self,
        id: Place,
        *,
        details: bool = False,
        min_id: Place | None = None,
        max_lag: float | None = None,
        level: Level | None = None,
        timeout: float | None = None,
    ) -> Entry:
        """Return one entry from any node. A client always sees its own appends.

        Args:
            details: include the entry's topic, time and author.
            min_id: the node must serve the log at least up to this id.
            max_lag: the node must have been caught up with the master within this many seconds.
            level: "master" confirms the read with the master, which makes it linearizable.
            timeout: seconds to wait for a node that meets these requirements, 10 by default.

        Raises:
            UnknownIdError: there is no such entry.
            NotFreshError: no node met the requirements in time.
        """
        known = min(id_and_log(id)[0], self.nodes.seen_id)
        fresh = self._fresh(known if min_id is None else min_id, max_lag, level, timeout)
        shown = {"with": WITH_DETAILS} if details else {}
        answer = await ask(
            self.asking,
            lambda query: Request("GET", path_of(f"/logs/{id}", {**shown, **query})),
            fresh,
        )
        entry = decoded(answer, Entry)
        self.nodes.saw(entry.id)
        return entry

    def read(
        self,
        from_: Place | None = None,
        limit: int | None = None,
        *,
        last: int | None = None,
        since: Time | None = None,
        until: Time | None = None,
        topic: str | None = None,
        by: str | None = None,
        contains: str | None = None,
        details: bool = False,
        min_id: Place | None = None,
        max_lag: float | None = None,
        level: Level | None = None,
        timeout: float | None = None,
        page: int | None = None,
    ) -> Entries:
        """Iterate over the entries that were committed when the iteration began, in order.

        Pages are fetched on demand from any healthy node. They include everything that this client
        has appended or read before. The other arguments are those of `get`.

        Args:
            from_: the first id, or the cursor (`place`) of an earlier iteration; None is the start.
            limit: the maximum number of entries.
            last: read the last N entries, instead of starting at `from_`.
            since: start at this time instead of at `from_`. It is a datetime with a time zone, an
                RFC 3339 time, or an age such as "15m" or "7d".
            until: stop before this time, which is given like `since`.
            topic: only this topic's entries, to which `limit` and `last` then apply. "order-*" is a
                prefix, and "*" is all entries. Each entry includes its topic.
            by: only the entries that the token with this name appended.
            contains: only the entries whose message contains this literal, case-sensitive text.
            details: include each entry's topic, time and author.
            page: the number of entries per request; None makes pages of about 2 MiB.
        """
        fresh = self._fresh(
            self.nodes.seen_id if min_id is None else min_id, max_lag, level, timeout
        )
        since = None if since is None else time_text(since, "since")
        until = None if until is None else time_text(until, "until")
        topic, by = filter_text(topic, "topic"), filter_text(by, "by")
        contains = filter_text(contains, "contains")
        where = ReadRange(from_, limit, last, since, page, topic, until, details, by, contains)
        return read_pages(self.asking, where, fresh)

    def follow(
        self,
        from_: Place | None = None,
        *,
        topic: str | None = None,
        details: bool = False,
        retry_for: float | None = None,
    ) -> Entries:
        """Iterate over the log forever, waiting for new entries. Each comes once, in order.

        If a node fails, the iteration resumes after the last entry at another node. Close the
        iterator, or leave the loop, to end it. The iterator's `place` is a cursor that you can
        store and pass as `from_` to resume. A cursor is valid only for the same log.

        Args:
            from_: the first id (1 for everything), or the cursor of an earlier iteration. None
                yields only entries that are committed after the first entry is requested.
            topic: only this topic; "order-*" is a prefix, and "*" is all entries, as in `read`.
            details: include each entry's topic, time and author.
            retry_for: raise after this many seconds without a reachable node. None retries forever,
                once a node has been reached.
        """
        topic = filter_text(topic, "topic")
        return follow_log(self.asking, from_, topic=topic, details=details, retry_for_s=retry_for)

    def topics(self, prefix: str = "") -> Topics:
        """Iterate over the topics that start with `prefix`, in the byte order of their names.

        Pages are fetched on demand, and reflect everything that this client has appended.
        """
        prefix = filter_text(prefix, "prefix") or ""
        if "*" in prefix:  # No topic contains it, so the list would always be empty.
            raise ValueError(f"prefix must be the start of a topic name, without *, got {prefix!r}")
        return list_topics(self.asking, prefix)

    # --- consumers ------------------------------------------------------------------------------

    async def consumers(self) -> list[Consumer]:
        """Return all consumers of the log, by name, as the master knows them if there is one."""
        return await self.asking.master(
            lambda url: Call(url, CONSUMERS, ANSWER_WITHIN_S),
            lambda answer: decoded(answer, list[Consumer]),
            within_s=None,
        )

    async def set_consumer(self, name: str, from_: Start) -> None:
        """Set the next entry of a consumer, even while it runs. A new name creates a consumer.

        Its failed entries stay on its list until they are processed or dismissed.

        Args:
            from_: an id, a cursor, "start", "now" or a time.
        """
        first = await resolve_start(self.asking, parse_start(from_, "from_"), "from_")
        await self._change(consumer_request("PUT", name, {"handled_id": first - 1}))

    async def delete_consumer(self, name: str) -> None:
        """Delete a consumer and its offset. Processes that run it stop within seconds."""
        await self._change(consumer_request("DELETE", name))

    async def retry_failed(self, name: str, id: int) -> None:
        """Request one more attempt at a failed entry, without waiting for the attempt."""
        await self._change(consumer_request("POST", name, below=f"{_failed_path(id)}/retry"))

    async def dismiss_failed(self, name: str, id: int) -> None:
        """Remove an entry from a consumer's failed entries without processing it."""
        await self._change(consumer_request("DELETE", name, below=_failed_path(id)))

    async def _change(self, request: Request) -> None:
        await self.asking.master(
            lambda url: Call(url, request, ANSWER_WITHIN_S), lambda _: None, within_s=None
        )

    # --- helpers --------------------------------------------------------------------------------

    def _fresh(
        self, min_id: Place, max_lag: float | None, level: Level | None, timeout: float | None
    ) -> Freshness:
        return Freshness(min_id or None, max_lag, level, timeout)

    # --- the cluster ----------------------------------------------------------------------------

    async def status(self) -> Status:
        """Return the status of this client's nodes, and of the members that they report."""
        nodes: list[NodeStatus] = []
        unreachable: dict[str, str] = {}
        queue = list(self.nodes.urls)
        for url in queue:
            verdict = await self.asking.ask(Call(url, HEALTH, STATUS_WITHIN_S))
            if isinstance(verdict, Answer):
                try:
                    node = decode_status(verdict)
                except NotANodeError as error:
                    unreachable[url] = str(error)
                    continue
                if node.node_id in {other.node_id for other in nodes if other.node_id is not None}:
                    continue  # One node can have several URLs.
                nodes.append(node)
                named = (*node.members, *(other.url for other in node.secondaries))
                queue += [other for other in named if other not in queue]
            else:
                unreachable[url] = str(verdict.error)
        return Status(tuple(nodes), unreachable)


def _expect(given: Expect | None) -> Expect | None:
    """Validate and copy conditions on several topics, so that every retry sends the same ones."""
    if not isinstance(given, Mapping):
        return given
    conditions = {topic_of(topic): plain(place) for topic, place in given.items()}
    for place in conditions.values():
        id_and_log(place)
    return conditions or None


def _failed_path(entry_id: object) -> str:
    if isinstance(entry_id, bool) or not isinstance(entry_id, int):
        raise TypeError(f"id must be an int, got {entry_id!r}")
    return f"/failed/{entry_id:d}"


def _topic(given: str | None) -> str | None:
    return None if given is None else topic_of(given)


# --- waiting for the write concern --------------------------------------------------------------

STORED_WITHIN_S = 1.0
"""How long the append request itself waits for `w` before the node returns the id.

A long request risks being cut off and resent. It would then be stored twice if the nodes had
forgotten its key, which takes a busy log only a second.
"""
FIRST_ACKS_WAIT_S = 1.0
"""The wait of the first acknowledgements request, which also identifies the node at that URL."""
ACKS_WAIT_S = 30.0
"""The wait of each later request. Proxies often cut off requests after 60 s."""

A = TypeVar("A", Appended, AppendedMany)


@dataclass(slots=True)
class AcceptingMaster:
    """The master that stored an append. At another master, the id may mean a different entry.

    Attributes:
        node_id: None until the master has reported the entry's acknowledgements.
        is_gone: a different node now responds at the master's URL.
    """

    url: str
    node_id: str | None = None
    is_gone: bool = False

    def has_told(self, acks: Acks) -> bool:
        """Return whether `acks` came from this master."""
        node_id = acks.nodes[0].node_id if acks.nodes else None
        self.is_gone = self.node_id is not None and node_id != self.node_id
        if not self.is_gone:
            self.node_id = node_id
        return not self.is_gone


@dataclass(slots=True)
class AppendOperation(Generic[A]):
    """One append, from its first request until its write concern is met.

    Attributes:
        make: builds the request from the options.
        started: when the user's call began.
        retry_for_s: as in `Retrier.master`.
    """

    asking: Retrier
    make: Callable[[AppendOptions], Request]
    decode: Callable[[Answer], A]
    terms: AppendOptions
    key: str | None
    started: float
    retry_for_s: float | None = None
    _keeper: AcceptingMaster = field(default_factory=lambda: AcceptingMaster(""))

    async def until_held(self) -> A:
        """Store the append, and wait until `w` nodes have it or the time is up.

        Raises:
            ClientError: as in `Retrier.master`. Once the append is stored, only `InDoubtError`.
        """
        pauses = RetryBudget(self.asking.surroundings, retry_for_s=None)
        stored = await self._store(self.terms, self._doubt())
        while stored.is_pending and self._left_s() > 0:
            acks = await self._wait(stored)
            if acks is not None and self._keeper.has_told(acks):
                pauses.restore()
                stored = replace(
                    stored,
                    is_pending=not acks.is_met,
                    held=len(acks.nodes),
                    required=acks.required,
                    holders=tuple(node.url for node in acks.nodes),
                )
            elif self._left_s() > 0:
                await self.asking.surroundings.pause(min(pauses.pause_s() or 0.0, self._left_s()))
                stored = await self._find_again(stored)
        return stored

    def _left_s(self) -> float:
        if self.terms.timeout_s is None:
            return inf
        return max(0.0, self.terms.timeout_s - self.asking.surroundings.clock() + self.started)

    def _call(self, url: str, request: Request, wait_s: float) -> Call:
        left_s = None if self.terms.timeout_s is None else self._left_s()
        silence_s = self.asking.silence_s(wait_s, left_s=left_s)
        return Call(url, request, silence_s)

    def _doubt(self) -> Doubt:
        return Doubt(
            can_store=True,
            key=self.key,
            log_at=self.asking.nodes.log_at,
            is_of_topics=self.terms.is_of_topics,
        )

    async def _store(self, terms: AppendOptions, doubt: Doubt, *, is_stored: bool = False) -> A:
        def make_call(url: str) -> Call:
            wait_s = round(min(STORED_WITHIN_S, self._left_s()), 3)
            return self._call(url, self.make(replace(terms, timeout_s=wait_s)), wait_s)

        def decode(answer: Answer) -> A:
            result = self.decode(answer)
            self._keeper = AcceptingMaster(answer.url)
            return result

        within_s = None if terms.timeout_s is None else self._left_s()
        return await self.asking.master(
            make_call,
            decode,
            within_s=within_s,
            doubt=doubt,
            retry_for_s=self.retry_for_s,
            is_stored=is_stored,
        )

    async def _wait(self, stored: A) -> Acks | None:
        """Fetch the acknowledgements from the accepting master, or return None if that fails."""
        longest_s = FIRST_ACKS_WAIT_S if self._keeper.node_id is None else ACKS_WAIT_S
        wait_s = round(min(longest_s, self._left_s()), 3)
        request = acks_request(_ids(stored)[-1], w=self.terms.w, wait_s=wait_s)
        try:
            verdict = await self.asking.ask(self._call(self._keeper.url, request, wait_s))
            return decode_acks(verdict) if isinstance(verdict, Answer) else None
        except NotANodeError:
            return None
        except ClosedError as error:
            raise InDoubtError(str(error), self.key) from error

    async def _find_again(self, stored: A) -> A:
        """Look up the append in the current master's log.

        A new master may lack the entry and have reused its id. So the append is resent with its key
        and on the condition that the log ends just before it, which rules out a duplicate.

        An append with topics cannot use that condition, because `expect` then refers to a topic. It
        is resent unchanged, but only while no node can have forgotten its key.
        """
        ids = _ids(stored)
        terms, doubt = replace(self.terms, expect=ids[0] - 1), self._doubt()
        try:
            if self.terms.is_of_topics:
                if await self._is_keeper_there():
                    return stored
                terms, doubt = self.terms, replace(doubt, log_at=ids[0] - 1, is_there=True)
            return await self._store(terms, doubt, is_stored=True)
        except PreconditionFailedError as error:
            if not is_forgotten(ids[-1], error.last_id):
                raise InDoubtError(
                    f"the new master does not have the entry: {error}", self.key
                ) from error
            if self._keeper.is_gone or error.problem.url != self._keeper.url:
                raise InDoubtError(
                    f"the append was stored as entry {ids[-1]} on a master that is gone, and the "
                    f"log has grown enough to forget its key: check the log first ({error})",
                    self.key,
                ) from error
            return stored  # The key is forgotten, but the id is still valid.
        except InDoubtError:
            if self._left_s() > 0:
                raise
        except ClientError as error:
            if self._left_s() > 0:
                raise InDoubtError(str(error), self.key) from error
        return stored

    async def _is_keeper_there(self) -> bool:
        """Return whether the accepting master is still there, so that the id is still valid."""
        node_id = self._keeper.node_id
        if node_id is None:
            return False
        node = await self.asking.status(self._keeper.url)
        return node is not None and node.role == "master" and node.node_id == node_id


def _ids(stored: Appended | AppendedMany) -> range:
    return stored.ids if isinstance(stored, AppendedMany) else range(stored.id, stored.id + 1)
