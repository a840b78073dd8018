"""Bugs of elected masters that histories detect. `tests/core/test_raft_planted.py` has more.

PURE.
"""

from __future__ import annotations

from replog.core.leader.held_responses import HeldResponses
from replog.core.leader.leader import Leader
from replog.core.leader.reads import LeaderReads
from tests.simulator.planted.bug import PlantedBug, edit

NEEDS_LEADER_CHECKS = "a fixed master makes no leader checks"

BUGS = (
    PlantedBug(
        "commit without a majority",
        "R7",
        edit(Leader, "_quorum_match", "majority(len(voters))", "max(1, len(voters) // 2)"),
        not_with_fixed_master="a fixed master commits alone",
    ),
    PlantedBug(
        "carry a follower's ticks over to its next process",
        "P4",
        edit(
            LeaderReads, "handle_heartbeat",
            "self._follower_ticks[peer.link] = message.follower_tick",
            "self._follower_ticks.update({other: message.follower_tick for other in range(1000)})",
        ),
        not_with_fixed_master=NEEDS_LEADER_CHECKS,
    ),
    PlantedBug(
        "refuse a condition without confirming the leadership",
        "P6",
        edit(HeldResponses, "_is_confirmed", "return is_leader and ", "return "),
        focus="ask a replaced master",
        not_with_fixed_master=NEEDS_LEADER_CHECKS,
    ),
)  # fmt: skip
