"""An operator's changes to the membership: nodes join, leave, move and swap their addresses.

PURE.

The steps are those of docs/operations/maintenance.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from replog.core.events import MemberChangeRequested
from replog.core.membership import Members
from replog.core.types import NodeId
from tests.simulator.clock import seconds

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode
    from tests.simulator.world import World

VOTERS_MIN = 3
"""The operator removes no node from a cluster of this size."""
COMMAND_RETRY_INTERVAL = seconds(1.0)


class Membership:
    """What the operator knows about the membership, and the changes that are in progress.

    Attributes:
        committed: The latest membership that a master knew to be committed.
        is_restarted: Whether a node that never had a membership has taken over.
    """

    def __init__(self, world: World, founders: list[SimNode]) -> None:
        self._world, self._founders = world, founders
        self.committed: Members | None = None
        self.is_restarted = False
        self._leaving: set[str] = set()
        """The nodes whose removal was requested. It may take effect at any later time."""
        self._moved: list[SimNode] = []
        self._appended: set[Members | None] = set()

    def observe(self, master: SimNode) -> None:
        self._appended.add(master.core.leader.members)
        members = master.core.leader.committed_members
        if members is None or members is self.committed:
            return
        if self.committed is None or master is self._world.master:
            master.rules.leadership.check_committed_members(members)
            self.committed = members

    def restart_from(self, node: SimNode) -> None:
        """Expect a cluster of one after a take-over by a node whose log names no other nodes."""
        self._founders, self.is_restarted = [node], True

    def node_of(self, node_id: NodeId) -> SimNode:
        """Return the node that has this id, or had it before its disk was replaced."""
        return self._world.node(node_id.partition(".")[0])

    @property
    def nodes(self) -> list[SimNode]:
        """The nodes that belong to the cluster and will stay in it."""
        if self.committed is None:
            return self._founders
        listed = [self.node_of(member.node_id) for member in self.committed.nodes]
        return [node for node in listed if node.name not in self._leaving]

    @property
    def voters(self) -> list[SimNode]:
        if self.committed is None:
            return self._founders
        return [self.node_of(voter) for voter in sorted(self.committed.voters)]

    @property
    def possible_voters(self) -> list[frozenset[NodeId]]:
        """The voters of the committed membership, and of each later one."""
        number = self.committed.sequence_number
        return [one.voters for one in self._appended if one and one.sequence_number >= number]

    @property
    def dropped_founders(self) -> list[str]:
        """The names of the founding nodes that are no members, although nobody removed them."""
        staying = (node for node in self._founders if node.name not in self._leaving)
        return [node.name for node in staying if node not in self.nodes]

    @property
    def is_stable(self) -> bool:
        """Whether there is a membership, in which all nodes vote under their present ids."""
        return self.committed is not None and all(
            member.has_vote and self._is_listed(self.node_of(member.node_id))
            for member in self.committed.nodes
        )

    @property
    def is_moving(self) -> bool:
        """Whether the membership still lacks the new address of a node."""
        self._moved = [node for node in self._moved if not self._is_listed(node)]
        return bool(self._moved)

    def _is_listed(self, node: SimNode) -> bool:
        member = self.committed.get(node.node_id)
        return member is not None and member.peer_url == node.url

    def _request(self, event: MemberChangeRequested) -> None:
        master = self._world.master
        self._world.deliver_soon(master, lambda: master.deliver(event))

    def add(self) -> None:
        """Add a spare node, or one that was removed."""
        if self.committed is None or self.is_moving:
            return
        listed = [self.node_of(member.node_id) for member in self.committed.nodes]
        outside = [node for node in self._world.nodes if node not in listed]
        if outside:
            self._world.count("node added")
            self._request(MemberChangeRequested(add_peer_url=outside[0].url))

    def remove(self, node: SimNode) -> None:
        nodes = self.nodes
        if self._can_change() and node in nodes and len(nodes) > VOTERS_MIN:
            self._world.count("node removed")
            self._leaving.add(node.name)
            self._request(MemberChangeRequested(remove_node_id=node.node_id))

    def _can_change(self) -> bool:
        return self.is_stable and not self._world.faults.has_unrepaired_loss()

    def move(self, node: SimNode) -> None:
        """Restart a node at a new address, and tell the cluster until that succeeds."""
        if not self._can_change() or node not in self.nodes:
            return
        world = self._world
        world.count("node moved")
        world.faults.kill(node)
        node.url = f"http://{node.name}-at-{world.clock.now}"
        self._moved.append(node)
        self._announce_move(node)

    def _announce_move(self, node: SimNode) -> None:
        if self.is_moving:
            if node.process is not None:
                self._request(MemberChangeRequested(add_peer_url=node.url))
            self._world.clock.after(COMMAND_RETRY_INTERVAL, lambda: self._announce_move(node))

    def swap_volumes(self) -> None:
        """Restart two nodes with each other's volumes. Addresses and settings stay behind.

        With `--role master`, a secondary's volume that has no membership yet would refuse to start.
        """
        nodes = [node for node in self.nodes if node.core and node.directory.state.has_failover]
        if not self._can_change() or len(nodes) < 2:
            return
        world = self._world
        world.count("volumes swapped")
        first, second = self._moved = world.random.sample(nodes, 2)
        for node in self._moved:
            world.faults.kill(node)
        for setting in ("url", "role", "seed_urls"):
            values = getattr(first, setting), getattr(second, setting)
            setattr(second, setting, values[0])
            setattr(first, setting, values[1])
