"""`replog trim`: delete the oldest entries on all nodes."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from replog.cli.commands.consumers import consumers_of
from replog.cli.node_client import NodeClient, UrlOption
from replog.cli.output import (
    DEFAULT_URL,
    ExitCode,
    count,
    entry_from,
    fail,
    note,
    style_of,
)

Row = dict[str, object]


def trim(
    to: Annotated[
        str,
        typer.Option("--to", metavar="ID", parser=entry_from(1), help="The first entry to keep."),
    ],
    *,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    url: UrlOption = DEFAULT_URL,
) -> None:
    """Permanently delete the oldest entries on all nodes.

    \b
    replog trim --to 250000                       show what would be deleted, and confirm

    Only whole files are deleted, so some entries before ID may remain. --url can be any node.
    """
    from replog.client.wire import id_and_log

    to_id, of_log = id_and_log(to)
    with NodeClient(url) as node:
        held = node.or_beside(lambda: node.ask_object("GET", "/segments"))
        if not str(held.get("log_id")).startswith(of_log):
            fail(
                f"{node.url} holds a log whose id does not start with {of_log}",
                ExitCode.ENVIRONMENT,
            )
        rows = held.get("segments")
        segments = [row for row in rows if isinstance(row, dict)] if isinstance(rows, list) else []
        if not segments:
            fail("the log is empty: there is nothing to delete", ExitCode.NOT_FOUND)
        last_id = _number(segments[-1], "last")
        if to_id > last_id:
            fail(f"the log ends with entry {last_id}: nothing was deleted", ExitCode.NOT_FOUND)
        first = max(
            (_number(row, "first") for row in segments if _number(row, "first") <= to_id), default=1
        )
        gone = [row for row in segments if _number(row, "first") < first]
        _print_plan(gone, first, segments[0])
        for one in consumers_of(node) if gone else ():
            if one.handled_id + 1 < first:
                ids = f"entries {one.handled_id + 1} to {first - 1}"
                note(f"the consumer {one.name} has not processed {ids}, and would lose them")
        if gone and not yes:
            _confirm()
        told = node.ask_object("POST", "/trim", body={"to": to_id})
    done = f"the log begins with entry {told.get('first')}"
    note(f"{style_of(sys.stderr).green('✓')} {done}")


def _print_plan(gone: list[Row], first: int, oldest: Row) -> None:
    if not gone:
        ids = f"entries {_number(oldest, 'first')} to {_number(oldest, 'last')}"
        note(
            "nothing to delete: only whole files of up to 16 MiB are deleted, and the oldest has "
            f"{ids}"
        )
        return
    size = sum(_number(row, "bytes") for row in gone)
    ids = f"entries {_number(gone[0], 'first')} to {_number(gone[-1], 'last')}"
    files = f"{count(len(gone), 'file')}, {size / 1e6:,.1f} MB on each node"
    note(f"{ids} will be deleted ({files}); the log then begins with entry {first}")


def _confirm() -> None:
    """Ask the user to confirm. Raises: CommandError, typer.Abort."""
    if not sys.stdin.isatty():
        fail(
            "cannot ask for confirmation without a terminal: use --yes to delete them",
            ExitCode.USAGE,
        )
    typer.confirm("Delete them?", abort=True, err=True)


def _number(row: Row, name: str) -> int:
    value = row.get(name)
    return value if isinstance(value, int) else 0
