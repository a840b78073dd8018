"""A data directory while a node has it open: its lock, what it says of the node, its log.

SHELL.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final, Literal

from msgspec import structs

from replog.core.effects import StoreEpoch, StoreTailLoss
from replog.core.errors import ConfigurationError, DiskFullError, StorageError
from replog.core.membership import Members
from replog.core.types import NO_ENTRY, EntryId, Epoch, LogId, NodeId, Position, node_of
from replog.node.status import Role
from replog.storage.files import DataFiles, File, Filesystem, refused_by_disk
from replog.storage.log import SEGMENT_BYTES_MAX, Log
from replog.storage.node_state import (
    Decision,
    NodeState,
    TrimPoint,
    load_node_state,
    store_node_state,
)
from replog.storage.recovery import are_marks_lost

LOCK_NAME: Final = "lock"
STATE_NAME: Final = "node.json"
SEGMENTS_NAME: Final = "segments"


def state_path(directory: str) -> str:
    return os.path.join(directory, STATE_NAME)


class DataDirectory:
    """One open data directory. After `open_directory` only `Writer` changes it.

    Attributes:
        state: what node.json says; replaced whole, so that any thread may read it.
        role: what the node runs as.
        given: the decisions that the operator gave at this start, as flags.
        left_in_place: those that an earlier start has used up, and that decide nothing at this one.
        urls: where clients reach this node, and where other nodes do; None where it is no matter.
    """

    urls: tuple[str, str] | None = None

    def __init__(
        self,
        filesystem: Filesystem,
        path: str,
        lock: File,
        state: NodeState,
        log: Log,
        *,
        role: Role,
        given: tuple[Decision, ...],
    ) -> None:
        self._filesystem = filesystem
        self._lock = lock
        self.path = path
        self.state = state
        self.log = log
        self.role = role
        self.given = given
        self.left_in_place = state.spent

    @property
    def is_taking_over(self) -> bool:
        """Whether a master runs on what is still a secondary's directory: it has not served yet."""
        return self.role is Role.MASTER and self.state.role == Role.SECONDARY.value

    def decides(self, decision: Decision) -> bool:
        """Whether the operator decided so for this start."""
        return decision in self.given and decision not in self.left_in_place

    def as_spoken(self, members: Members | None) -> Members | None:
        """Return a list of the log with the schemes that its nodes speak now, https for one.

        They change it together, while all are stopped, so this node's own URLs tell of the others'.
        By the old ones no node would reach another, and no master could write a new list.
        """
        own = {one.node_id: one for one in members.nodes} if members is not None else {}
        before = own.get(self.state.node_id)
        if members is None or before is None or self.urls is None:
            return members
        url, peer_url = self.urls
        nodes = (
            structs.replace(
                one,
                url=_with_scheme(one.url, before.url, url),
                peer_url=_with_scheme(one.peer_url, before.peer_url, peer_url),
            )
            for one in members.nodes
        )
        return structs.replace(members, nodes=tuple(nodes))

    def store_epoch(self, stored: StoreEpoch) -> None:
        """Note an epoch; one of this node's own uses up the decisions of its start.

        Raises: as `store`.
        """
        is_own = node_of(stored.owner) == self.state.node_id
        self.store(
            epoch=stored.epoch,
            epoch_owner=stored.owner,
            is_loss_unsettled=True if stored.has_lost_tail else None,
            accepted=stored.accepted,
            spent=self.given if is_own else None,
        )

    def store_loss(self, stored: StoreTailLoss, *, is_newest: bool = True) -> None:
        """Note whether the log may lack entries, unless a newer word did not wait for the disk.

        Raises: as `store`.
        """
        self.store(
            role="master" if stored.is_settled and self.role is Role.MASTER else None,
            is_loss_unsettled=not stored.is_settled if is_newest else None,
            accepted=stored.accepted,
        )

    def store(
        self,
        *,
        role: Literal["master"] | None = None,
        log_id: LogId | None = None,
        epoch: Epoch | None = None,
        epoch_owner: NodeId | None = None,
        members: tuple[str, ...] | None = None,
        is_loss_unsettled: bool | None = None,
        accepted: Position | None = None,
        spent: tuple[Decision, ...] | None = None,
        list_number: int | None = None,
        beginning: TrimPoint | None = None,
    ) -> None:
        """Change node.json durably; what is None stays as it is. Raises: as `store_node_state`.

        Who promises itself to another master has no loss of its own to settle any more (R8); where
        masters are elected it has one until that master has given it all.
        """
        state = self.state
        if accepted is None or (state.accepted and accepted.epoch < state.accepted.epoch):
            accepted = state.accepted
        is_promised = epoch_owner is not None and node_of(epoch_owner) != state.node_id
        has_failover = state.has_failover or self.log.members is not None
        if is_promised and not has_failover:
            is_loss_unsettled = False
        changed = replace(
            state,
            role=state.role if role is None else role,
            log_id=state.log_id if log_id is None else log_id,
            epoch=state.epoch if epoch is None else epoch,
            epoch_owner=state.epoch_owner if epoch_owner is None else epoch_owner,
            members=state.members if members is None else members,
            is_loss_unsettled=(
                state.is_loss_unsettled if is_loss_unsettled is None else is_loss_unsettled
            ),
            accepted=accepted,
            spent=state.spent if spent is None else spent,
            has_failover=has_failover,
            list_number=state.list_number if list_number is None else list_number,
            beginning=state.beginning if beginning is None else beginning,
        )
        if changed != state:
            store_node_state(self._filesystem, state_path(self.path), changed)
            self.state = changed

    def note_list(self) -> None:
        """Note the number of the log's list, once that is durable: its end may get lost.

        Where no end is, a newer one that was noted was cut: nobody had committed it.
        Raises: as `store`.
        """
        members, state = self.log.members, self.state
        if members is None or members.number == state.list_number:
            return
        if members.number > state.list_number or not state.is_loss_unsettled:
            self.store(list_number=members.number)

    def trim(self, first_id: EntryId) -> None:
        """Delete the segments before the one that holds `first_id`; what is gone is no loss.

        Raises: as `store` and `Log.trim`.
        """
        start = self.log.start_of(first_id)
        if start is not None and start.last_id:
            with suppress(DiskFullError):  # the oldest files go first: there is more space then
                self.store(beginning=TrimPoint(start.last_id, start.epoch, start.hash.hex()))
            self.log.trim(start)
        self.log.trimmed_id = max(self.log.trimmed_id, EntryId(first_id - 1))

    def look(self) -> None:
        """Return once the filesystem has answered: on a network it asks its server for that."""
        with suppress(OSError):
            self._filesystem.open(state_path(self.path), writable=False).close()

    def close(self) -> None:
        """Note how far the log is durable and give the directory back."""
        try:
            self.log.close()
        finally:
            self._lock.close()

    def release(self) -> None:
        """Give the directory back as it is, after the disk failed: nothing is written."""
        self._lock.close()


