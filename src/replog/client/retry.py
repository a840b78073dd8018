"""Retry a request until a node answers: which node is next, after what pause, and for how long.

PURE. `responses.py` classifies each response.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Generic, Protocol, TypeVar

from replog.client.errors import (
    ClientError,
    ClosedError,
    InDoubtError,
    KeyReusedError,
    NotANodeError,
    NotFreshError,
    NotTheMasterError,
    PreconditionFailedError,
    ProblemError,
    StoppingError,
    TrimmedError,
    UnreachableError,
)
from replog.client.responses import (
    NODE_SPECIFIC_ERRORS,
    OutdatedNodeError,
    PermanentFailure,
    RetryLater,
    TryOtherNode,
    Verdict,
    judge,
)
from replog.client.wire import (
    ANSWER_WITHIN_S,
    HEALTH,
    STATUS_WITHIN_S,
    Answer,
    Call,
    Failed,
    NodeStatus,
    decode_status,
    url_of,
)

T = TypeVar("T")

FIRST_PAUSE_S = 0.05
PAUSE_S_MAX = 2.0
UNDECIDED_FOR_S = 30.0
"""The least time that an append without a `timeout` waits for a majority."""


class Stream(Protocol):
    """A streaming response body."""

    async def read(self) -> bytes | Failed:
        """Return the next chunk, or empty bytes at the end of the stream."""
        ...

    async def close(self) -> None: ...


class Transport(Protocol):
    """The client's access to the network, the clock and randomness. Tests substitute their own.

    `ask` and `open` raise ClosedError once the client is closed.
    """

    async def ask(self, call: Call) -> Answer | Failed: ...

    async def open(self, call: Call) -> Stream | Answer | Failed:
        """Return a stream if the status is 200, and otherwise the response or the failure."""
        ...

    async def pause(self, seconds: float) -> None: ...

    def clock(self) -> float:
        """Return monotonic seconds."""
        ...

    def jitter(self) -> float:
        """Return a uniformly distributed number between 0 and 1."""
        ...

    def new_key(self) -> str: ...

    def on_retry(self, error: ClientError) -> None:
        """Report the error of a failed round, before the next round starts."""
        ...


# --- backoff ------------------------------------------------------------------------------------


class RetryBudget:
    """Decides how long a call retries, and how long it pauses between rounds over the nodes.

    Pauses double from 50 ms to 2 s. Jitter shortens each by up to half, so that clients do not all
    return at once. `retry_for_s` counts from the first failure since the last progress, so waiting
    for a response does not use it up.

    Args:
        within_s: the time left until the call's deadline, or None if it has no deadline.
    """

    def __init__(
        self,
        surroundings: Transport,
        *,
        retry_for_s: float | None,
        within_s: float | None = None,
    ) -> None:
        self.retry_for_s = retry_for_s
        self._ends_at = None if within_s is None else surroundings.clock() + within_s
        self._clock = surroundings.clock
        self._jitter = surroundings.jitter
        self._failing_since: float | None = None
        self._rounds = 0

    def extend(self, retry_for_s: float) -> None:
        """Retry for `retry_for_s` after a failure, even beyond the call's deadline."""
        self.retry_for_s = retry_for_s
        self._ends_at = None

    def is_alive(self) -> None:
        """Restart the retry period, because a node responded."""
        self._failing_since = None

    def wait(self) -> None:
        """Extend the budget, because a node has the append and is waiting for a majority.

        The wait may last until the call's deadline. A call without a deadline keeps a limit of at
        least `UNDECIDED_FOR_S`, because the majority may never return.
        """
        if self._ends_at is not None:
            self.retry_for_s = None
        elif self.retry_for_s is not None:
            self.retry_for_s = max(self.retry_for_s, UNDECIDED_FOR_S)

    def restore(self) -> None:
        """Restart the retry period and the backoff, because a request succeeded."""
        self._failing_since = None
        self._rounds = 0

    def pause_s(self, *, at_least_s: float = 0.0) -> float | None:
        """Return the pause after a failed round, or None to give up.

        The last round starts when the time is up, so that it finds a node that returned during the
        last pause.
        """
        now = self._clock()
        if self._failing_since is None:
            self._failing_since = now
        pause_s = min(PAUSE_S_MAX, FIRST_PAUSE_S * 2.0 ** min(self._rounds, 10))
        pause_s = max(at_least_s, pause_s * (1 - self._jitter() / 2))
        self._rounds += 1
        ends = [] if self._ends_at is None else [self._ends_at]
        if self.retry_for_s is not None:
            ends.append(self._failing_since + self.retry_for_s)
        if not ends:
            return pause_s
        left_s = min(ends) - now
        return min(pause_s, left_s) if left_s > 0 else None


