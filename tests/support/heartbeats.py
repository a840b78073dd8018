"""Observes heartbeats from outside the nodes."""

from __future__ import annotations

from tests.support.cluster import S1, S2, Cluster, call
from tests.support.waiting import wait_until


def wait_for_heartbeats(cluster: Cluster, node: str) -> None:
    """Wait until the master and each secondary have exchanged another heartbeat."""

    def contacts() -> list[float]:
        rows = call("GET", f"{cluster.url(node)}/health").json()["secondaries"]
        assert [row["health"] for row in rows] == ["HEALTHY", "HEALTHY"]
        rows += [call("GET", f"{cluster.url(one)}/health").json()["master"] for one in (S1, S2)]
        return [row["last_contact_s"] for row in rows]

    longest = contacts()
    fresh = [False] * len(longest)

    def are_fresh() -> bool:
        """A drop in the time since the last contact shows that a new heartbeat arrived."""
        for index, contact in enumerate(contacts()):
            fresh[index] |= contact < longest[index]
            longest[index] = max(longest[index], contact)
        return all(fresh)

    wait_until(are_fresh, "heartbeats arrive in both directions", explain=cluster.explain)