def _with_scheme(url: str, before: str, now: str) -> str:
    """Return `url` with the scheme of `now`, if it has that of `before`."""
    scheme, _, rest = url.partition("://")
    return f"{now.partition('://')[0]}://{rest}" if before.startswith(f"{scheme}://") else url


def open_directory(
    filesystem: Filesystem,
    path: str,
    *,
    role: Role,
    take_over: bool,
    accept_loss: bool = False,
    has_failover: bool = False,
    new_id: Callable[[], NodeId] | None = None,
    segment_bytes_max: int = SEGMENT_BYTES_MAX,
) -> DataDirectory:
    """Open the data directory at `path`, or make it, for a node of this role.

    The lock first, then the role, then the log: a directory that another process has, or
    that this role must not take, is left as it is. With `accept_loss` a master's damage, and
    what is behind it, goes to the quarantine: the operator gives up what nobody can mend. A flag
    that an earlier start has used, and that was left in place since, decides nothing.
    `new_id` makes the node_id of a new directory. With `has_failover` a log that begins now is one
    whose nodes elect their master.

    Raises:
        DirectoryLockedError: another process has it open.
        ConfigurationError: a secondary's directory is to be a master's without take-over.
        StorageError: it cannot be used; the text says why.
    """
    lock = lock_directory(filesystem, path)
    try:
        state = _state_for(
            filesystem, path, role=role, take_over=take_over, new_id=new_id or new_node_id
        )
        is_new = state.log_id is None and role is Role.MASTER and has_failover
        has_failover = state.has_failover or is_new
        is_answerable = role is Role.MASTER or has_failover
        if (
            is_answerable
            and state.log_id is not None
            and are_marks_lost(DataFiles(filesystem, path))
        ):
            # Before the log has good ones again: nobody would know then that its end may be lost.
            state = replace(state, is_loss_unsettled=True)
            store_node_state(filesystem, state_path(path), state)
        log = Log.open(
            filesystem,
            path,
            log_id=state.log_id,
            segment_bytes_max=segment_bytes_max,
            trimmed_id=state.beginning.last_id if state.beginning else NO_ENTRY,
        )
        given = _decisions(role, take_over=take_over, accept_loss=accept_loss)
        spent = tuple(flag for flag in state.spent if flag in given)
        accept_loss = "accept-loss" in given and "accept-loss" not in spent
        if accept_loss:
            log.give_up_damage()
        opened = replace(
            _as_opened(state, log, role, has_failover=has_failover, accept_loss=accept_loss),
            spent=spent,
        )
        if opened != state:
            state = opened
            store_node_state(filesystem, state_path(path), state)
    except OSError as error:
        lock.close()
        raise refused_by_disk(error, f"the data directory {path} cannot be opened") from error
    except BaseException:
        lock.close()
        raise
    return DataDirectory(filesystem, path, lock, state, log, role=role, given=given)


