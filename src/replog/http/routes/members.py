"""`/members`: the nodes that share the log, and changes of them while appends go on.

NETWORK. The master alone changes them; every other node passes a change on to it.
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
from replog.http.forwarding import Forwarder, may_pass_on
from replog.http.json_body import quoted, require_json
from replog.http.peer_client import NoAnswerError, PeerClient
from replog.http.problems import ProblemError, refusal
from replog.http.responses import json_response, response_of
from replog.node.node import Node
from replog.node.status import Health, Role, says

MEMBERS_PATH: Final = "/members"
LEADING_PATH: Final = "/members/master"

LOOK_WITHIN_S: Final = 1.0
CHANGE_WITHIN_S: Final = 10.0
HAND_OVER_WITHIN_S: Final = 1.5
"""The core gives up after a second, and takes appends again."""
DONE_WITHIN_S: Final = 1.0
"""What takes longer is answered 202."""
PAUSE_S: Final = 0.05

_EXAMPLE = '{"node": "http://127.0.0.1:8003"}'


class NodeNamed(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Names one node."""

    node: Annotated[str, says("Its URL, or the node_id of one that is there.")]


class MemberView(msgspec.Struct, frozen=True):
    """One of the nodes that share a log; null is not known."""

    url: Annotated[str, says("Where clients reach it.")]
    peer_url: Annotated[
        str | None, says("Where the other nodes do; null where the master is fixed.")
    ]
    node_id: Annotated[str | None, says("Made with its data directory. The vote belongs to it.")]
    vote: Annotated[bool, says("It elects the master; else it only copies.")]
    master: Annotated[bool, says("It is the master now.")]
    health: Annotated[
        str | None, says("`HEALTHY`, `SUSPECTED` or `UNHEALTHY`, as the master sees it.")
    ]
    lag: Annotated[int | None, says("Entries that it lacks, as the master knows it.")]


class MembersView(msgspec.Struct, frozen=True):
    """All nodes that share a log."""

    number: Annotated[int | None, says("Grows with each change; null where the master is fixed.")]
    nodes: Annotated[tuple[MemberView, ...], says("Those with a vote, and copies.")]
    committed: Annotated[
        bool | None,
        says(
            "Whether a majority has stored this list; until then a new master may undo the last "
            "change. Null without a master, or where the master is fixed."
        ),
    ] = None


_NODE = Parameter(
    "node",
    "URL or `node_id` of the node that leaves.",
    {"type": "string", "minLength": 1},
    str,
)
_PARAMETERS = Parameters(_NODE)

_DONE = answer("The change is committed: the nodes from now on.", MembersView)
_UNDER_WAY = answer(
    "The change is not committed yet, and may end with this master's leadership.", MembersView
)
_REFUSED = ("fixed-master", "change-refused", "no-answer", "not-ready")
_BAD_BODY = ("malformed-json", "bad-field", "too-large", "unsupported-media-type")

_Change = Callable[[Members], Awaitable[bool | None]]
"""Makes a change of the list at the master. Returns whether it is through; None where the next
master must be asked."""


class _Newcomer(msgspec.Struct):
    """What counts of the health of a node that is to join."""

    role: str
    node_id: str
    log_id: str | None


def members_router(node: Node, exchange: PeerClient, passing_on: Forwarder) -> APIRouter:
    """Return the routes, served from `node`, which asks the others by `exchange`."""
    router = APIRouter(tags=["cluster"])

    @router.get(
        MEMBERS_PATH,
        responses=responses(answer("All nodes.", MembersView)),
        summary="The nodes that share the log",
    )
    async def members(request: Request) -> Response:
        """The same from every node, as their master sees them.

        Without a master it is what the asked node knows, and the lag of the others is null.
        """
        url = node.master_url
        if (
            node.role is not Role.MASTER
            and url is not None
            and may_pass_on(dict(request["headers"]))
        ):
            with suppress(ProblemError):
                told = await passing_on.to(url, "GET", MEMBERS_PATH, within_s=LOOK_WITHIN_S)
                if told.status == 200:
                    return response_of(told)
        return json_response(members_view(node))

    _add_changes(router, _Changes(node, exchange, passing_on))
    return router


