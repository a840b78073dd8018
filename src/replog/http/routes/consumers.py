"""`/consumers`: names with a place in the log, which one process at a time moves.

NETWORK. The master alone changes them. Where masters are elected, every node passes that on.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Annotated, Final

import msgspec
from fastapi import APIRouter, Request
from fastapi.responses import Response
from msgspec import UNSET, Meta, UnsetType

from replog.core.consumers import (
    CONSUMERS_MAX,
    FAILED_MAX,
    HELD_FOR,
    AcquireLease,
    CommitOffset,
    Consumer,
    DeleteConsumer,
    Denied,
    DeniedReason,
    Failed,
    Wish,
)
from replog.core.effects import RefusalReason, Refused
from replog.core.errors import StorageError
from replog.core.types import TICK_S, EntryId
from replog.http.api_schema import (
    NUMBER_MAX,
    Parameter,
    Schema,
    answer,
    json_body,
    read_object,
    reference,
    responses,
)
from replog.http.auth import Access
from replog.http.body import read_small_body
from replog.http.forwarding import Forwarder, may_pass_on
from replog.http.json_body import require_json
from replog.http.problems import (
    PROBLEMS,
    Problem,
    ProblemError,
    refusal,
    refuse_trimmed,
    unreadable,
)
from replog.http.responses import CONSUMERS_PATH, json_response, response_of
from replog.http.routes.append import LOG_MASTER, refused_problem
from replog.node.node import Node
from replog.node.status import Freshness, Role, says
from replog.tokens import Right

NAME_PATH: Final = "/consumers/{name}"

LOOK_WITHIN_S: Final = 1.0
PASSED_ON_WITHIN_S: Final = 5.0
CONFIRMED_WITHIN_S: Final = 2.0
ERROR_CHARACTERS_MAX: Final = 100

_NAME_FORM = re.compile(r"[0-9A-Za-z._:-]{1,64}")
_NAME = Parameter(
    "name",
    "Of the consumer.",
    {"type": "string", "pattern": f"^{_NAME_FORM.pattern}$"},
    lambda text: text if _NAME_FORM.fullmatch(text) else None,
    "1 to 64 of 0-9 A-Z a-z . _ : -",
    place="path",
)

_Id = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]


class LeaseAsked(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Who wants to run a consumer."""

    holder: Annotated[
        str, Meta(min_length=1, max_length=100), says("Which process asks, for people.")
    ]
    if_new: Annotated[
        str | _Id,
        says("Where a new one begins: `start`, `now`, or with this entry. A known one goes on."),
    ] = "start"
    handled_id: Annotated[
        _Id | UnsetType, says("The place that counts from now on: you keep it yourself.")
    ] = UNSET