def _as_opened(
    state: NodeState, log: Log, role: Role, *, has_failover: bool, accept_loss: bool
) -> NodeState:
    """Return what is to be noted of a log that was just opened, before any of it is mended (R8).

    The log is whole then after a restart, while a node that was not heard may still hold more of
    what was lost.
    """
    # Lost marks are no damage by themselves: nobody knows then where the log should end.
    # Good batches behind a damaged range say by their hashes what stood in it, and no more did.
    is_found = any(each.last_id is None for each in log.damage) or bool(log.notices)
    is_unsettled = (is_found or state.is_loss_unsettled) and not accept_loss
    is_answerable = role is Role.MASTER or has_failover
    # It stays a secondary's until the master on it serves: see `is_taking_over`.
    is_kept = role is Role.MASTER and state.role == Role.SECONDARY.value and not has_failover
    return replace(
        state,
        role=state.role if is_kept else role.value,
        is_loss_unsettled=is_unsettled if is_answerable else state.is_loss_unsettled,
        has_failover=has_failover or log.members is not None,
        list_number=max(state.list_number, log.members.number if log.members else 0),
    )


def _decisions(role: Role, *, take_over: bool, accept_loss: bool) -> tuple[Decision, ...]:
    """Return what the operator gives as flags; a secondary has nothing to decide."""
    flags: dict[Decision, bool] = {"take-over": take_over, "accept-loss": accept_loss}
    return tuple(flag for flag, is_given in flags.items() if is_given and role is Role.MASTER)


def load_state(filesystem: Filesystem, path: str) -> NodeState | None:
    """Return what node.json in the directory `path` says; None where there is none yet.

    Raises:
        StorageError: it is damaged, or cannot be read, or there are segments of a log that it
            does not name.
    """
    segments = os.path.join(path, SEGMENTS_NAME)
    try:
        state = load_node_state(filesystem, state_path(path))
        holds_segments = filesystem.exists(segments) and bool(filesystem.list(segments))
    except OSError as error:
        raise refused_by_disk(error, f"{path} cannot be read") from error
    if holds_segments and (state is None or state.log_id is None):
        raise StorageError(
            f"{path} holds segments, but {STATE_NAME} has no log id: it was lost, or a restore "
            "did not finish; move the directory away and start with an empty one"
        )
    return state


def lock_directory(filesystem: Filesystem, path: str) -> File:
    """Make the directory `path` where it is missing, and take its lock.

    Raises:
        DirectoryLockedError: another process has it open.
        StorageError: it cannot be used; the text says why.
    """
    try:
        filesystem.make_directory(path)
        return filesystem.lock(os.path.join(path, LOCK_NAME))
    except OSError as error:
        raise StorageError(
            f"the data directory {path} cannot be used: {error.strerror}; make it writable for "
            "this user, or choose another one"
        ) from error


def _state_for(
    filesystem: Filesystem,
    path: str,
    *,
    role: Role,
    take_over: bool,
    new_id: Callable[[], NodeId],
) -> NodeState:
    """Return what node.json says, or what a new one says; the new one is durable."""
    state = load_state(filesystem, path)
    if state is None:
        state = NodeState(node_id=new_id())
        store_node_state(filesystem, state_path(path), state)
    # One that opened an epoch of its own goes on with what it was told to at an earlier start.
    is_anothers = state.epoch_owner is None or node_of(state.epoch_owner) != state.node_id
    is_secondarys = state.role == Role.SECONDARY.value and is_anothers and not state.has_failover
    if role is Role.MASTER and is_secondarys and not take_over:
        raise ConfigurationError(
            f"{path} is the data directory of a secondary; to make this node the master, stop the "
            "old master and start this node with --take-over"
        )
    return state


def new_node_id() -> NodeId:
    """Return an id that no other data directory has: a wiped disk is a new node."""
    return NodeId(secrets.token_hex(8))
