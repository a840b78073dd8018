"""`replog members`: list the membership, add or remove nodes, and transfer leadership.

Any node forwards a change to the master. The command polls the membership until the change is
complete, because the queried node may be the one that leaves, and a master may fail before it
completes the change. The request is then repeated at the next master.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Mapping
from enum import StrEnum
from functools import partial
from typing import Annotated
from urllib.parse import quote

import typer

from replog.cli.commands.status import health_in_words, members_of, text
from replog.cli.node_client import NodeClient, NoNodeError, UrlOption, ask_any
from replog.cli.output import (
    DEFAULT_URL,
    CommandError,
    ExitCode,
    Format,
    InDoubtError,
    JsonOption,
    OutputOption,
    ProgressLine,
    chosen,
    count,
    fail,
    note,
    own_command,
    print_table,
    style_of,
)
from replog.config import node_url

HEADER = ("NODE", "ROLE", "VOTE", "HEALTH", "LAG")
NUMBERS = frozenset({"LAG"})

LOOK_EVERY_S = 0.2
PATH = "/members"

Row = Mapping[str, object]


class Change(StrEnum):
    """A membership operation. The value is the command-line argument."""

    ADD = "add"
    REMOVE = "remove"
    LEAD = "lead"


def members(
    change: Annotated[
        Change | None, typer.Argument(metavar="add|remove|lead", help="The change to make.")
    ] = None,
    name: Annotated[str | None, typer.Argument(metavar="URL", help="The node to change.")] = None,
    url: UrlOption = DEFAULT_URL,
    output: OutputOption = None,
    as_json: JsonOption = False,
) -> None:
    """List, add or remove nodes, or transfer leadership.

    \b
    replog members                                list voters and non-voting nodes
    replog members add http://10.0.0.8:8000       returns once the node is a voter
    replog members remove http://10.0.0.5:8000    also works for the master
    replog members lead http://10.0.0.6:8000      makes this node the master

    Appends continue during a change. Changes require failover: `replog serve --failover on`.
    """
    form = chosen(output, as_json=as_json)
    if change is not None and name is None:
        fail(
            f"the node's URL is missing, as in: replog members {change} http://127.0.0.1:8003",
            ExitCode.USAGE,
        )
    nodes, membership = ask_any(url, lambda node: _begin(node.url))
    if change is not None and name is not None:
        membership = _carry_out(nodes, membership, change, _canonical(name))
    if form.is_json:
        for document in (
            members_of(membership.get("nodes")) if output is Format.JSONL else [membership]
        ):
            print(json.dumps(document, ensure_ascii=False), flush=True)
        return
    rows = members_of(membership.get("nodes"))
    is_raw = form is Format.RAW
    cells = (_cells(row, is_raw=is_raw) for row in rows)
    print_table(HEADER, cells, numbers=NUMBERS, has_header=not is_raw)
    sys.stdout.flush()
    voters = sum(row.get("vote") is True for row in rows)
    if membership.get("number") is None:
        note("failover is disabled: enable it with `replog serve --failover on`")
    elif voters == 2:
        note("with two voters, appends stop if either one fails: add a third node")


def _cells(row: Row, *, is_raw: bool) -> tuple[str, ...]:
    return (
        text(row.get("url")),
        "master" if row.get("master") else "secondary",
        "voter" if row.get("vote") else "copy",
        health_in_words(row.get("health"), is_raw=is_raw),
        text(row.get("lag")),
    )


class _Nodes:
    """The known nodes of a cluster. Any of them can serve a request."""

    def __init__(self, url: str) -> None:
        self._urls = [url]

    def look(self) -> Row:
        """Return the response of `GET /members`, preferably from a node that has a master.

        Raises:
            CommandError: no node is reachable, or one refuses the request.
        """
        found: Row | None = None
        lost: CommandError | None = None
        for url in self._urls:  # The list grows during the loop.
            try:
                membership = self._ask(url, "GET", PATH)
            except (NoNodeError, InDoubtError) as error:
                lost = lost or error
                continue
            urls = [str(row.get("url")) for row in members_of(membership.get("nodes"))]
            self._urls += [one for one in urls if one not in self._urls]
            if _master_in(membership) is not None:
                self._urls.remove(url)
                self._urls.insert(0, url)
                return membership
            found = found or membership
        if found is None:
            assert lost is not None, "one URL is always known"
            raise lost
        return found

    def change(self, change: Change, name: str) -> None:
        """Request a change at the node that last reported a master. Raises: CommandError."""
        url = self._urls[0]
        match change:
            case Change.ADD:
                self._ask(url, "POST", PATH, {"node": name})
            case Change.REMOVE:
                self._ask(url, "DELETE", f"{PATH}?node={quote(name, safe='')}")
            case Change.LEAD:
                self._ask(url, "PUT", f"{PATH}/master", {"node": name})

    def _ask(self, url: str, method: str, path: str, body: object = None) -> Row:
        with NodeClient(url) as node:
            return node.ask_object(method, path, body=body)


def _begin(url: str) -> tuple[_Nodes, Row]:
    nodes = _Nodes(url)
    return nodes, nodes.look()


def _canonical(name: str) -> str:
    """Return a URL in canonical form, and a node_id unchanged."""
    try:
        return node_url(name)
    except ValueError:
        return name


def _carry_out(nodes: _Nodes, membership: Row, change: Change, name: str) -> Row:
    """Request a change from each new master until it completes, and return the membership.

    Raises:
        CommandError: the change was refused.
    """
    line = ProgressLine()
    asked: str | None = None
    try:
        while asked is None or not _is_done(membership, change, name):
            master, row = _master_in(membership), _row_of(membership, name)
            is_joining = change is Change.ADD and row is not None and not row.get("vote")
            if (asked is None or master not in {None, asked}) and not is_joining:
                nodes.change(change, name)
            else:
                line.show(partial(_progress, membership, change, name))
                time.sleep(LOOK_EVERY_S)
            asked = master or asked or ""
            membership = nodes.look()
    except KeyboardInterrupt:
        line.end()
        note(f"the change may still complete: `{own_command()} members` shows {name}")
        raise
    line.end()
    done = {
        Change.ADD: "is now a voter",
        Change.REMOVE: "was removed: you can stop it",
        Change.LEAD: "is now the master",
    }
    note(f"{style_of(sys.stderr).green('✓')} {name} {done[change]}")
    return membership


def _is_done(membership: Row, change: Change, name: str) -> bool:
    row = _row_of(membership, name)
    if _master_in(membership) is None:
        return False  # A node without a master may have a stale membership.
    if membership.get("committed") is False:
        return False
    if change is Change.REMOVE:
        return row is None
    return row is not None and row.get("vote" if change is Change.ADD else "master") is True


def _progress(membership: Row, change: Change, name: str) -> str:
    if _master_in(membership) is None:
        return "there is no master now: waiting for an election"
    if change is not Change.ADD:
        return (
            f"waiting for {name} to {'leave' if change is Change.REMOVE else 'become the master'}"
        )
    row = _row_of(membership, name)
    if row is None:
        return f"waiting for the master to connect to {name}"
    lag = row.get("lag")
    behind = f" {count(lag, 'entry')} to go" if isinstance(lag, int) else ""
    return f"{name} is catching up before it becomes a voter:{behind or ' just started'}"


def _master_in(membership: Row) -> str | None:
    """Return the URL of the master; None while there is none."""
    rows = members_of(membership.get("nodes"))
    return next((str(row.get("url")) for row in rows if row.get("master")), None)


def _row_of(membership: Row, name: str) -> Row | None:
    """Return the row of the node whose URL or node_id is `name`."""
    rows = members_of(membership.get("nodes"))
    names = ("url", "peer_url", "node_id")
    return next((row for row in rows if name in [row.get(one) for one in names]), None)
