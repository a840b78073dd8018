"""Brings a log back into an empty data directory, from the nodes that still hold it (R9).

SHELL. node.json is written last, so that what an interrupted restore leaves behind cannot be
started. The nodes are connected to as by a master that never welcomes anybody: none changes
because of it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Final

from replog.core.errors import ConfigurationError, FormatError, ReplogError, WireError
from replog.core.messages import (
    Batches,
    Fetch,
    FetchEnd,
    Heartbeat,
    Hello,
    Message,
    Probe,
    ProbeAnswer,
    Refusal,
)
from replog.core.single_voter import epoch_above
from replog.core.types import EntryId, Head, LogId, Position
from replog.node.directory import load_state, lock_directory, new_node_id, state_path
from replog.node.links import BatchVerifier
from replog.node.status import Role
from replog.storage.batches import BadBatch
from replog.storage.files import Filesystem, PosixFilesystem
from replog.storage.format import NUMBER_MAX
from replog.storage.log import Log
from replog.storage.node_state import NodeState, store_node_state
from replog.transport import codec
from replog.transport.connection import Connection, ConnectionLostError
from replog.transport.dialer import dial

ANSWER_WITHIN_S: Final = 30.0
"""A node reads at most one window of batches from its disk for an answer."""


class RestoreError(ReplogError):
    """The log could not be brought back whole; nothing was left that could be started."""


@dataclass(slots=True)
class Donor:
    """A node that was reached, what it said first, and the end of its log."""

    url: str
    line: DonorConnection
    hello: Hello
    head: Head


@dataclass(frozen=True, slots=True)
class DonorSurvey:
    """Who can give the log.

    Attributes:
        donors: the furthest log first; only its link is still open.
        log_id: the log that they hold.
        latest: the word of who followed the latest reign of it.
        is_all: no more of the log can be anywhere than the first one gives.
    """

    donors: list[Donor]
    log_id: LogId
    latest: Hello
    is_all: bool


@dataclass(frozen=True, slots=True)
class RestoreProgress:
    """How far a restore has come: the last id here, the last id there, and from where."""

    last_id: EntryId
    of_id: EntryId
    url: str


async def restore(
    from_url: str,
    directory: str,
    *,
    force: bool = False,
    token: str | None = None,
    progress: Callable[[RestoreProgress], None] = lambda _: None,
    filesystem: Filesystem | None = None,
) -> Head:
    """Copy every durable batch of the log that the node at `from_url` follows.

    Also those that nobody knows to be committed, from the highest position among all
    members that can be reached. Afterwards `directory` starts as the master of that log.

    Args:
        force: go on although a member cannot be asked, or speaks against this log.
        token: what the members want to see of a node, if anything.

    Raises:
        ReplogError: nothing was changed, or what is left behind cannot be started; the text
            says why and what to do.
    """
    filesystem = filesystem or PosixFilesystem()
    lock = lock_directory(filesystem, directory)
    async with contextlib.AsyncExitStack() as cleanup:
        cleanup.callback(lock.close)
        state = state_without_log(filesystem, directory)
        found = await meet(from_url, force=force, token=token)
        cleanup.push_async_callback(hang_up_all, found.donors)
        log = Log.open(filesystem, directory, log_id=found.log_id)
        cleanup.callback(log.close)
        threads = cleanup.enter_context(ThreadPoolExecutor(1))
        head = await _copy(found.donors, log, progress, threads, token)
        log.note_durable()
        end = head if found.is_all else None
        made = state_of_a_master(state, [found.latest], found.log_id, end)
        store_node_state(filesystem, state_path(directory), made)
    return head


def state_without_log(filesystem: Filesystem, directory: str) -> NodeState | None:
    """Return what node.json says where there is no log yet. Raises: ConfigurationError."""
    state = load_state(filesystem, directory)
    if state is not None and state.log_id is not None:
        raise ConfigurationError(
            f"{directory} already holds the log {state.log_id}; move it away, or choose an empty "
            "directory"
        )
    return state


async def _copy(
    donors: list[Donor],
    log: Log,
    progress: Callable[[RestoreProgress], None],
    threads: ThreadPoolExecutor,
    token: str | None,
) -> Head:
    """Fetch from the furthest donor; where its log is damaged, go on with the next one.

    A donor that follows a master which still takes appends gives more than it had.
    """
    goal = donors[0].head
    verifier = BatchVerifier()
    problems: list[str] = []
    for number, donor in enumerate(donors):
        try:
            if number and log.head.last_id < goal.last_id:
                donor.line = DonorConnection(await dial(donor.url, token=token))
                await donor.line.receive()  # its hello
            while log.head.last_id < goal.last_id:
                batches = await _window(donor, log.head, verifier, log.log_id, threads)
                if not batches:
                    break
                await asyncio.to_thread(_store, log, batches)
                progress(RestoreProgress(log.head.last_id, goal.last_id, donor.url))
        except (ConnectionLostError, BadBatch, FormatError) as error:
            problems.append(f"{donor.url}: {error}")
    if log.head.last_id < goal.last_id:
        why = "; ".join(problems) or "the remaining entries are damaged on the nodes that have them"
        raise RestoreError(
            f"the log ends at {goal}, but only {log.head} could be copied ({why}); start more "
            "nodes, empty the directory and try again"
        )
    return log.head


async def _window(
    donor: Donor,
    after: Head,
    verifier: BatchVerifier,
    log_id: LogId | None,
    threads: ThreadPoolExecutor,
) -> list[Batches]:
    """Return some verified batches that follow on `after`; none where there are no more."""
    await donor.line.send(Fetch(after, None))
    batches: list[Batches] = []
    while True:
        message = await donor.line.receive()
        if isinstance(message, FetchEnd):
            return batches
        if not isinstance(message, Batches) or message.after != after:
            raise ConnectionLostError("it sent data that was not requested")
        await verifier.verify(message, log_id=log_id, threads=threads)
        batches.append(message)
        after = message.head


def _store(log: Log, batches: list[Batches]) -> None:
    log.append_batches(batches)
    log.sync()


def state_of_a_master(
    state: NodeState | None, hellos: Sequence[Hello], log_id: LogId, head: Head | None
) -> NodeState:
    """Return a node.json that claims an epoch above every one that was heard of.

    To restore is to take over: the log's owner so far was the directory that was lost. Two
    nodes that claim one epoch are told apart by the secondaries, who follow one (R8).

    Args:
        head: where the log ended, so that who knows more is no news; None where that is not
            certain: then the master stops if somebody does.
    """
    state = state or NodeState(node_id=new_node_id())
    latest = max(hellos, key=lambda hello: hello.epoch)
    epoch = epoch_above(latest.epoch, takes_over=True)
    return replace(
        state,
        log_id=log_id,
        role=Role.MASTER.value,
        epoch=epoch,
        epoch_owner=state.node_id,
        members=latest.members,
        accepted=None if head is None else Position(epoch, head.last_id),
    )


# --- the nodes that are asked ---------------------------------------------------------------


class DonorConnection:
    """A connection to a node, on which messages go to and fro."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._codec = codec.Codec()

    async def send(self, message: Message) -> None:
        await self.connection.send(self._codec.encode(message))

    async def receive(self) -> Message:
        """Return the next message but heartbeats.

        Raises:
            ConnectionLostError: none came.
        """
        while True:
            try:
                message = self._codec.decode(await self._frame())
            except WireError as error:
                raise ConnectionLostError(str(error)) from error
            if not isinstance(message, Heartbeat):
                return message

    async def _frame(self) -> bytes:
        """Return the next frame, however long it takes to come as long as it does."""
        coming = asyncio.ensure_future(self.connection.receive())
        try:
            while True:
                before = self.connection.received_bytes
                await asyncio.wait((coming,), timeout=ANSWER_WITHIN_S)
                if coming.done():
                    return coming.result()
                if self.connection.received_bytes == before:
                    raise ConnectionLostError(f"no answer in {ANSWER_WITHIN_S:g} s")
        finally:
            coming.cancel()

    async def hang_up(self) -> None:
        with contextlib.suppress(ConnectionLostError, TimeoutError):
            async with asyncio.timeout(1.0):
                await self.connection.close("the restore ended")
        self.connection.abort()


