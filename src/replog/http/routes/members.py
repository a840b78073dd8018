"""`/members`: list the cluster's members, change the membership, and transfer leadership.

Only the master can make these changes, so other nodes forward the requests to it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Final

import msgspec
from fastapi import APIRouter, Request
from fastapi.responses import Response

from replog.config import node_url
from replog.core.membership import Member, Members
from replog.core.state import LinkPhase
from replog.core.types import NodeId
from replog.core.write_concern import majority
from replog.http.api_schema import Parameter, Parameters, answer, json_body, read_object, responses
from replog.http.body import read_small_body
from replog.http.forwarding import Forwarder, can_forward
from replog.http.json_body import quoted, require_json
from replog.http.peer_client import NoAnswerError, PeerClient
from replog.http.problems import ProblemError, refusal
from replog.http.responses import json_response, response_of
from replog.node.node import Node
from replog.node.status import Health, Role, says

MEMBERS_PATH: Final = "/members"
LEADING_PATH: Final = "/members/master"

QUERY_TIMEOUT_S: Final = 1.0
CHANGE_TIMEOUT_S: Final = 10.0
TRANSFER_TIMEOUT_S: Final = 1.5
"""Longer than the second after which the core aborts a leadership transfer and resumes appends."""
DONE_WITHIN_S: Final = 1.0
"""If a change takes longer than this to commit, the response is 202."""
PAUSE_S: Final = 0.05

_EXAMPLE = '{"node": "http://127.0.0.1:8003"}'


class NodeNamed(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Identifies a node."""

    node: Annotated[str, says("The node's URL, or the node_id of an existing member.")]


class MemberView(msgspec.Struct, frozen=True):
    """A member of the cluster. Unknown values are null."""

    url: Annotated[str, says("The URL that clients use.")]
    peer_url: Annotated[
        str | None, says("The URL that other nodes use, or null if failover is disabled.")
    ]
    node_id: Annotated[
        str | None, says("The id of the node's data directory. It identifies the voter.")
    ]
    vote: Annotated[bool, says("Whether the node is a voter. Non-voters only replicate the log.")]
    master: Annotated[bool, says("Whether the node is the current master.")]
    health: Annotated[
        str | None, says("`HEALTHY`, `SUSPECTED` or `UNHEALTHY`, as the master sees it.")
    ]
    lag: Annotated[
        int | None, says("The number of entries that the node lacks, as seen by the master.")
    ]


class MembersView(msgspec.Struct, frozen=True):
    """The membership of the cluster."""

    number: Annotated[int | None, says("The membership version, or null if failover is disabled.")]
    nodes: Annotated[tuple[MemberView, ...], says("All members, both voters and non-voters.")]
    committed: Annotated[
        bool | None,
        says(
            "Whether a majority has stored this membership. Until then, a new master may undo the "
            "last change. Null if there is no master or failover is disabled."
        ),
    ] = None


_NODE = Parameter(
    "node",
    "The URL or `node_id` of the node to remove.",
    {"type": "string", "minLength": 1},
    str,
)
_PARAMETERS = Parameters(_NODE)

_DONE = answer("The change is committed. The body is the new membership.", MembersView)
_PENDING = answer(
    "The change is not committed yet, and may be lost if the master changes.", MembersView
)
_REFUSED = ("fixed-master", "change-refused", "no-answer", "not-ready")
_BAD_BODY = ("malformed-json", "bad-field", "too-large", "unsupported-media-type")

_Change = Callable[[Members], Awaitable[bool | None]]
"""Applies a membership change on the master.

Returns whether the change is committed, or None if the request must go to the next master.
"""


class _JoiningNodeHealth(msgspec.Struct):
    """The fields of `GET /health` that decide whether a node may join."""

    role: str
    node_id: str
    log_id: str | None


