"""A consumer whose offset, dead letters and lease must survive every fault."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from reliability.harness import Violation

if TYPE_CHECKING:
    from reliability.recording import RecordingClient

PATH = "/consumers/harness"


@dataclass(slots=True)
class Consumer:
    """The states in which the cluster may have the consumer. One thread at a time uses it.

    Attributes:
        committed_id: The highest offset that a response reported as committed.
        sent_id: The highest offset that was ever sent.
        possible_failed: The committed dead-letter list, and a later one whose request got no
            answer. It is empty until the consumer exists.
        lease: The latest lease that was received.
    """

    committed_id: int = 0
    sent_id: int = 0
    possible_failed: list[Mapping[str, str]] = field(default_factory=list)
    lease: str | None = None

    def exercise(self, client: RecordingClient) -> bool:
        """Take a new lease, try the old one, and commit a dead letter and then an offset.

        Returns:
            Whether the dead letter was committed.

        Raises:
            Violation: The cluster lost or invented a change, or accepted a revoked lease.
        """
        old_lease = self.lease
        if not self.take_lease(client):
            return False
        if old_lease is not None and self._commit(client, lease=old_lease) is not None:
            raise Violation(f"the lease {old_lease} was accepted after {self.lease} replaced it")
        failed = {str(self._advance(client)): f"failed at {client.recording.now():.6f}"}
        self.possible_failed.append(failed)
        state = self._commit(client, lease=self.lease, failed=failed)
        if state is None:
            return False
        self.committed_id, self.possible_failed, self.lease = self.sent_id, [failed], state["lease"]
        client.recording.count("dead letters committed")
        self._advance(client)
        self._commit(client, lease=self.lease)  # a fault may lose a commit of only the offset
        return True

    def take_lease(self, client: RecordingClient) -> bool:
        """Try to take a lease, which commits the state that its response reports."""
        response = client.request_master("POST", PATH, {"holder": "harness"})
        if response is None or response.status != 200:
            return False
        state = json.loads(response.body)
        if self.possible_failed:
            self.check(state, "a lease")
        self.committed_id, self.lease = state["handled_id"], state["lease"]
        self.sent_id = max(self.sent_id, self.committed_id)
        self.possible_failed = [state["failed"]]
        client.recording.count("leases checked")
        return True

    def check(self, state: Mapping, source: str) -> None:
        """Raise Violation unless the consumer may be in the `state` that `source` reported."""
        is_offset_possible = self.committed_id <= state["handled_id"] <= self.sent_id
        if not is_offset_possible or state["failed"] not in self.possible_failed:
            raise Violation(f"{source} reported {state}, which contradicts {self}")

    def _advance(self, client: RecordingClient) -> int:
        self.sent_id = max(self.sent_id, client.recording.highest_id)
        return self.sent_id

    def _commit(self, client: RecordingClient, **fields: object) -> dict | None:
        response = client.request_master("PUT", PATH, {"handled_id": self.sent_id, **fields})
        return None if response is None or response.status != 200 else json.loads(response.body)