# --- node choice --------------------------------------------------------------------------------


class NodePool:
    """The nodes of a client, and what the client has learned about them.

    Threads and signal handlers share a pool without a lock, which could deadlock in a handler or
    after a fork. Each change is a single assignment, and a lost change costs at most a request.

    Args:
        first_to_read: the position in `urls` at which reads start, so that clients spread out.
    """

    def __init__(self, urls: Sequence[str], *, first_to_read: int = 0) -> None:
        assert urls
        self.urls = tuple(dict.fromkeys(urls))
        self._master: str | None = None
        self._reads_at = first_to_read % len(self.urls)
        self.seen_id = 0
        """The highest id that this client has seen. Its reads include at least this entry."""
        self.is_told = False
        """Whether the client has asked a node for the cluster's members."""
        self.log_id: str | None = None
        """The id of the log whose member URLs are in `named`."""
        self.named: tuple[str, ...] = ()
        self.log_at: int | None = None
        """The highest id that this client has appended. Later appends get higher ids."""

    def to_append(self) -> list[str]:
        """Return the nodes to try for an append, starting with the last known master."""
        master = self._master
        rest = [url for url in self.urls if url != master]
        return rest if master is None else [master, *rest]

    def to_read(self) -> list[str]:
        """Return all nodes, starting with the one that served the last read."""
        at = self._reads_at
        return [*self.urls[at:], *self.urls[:at]]

    def is_strange(self, url: str) -> bool:
        """Return whether there are several nodes and `url` is not the last known master."""
        return len(self.urls) > 1 and url != self._master

    def is_master(self, url: str) -> None:
        self._master = url

    def told(self, node: NodeStatus | None) -> None:
        """Record the members that `node` reports, as a fallback if the known nodes fail."""
        self.is_told |= node is None or node.log_id is not None  # A starting node knows none.
        if node is not None and node.log_id is not None and self.log_id in {None, node.log_id}:
            urls = [*node.members, *(other.url for other in node.secondaries)]
            self.log_id = node.log_id
            self.named = tuple(url for url in map(url_of, urls) if url is not None) or self.named

    @property
    def strangers(self) -> list[str]:
        """The discovered members that are not in `urls`."""
        return [url for url in self.named if url not in self.urls]

    def met(self, node: NodeStatus) -> bool:
        """Add a discovered node if it has the same log, and return whether it is in the pool.

        The check is needed because a node of another cluster may now use that URL.
        """
        if node.log_id == self.log_id and node.url not in self.urls:
            self.urls = (*self.urls, node.url)
        return node.url in self.urls

    def answers_reads(self, url: str) -> None:
        self._reads_at = self.urls.index(url)

    def failed_reads(self, url: str) -> None:
        """Make the next read start at the node after `url`."""
        if self.urls[self._reads_at] == url:
            self._reads_at = (self._reads_at + 1) % len(self.urls)

    def appended(self, id: int) -> None:
        self.log_at = max(id, self.log_at or 0)  # A replayed append may have an old id.
        self.saw(id)

    def saw(self, id: int) -> None:
        if id > self.seen_id:  # noqa: PLR1730 - CPython may switch threads after a call to max()
            self.seen_id = id


def most_telling(errors: Sequence[ClientError]) -> ClientError:
    """Return a round's most informative error: a node's own error ranks above a network failure."""

    def rank(error: ClientError) -> int:
        if isinstance(error, NotTheMasterError):
            return 0
        return 2 if isinstance(error, ProblemError) else 1

    return max(errors, key=rank)


# --- retries ------------------------------------------------------------------------------------

WAIT_S_MAX = 3600.0
"""The longest freshness wait that a node accepts. A longer wait takes several requests."""
FIRST_WAIT_S = 0.25
"""How long each of several nodes may wait to catch up in the first round. It doubles each round.

The wait starts short because a partitioned node never catches up, while another may be ready.
"""

SILENCE_S_MIN = 1.0
"""The grace period for a response after the call's deadline.

A node that does not know an append's outcome yet reports that within this period.
"""

KEY_WINDOW = 100_000
"""By default, a node forgets an idempotency key after this many further entries."""


def is_forgotten(log_at: int | None, last_id: int | None) -> bool:
    """Return whether a log that ends at `last_id` may have forgotten an append's key.

    Args:
        log_at: a lower bound on the log's last id when the append was first sent, if known.
    """
    return (last_id or 0) - (log_at or 0) >= KEY_WINDOW


