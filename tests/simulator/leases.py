"""Consumers that compete for leases, and the check that no granted lease is lost.

PURE.
"""

from __future__ import annotations

import json
from functools import partial
from typing import TYPE_CHECKING

from replog.core.consumers import AcquireLease, CommitOffset, ConsumerState, Denied, only_consumers
from replog.core.effects import AnswerConsumer
from replog.core.events import ConsumerRequested
from replog.core.types import EntryId
from tests.simulator.clock import seconds
from tests.simulator.invariants import SEGMENTS
from tests.simulator.violation import raise_violation

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode
    from tests.simulator.world import World

CONSUMERS = ("mailer", "indexer")
RENEWAL_DELAY_MAX = seconds(6.0)


class Leases:
    """The lease requests of one history.

    Attributes:
        may_be_lost: Whether a fault exceeded P3, so that only the entries are sure to survive.
        revoked_before: The epoch of the last election that may have given up entries.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self.may_be_lost = False
        self.revoked_before = 0
        self._requests: dict[int, tuple[str, frozenset[str]]] = {}
        """The consumer of each request, and the holders that were known when it was sent."""
        self._decided_requests: set[int] = set()
        self._moves: dict[int, tuple[str, ConsumerState]] = {}
        self._renewals: set[int] = set()
        self._granted: dict[str, set[str]] = {}
        self._replaced: set[str] = set()
        """The holders whose lease was granted before a later one was requested and granted."""

    def acquire(self) -> int:
        """Ask for a consumer's lease, on behalf of a new holder. Return the request's id."""
        world = self._world
        node, request = world.clients.choose_node(), world.clients.next_number()
        consumer = world.random.choice(CONSUMERS)
        self._requests[request] = consumer, frozenset(self._granted.get(consumer, ()))
        event = ConsumerRequested(request, consumer, AcquireLease(f"holder {request}", EntryId(0)))
        world.deliver_soon(node, lambda: node.deliver(event))
        return request

    def is_decided(self, request: int) -> bool:
        """Whether a master has granted or denied the request, rather than asked for a retry."""
        return request in self._decided_requests

    def excuse_granted(self) -> None:
        """Allow the loss of the leases so far, because an operator has accepted a loss."""
        self._granted, self._replaced = {}, set()

    def answered(self, node: SimNode, answer: AnswerConsumer) -> None:
        if answer.request in self._renewals:
            return  # `ReadRules` checks the response to a renewal.
        if answer.request in self._moves:
            self._schedule_renewals(node, answer)
            return
        consumer, earlier = self._requests.pop(answer.request)
        if isinstance(answer.outcome, ConsumerState | Denied):
            self._decided_requests.add(answer.request)
        if isinstance(answer.outcome, ConsumerState):
            self._world.count("lease granted")
            self._granted.setdefault(consumer, set()).add(answer.outcome.holder)
            self._replaced |= earlier
            self._check_filters(answer.outcome.handled_id, answer.outcome.filters)
            node.after(0, partial(self._move_offset, node, consumer, answer.outcome))

    def _move_offset(self, node: SimNode, consumer: str, granted: ConsumerState) -> None:
        """Move the offset by one entry, with filters that name the new offset.

        With `failed`, the commit is stored at once. Most histories end before a plain one would be.
        """
        handled_id = EntryId(granted.handled_id + 1)
        command = CommitOffset(handled_id, granted.lease, failed={}, filters=str(handled_id))
        request = self._world.clients.next_number()
        self._moves[request] = consumer, granted
        node.deliver(ConsumerRequested(request, consumer, command))

    def _schedule_renewals(self, node: SimNode, move: AnswerConsumer) -> None:
        consumer, granted = self._moves.pop(move.request)
        if isinstance(move.outcome, ConsumerState):
            granted = move.outcome  # A commit with `failed` replaces the lease.
        for _ in range(2):
            delay = self._world.random.randint(0, RENEWAL_DELAY_MAX)
            node.after(delay, partial(self._renew, node, consumer, granted))

    def _renew(self, node: SimNode, consumer: str, granted: ConsumerState) -> None:
        """Renew a lease at the node that granted it, which may have been replaced since."""
        command = CommitOffset(granted.handled_id, granted.lease)
        self._renewals.add(request := self._world.clients.next_number())
        node.deliver(ConsumerRequested(request, consumer, command))

    def _check_filters(self, handled_id: int, filters: str) -> None:
        """Check that the filters of a commit are kept and lost only together with its offset."""
        if filters:
            self._world.count("filters of a consumer kept")
        if int(filters or 0) != handled_id:
            raise_violation("P2", f"the offset {handled_id} has the filters {filters!r}")

    def check_final_state(self, master: SimNode) -> None:
        """Check that the log has the latest leases, and that the master knows them."""
        consumers = only_consumers(_stored_consumers(master))
        holders = {name: one.get("holder", "") for name, one in consumers.items()}
        is_lost = self._granted.keys() - holders.keys() or self._replaced & {*holders.values()}
        if is_lost and not self.may_be_lost:
            raise_violation("P2", f"leases went to {self._granted}, but the log has {holders}")
        known = {name: one.holder for name, one in master.core.leader.offsets.all().items()}
        if known != holders:
            raise_violation("P2", f"the master knows the holders {known}, but stores {holders}")
        for stored in consumers.values():
            self._check_filters(stored["handled"], stored.get("filters", ""))
        for lease in filter(None, (one.get("lease") for one in consumers.values())):
            if int(lease.partition("-")[0]) < self.revoked_before:
                raise_violation("P2", f"the lease {lease} has outlived a take-over or a loss")


def _stored_consumers(node: SimNode) -> dict[str, dict]:
    """Return each consumer's fields, from the segment headers and the batch trailers."""
    consumers = {}
    for _, file in node.disk.durable_files(SEGMENTS):
        for line in file.durable.splitlines():
            if b'"consumers":' in line:
                [record] = json.loads(line).values()
                consumers |= record["consumers"]
    return consumers
