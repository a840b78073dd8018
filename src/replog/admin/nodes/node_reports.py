"""The responses of a node that commands read, but for which the Python client has no type.

Unknown fields are ignored. The types are dataclasses because importing msgspec would slow down
`--help`.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import replog
from replog.common.exit_codes import CommandError, ExitCode

if TYPE_CHECKING:
    from replog.client.wire import NodeResponse


_decoding_lock = threading.Lock()
"""msgspec inspects a type on first use, and crashes if two threads do that at once."""


def decode_report[T](response: NodeResponse, body_type: type[T]) -> T:
    """Decode a JSON body. Raises: CommandError if it does not match `body_type`."""
    from replog.client.wire import decode_json

    try:
        with _decoding_lock:
            return decode_json(response, body_type)
    except replog.ClientError as error:
        raise CommandError(str(error), ExitCode.ENVIRONMENT) from error


# --- GET /members ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ListedMember:
    """A member, with its health and lag as the master sees them."""

    url: str
    peer_url: str | None = None
    node_id: str | None = None
    vote: bool = True
    master: bool = False
    health: str | None = None
    lag: int | None = None


@dataclass(frozen=True, slots=True)
class MemberList:
    """The membership. `number` is None while the log has none, as without failover."""

    nodes: tuple[ListedMember, ...] = ()
    number: int | None = None
    committed: bool | None = None

    @property
    def master(self) -> ListedMember | None:
        return next((member for member in self.nodes if member.master), None)

    def matches(self, name: str) -> list[ListedMember]:
        """Return the members whose node id or peer URL, or else whose client URL, is `name`."""
        exact = [member for member in self.nodes if name in {member.node_id, member.peer_url}]
        return exact or [member for member in self.nodes if member.url == name]

    def find(self, name: str | None) -> ListedMember | None:
        """Return the member that `name` identifies; None if no member or several match."""
        matches = [] if name is None else self.matches(name)
        return matches[0] if len(matches) == 1 else None

    def distinct_url(self, member: ListedMember) -> str:
        from replog.core.membership import distinct_url

        return distinct_url(member, self.nodes)


# --- GET /cluster ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ClusterEntry:
    """An entry of a node's log that the token may read."""

    id: int
    topic: str | None = None


@dataclass(frozen=True, slots=True)
class ClusterNode:
    """A node's state, as the queried node has collected it."""

    url: str
    node_id: str | None = None
    is_down: bool = False
    status: str | None = None
    reasons: tuple[str, ...] | None = None
    link: str | None = None
    first_id: int | None = None
    entries: tuple[ClusterEntry, ...] | None = None


@dataclass(frozen=True, slots=True)
class ClusterSecond:
    """One second's append latency by percentile, and replication latency by URL."""

    append_ms: dict[str, float] | None = None
    copy_ms: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ClusterEvent:
    """A recent event, such as an election. `node` is a URL."""

    at: str
    node: str
    kind: str
    entries: int | None = None
    seconds: float | None = None


@dataclass(frozen=True, slots=True)
class ClusterReport:
    """All nodes, starting with the master, and their recent activity."""

    nodes: tuple[ClusterNode, ...] = ()
    seconds: tuple[ClusterSecond, ...] = ()
    events: tuple[ClusterEvent, ...] = ()


# --- GET /health/checks ---------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReportedWarning:
    """A `SetupWarning`, whose `kind` may be one that only a later release knows."""

    kind: str
    text: str
    advice: str
    needs_action: bool = False
    peer_id: str | None = None
    admin_detail: str = ""
    cause: str = ""


@dataclass(frozen=True, slots=True)
class SelfCheckReport:
    """What a node has found by checking its setup against the other nodes."""

    peer_url: str | None = None
    warnings: tuple[ReportedWarning, ...] = ()