def proves_nothing_stored(error: ClientError, *, log_at: int | None) -> bool:
    """Return whether `error` proves that no earlier attempt stored the append.

    That requires a node that looked up the key and would still remember it. Any other error may
    come from a node or a proxy that never looked.
    """
    if isinstance(error, PreconditionFailedError):
        return not is_forgotten(log_at, error.last_id)
    return isinstance(error, KeyReusedError)


@dataclass(slots=True)
class Failures:
    """The failures of one round over the nodes.

    Attributes:
        after_s: the pause that the nodes requested. It is capped, so that one node's long
            Retry-After does not delay requests to healthy nodes.
    """

    errors: list[ClientError] = field(default_factory=list)
    after_s: float = 0.0
    can_get_better: bool = False

    def note(self, verdict: RetryLater | TryOtherNode | PermanentFailure) -> None:
        """Record a failure, or raise its error if it is permanent."""
        if isinstance(verdict, PermanentFailure):
            raise verdict.error
        self.add(verdict)

    def add(self, verdict: RetryLater | TryOtherNode) -> None:
        self.errors.append(verdict.error)
        if isinstance(verdict, RetryLater):
            self.after_s = max(self.after_s, min(verdict.after_s, PAUSE_S_MAX))
            self.can_get_better = True

    @property
    def has_silent(self) -> bool:
        return any(isinstance(error, UnreachableError) for error in self.errors)

    @property
    def are_all_gone(self) -> bool:
        return all(isinstance(error, UnreachableError | StoppingError) for error in self.errors)

    @property
    def is_undecided(self) -> bool:
        """Whether every error says that the node is still waiting for a majority."""
        return all(
            isinstance(error, ProblemError)
            and error.problem.name == "outcome-unknown"
            and "id" not in error.problem.members  # A failed fixed master includes the id.
            for error in self.errors
        )

    def no_node(self) -> NotANodeError | None:
        """Return the first error if every URL responded as something other than a node."""
        strange = [error for error in self.errors if isinstance(error, NotANodeError)]
        return strange[0] if strange and len(strange) == len(self.errors) else None

    def hopeless(self) -> ClientError | None:
        """Return an error that retrying cannot fix, or None if another round may succeed."""
        answered = [error for error in self.errors if isinstance(error, ProblemError)]
        if answered and all(isinstance(error, OutdatedNodeError) for error in answered):
            return answered[0]  # An unreachable node is probably just as old.
        told = [error for error in self.errors if isinstance(error, NODE_SPECIFIC_ERRORS)]
        return told[0] if told and not self.can_get_better else None


@dataclass(frozen=True, slots=True)
class Taken(Generic[T]):
    """The master's successful response and its decoded result."""

    result: T
    answer: Answer


@dataclass(slots=True)
class Doubt:
    """Tracks whether an attempt with an unknown outcome may have stored an append.

    Attributes:
        can_store: the request is an append.
        key: the idempotency key, or None if each message has its own.
        log_at: the log's last id before the first attempt. Anything stored has a higher id.
        is_there: an attempt may have stored the append.
        is_of_topics: a failed precondition reports the last id of a topic, not of the log.
    """

    can_store: bool = False
    key: str | None = None
    log_at: int | None = None
    is_there: bool = False
    is_of_topics: bool = False

    def arises(self) -> None:
        self.is_there = self.can_store

    def look_at(self, node: NodeStatus) -> None:
        """Raise InDoubtError if the node may have forgotten the key: a retry could duplicate."""
        if self.log_at is None:
            if node.role != "master":
                return
            self.log_at = node.last_id
        if self.is_there and is_forgotten(self.log_at, node.last_id):
            went = (
                f"the log went from entry {self.log_at} to {node.last_id} while the append was "
                "being retried"
            )
            raise InDoubtError(
                f"{went}, and may have forgotten the key: check the log first", self.key
            )

    def ended_by(self, error: ClientError) -> ClientError:
        """Return `error`, wrapped in an InDoubtError if the append may have been stored."""
        if not self.is_there or proves_nothing_stored(error, log_at=self.log_at):
            return error
        return self.unresolved(error)

    def unresolved(self, error: ClientError) -> InDoubtError:
        in_doubt = InDoubtError(str(error), self.key)
        in_doubt.__cause__ = error
        return in_doubt


