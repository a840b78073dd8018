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
"""For how long an append without a `timeout` waits at least for a majority."""


class Stream(Protocol):
    """An answer that is read as it comes."""

    async def read(self) -> bytes | Failed:
        """Return what came next; nothing at its end."""
        ...

    async def close(self) -> None: ...


class Transport(Protocol):
    """The world of a client: nodes, time and chance. `ask` and `open` raise ClosedError."""

    async def ask(self, call: Call) -> Answer | Failed: ...

    async def open(self, call: Call) -> Stream | Answer | Failed:
        """Return a stream, or the answer that is none."""
        ...

    async def pause(self, seconds: float) -> None: ...

    def clock(self) -> float:
        """Return monotonic seconds."""
        ...

    def jitter(self) -> float:
        """Return a number from 0 to 1, evenly spread."""
        ...

    def new_key(self) -> str: ...

    def on_retry(self, error: ClientError) -> None:
        """Hear what the nodes answered, before they are asked again."""
        ...


# --- until when ---------------------------------------------------------------------------------


class RetryBudget:
    """How long a call goes on failing, and how it pauses between two rounds over the nodes.

    Pauses double from 50 ms to 2 s, each shortened by up to half by chance, so that many
    clients do not come back at the same moment. Waiting for an answer is not failing: the time
    counts from the first failure after the last sign of life.

    Args:
        within_s: what is left of the call's own time; None where it has none.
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
        """Go on for so long after a failure, also beyond the call's own time."""
        self.retry_for_s = retry_for_s
        self._ends_at = None

    def is_alive(self) -> None:
        """Count the time anew: a node answered."""
        self._failing_since = None

    def wait(self) -> None:
        """Take word that a node has an append, and waits for others: that is no failure.

        It may last as long as the call; one without a time of its own ends some time nevertheless,
        for a majority may be gone for good.
        """
        if self._ends_at is not None:
            self.retry_for_s = None
        elif self.retry_for_s is not None:
            self.retry_for_s = max(self.retry_for_s, UNDECIDED_FOR_S)

    def restore(self) -> None:
        """Begin anew, with short pauses: a node did what was asked."""
        self._failing_since = None
        self._rounds = 0

    def pause_s(self, *, at_least_s: float = 0.0) -> float | None:
        """Return how long to pause after a round that failed; None: give up.

        The last round begins when the time is up, not before, so that a node which comes back
        in the last pause is found.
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


# --- who to ask ---------------------------------------------------------------------------------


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
        """The highest id that this client was told of: its reads show at least so much."""
        self.is_told = False
        """Whether one was asked which others there are."""
        self.log_id: str | None = None
        """Of the log that `named` are the nodes of, as one of them told."""
        self.named: tuple[str, ...] = ()
        self.log_at: int | None = None
        """How far the log went at least when an append was answered: the next ones stand behind."""

    def to_append(self) -> list[str]:
        """Return whom to ask for the master, the likeliest first."""
        master = self._master
        rest = [url for url in self.urls if url != master]
        return rest if master is None else [master, *rest]

    def to_read(self) -> list[str]:
        """Return every node, the one that answered last first."""
        at = self._reads_at
        return [*self.urls[at:], *self.urls[:at]]

    def is_strange(self, url: str) -> bool:
        """Whether, of several nodes, this one has not taken an append of this client last."""
        return len(self.urls) > 1 and url != self._master

    def is_master(self, url: str) -> None:
        self._master = url

    def told(self, node: NodeStatus | None) -> None:
        """Remember which other nodes there are, for when those of the client are silent."""
        self.is_told |= node is None or node.log_id is not None  # one that just starts knows none
        if node is not None and node.log_id is not None and self.log_id in {None, node.log_id}:
            urls = [*node.members, *(other.url for other in node.secondaries)]
            self.log_id = node.log_id
            self.named = tuple(url for url in map(url_of, urls) if url is not None) or self.named

    @property
    def strangers(self) -> list[str]:
        """The nodes that were named by others alone."""
        return [url for url in self.named if url not in self.urls]

    def met(self, node: NodeStatus) -> bool:
        """Take a node for one of the client's, if it has this log: another one may be there."""
        if node.log_id == self.log_id and node.url not in self.urls:
            self.urls = (*self.urls, node.url)
        return node.url in self.urls

    def answers_reads(self, url: str) -> None:
        self._reads_at = self.urls.index(url)

    def failed_reads(self, url: str) -> None:
        """Let the next read begin at the node behind `url`."""
        if self.urls[self._reads_at] == url:
            self._reads_at = (self._reads_at + 1) % len(self.urls)

    def appended(self, id: int) -> None:
        self.log_at = max(id, self.log_at or 0)  # a replayed one may be long ago
        self.saw(id)

    def saw(self, id: int) -> None:
        if id > self.seen_id:  # noqa: PLR1730 - CPython may switch threads after a call to max()
            self.seen_id = id


