"""The requests of simulated clients and their responses.

PURE.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from replog.core.effects import AnswerRead, AppendOutcome
from replog.core.write_concern import WriteConcern

CONCERNS: tuple[WriteConcern | None, ...] = (None, None, 1, 1, 2, 3, "majority", "all", "all", 0, 9)
AUTHORS = ("orders", "billing", None)
CUSTOMERS = ("acme/", "globex/", "initech/")
"""Each is the only topic of a customer, and the prefix to which its token is limited."""


@dataclass(slots=True, kw_only=True)
class AckRequest:
    """A request that waits for a write concern.

    Attributes:
        committed_id: The committed id at the time of the request.
        required_copies: What the write concern has meant while the request waited, because the
            membership may change. None means that the cluster had too few nodes.
    """

    request: int
    node: str
    concern: WriteConcern | None
    deadline: int | None
    committed_id: int
    required_copies: set[int | None] = field(default_factory=set)

    @property
    def copies_min(self) -> int | None:
        return min((one for one in self.required_copies if one is not None), default=None)


@dataclass(slots=True, kw_only=True)
class Append(AckRequest):
    """One attempt of a client to append, and its outcome.

    Attributes:
        keys: As in `AppendRequested`. A retry is another `Append` with the same keys.
        expect: The last id that the log must have for the append to be stored (P6).
        conditions: For each topic, the id after which it must have no entry.
        customer: One of `CUSTOMERS`, or None if the token is not limited.
        first_id: The id of its first entry, once that is known.
        is_connected: Whether the client is still waiting for the response or has received it.
    """

    messages: tuple[bytes, ...]
    sent_at: int
    keys: tuple[str | None, ...] = ()
    expect: int | None = None
    first_id: int | None = None
    outcome: AppendOutcome | None = None
    is_connected: bool = True
    conditions: dict[str, int] = field(default_factory=dict)
    customer: str | None = None

    @property
    def last_id(self) -> int | None:
        return None if self.first_id is None else self.first_id + len(self.messages) - 1

    @property
    def author(self) -> str | None:
        """The name of the client's token, which is the same for all retries."""
        return AUTHORS[sum(self.messages[0][:8]) % len(AUTHORS)]


@dataclass(slots=True, kw_only=True)
class Receipt(AckRequest):
    """A request for the number of copies of a stored entry (P2)."""

    id: int
    outcome: AppendOutcome | None = None


@dataclass(slots=True)
class Read:
    """One client read and, once it has arrived, its response.

    Attributes:
        floor: The lowest id that the read must reach if there is a master (P4).
        committed_id: The committed id at the time of the request.
        was_suspended: Whether the node's process was suspended while the read waited.
    """

    request: int
    node: str
    floor: int
    committed_id: int
    sent_at: int
    min_id: int = 0
    is_linearizable: bool = False
    max_lag: int | None = None
    timeout: int | None = None
    was_suspended: bool = False
    answer: AnswerRead | None = None

    @property
    def requires_freshness(self) -> bool:
        return bool(self.min_id) or self.is_linearizable or self.max_lag is not None


@dataclass(slots=True)
class KeyedAppend:
    """A keyed append that its client retries until it is stored exactly once (P6)."""

    messages: tuple[bytes, ...]
    keys: tuple[str | None, ...]
    expect: int | None
    customer: str | None = None
    attempts: list[Append] = field(default_factory=list)