@dataclass(frozen=True, slots=True)
class Retrier:
    """The retry loops for requests to the master and to any node.

    Attributes:
        retry_for_s: how long a call retries after its first failure; None retries forever.
    """

    nodes: NodePool
    surroundings: Transport
    retry_for_s: float | None

    def patience(self, within_s: float | None = None) -> RetryBudget:
        return RetryBudget(self.surroundings, retry_for_s=self.retry_for_s, within_s=within_s)

    def silence_s(self, wait_s: float, *, left_s: float | None) -> float:
        """Return the response timeout for a request that asks the node to wait for `wait_s`.

        Args:
            left_s: the time left until the call's deadline, or None. With a deadline, the nodes
                share the extra time, so that the call ends on time even if all of them hang.
        """
        if left_s is None:
            return wait_s + ANSWER_WITHIN_S
        shared_s = max(SILENCE_S_MIN, ANSWER_WITHIN_S / len(self.nodes.urls))
        return min(wait_s + shared_s, left_s + SILENCE_S_MIN)

    async def ask(self, call: Call) -> Verdict:
        """Make one request. Raises: ClosedError: the client was closed."""
        return judge(await self.surroundings.ask(call))

    async def pause(
        self, failures: Failures, patience: RetryBudget, *, is_in_doubt: bool = False
    ) -> ClientError | None:
        """Pause before the next round and return None, or return the error to give up with."""
        if failures.is_undecided:
            patience.wait()
        hopeless = failures.no_node() or (None if is_in_doubt else failures.hopeless())
        pause_s = patience.pause_s(at_least_s=failures.after_s)
        if hopeless is not None or pause_s is None:
            return hopeless or most_telling(failures.errors)
        if not failures.is_undecided:
            self.surroundings.on_retry(most_telling(failures.errors))
        await self.surroundings.pause(pause_s)
        return None

    async def master(
        self,
        make: Callable[[str], Call],
        decode: Callable[[Answer], T],
        *,
        within_s: float | None,
        doubt: Doubt | None = None,
        retry_for_s: float | None = None,
        is_stored: bool = False,
    ) -> T:
        """Find the master and send it a request, retrying as needed.

        Resending an append after a timeout is safe only because of its idempotency key.

        Args:
            make: builds the request for a URL.
            decode: parses the response, or raises `NotANodeError`.
            within_s: the call's time limit; with None, only the client's `retry_for_s` applies.
            doubt: the state of an append; None for other requests.
            retry_for_s: replaces both limits once any append of this client may be stored.
            is_stored: the append was acknowledged earlier, and this request only looks it up.

        Raises:
            InDoubtError: an attempt may have stored the append, and no response settled it.
            ClientError: the request was rejected, or it timed out with nothing stored.
        """
        patience = self.patience(within_s)
        doubt = doubt or Doubt()
        while True:
            failures = Failures()
            asked: set[str] = set()
            queue = self.nodes.to_append()
            while queue or (queue := await self.meet_others(failures)):
                url = queue.pop(0)
                if url in asked:
                    continue
                asked.add(url)
                is_new = doubt.log_at is None or self.nodes.is_strange(url)
                if doubt.can_store and (is_new or doubt.is_there):
                    health = await self._look_at(url, doubt, within_s=within_s)
                    if isinstance(health, RetryLater):
                        failures.add(health)
                        continue
                verdict = await self._take(make(url), decode, doubt)
                match verdict:
                    case Taken():
                        master = verdict.answer.headers.get("log-master")  # Set if forwarded.
                        self.nodes.is_master(master if master in self.nodes.urls else url)
                        if doubt.can_store:
                            await self._learn_others(url)
                        return verdict.result
                    case PermanentFailure(refusal) | TryOtherNode(TrimmedError() as refusal):
                        raise await self._refused(url, refusal, doubt, within_s=within_s)
                    case TryOtherNode():
                        failures.add(verdict)
                        if verdict.master is not None:
                            # Behind a proxy, a node may report a URL that we cannot reach.
                            is_ours = verdict.master in self.nodes.urls
                            queue.insert(0 if is_ours else len(queue), verdict.master)
                    case RetryLater():
                        failures.add(verdict)
                        if verdict.may_be_stored:
                            doubt.arises()
            may_be_stored = is_stored or doubt.is_there or self.nodes.log_at is not None
            if retry_for_s is not None and may_be_stored:
                patience.extend(retry_for_s)
            error = await self.pause(failures, patience, is_in_doubt=doubt.is_there)
            if error is not None:
                raise doubt.ended_by(error)

    async def _refused(
        self, url: str, error: ClientError, doubt: Doubt, *, within_s: float | None
    ) -> ClientError:
        """Return the error to raise after the master rejected a request."""
        is_unmet = isinstance(error, PreconditionFailedError)
        if is_unmet and doubt.is_there and doubt.is_of_topics:
            # The topic's last entry may be this very append. The node cannot recognise it if the
            # log has since grown enough for the key to be forgotten.
            health = await self._look_at(url, doubt, within_s=within_s)
            if not isinstance(health, Answer):
                return doubt.unresolved(error)
        return doubt.ended_by(error)

    async def _look_at(self, url: str, doubt: Doubt, *, within_s: float | None) -> Verdict:
        """Check a node's health before sending it an append.

        A hung node would leave the append in doubt, and a node that has forgotten the key would
        store it twice.

        Raises:
            ClientError: the append must not be sent again.
        """
        silence_s = min(STATUS_WITHIN_S, self.silence_s(0.0, left_s=within_s))
        try:
            health = await self.ask(Call(url, HEALTH, silence_s))
        except ClosedError as error:
            raise doubt.ended_by(error) from None
        if isinstance(health, Answer):
            try:
                node = decode_status(health)
            except NotANodeError:  # A proxy may serve its own /health.
                return health
            self.nodes.told(node)
            doubt.look_at(node)
        return health

    async def _learn_others(self, url: str) -> None:
        """Discover the other members if only one node is known, in case that node fails later."""
        if len(self.nodes.urls) == 1 and not self.nodes.is_told:
            self.nodes.told(await self.status(url))

    async def meet_others(self, failures: Failures) -> list[str]:
        """Return the URL of one reachable discovered member if all known nodes are down."""
        if failures.are_all_gone:
            for url in self.nodes.strangers:
                node = await self.status(url)
                if node is not None and self.nodes.met(node):
                    return [url]
        return []

    async def status(self, url: str) -> NodeStatus | None:
        """Return a node's status, or None if it gives no valid response."""
        health = await self.ask(Call(url, HEALTH, STATUS_WITHIN_S))
        try:
            return decode_status(health) if isinstance(health, Answer) else None
        except NotANodeError:
            return None

    async def _take(
        self, wanted: Call, decode: Callable[[Answer], T], doubt: Doubt
    ) -> Taken[T] | TryOtherNode | RetryLater | PermanentFailure:
        """Make one request to a node that may be the master."""
        try:
            verdict = await self.ask(wanted)
            if not isinstance(verdict, Answer):
                return verdict
            doubt.arises()  # The request succeeded, even if decoding fails.
            return Taken(decode(verdict), verdict)
        except NotANodeError as error:
            return TryOtherNode(error)
        except ClosedError as error:
            return PermanentFailure(error)

    async def any_node(
        self, make: Callable[[str, float], Call], *, within_s: float | None, fresh_within_s: float
    ) -> Answer:
        """Try each node in turn, starting with the one that served the last read.

        Args:
            make: builds the request from a URL and the seconds that the node may wait to catch up.

        Raises:
            NotFreshError: no node was fresh enough within `fresh_within_s`.
            ClientError: the request was rejected, or the time is up.
        """
        clock = self.surroundings.clock
        started = clock()
        patience = self.patience(within_s)
        has_one_try = len(self.nodes.urls) == 1 or self.retry_for_s == 0
        wait_s = min(fresh_within_s, WAIT_S_MAX) if has_one_try else FIRST_WAIT_S
        while True:
            failures = Failures()
            queue = self.nodes.to_read()
            while queue or (queue := await self.meet_others(failures)):
                url = queue.pop(0)
                left_s = max(0.0, started + fresh_within_s - clock())
                if failures.has_silent and fresh_within_s:
                    left_s = max(left_s, FIRST_WAIT_S)  # An unreachable node used up the time.
                verdict = await self.ask(make(url, min(left_s, wait_s)))
                match verdict:
                    case Answer():
                        self.nodes.answers_reads(url)
                        await self._learn_others(url)
                        return verdict
                    case PermanentFailure():
                        raise verdict.error
                    case TryOtherNode() | RetryLater():
                        failures.add(verdict)
                        if isinstance(verdict.error, UnreachableError | NotANodeError):
                            self.nodes.failed_reads(url)
            if (hopeless := failures.no_node() or failures.hopeless()) is not None:
                raise hopeless
            error = most_telling(failures.errors)
            is_late = clock() - started >= fresh_within_s
            if isinstance(error, NotFreshError) and not is_late:
                patience.is_alive()  # Waiting for a node to catch up is not a failure.
            pause_s = patience.pause_s(at_least_s=failures.after_s)
            if pause_s is None or (isinstance(error, NotFreshError) and is_late):
                raise error
            if not isinstance(error, NotFreshError):
                self.surroundings.on_retry(error)
            wait_s = min(2 * wait_s, fresh_within_s, WAIT_S_MAX)
            await self.surroundings.pause(pause_s)