def most_telling(errors: Sequence[ClientError]) -> ClientError:
    """Return the error of a round that says most: a node's word before silence."""

    def rank(error: ClientError) -> int:
        if isinstance(error, NotTheMasterError):
            return 0
        return 2 if isinstance(error, ProblemError) else 1

    return max(errors, key=rank)


# --- asking -------------------------------------------------------------------------------------

WAIT_S_MAX = 3600.0
"""The longest that a node lets a read wait until it is fresh; then it is asked again."""
FIRST_WAIT_S = 0.25
"""How long each node of several may wait to be fresh when it is asked first; then twice as long.

One that is cut off never is, and another one may be fresh at once.
"""

SILENCE_S_MIN = 1.0
"""How long after its time a node may still answer: one that does not know yet what became of an
append says so a little earlier."""

KEY_WINDOW = 100_000
"""So many entries further on a node forgets a key, by default (P6)."""


def is_forgotten(log_at: int | None, last_id: int | None) -> bool:
    """Return whether a log that ends at `last_id` may have forgotten the key of an append.

    Args:
        log_at: where it ended at least when that one was sent first; None where nobody knows.
    """
    return (last_id or 0) - (log_at or 0) >= KEY_WINDOW


def proves_nothing_stored(error: ClientError, *, log_at: int | None) -> bool:
    """Return whether a node says this only where it looked for the key, and would know it (P6).

    Every other refusal may come from a node, or from something before it, that did not look.
    """
    if isinstance(error, PreconditionFailedError):
        return not is_forgotten(log_at, error.last_id)
    return isinstance(error, KeyReusedError)


@dataclass(slots=True)
class Failures:
    """What failed in one pass over the nodes.

    Attributes:
        after_s: how long to pause. One that asks for more holds up no other that may be well.
    """

    errors: list[ClientError] = field(default_factory=list)
    after_s: float = 0.0
    can_get_better: bool = False

    def note(self, verdict: RetryLater | TryOtherNode | PermanentFailure) -> None:
        """Add what is no answer. Raises: ClientError: trying again would not change it."""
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
        """Whether all that was met is a node that waits until a majority has the append."""
        return all(
            isinstance(error, ProblemError)
            and error.problem.name == "outcome-unknown"
            and "id" not in error.problem.members  # which a fixed master tells that failed
            for error in self.errors
        )

    def no_node(self) -> NotANodeError | None:
        """Return what was met first, where nothing that answered or was silent can be a node."""
        strange = [error for error in self.errors if isinstance(error, NotANodeError)]
        return strange[0] if strange and len(strange) == len(self.errors) else None

    def hopeless(self) -> ClientError | None:
        """Return the error that no waiting cures, where all that answered said one."""
        answered = [error for error in self.errors if isinstance(error, ProblemError)]
        if answered and all(isinstance(error, OutdatedNodeError) for error in answered):
            return answered[0]  # An unreachable node is probably just as old.
        told = [error for error in self.errors if isinstance(error, NODE_SPECIFIC_ERRORS)]
        return told[0] if told and not self.can_get_better else None


@dataclass(frozen=True, slots=True)
class Taken(Generic[T]):
    """What the master answered."""

    result: T
    answer: Answer


@dataclass(slots=True)
class Doubt:
    """Whether what was asked may have been stored by a request whose answer is not known.

    Attributes:
        can_store: it is an append.
        key: under which it is stored once, however often it is sent; None where its messages
            have keys of their own.
        log_at: where the log ended before the first request: what that stored stands behind.
        is_of_topics: a refusal tells where its topic ends, and not the log.
    """

    can_store: bool = False
    key: str | None = None
    log_at: int | None = None
    is_there: bool = False
    is_of_topics: bool = False

    def arises(self) -> None:
        self.is_there = self.can_store

    def look_at(self, node: NodeStatus) -> None:
        """Raises: InDoubtError: the key may be forgotten by now, and it would be stored again."""
        if self.log_at is None:
            if node.role != "master":
                return
            self.log_at = node.last_id
        if self.is_there and is_forgotten(self.log_at, node.last_id):
            went = f"the log went from entry {self.log_at} to {node.last_id} meanwhile"
            raise InDoubtError(
                f"{went}, and may have forgotten the key: look there first", self.key
            )

    def ended_by(self, error: ClientError) -> ClientError:
        """Return what the call raises: with its key, unless it is proved that nothing is stored."""
        if not self.is_there or proves_nothing_stored(error, log_at=self.log_at):
            return error
        return self.unresolved(error)

    def unresolved(self, error: ClientError) -> InDoubtError:
        in_doubt = InDoubtError(str(error), self.key)
        in_doubt.__cause__ = error
        return in_doubt