async def meet(from_url: str, *, force: bool, token: str | None) -> DonorSurvey:
    """Connect to every member that can be reached.

    Who followed the latest reign knows the members: one that was away then may lack a newer one.

    Args:
        force: go by the node at `from_url`, and by those that do not speak against it.

    Raises:
        RestoreError: something speaks against it, and `force` was not given.
    """
    try:
        first = await _greet(from_url, token)
    except ConnectionLostError as error:
        raise RestoreError(f"cannot query {from_url}: {error}") from error
    met, lost, asked = [first], {}, {from_url}
    async with contextlib.AsyncExitStack() as unless_found:
        unless_found.push_async_callback(hang_up_all, met)
        while new := [url for url in _members(met) if url not in asked]:
            asked.add(new[0])
            try:
                met.append(await _greet(new[0], token))
            except ConnectionLostError as error:
                lost[new[0]] = f"{new[0]} ({error})"
        missing = [lost[url] for url in _members(met)[1:] if url in lost]
        found = await _judge(met, missing, force=force)
        unless_found.pop_all()
    return found


async def _judge(met: list[Donor], missing: list[str], *, force: bool) -> DonorSurvey:
    """Leave out who holds another log, or another history, than the first one that holds any.

    Args:
        missing: who could not be asked; not the master, which is gone or being restored.
    """
    first = next((one for one in met if one.hello.log_id is not None), None)
    if first is None or first.hello.log_id is None:
        raise RestoreError("none of the queried nodes holds a log; use --from with one that does")
    log_id = first.hello.log_id
    of_log = [one for one in met if one.hello.log_id in {None, log_id}]
    agreeing = [one for one in of_log if one is first or await _agree(first, one, force=force)]
    doubt = _unasked(missing) or _hidden(agreeing)
    why = _other_logs(met, of_log, log_id) or _other_histories(first, of_log, agreeing) or doubt
    if why and not force:
        raise RestoreError(why)
    agreeing.sort(key=lambda one: one.head.position, reverse=True)
    # A secondary does not wait for hours for who says nothing: the others are dialled again.
    await hang_up_all([one for one in met if one is not agreeing[0]])
    return DonorSurvey(agreeing, log_id, _latest([one.hello for one in of_log]), not doubt)


