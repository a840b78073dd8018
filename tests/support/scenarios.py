"""Client scenarios and the acceptance test, for clusters of processes or containers.

Every function takes a `Cluster`. Waits have deadlines, and no check depends on speed.
"""

from __future__ import annotations

import json
import threading
from types import TracebackType
from typing import Self

import httpx2
import msgspec

from tests.support.cluster import MASTER, S1, S2, Cluster, call, responds, verify, wait_live
from tests.support.waiting import DEADLINE_S, wait_until

LONG_S = 120.0
"""The deadline for operations that transfer a lot of data."""


def append(cluster: Cluster, message: str, *, w: int | str | None = None) -> int:
    """Append through the master, assert status 200, and return the id."""
    response = try_append(cluster, message, w=w)
    assert response.status_code == 200, f"{response.text}\n{cluster.explain()}"
    log = response.json()["log"]
    assert log["message"] == message
    return int(log["id"])


def append_to_some(cluster: Cluster, message: str, *, nodes: int) -> list[str]:
    """Append an entry that only `nodes` nodes can store, and return those listed in the 202.

    The first attempt waits for them, however slow their disks are. The second does not wait.
    """
    first = try_append(cluster, message, w=nodes, key=message)
    assert first.status_code == 200, f"{first.text}\n{cluster.explain()}"
    again = try_append(cluster, message, w=len(cluster.nodes), timeout=0, key=message)
    assert again.status_code == 202, f"{again.text}\n{cluster.explain()}"
    acks: list[str] = again.json()["acks"]
    return acks


def try_append(
    cluster: Cluster,
    message: str,
    *,
    w: int | str | None = None,
    timeout: float | None = None,
    key: str | None = None,
) -> httpx2.Response:
    body = {"message": message, "w": w, "timeout": timeout, "key": key}  # null: not given
    return call("POST", f"{cluster.url(MASTER)}/logs", body=json.dumps(body), timeout_s=LONG_S)


class WaitingAppend:
    """One append that waits for its response on a separate thread."""

    def __init__(self, cluster: Cluster, message: str, *, w: int | str) -> None:
        self._cluster = cluster
        self._message = message
        self._w = w
        self._thread = threading.Thread(target=self._run)
        self.status: int | None = None

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error is None:
            self._thread.join()

    @property
    def is_answered(self) -> bool:
        return self.status is not None

    def _run(self) -> None:
        try:
            self.status = try_append(self._cluster, self._message, w=self._w).status_code
        except httpx2.TransportError:
            self.status = -1


def messages(cluster: Cluster, node: str) -> list[str]:
    """Return the messages from `GET /logs`, and assert that their ids are 1, 2, 3 and so on."""
    response = call("GET", f"{cluster.url(node)}/logs", timeout_s=LONG_S)
    assert response.status_code == 200, response.text
    log = msgspec.json.decode(response.content)
    assert [entry["id"] for entry in log] == list(range(1, len(log) + 1)), f"gap in ids on {node}"
    return [entry["message"] for entry in log]


def last_id(cluster: Cluster, node: str) -> int:
    """Return the node's commit index, or -1 if the node does not respond with 200."""
    try:
        response = call("GET", f"{cluster.url(node)}/health", timeout_s=5)
    except httpx2.TransportError:
        return -1
    return int(response.json()["committed_id"]) if response.status_code == 200 else -1


def wait_equal(cluster: Cluster, *, deadline_s: float = DEADLINE_S) -> None:
    """Wait until every node has the same commit index as the master."""

    def is_equal() -> bool:
        last_ids = [last_id(cluster, node) for node in cluster.nodes]
        return last_ids[0] >= 0 and len(set(last_ids)) == 1

    wait_until(is_equal, "all nodes are equal", deadline_s=deadline_s, explain=cluster.explain)


def wait_linked(cluster: Cluster) -> None:
    """Wait until an append with `w=all` succeeds, which shows that every node is linked."""
    append(cluster, "is everybody there?", w="all")


def check_history(cluster: Cluster, acknowledged: dict[int, str]) -> None:
    """Assert that all nodes hold every acknowledged entry once, in order, in identical files.

    Args:
        acknowledged: The message of each acknowledged id. The messages must be distinct.
    """
    wait_equal(cluster, deadline_s=LONG_S)
    visible = messages(cluster, MASTER)
    for node in cluster.nodes[1:]:
        assert messages(cluster, node) == visible, f"{node} differs from the master"
    for entry_id, message in acknowledged.items():
        stored = visible[entry_id - 1 : entry_id]
        assert stored == [message], f"entry {entry_id} was acknowledged as {message!r}"
    assert len(set(visible)) == len(visible), "an entry is stored twice"
    verify(cluster)


def set_delay(cluster: Cluster, node: str, seconds: float) -> None:
    response = call("PUT", f"{cluster.url(node)}/delay", body=json.dumps({"seconds": seconds}))
    assert response.status_code in {200, 204}, response.text


def is_ready(cluster: Cluster, node: str) -> bool:
    return responds(f"{cluster.url(node)}/readyz")


def acceptance(cluster: Cluster) -> None:
    """Check that a `w=3` append waits for S2 to start, without blocking other appends (P8, P9)."""
    for node in (MASTER, S1):
        cluster.start(node)
        wait_live(cluster, node)
    assert append(cluster, "Msg1", w=1) == 1
    assert append(cluster, "Msg2", w=2) == 2
    with WaitingAppend(cluster, "Msg3", w=3) as third:
        wait_until(lambda: "Msg3" in messages(cluster, MASTER), "Msg3 is stored")
        assert append(cluster, "Msg4", w=1) == 4
        wait_until(
            lambda: messages(cluster, S1) == ["Msg1", "Msg2", "Msg3", "Msg4"],
            "S1 shows all four",
            explain=cluster.explain,
        )
        assert not third.is_answered
        cluster.start(S2)
        wait_until(lambda: third.is_answered, "Msg3 is answered", explain=cluster.explain)
    assert third.status == 200
    check_history(cluster, {1: "Msg1", 2: "Msg2", 3: "Msg3", 4: "Msg4"})