@dataclass(frozen=True, slots=True)
class Retrier:
    """The loops around single requests.

    Attributes:
        retry_for_s: how long a call goes on after its first failure; None is for ever.
    """

    nodes: NodePool
    surroundings: Transport
    retry_for_s: float | None

    def patience(self, within_s: float | None = None) -> RetryBudget:
        return RetryBudget(self.surroundings, retry_for_s=self.retry_for_s, within_s=within_s)

    def silence_s(self, wait_s: float, *, left_s: float | None) -> float:
        """Return how long a node may be silent that is asked to wait for `wait_s`.

        Args:
            left_s: of the time of the call; its nodes share what is added to the wait, so that it
                ends in time though all of them hang. None where it has none.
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
        """Wait until all nodes are to be asked again; return what they said where they are not."""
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
        """Ask the master, wherever it is.

        An append is sent again after silence only because it carries its key: the node knows
        it again and stores it once (P6).

        Args:
            make: the request to a URL.
            decode: what the answer says; it raises `NotANodeError` where it says nothing.
            within_s: when to give up at the latest; None leaves it to `retry_for_s` alone.
            doubt: of an append.
            retry_for_s: in place of both, once something that this client appended may be stored.
            is_stored: the append was answered before, and is looked for.

        Raises:
            InDoubtError: a request of an append may have been performed, and the time is up, or
                the last answer does not tell.
            ClientError: refused, or the time is up and nothing was stored.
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
                        master = verdict.answer.headers.get("log-master")  # another node asked it
                        self.nodes.is_master(master if master in self.nodes.urls else url)
                        if doubt.can_store:
                            await self._learn_others(url)
                        return verdict.result
                    case PermanentFailure(refusal) | TryOtherNode(TrimmedError() as refusal):
                        raise await self._refused(url, refusal, doubt, within_s=within_s)
                    case TryOtherNode():
                        failures.add(verdict)
                        if verdict.master is not None:
                            # Behind a proxy nodes name each other by URLs that lead nowhere here.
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
        """Return what a call raises that the master refused."""
        is_unmet = isinstance(error, PreconditionFailedError)
        if is_unmet and doubt.is_there and doubt.is_of_topics:
            # Its topic may end right behind the append, and the log so far on that the key, by
            # which the node would have known it, is forgotten.
            health = await self._look_at(url, doubt, within_s=within_s)
            if not isinstance(health, Answer):
                return doubt.unresolved(error)
        return doubt.ended_by(error)

    async def _look_at(self, url: str, doubt: Doubt, *, within_s: float | None) -> Verdict:
        """Ask a node how it is: one that hangs must not get an append, nor one that forgot its key.

        Raises:
            ClientError: the append is not to be sent any more.
        """
        silence_s = min(STATUS_WITHIN_S, self.silence_s(0.0, left_s=within_s))
        try:
            health = await self.ask(Call(url, HEALTH, silence_s))
        except ClosedError as error:
            raise doubt.ended_by(error) from None
        if isinstance(health, Answer):
            try:
                node = decode_status(health)
            except NotANodeError:  # something on the way may have a /health of its own
                return health
            self.nodes.told(node)
            doubt.look_at(node)
        return health

    async def _learn_others(self, url: str) -> None:
        """Ask the only node that is known which others there are: later it may be gone."""
        if len(self.nodes.urls) == 1 and not self.nodes.is_told:
            self.nodes.told(await self.status(url))

    async def meet_others(self, failures: Failures) -> list[str]:
        """Return another node of the log, if one is there, where all that are known are gone."""
        if failures.are_all_gone:
            for url in self.nodes.strangers:
                node = await self.status(url)
                if node is not None and self.nodes.met(node):
                    return [url]
        return []

    async def status(self, url: str) -> NodeStatus | None:
        """Return how a node is; None: it does not say."""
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
            doubt.arises()  # it was taken, whatever the answer looks like
            return Taken(decode(verdict), verdict)
        except NotANodeError as error:
            return TryOtherNode(error)
        except ClosedError as error:
            return PermanentFailure(error)

    async def any_node(
        self, make: Callable[[str, float], Call], *, within_s: float | None, fresh_within_s: float
    ) -> Answer:
        """Ask one node after the other, beginning with the one that answered last.

        Args:
            make: the request to a URL whose node may wait so many seconds until it is fresh.

        Raises:
            NotFreshError: no node was fresh enough within `fresh_within_s`.
            ClientError: refused, or the time is up.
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
                    left_s = max(left_s, FIRST_WAIT_S)  # whose time a silent one took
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
                patience.is_alive()  # waiting until a node is fresh is no failure
            pause_s = patience.pause_s(at_least_s=failures.after_s)
            if pause_s is None or (isinstance(error, NotFreshError) and is_late):
                raise error
            if not isinstance(error, NotFreshError):
                self.surroundings.on_retry(error)
            wait_s = min(2 * wait_s, fresh_within_s, WAIT_S_MAX)
            await self.surroundings.pause(pause_s)