def members_router(node: Node, exchange: PeerClient, forwarder: Forwarder) -> APIRouter:
    """Return the membership routes. `exchange` checks a new node before it is added."""
    router = APIRouter(tags=["cluster"])

    @router.get(
        MEMBERS_PATH,
        responses=responses(answer("All nodes.", MembersView)),
        summary="List the members of the cluster",
    )
    async def members(request: Request) -> Response:
        """Every node returns the master's view.

        Without a master, a node returns its own view, in which the lag of other nodes is null.
        """
        url = node.master_url
        if (
            node.role is not Role.MASTER
            and url is not None
            and can_forward(dict(request["headers"]))
        ):
            with suppress(ProblemError):
                response = await forwarder.to(url, "GET", MEMBERS_PATH, within_s=QUERY_TIMEOUT_S)
                if response.status == 200:
                    return response_of(response)
        return json_response(members_view(node))

    _add_changes(router, _Changes(node, exchange, forwarder))
    return router


def _add_changes(router: APIRouter, changes: _Changes) -> None:
    @router.post(
        MEMBERS_PATH,
        responses={**responses(_DONE, *_BAD_BODY, *_REFUSED), 202: _PENDING},
        openapi_extra=json_body(NodeNamed, _EXAMPLE),
        summary="Add a node",
    )
    async def add(request: Request) -> Response:
        """The node becomes a voter when it has caught up. Until then, the response is 202.

        `node` is the URL at which the other nodes reach it. The node must already be running, with
        an empty data directory.
        """
        body = await read_small_body(request.receive, request.scope["headers"])
        url = _url(read_object(body, NodeNamed, _EXAMPLE).node)
        return await changes.make(request, partial(changes.add, url), body)

    @router.delete(
        MEMBERS_PATH,
        responses={
            **responses(_DONE, "unknown-node", "unsupported-media-type", *_REFUSED),
            202: _PENDING,
        },
        openapi_extra={"parameters": _PARAMETERS.described},
        summary="Remove a node",
    )
    async def remove(request: Request) -> Response:
        """A master that is to be removed transfers leadership first."""
        # There is no body, but this check blocks cross-site requests.
        require_json(request.scope["headers"])
        name = _NODE(_PARAMETERS.parse(request.scope["query_string"]))
        if not name:
            text = (
                "The node parameter is missing. Use DELETE "
                f"{MEMBERS_PATH}?node=http://127.0.0.1:8003"
            )
            raise refusal("bad-parameter", text, parameter="node")
        return await changes.make(request, partial(changes.remove, name))

    @router.put(
        LEADING_PATH,
        responses=responses(_DONE, *_BAD_BODY, "unknown-node", *_REFUSED),
        openapi_extra=json_body(NodeNamed, _EXAMPLE),
        summary="Transfer leadership",
    )
    async def lead(request: Request) -> Response:
        """Makes the given voter the master. Appends wait briefly during the transfer."""
        body = await read_small_body(request.receive, request.scope["headers"])
        name = read_object(body, NodeNamed, _EXAMPLE).node
        return await changes.make(request, partial(changes.lead, name), body)


