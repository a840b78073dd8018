"""Whether a new local cluster is ready, for `replog up` and `replog.testing`."""

from __future__ import annotations

from collections.abc import Sequence


def can_fail_over(healths: Sequence[object]) -> bool:
    """Return whether every node knows that all nodes are voters, given each one's `GET /health`.

    A new cluster accepts appends before its secondaries have become voters. If the master fails
    during that time, no other node can be elected.
    """

    def voters(health: object) -> int:
        match health:
            case {"voting": {"voters": int(number)}}:
                return number
            case _:
                return 0

    return all(voters(health) >= len(healths) for health in healths)