def _add_changes(router: APIRouter, changes: _Changes) -> None:
    @router.post(
        MEMBERS_PATH,
        responses={**responses(_DONE, *_BAD_BODY, *_REFUSED), 202: _UNDER_WAY},
        openapi_extra=json_body(NodeNamed, _EXAMPLE),
        summary="Let a node join",
    )
    async def add(request: Request) -> Response:
        """It gets a vote as soon as it has the whole log, which may take a while: 202 until then.

        `node` is the URL at which the other nodes reach it. It runs, with an empty directory.
        """
        body = await read_small_body(request.receive, request.scope["headers"])
        url = _url(read_object(body, NodeNamed, _EXAMPLE).node)
        return await changes.make(request, partial(changes.add, url), body)

    @router.delete(
        MEMBERS_PATH,
        responses={
            **responses(_DONE, "unknown-node", "unsupported-media-type", *_REFUSED),
            202: _UNDER_WAY,
        },
        openapi_extra={"parameters": _PARAMETERS.described},
        summary="Let a node leave",
    )
    async def remove(request: Request) -> Response:
        """A master hands over first, and the next one lets it go."""
        require_json(request.scope["headers"])  # there is none, but a foreign page cannot say so
        name = _NODE(_PARAMETERS.parse(request.scope["query_string"]))
        if not name:
            text = f"Say which node leaves: DELETE {MEMBERS_PATH}?node=http://127.0.0.1:8003"
            raise refusal("bad-parameter", text, parameter="node")
        return await changes.make(request, partial(changes.remove, name))

    @router.put(
        LEADING_PATH,
        responses=responses(_DONE, *_BAD_BODY, "unknown-node", *_REFUSED),
        openapi_extra=json_body(NodeNamed, _EXAMPLE),
        summary="Let a node be the master",
    )
    async def lead(request: Request) -> Response:
        """Appends wait for the moment that it takes."""
        body = await read_small_body(request.receive, request.scope["headers"])
        name = read_object(body, NodeNamed, _EXAMPLE).node
        return await changes.make(request, partial(changes.lead, name), body)


class _Changes:
    """Changes of the nodes: `make` has the master make the others.

    Each raises a ProblemError where it would leave the cluster worse, and then changes nothing.
    """

    def __init__(self, node: Node, exchange: PeerClient, passing_on: Forwarder) -> None:
        self._node = node
        self._exchange = exchange
        self._passing_on = passing_on

    async def make(self, request: Request, change: _Change, body: bytes = b"") -> Response:
        """Make the change here or at the master, whichever node that is by then."""
        node = self._node

        async def here() -> Response | None:
            is_done = None if node.listed is None else await change(node.listed)
            if is_done is None:
                return None
            return json_response(members_view(node), status=200 if is_done else 202)

        if not (node.has_failover or node.will_elect):
            raise _fixed(node)
        try:
            return await self._passing_on.at_master(request, here, body, within_s=CHANGE_WITHIN_S)
        except ProblemError:
            if node.role is Role.MASTER and node.listed is None:
                raise _not_voting_yet() from None
            raise

    async def add(self, url: str, listed: Members) -> bool:
        known = _find(url, listed)
        if known is not None:
            vote = "" if known.has_vote else ", and gets its vote once it has the whole log"
            raise refusal("change-refused", f"{url} is one of the nodes already{vote}.")
        await self._look_at(url, listed)
        self._node.change_members(joins=url)
        return await self._is_soon(
            lambda now: any(one.has_vote and one.peer_url == url for one in now.nodes)
        )

    async def remove(self, name: str, listed: Members) -> bool | None:
        # A node whose removal is not committed yet is still known, so a retry gets 202 again.
        leaving = _find(name, self._node.committed_members or listed) or _known(name, listed)
        health = self._node.health()
        if leaving.has_vote:
            _require_majority_without(leaving, listed, health)
        if leaving.node_id == health.node_id:
            await self._hand_over(None)
            return None
        self._node.change_members(leaves=leaving.node_id)
        return await self._is_soon(lambda now: leaving.node_id not in _ids(now))

    async def lead(self, name: str, listed: Members) -> bool | None:
        wanted = _known(name, listed)
        health = self._node.health()
        if wanted.node_id == health.node_id:
            return True
        if not wanted.has_vote:
            text = f"{wanted.url} has no vote yet: it gets one once it has the whole log."
            raise refusal("change-refused", text)
        if wanted.node_id not in _answering(health):
            text = f"{wanted.url} is away: the master does not hear it. Start it, and ask again."
            raise refusal("change-refused", text)
        await self._hand_over(wanted)
        return None

    async def _hand_over(self, to: Member | None) -> None:
        heir = None if to is None else to.node_id
        if not await self._node.hand_over(heir, within_s=HAND_OVER_WITHIN_S):
            what = "No other node took over" if to is None else f"{to.url} did not take over"
            raise refusal(
                "change-refused",
                f"{what} in time, so {self._node.url} is still the master, and takes "
                "appends. `replog status` shows who is behind: ask again when nobody is.",
            )

    async def _is_soon(self, is_done: Callable[[Members], bool]) -> bool:
        """Return whether the committed membership is as wanted within `DONE_WITHIN_S`."""
        for _ in range(round(DONE_WITHIN_S / PAUSE_S)):
            committed = self._node.committed_members
            if committed is not None and is_done(committed):
                return True
            await asyncio.sleep(PAUSE_S)
        return False

    async def _look_at(self, url: str, listed: Members) -> None:
        """Refuse a node that cannot join."""
        start = f"Start it with `replog serve --role secondary` and an empty directory at {url}"
        try:
            async with asyncio.timeout(LOOK_WITHIN_S):
                told = await self._exchange(url, "GET", "/health")
            its = msgspec.json.decode(told.body, type=_Newcomer)
        except (NoAnswerError, TimeoutError) as error:
            reason = str(error) or "it took too long"
            text = f"No node answers the master at {url}: {reason}. {start}, and ask again."
            raise refusal("change-refused", text) from error
        except msgspec.DecodeError as error:
            text = f"What answers at {url} is no node. {start}, and ask again."
            raise refusal("change-refused", text) from error
        known = _find(its.node_id, listed)
        if known is not None:
            text = f"The node at {url} is one of the nodes already, as {known.url}."
            raise refusal("change-refused", text)
        if its.role == Role.MASTER or its.log_id not in (None, self._node.log_id):
            text = f"The node at {url} has a log of its own. {start}, and ask again."
            raise refusal("change-refused", text)


