"""Lists the nodes of a cluster, with or without a membership in the log.

PURE.
"""

from __future__ import annotations

from msgspec import structs

from replog.core.membership import Member, distinct_url
from replog.core.raft import Raft
from replog.core.types import NodeId, node_id_from_owner

UNKNOWN_NODE_ID = NodeId("")


def list_members(core: Raft) -> tuple[Member, ...]:
    """Return all nodes, starting with the master; at least this one. `url` is the `distinct_url`.

    Without failover, the log has no membership, and only the ids of connected nodes are known.
    """
    state = core.state
    master_id = node_id_from_owner(core.voted_for)
    if core.members is not None:
        nodes = sorted(core.members.nodes, key=lambda node: node.node_id != master_id)
        return tuple(structs.replace(node, url=distinct_url(node, nodes)) for node in nodes)
    if core.leader is not None:
        replicas = core.leader.replicas
        master = Member(state.node_id, replicas.own_url, state.peer_url, has_vote=True)
        ids = {peer.url: peer.node_id or UNKNOWN_NODE_ID for peer in replicas.peers}
    elif state.member_urls:
        url, *others = state.member_urls
        master = Member(master_id, url, state.leader_peer_url or url, has_vote=True)
        ids = {url: state.node_id if url == state.peer_url else UNKNOWN_NODE_ID for url in others}
    else:
        return (Member(state.node_id, state.url, state.peer_url, has_vote=True),)
    return (master, *(Member(node_id, url, url, has_vote=False) for url, node_id in ids.items()))


def reported_master_url(core: Raft) -> str | None:
    """Return the URL that this node's master has sent, or its peer URL if that one is shared."""
    url = core.state.leader_url
    members = core.members
    master = None if members is None else members.get(node_id_from_owner(core.voted_for))
    if members is None or master is None:
        return url
    is_shared = any(node is not master and node.url == url for node in members.nodes)
    return master.peer_url if is_shared else url