class _Changes:
    """Membership changes and leadership transfers. `make` runs one of them on the master.

    A change that is unsafe or impossible raises ProblemError and changes nothing.
    """

    def __init__(self, node: Node, exchange: PeerClient, forwarder: Forwarder) -> None:
        self._node = node
        self._exchange = exchange
        self._forwarder = forwarder

    async def make(self, request: Request, change: _Change, body: bytes = b"") -> Response:
        """Apply `change` if this node is the master, or else forward the request to the master."""
        node = self._node

        async def here() -> Response | None:
            is_done = None if node.listed is None else await change(node.listed)
            if is_done is None:
                return None
            return json_response(members_view(node), status=200 if is_done else 202)

        if not (node.has_failover or node.will_elect):
            raise _fixed_master_error(node)
        try:
            return await self._forwarder.at_master(request, here, body, within_s=CHANGE_TIMEOUT_S)
        except ProblemError:
            if node.role is Role.MASTER and node.listed is None:
                raise _no_membership_error() from None
            raise

    async def add(self, url: str, listed: Members) -> bool:
        known = _find(url, listed)
        if known is not None:
            vote = "" if known.has_vote else ", and becomes a voter when it has caught up"
            raise refusal("change-refused", f"{url} is already a member{vote}.")
        await self._check_joining_node(url, listed)
        self._node.change_members(joins=url)
        return await self._wait_for_commit(
            lambda now: any(one.has_vote and one.peer_url == url for one in now.nodes)
        )

    async def remove(self, name: str, listed: Members) -> bool | None:
        # A node whose removal is not committed yet is still known, so a retry gets 202 again.
        leaving = _find(name, self._node.committed_members or listed) or _require_member(
            name, listed
        )
        health = self._node.health()
        if leaving.has_vote:
            _require_majority_without(leaving, listed, health)
        if leaving.node_id == health.node_id:
            await self._transfer_leadership(None)
            return None
        self._node.change_members(leaves=leaving.node_id)
        return await self._wait_for_commit(lambda now: leaving.node_id not in _ids(now))

    async def lead(self, name: str, listed: Members) -> bool | None:
        wanted = _require_member(name, listed)
        health = self._node.health()
        if wanted.node_id == health.node_id:
            return True
        if not wanted.has_vote:
            text = f"{wanted.url} is not a voter yet. It becomes one when it has caught up."
            raise refusal("change-refused", text)
        if wanted.node_id not in _reachable_ids(health):
            text = f"The master cannot reach {wanted.url}. Start that node, then retry."
            raise refusal("change-refused", text)
        await self._transfer_leadership(wanted)
        return None

    async def _transfer_leadership(self, to: Member | None) -> None:
        transferee = None if to is None else to.node_id
        if not await self._node.hand_over(transferee, within_s=TRANSFER_TIMEOUT_S):
            what = "No other node took over" if to is None else f"{to.url} did not take over"
            raise refusal(
                "change-refused",
                f"{what} in time, so {self._node.url} is still the master and accepts appends. "
                "Retry when `replog status` shows that all nodes have caught up.",
            )

    async def _wait_for_commit(self, is_done: Callable[[Members], bool]) -> bool:
        """Return whether the committed membership satisfies `is_done` within `DONE_WITHIN_S`."""
        for _ in range(round(DONE_WITHIN_S / PAUSE_S)):
            committed = self._node.committed_members
            if committed is not None and is_done(committed):
                return True
            await asyncio.sleep(PAUSE_S)
        return False

    async def _check_joining_node(self, url: str, listed: Members) -> None:
        """Raise `change-refused` unless `url` is a reachable, new secondary without another log."""
        start = f"Start it with `replog serve --role secondary` and an empty directory at {url}"
        try:
            async with asyncio.timeout(QUERY_TIMEOUT_S):
                response = await self._exchange(url, "GET", "/health")
            its = msgspec.json.decode(response.body, type=_JoiningNodeHealth)
        except (NoAnswerError, TimeoutError) as error:
            reason = str(error) or "the request timed out"
            text = f"The master cannot reach a node at {url}: {reason}. {start}, then retry."
            raise refusal("change-refused", text) from error
        except msgspec.DecodeError as error:
            text = f"The server at {url} is not a replog node. {start}, then retry."
            raise refusal("change-refused", text) from error
        known = _find(its.node_id, listed)
        if known is not None:
            text = f"The node at {url} is already a member, as {known.url}."
            raise refusal("change-refused", text)
        if its.role == Role.MASTER or its.log_id not in (None, self._node.log_id):
            text = f"The node at {url} has a log of its own. {start}, then retry."
            raise refusal("change-refused", text)


# --- the membership view --------------------------------------------------------------------