# --- the nodes as they are shown ------------------------------------------------------------


def members_view(node: Node) -> MembersView:
    """Return all nodes as this one sees them."""
    health, listed = node.health(), node.listed
    seen = {key: one for one in health.secondaries for key in (one.url, one.node_id)}
    master_id = _master_id(health)
    rows = []
    for one in _of_fixed_master(node, health) if listed is None else listed.nodes:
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


def _of_fixed_master(node: Node, health: Health) -> Sequence[Member]:
    """Return the nodes of a log without a list: its master has the only vote."""
    ids = {one.url: one.node_id for one in health.secondaries}
    ids[node.url] = health.node_id
    if health.master is not None and health.master.url is not None:
        ids[health.master.url] = health.master.node_id
    return [
        Member(ids.get(url) or NodeId(""), url, url, has_vote=not place)
        for place, url in enumerate(node.members)
    ]


# --- what is refused ------------------------------------------------------------------------


def _fixed(node: Node) -> ProblemError:
    where = node.url if node.role is Role.MASTER else node.master_url
    return refusal(
        "fixed-master",
        f"The master of this log is fixed{f': {where}' if where else ''}. Start it again with "
        "`--failover on` and two secondaries or more: once all of them have the whole log, they "
        "elect the master, and nodes can join and leave.",
    )


def _not_voting_yet() -> ProblemError:
    return refusal(
        "not-ready",
        "Nodes can join and leave once all that the master was started with have the whole log and "
        "reach each other: `replog status` shows who is missing. Start it, and ask again; or start "
        "the master without it among its --secondary.",
    )


def _require_majority_without(leaving: Member, listed: Members, health: Health) -> None:
    """Refuse a removal after which nothing could be committed."""
    left = [one for one in listed.nodes if one.has_vote and one.node_id != leaving.node_id]
    if not left:
        text = f"{leaving.url} is the only node with a vote. Add another one first."
        raise refusal("change-refused", text)
    silent = [one.url for one in left if one.node_id not in _answering(health)]
    needed = majority(len(left))
    if len(left) - len(silent) < needed:
        raise refusal(
            "change-refused",
            f"Without {leaving.url}, appends would need {needed} of {len(left)} voters, and there "
            f"is no answer from {' and '.join(silent)}. Start that first, or remove it first.",
        )


def _answering(health: Health) -> set[str | None]:
    """Return the node_ids of those that take part, as their master sees it."""
    there = (one for one in health.secondaries if one.link == "streaming")
    return {health.node_id, *(one.node_id for one in there if one.health == "HEALTHY")}


def _ids(listed: Members) -> set[NodeId]:
    return {one.node_id for one in listed.nodes}


def _find(name: str, listed: Members) -> Member | None:
    """Return the node that has a URL or a node_id."""
    with suppress(ValueError):
        name = node_url(name)
    return next((one for one in listed.nodes if name in (one.url, one.peer_url, one.node_id)), None)


def _known(name: str, listed: Members) -> Member:
    found = _find(name, listed)
    if found is None:
        there = ", ".join(one.url for one in listed.nodes)
        raise refusal("unknown-node", f"{quoted(name)} is none of the nodes: {there}.")
    return found


def _url(text: str) -> str:
    try:
        return node_url(text)
    except ValueError:
        raise refusal(
            "bad-field", f"{quoted(text)} is no URL of a node. Send {_EXAMPLE}.", field="node"
        ) from None