class PlaceTold(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How far a consumer has come."""

    handled_id: Annotated[_Id, says("Every entry up to there was handled, or is set aside.")]
    lease: Annotated[
        str | UnsetType, says("As POST answered it. Without it the place is set by hand.")
    ] = UNSET
    failed: Annotated[
        dict[str, str] | UnsetType,
        says("All entries that are set aside, each with its error; only where that changes."),
    ] = UNSET
    release: Annotated[bool, says("The process ends, and frees the name.")] = False


class ConsumerView(msgspec.Struct, frozen=True):
    """A consumer and its place."""

    consumer: Annotated[str, says("Its name.")]
    handled_id: Annotated[int, says("Every entry up to there was handled, or is set aside.")]
    lag: Annotated[int, says("Entries behind that.")]
    holder: Annotated[str | None, says("Which process has the name; null for none.")]
    heard_s: Annotated[
        float | None, says("How long ago it was heard; null where only the master knows.")
    ]
    failed: Annotated[
        dict[str, str],
        says("What is set aside: the errors by id. They are empty for a token that may not read."),
    ]


class LeasedView(ConsumerView, frozen=True):
    """A consumer, for the process that runs it."""

    lease: Annotated[str | None, says("For the next PUT; null where it has ended.")]


_PARAMETERS: Final = {"parameters": [_NAME.described]}
_LEASE_EXAMPLE = '{"holder": "cron"}'
_PLACE_EXAMPLE = '{"lease": "5-12", "handled_id": 1045}'
_REFUSED = (
    *("unsupported-media-type", "not-the-master", "no-answer", "no-quorum", "disk-full"),
    *("superseded", "log-found-elsewhere", "damaged", "stopping", "not-ready"),
)
_BAD_BODY = ("malformed-json", "bad-field", "too-large")
_BAD_PLACE = ("unknown-id", "trimmed", "too-many-consumers")


def consumers_router(node: Node, passing_on: Forwarder, access: Access) -> APIRouter:
    """Return the routes, served from `node`; errors are for who may read the log (`access`)."""
    router = APIRouter(tags=["log"])
    changes = _Changes(node, passing_on, access)
    _add_reads(router, node, changes)
    _add_changes(router, node, changes)
    return router


def _add_reads(router: APIRouter, node: Node, changes: _Changes) -> None:
    listed: Schema = {"type": "array", "items": reference(ConsumerView)}

    @router.get(
        CONSUMERS_PATH,
        responses=responses(answer("All consumers.", listed)),
        summary="The consumers of the log",
    )
    async def consumers(request: Request) -> Response:
        """By name. A node without a master tells what its copy of the log says."""
        return await changes.look(
            request, lambda: json_response([_view(node, *one) for one in node.consumers.items()])
        )

    @router.get(
        NAME_PATH,
        responses=responses(answer("The consumer.", ConsumerView), "unknown-consumer"),
        openapi_extra=_PARAMETERS,
        summary="One consumer",
    )
    async def consumer(request: Request) -> Response:
        """As it stands in the list of all."""
        name = _NAME.read(request.path_params["name"])

        def here() -> Response:
            one = node.consumers.get(name)
            if one is None:
                raise ProblemError(_denied(name, Denied(DeniedReason.UNKNOWN), node.feed.shown_id))
            return json_response(_view(node, name, one))

        return await changes.look(request, here)


def _add_changes(router: APIRouter, node: Node, changes: _Changes) -> None:
    deleted = responses({"description": "It is forgotten."}, *_REFUSED, "unknown-consumer")
    deleted[204] = deleted.pop(200)

    @router.post(
        NAME_PATH,
        responses=responses(
            answer("It is yours.", LeasedView, LOG_MASTER),
            *(*_BAD_BODY, *_BAD_PLACE, *_REFUSED, "consumer-held"),
        ),
        openapi_extra={**_PARAMETERS, **json_body(LeaseAsked, _LEASE_EXAMPLE)},
        summary="Run a consumer",
    )
    async def lease(request: Request) -> Response:
        """Go on behind `handled_id`, and tell your place every 3 s at least, with the lease."""
        body = await read_small_body(request.receive, request.scope["headers"])
        asked = read_object(body, LeaseAsked, _LEASE_EXAMPLE)
        return await changes.make(request, partial(_lease, node, asked), body)

    @router.put(
        NAME_PATH,
        responses=responses(
            answer("It is there now.", LeasedView, LOG_MASTER),
            *(*_BAD_BODY, *_BAD_PLACE, *_REFUSED, "lease-over"),
        ),
        openapi_extra={**_PARAMETERS, **json_body(PlaceTold, _PLACE_EXAMPLE)},
        summary="Move a consumer",
    )
    async def place(request: Request) -> Response:
        """Without a lease any place can be set, also while the consumer runs."""
        body = await read_small_body(request.receive, request.scope["headers"])
        told = read_object(body, PlaceTold, _PLACE_EXAMPLE)
        return await changes.make(request, partial(_place, node, told), body)

    @router.delete(
        NAME_PATH,
        status_code=204,
        responses=deleted,
        openapi_extra=_PARAMETERS,
        summary="Delete a consumer",
    )
    async def delete(request: Request) -> Response:
        """If it runs, its process begins it anew."""
        require_json(request.scope["headers"])  # there is none, but a foreign page cannot say so
        return await changes.make(request, lambda _: DeleteConsumer(), b"")


def _lease(node: Node, asked: LeaseAsked, name: str) -> AcquireLease:
    if isinstance(asked.if_new, int):
        if name not in node.consumers:
            refuse_trimmed(asked.if_new, node.first_id)
        after = max(asked.if_new - 1, 0)
    elif asked.if_new in {"start", "now"}:
        after = node.first_id - 1 if asked.if_new == "start" else node.feed.shown_id
    else:
        text = 'The field "if_new" must be "start", "now", or the id of an entry.'
        raise refusal("bad-field", text, field="if_new")
    handled_id = None if asked.handled_id is UNSET else EntryId(asked.handled_id)
    return AcquireLease(asked.holder, EntryId(after), handled_id)


def _place(node: Node, told: PlaceTold, name: str) -> CommitOffset:
    del name
    lease = None if told.lease is UNSET else told.lease
    if lease is None:
        refuse_trimmed(told.handled_id + 1, node.first_id)
    failed = None if told.failed is UNSET else _failed(told.failed, node.feed.shown_id)
    return CommitOffset(EntryId(told.handled_id), lease, failed, told.release)


def _failed(told: dict[str, str], last_id: EntryId) -> Failed:
    ids = [int(text) if text.isdecimal() and len(text) < 17 else 0 for text in told]
    if len(ids) > FAILED_MAX or not all(0 < one <= last_id for one in ids):
        text = f'The field "failed" may name {FAILED_MAX} entries of the log, by their ids.'
        raise refusal("bad-field", text, field="failed")
    errors = (error[:ERROR_CHARACTERS_MAX] for error in told.values())
    return dict(sorted(zip(map(EntryId, ids), errors, strict=True)))


def _view(node: Node, name: str, one: Consumer) -> ConsumerView:
    return ConsumerView(*_members(node, name, one))


def _members(
    node: Node, name: str, one: Consumer
) -> tuple[str, int, int, str | None, float | None, dict[str, str]]:
    return (
        name,
        one.handled_id,
        max(node.feed.shown_id - one.handled_id, 0),
        one.holder or None,
        node.holder_silent_s(name) if one.holder else None,
        {str(at): error for at, error in one.failed.items()},
    )


class _Changes:
    """Has the master answer."""

    def __init__(self, node: Node, passing_on: Forwarder, access: Access) -> None:
        self._node = node
        self._passing_on = passing_on
        self._access = access

    async def look(self, request: Request, here: Callable[[], Response]) -> Response:
        """Answer what an elected master knows, or else what this node does."""
        node = self._node
        is_at_master = node.role is Role.MASTER or not node.has_failover
        if not is_at_master and node.master_url and may_pass_on(dict(request["headers"])):
            with suppress(ProblemError):
                target = request.url.path
                told = await self._passing_on.to(
                    node.master_url, "GET", target, within_s=LOOK_WITHIN_S
                )
                if told.status < 500:
                    return self._shown(request, response_of(told))
        return self._shown(request, here())

    async def make(self, request: Request, wish: Callable[[str], Wish], body: bytes) -> Response:
        """Make the change here or at the master, whichever node that is by then."""
        node, name = self._node, _NAME.read(request.path_params["name"])

        async def here() -> Response | None:
            try:
                outcome = await node.ask_for_consumer(name, wish(name))
            except StorageError as error:
                raise unreadable(error) from error
            match outcome:
                case Refused(reason=RefusalReason.NOT_READY):
                    return None
                case Refused(reason=RefusalReason.SUPERSEDED) if node.has_failover:
                    return None
                case Refused():
                    raise ProblemError(refused_problem(outcome))
                case Denied():
                    # A master that was replaced unheard may know an older lease than counts †.
                    sure = Freshness(is_linearizable=True, timeout_s=CONFIRMED_WITHIN_S)
                    if node.has_failover and not (await node.read_point(sure)).is_met:
                        return None
                    raise ProblemError(_denied(name, outcome, node.feed.shown_id))
                case Consumer():
                    lease = outcome.lease or None
                    return json_response(LeasedView(*_members(node, name, outcome), lease))
                case None:
                    return Response(status_code=204)

        if node.role is not Role.MASTER and not node.has_failover:
            where = f": ask {node.master_url}" if node.master_url else ""
            raise refusal(
                "not-the-master",
                f"This node is a secondary, and changes no consumers{where}.",
                master=node.master_url,
            )
        answered = self._passing_on.at_master(request, here, body, within_s=PASSED_ON_WITHIN_S)
        told = self._shown(request, await answered)
        if node.role is not Role.MASTER and node.master_url is not None:
            told.headers["log-master"] = node.master_url  # where to ask the next time
        return told

    def _shown(self, request: Request, response: Response) -> Response:
        """Return what a client may see: a program may quote the entry that it failed."""
        holder = self._access.holder(dict(request["headers"]))
        if response.status_code != 200 or holder.may(Right.READ, None):
            return response
        told = msgspec.json.decode(bytes(response.body))
        for one in told if isinstance(told, list) else [told]:
            one["failed"] = dict.fromkeys(one["failed"], "")
        return json_response(told)


def _denied(name: str, denied: Denied, last_id: EntryId) -> Problem:
    holder, heard_s = denied.holder or None, denied.silent * TICK_S
    detail, members = f"There is no consumer {name}.", dict[str, object]()
    match denied.reason:
        case DeniedReason.HELD:
            free_s = HELD_FOR * TICK_S
            detail = (
                f"{holder} runs {name}, and was heard {heard_s:.1f} s ago. "
                f"After {free_s:.0f} s of silence another one may."
            )
            members = {"holder": holder, "heard_s": heard_s}
        case DeniedReason.OVER:
            who = f"{holder} runs it now" if holder else "its place was set, or it was deleted"
            detail = f"This lease of {name} is over: {who}. Ask for it again with POST."
            members = {"holder": holder}
        case DeniedReason.BEYOND:
            detail = f"The log ends with entry {last_id}, before the place that you name."
            members = {"committed": last_id}
        case DeniedReason.TOO_MANY:
            detail = f"There is no room for {name}, or for more that it failed."
            members = {"limit": CONSUMERS_MAX}
        case DeniedReason.UNKNOWN:
            pass
    return Problem(PROBLEMS[denied.reason.value], detail, members)