async def _agree(one: Donor, other: Donor, *, force: bool) -> bool:
    """Whether neither knows entries to be committed that the higher log of both has not.

    Raises:
        RestoreError: one of them was lost meanwhile; where `force` is given, that is a no.
    """
    higher, lower = (one, other) if one.head.position >= other.head.position else (other, one)
    try:
        known = await _end_below(lower, lower.hello.committed_id)
        return await _end_below(higher, known.last_id) == known
    except RestoreError:
        if force:
            return False
        raise


async def _end_below(donor: Donor, id: EntryId) -> Head:
    """Return the last batch end of a node's log that is not behind `id`."""
    try:
        await donor.line.send(Probe(id))
        answer = await donor.line.receive()
    except ConnectionLostError as error:
        raise RestoreError(
            f"the connection to {donor.url} was lost during the query: {error}"
        ) from error
    if not isinstance(answer, ProbeAnswer):
        raise RestoreError(f"{donor.url} does not respond like a secondary")
    return answer.below


def _unasked(missing: list[str]) -> str:
    if not missing:
        return ""
    return (
        f"cannot query {', '.join(missing)}: its log may be more up to date than the others; "
        "start it, or use --force to restore without it"
    )


def _other_logs(met: list[Donor], of_log: list[Donor], log_id: LogId) -> str:
    others = [f"{one.url} holds {one.hello.log_id}" for one in met if one not in of_log]
    if not others:
        return ""
    return (
        f"the members hold different logs: {', '.join(others)}, and not {log_id}; use --force to "
        f"restore {log_id} without them, or use --from with a node of the other log"
    )


def _other_histories(first: Donor, of_log: list[Donor], agreeing: list[Donor]) -> str:
    others = [one.url for one in of_log if one not in agreeing]
    if not others:
        return ""
    return (
        f"{first.url} and {', '.join(others)} have committed different entries under the same id: "
        "compare them (`replog get --url URL`), pass the one with the correct log to --from, and "
        "use --force to ignore the other"
    )


def _hidden(met: list[Donor]) -> str:
    """Return what stood behind the highest log and cannot be had now, "" for nothing."""
    end = max(met, key=lambda donor: donor.head.position).head.last_id
    hidden = [donor for donor in met if donor.hello.lost_id > end]
    if not hidden:
        return ""
    last_id = max(donor.hello.lost_id for donor in hidden)
    urls = ", ".join(donor.url for donor in hidden)
    return (
        f"the log went to entry {last_id}, but the entries after {end} are damaged on {urls}. "
        f"Start a node that has them, or restore up to {end} with --force and start the master as "
        "usual: it recovers the intact entries once the damage is repaired. The rest is lost "
        "only if the master stays read-only; --accept-loss then reuses those ids"
    )


def _members(donors: list[Donor]) -> tuple[str, ...]:
    """Return the URLs of the log's nodes, the master's first, as the latest reign had them."""
    return _latest([donor.hello for donor in donors]).members


def _latest(hellos: Sequence[Hello]) -> Hello:
    return max(hellos, key=lambda hello: hello.epoch)


async def _greet(url: str, token: str | None) -> Donor:
    """Connect to a node and learn how far its log goes.

    Raises:
        ConnectionLostError: it cannot be reached, or gives nothing.
    """
    connection = await dial(url, token=token)
    with contextlib.ExitStack() as unless_learnt:
        unless_learnt.callback(connection.abort)
        donor = await _learn(url, DonorConnection(connection))
        unless_learnt.pop_all()
    return donor


async def _learn(url: str, line: DonorConnection) -> Donor:
    hello = await line.receive()
    if isinstance(hello, Refusal):
        raise ConnectionLostError(hello.detail)
    await line.send(Probe(EntryId(NUMBER_MAX)))
    answer = await line.receive()
    if not isinstance(hello, Hello) or not isinstance(answer, ProbeAnswer):
        raise ConnectionLostError("it does not respond like a secondary")
    return Donor(url, line, hello, answer.below)


async def hang_up_all(donors: list[Donor]) -> None:
    for donor in donors:
        await donor.line.hang_up()