def members_view(node: Node) -> MembersView:
    """Return the membership as this node sees it."""
    health, listed = node.health(), node.listed
    seen = {key: one for one in health.secondaries for key in (one.url, one.node_id)}
    master_id = _master_id(health)
    rows = []
    for one in _members_without_failover(node, health) if listed is None else listed.nodes:
        is_own = one.node_id == health.node_id
        there = seen.get(one.node_id) or seen.get(one.url)
        lag = there.lag if there is not None else None
        rows.append(
            MemberView(
                url=one.url,
                peer_url=None if listed is None else one.peer_url,
                node_id=one.node_id or None,
                vote=one.has_vote,
                master=one.node_id == master_id,
                health="HEALTHY" if is_own else there.health if there is not None else None,
                lag=0 if is_own and health.role is Role.MASTER else lag,
            )
        )
    if listed is None:
        return MembersView(None, tuple(rows))
    committed = node.committed_members
    is_committed = committed is not None and committed.nodes == listed.nodes
    return MembersView(
        listed.number, tuple(rows), is_committed if node.role is Role.MASTER else None
    )


def _master_id(health: Health) -> str | None:
    if health.role is Role.MASTER:
        return health.node_id
    master = health.master
    return None if master is None or master.link == LinkPhase.ALONE else master.node_id


def _members_without_failover(node: Node, health: Health) -> Sequence[Member]:
    """Return the members of a cluster without failover, in which only the master is a voter."""
    ids = {one.url: one.node_id for one in health.secondaries}
    ids[node.url] = health.node_id
    if health.master is not None and health.master.url is not None:
        ids[health.master.url] = health.master.node_id
    return [
        Member(ids.get(url) or NodeId(""), url, url, has_vote=not place)
        for place, url in enumerate(node.members)
    ]


# --- preconditions --------------------------------------------------------------------------


def _fixed_master_error(node: Node) -> ProblemError:
    where = node.url if node.role is Role.MASTER else node.master_url
    return refusal(
        "fixed-master",
        f"The master of this log is fixed{f': {where}' if where else ''}. Restart it with "
        "`--failover on` and at least two secondaries. When all of them have caught up, they "
        "elect the master, and nodes can join and leave.",
    )


def _no_membership_error() -> ProblemError:
    return refusal(
        "not-ready",
        "The membership can change only after all initial secondaries have caught up and can "
        "reach each other. `replog status` shows which node is missing. Start that node and "
        "retry, or restart the master without its --secondary option.",
    )


def _require_majority_without(leaving: Member, listed: Members, health: Health) -> None:
    """Reject a removal that would leave too few reachable voters to commit anything."""
    left = [one for one in listed.nodes if one.has_vote and one.node_id != leaving.node_id]
    if not left:
        text = f"{leaving.url} is the only voter. Add another node first."
        raise refusal("change-refused", text)
    unreachable = [one.url for one in left if one.node_id not in _reachable_ids(health)]
    needed = majority(len(left))
    if len(left) - len(unreachable) < needed:
        raise refusal(
            "change-refused",
            f"Without {leaving.url}, appends would need {needed} of {len(left)} voters, but the "
            f"master cannot reach {' and '.join(unreachable)}. Start or remove those nodes "
            "first.",
        )


def _reachable_ids(health: Health) -> set[str | None]:
    """Return the node ids of the master and its healthy, streaming secondaries."""
    there = (one for one in health.secondaries if one.link == "streaming")
    return {health.node_id, *(one.node_id for one in there if one.health == "HEALTHY")}


def _ids(listed: Members) -> set[NodeId]:
    return {one.node_id for one in listed.nodes}


def _find(name: str, listed: Members) -> Member | None:
    """Return the member whose URL, peer URL or node_id is `name`, if any."""
    with suppress(ValueError):
        name = node_url(name)
    return next((one for one in listed.nodes if name in (one.url, one.peer_url, one.node_id)), None)


def _require_member(name: str, listed: Members) -> Member:
    found = _find(name, listed)
    if found is None:
        there = ", ".join(one.url for one in listed.nodes)
        raise refusal("unknown-node", f"{quoted(name)} is not a member. The members are: {there}.")
    return found


def _url(text: str) -> str:
    try:
        return node_url(text)
    except ValueError:
        raise refusal(
            "bad-field", f"{quoted(text)} is not a valid node URL. Send {_EXAMPLE}.", field="node"
        ) from None
