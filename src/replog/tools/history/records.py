"""The record types of a history: client operations, injected faults and disk snapshots.

PURE. A history is a text file with one JSON object per line. A test driver in any language can
write it, and `replog check` checks it. All times are in seconds on one shared monotonic clock.
Each operation is one line, written after the operation has returned or been abandoned.

    {"op":"nodes","format":1,"nodes":["http://127.0.0.1:8000","http://127.0.0.1:8001"]}
    {"op":"append","client":1,"invoked":0.1,"returned":0.2,"outcome":"ok","messages":["a"],"w":2,"first_id":1}
    {"op":"read","client":2,"invoked":0.3,"returned":0.4,"outcome":"ok","node":"…","first":1,"messages":["a"]}
    {"op":"fault","at":0.5,"what":"kill","node":"…"}
    {"op":"disk","at":0.9,"snapshot":"end","node":"…","messages":["a"]}
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

FORMAT_VERSION = 1

PositiveInt = Annotated[int, Meta(ge=1)]


class NodesRecord(msgspec.Struct, tag_field="op", tag="nodes", forbid_unknown_fields=True):
    """The first line: the URLs of all nodes, the master's first.

    Attributes:
        failover: all nodes are voters and elect their master, so their order has no meaning.
    """

    nodes: list[str]
    format: int = FORMAT_VERSION
    failover: bool = False


class AppendRecord(
    msgspec.Struct, tag_field="op", tag="append", forbid_unknown_fields=True, gc=False
):
    """One attempt to append one or more messages. Only retries may repeat a message.

    Attributes:
        outcome: "ok" (acknowledged by `w` nodes), "pending" (stored, but not yet by `w` nodes),
            "refused" (definitely not stored) or "unknown" (no response).
        w: the write concern, as a number of nodes including the master.
        key: the idempotency key. A retry has the same key and messages.
        first_id: the id of the first message, if the response gave it.
        returned: when the response arrived, or None if there was none.
        given_up: when the client stopped waiting, if there was no response.
    """

    client: int
    invoked: float
    outcome: Literal["ok", "pending", "refused", "unknown"]
    messages: Annotated[list[str], Meta(min_length=1)]
    w: PositiveInt
    returned: float | None = None
    key: str | None = None
    first_id: PositiveInt | None = None
    given_up: float | None = None


class ReadRecord(msgspec.Struct, tag_field="op", tag="read", forbid_unknown_fields=True, gc=False):
    """One read from one node, from id `first` to the end of that node's visible log.

    Attributes:
        first: the first id requested.
        messages: the messages returned, or None if `sha256` is given instead.
        last, sha256: the last id returned (`first - 1` if none), and the hex SHA-256 of the
            returned entry lines, including their newlines.
        ids: the ids returned, if they were not consecutive from `first`.
        has_master: False if the response said that the node currently has no master.
        is_whole: False if a limit ended the read, so that more entries may have been visible.
        is_conditional: even a healthy node may refuse or delay this read.
        given_up: when the client stopped waiting, if there was no response.
        is_linearizable: the read asked for `level=master`.
    """

    client: int
    invoked: float
    node: str
    outcome: Literal["ok", "refused", "unknown"]
    returned: float | None = None
    first: PositiveInt = 1
    messages: list[str] | None = None
    last: Annotated[int, Meta(ge=0)] | None = None
    sha256: str | None = None
    ids: list[int] | None = None
    has_master: bool = True
    is_whole: bool = True
    is_conditional: bool = False
    given_up: float | None = None
    is_linearizable: bool = False


class FaultRecord(msgspec.Struct, tag_field="op", tag="fault", forbid_unknown_fields=True):
    """An injected fault or a recovery, timestamped when it took effect.

    `what` can be any word, but the checker interprets only these:

        lost-power: the node may serve fewer entries afterwards than before.
        wiped: the node has a new disk, which need not hold earlier acknowledged entries.
        rotted: the node's disk is corrupt, and may hold anything until "repaired".
        healed: no fault or corruption remains. With `within_s`, appends and reads must succeed
            again within that many seconds.
    """

    at: float
    what: str
    node: str | None = None
    within_s: float | None = None


class DiskRecord(msgspec.Struct, tag_field="op", tag="disk", forbid_unknown_fields=True):
    """The contents of one node's disk, read while the node was stopped.

    All disks with the same `snapshot` name were captured at one point in the history, with no
    response in between. The snapshot "end" is the last one, taken after all nodes have recovered.
    """

    at: float
    snapshot: str
    node: str
    messages: list[str] | None = None
    last: Annotated[int, Meta(ge=0)] | None = None
    sha256: str | None = None


HistoryRecord = NodesRecord | AppendRecord | ReadRecord | FaultRecord | DiskRecord
