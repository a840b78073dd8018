"""One append: storing it, and waiting for its acknowledgements, also across a failover."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf

from replog.client.errors import (
    ClientError,
    ClosedError,
    InDoubtError,
    PreconditionFailedError,
    UnknownIdError,
)
from replog.client.results import (
    Acks,
    Appended,
    AppendedMany,
    NodeStatus,
)
from replog.client.retries.acknowledgements import AppendRecord
from replog.client.retries.backoff import RetryBudget
from replog.client.retries.retry import AppendOutcomeTracker, Retrier
from replog.client.wire import (
    AppendParameters,
    NodeRequest,
    NodeResponse,
    Request,
    Watch,
    acks_request,
    decode_acks,
)

APPEND_WAIT_S = 1.0
"""How long the node waits for the write concern before it responds to an append with the id.

A long request risks being cut off and resent. It would then be stored twice if the nodes had
forgotten its key, which takes a busy log only a second.
"""
RETRY_WAIT_S_MAX = 10.0
"""A retry may wait half as long as the earlier attempts took, up to this limit.

With `APPEND_WAIT_S`, every attempt could time out behind the earlier appends on a slow disk.
"""
APPEND_BYTES_PER_S_MIN = 1024 * 1024
"""An attempt waits at least as long as the nodes need to store its body at this rate."""
FIRST_ACKS_WAIT_S = 1.0
"""How long the first poll for acknowledgements waits. It is short because its response also gives
the id of the master that stored the entry."""
ACKS_WAIT_S = 30.0
"""How long each later poll for acknowledgements waits. Proxies often time out after 60 s."""


@dataclass(slots=True)
class AcceptingMaster:
    """The master that stored an append. After a failover, its id may belong to another entry.

    Attributes:
        node_id: None until the master has reported the entry's acknowledgements.
        is_replaced: a different node or log now responds at the master's URL.
    """

    url: str
    node_id: str | None = None
    is_replaced: bool = False

    def matches(self, acks: Acks) -> bool:
        """Return whether `acks` came from this master."""
        node_id = acks.nodes[0].node_id if acks.nodes else None
        self.is_replaced = self.node_id is not None and node_id != self.node_id
        if not self.is_replaced:
            self.node_id = node_id
        return not self.is_replaced


@dataclass(slots=True)
class AppendOperation[A: (Appended, AppendedMany)]:
    """One append, from its first request until its write concern is met.

    Attributes:
        make_request: builds the request from the options.
        started_at: when the user's call began.
        retry_for_s: as in `Retrier.master`.
        last_key: the key of the last entry, if each entry has its own.
    """

    retrier: Retrier
    make_request: Callable[[AppendParameters], Request]
    decode: Callable[[NodeResponse], A]
    options: AppendParameters
    key: str | None
    started_at: float
    retry_for_s: float | None = None
    last_key: str | None = None
    _master: AcceptingMaster = field(default_factory=lambda: AcceptingMaster(""))

    async def run(self) -> A:
        """Store the append, and wait until `w` nodes have it or the time is up.

        Raises:
            ClientError: as in `Retrier.master`. Once the append is stored, only `InDoubtError`.
        """
        backoff = RetryBudget(self.retrier.transport, retry_for_s=None)
        stored = await self._store(self.options, self._new_outcome_tracker())
        while stored.is_pending and self._remaining_s() > 0:
            acks = await self._poll_acks(stored)
            if acks is not None and self._master.matches(acks):
                backoff.reset()
                stored = replace(
                    stored,
                    is_pending=not acks.is_met,
                    held=len(acks.nodes),
                    required=acks.required,
                    holders=tuple(node.url for node in acks.nodes),
                )
            elif self._remaining_s() > 0:
                await self.retrier.transport.pause(
                    min(backoff.next_backoff_s() or 0.0, self._remaining_s())
                )
                stored = await self._resend_to_current_master(stored)
        return stored

    def record(self, stored: A) -> AppendRecord | None:
        """Return what identifies the stored append, or None if it has no key."""
        key = self.key or self.last_key
        ids = entry_ids(stored)
        if key is None:
            return None
        is_settled = stored.held == stored.nodes
        return AppendRecord(ids[0], ids[-1], key, is_settled)

    def _remaining_s(self) -> float:
        if self.options.timeout_s is None:
            return inf
        return max(0.0, self.options.timeout_s - self.retrier.transport.clock() + self.started_at)

    def _node_request(
        self, url: str, request: Request, wait_s: float, watch: Watch | None
    ) -> NodeRequest:
        remaining_s = None if self.options.timeout_s is None else self._remaining_s()
        read_timeout_s = self.retrier.read_timeout_s(wait_s, remaining_s=remaining_s)
        return NodeRequest(url, request, read_timeout_s, watch=watch)

    def _attempt_watch(self, url: str, after_id: int) -> Watch | None:
        """Return the watch for an attempt whose entries get ids after `after_id`."""
        return self.retrier.watch(url, may_move_to=partial(self._remembers_keys, after_id))

    def _remembers_keys(self, after_id: int, master: NodeStatus) -> bool:
        """If the master may have forgotten the key, only the lost node can tell the outcome."""
        is_trimmed = master.first_id > after_id + 1
        has_expired = self.retrier.nodes.may_have_forgotten_key(after_id, master.last_id)
        return not (is_trimmed or has_expired)

    def _new_outcome_tracker(self) -> AppendOutcomeTracker:
        return AppendOutcomeTracker(
            self.retrier.nodes,
            is_append=True,
            key=self.key,
            last_id_before_append=self.retrier.nodes.recently_appended_id(self.started_at),
            involves_topics=self.options.involves_topics,
        )

    async def _store(
        self,
        options: AppendParameters,
        outcome_tracker: AppendOutcomeTracker,
        *,
        is_stored: bool = False,
    ) -> A:
        clock = self.retrier.transport.clock
        began_at = clock()

        def make_call(url: str) -> NodeRequest:
            if not is_stored:  # An outage that nobody waited for does not use up the timeout.
                waited_s = max(0.0, self.retrier.caller_wait_s())
                self.started_at = max(self.started_at, clock() - waited_s)
                if self.retry_for_s is not None:  # The timeout then limits only the wait for `w`.
                    self.started_at = max(self.started_at, outcome_tracker.resumed_at)
            wait_s = max(APPEND_WAIT_S, min((clock() - began_at) / 2, RETRY_WAIT_S_MAX))
            call = make_call_with_wait(url, wait_s)
            # The wait may be a field of the body, so a huge request is encoded a second time.
            size_wait_s = len(call.request.body or b"") // APPEND_BYTES_PER_S_MIN
            return call if size_wait_s <= wait_s else make_call_with_wait(url, size_wait_s)

        def make_call_with_wait(url: str, wait_s: float) -> NodeRequest:
            wait_s = round(min(wait_s, self._remaining_s()), 3)
            after_id = (
                outcome_tracker.last_id_before_append if outcome_tracker.may_be_stored else None
            )
            attempt = replace(options, timeout_s=wait_s, retry_after_id=after_id)
            watch = self._attempt_watch(url, outcome_tracker.last_id_before_append or 0)
            return self._node_request(url, self.make_request(attempt), wait_s, watch)

        def decode(response: NodeResponse) -> A:
            result = self.decode(response)
            self._master = AcceptingMaster(response.url)
            return result

        within_s = None if options.timeout_s is None else self._remaining_s()
        return await self.retrier.send_to_master(
            make_call,
            decode,
            within_s=within_s,
            outcome_tracker=outcome_tracker,
            retry_for_s=self.retry_for_s,
            is_stored=is_stored,
        )

    async def _poll_acks(self, stored: A) -> Acks | None:
        """Fetch the acknowledgements from the accepting master, or return None if that fails."""
        wait_s_max = FIRST_ACKS_WAIT_S if self._master.node_id is None else ACKS_WAIT_S
        wait_s = round(min(wait_s_max, self._remaining_s()), 3)
        ids = entry_ids(stored)
        key = self.key or self.last_key
        request = acks_request(ids[-1], w=self.options.w, wait_s=wait_s, key=key)
        url = self._master.url
        call = self._node_request(url, request, wait_s, self._attempt_watch(url, ids[0] - 1))
        try:
            outcome = await self.retrier.send(call)
            if not isinstance(outcome, NodeResponse):
                raise outcome.error
            return decode_acks(outcome)
        except ClosedError as error:
            raise InDoubtError(str(error), self.key) from error
        except UnknownIdError:
            self._master.is_replaced = True
        except ClientError:
            pass  # The caller resends the append, which finds the current master.
        return None

    async def _resend_to_current_master(self, stored: A) -> A:
        """Resend a pending append, to find out whether the current master has it.

        A new master may lack the entry and have reused its id. So the append is resent with its key
        and on the condition that the log ends just before it, which rules out a duplicate.

        An append with topics cannot use that condition, because `expect` then refers to a topic. It
        is resent unchanged, but only while no node can have forgotten its key.
        """
        ids = entry_ids(stored)
        options = replace(self.options, expect=ids[0] - 1)
        outcome_tracker = self._new_outcome_tracker()
        try:
            if self.options.involves_topics:
                if await self._is_master_unchanged():
                    return stored
                options = self.options
                outcome_tracker = replace(
                    outcome_tracker, last_id_before_append=ids[0] - 1, may_be_stored=True
                )
            return await self._store(options, outcome_tracker, is_stored=True)
        except PreconditionFailedError as error:
            if not self.retrier.nodes.may_have_forgotten_key(ids[-1], error.last_id):
                raise InDoubtError(
                    f"the new master does not have the entry: {error}", self.key
                ) from error
            if self._master.is_replaced or error.problem.url != self._master.url:
                raise InDoubtError(
                    f"the append was stored as entry {ids[-1]} on a master that is gone, and the "
                    "append's idempotency key has expired: check the log first, or a retry may "
                    f"store the append twice ({error})",
                    self.key,
                ) from error
            # The master has forgotten the key, but it is the same master, so the id is still valid.
            return stored
        except InDoubtError:
            if self._remaining_s() > 0:
                raise
        except ClientError as error:
            if self._remaining_s() > 0:
                raise InDoubtError(str(error), self.key) from error
        return stored

    async def _is_master_unchanged(self) -> bool:
        """Return whether the node that stored the append is still the master."""
        node_id = self._master.node_id
        if node_id is None or self._master.is_replaced:
            return False
        node = await self.retrier.fetch_status(self._master.url)
        return node is not None and node.role == "master" and node.node_id == node_id


def entry_ids(stored: Appended | AppendedMany) -> range:
    return stored.ids if isinstance(stored, AppendedMany) else range(stored.id, stored.id + 1)
