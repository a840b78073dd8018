"""`replog consume` and `replog consumers`: commands for entries, and the places of consumers.

SHELL.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from enum import StrEnum
from types import FrameType, TracebackType
from typing import Annotated, NoReturn

import typer

import replog
from replog.cli.commands.read import moment_of
from replog.cli.node_client import NodeClient, UrlOption
from replog.cli.output import (
    DEFAULT_URL,
    ExitCode,
    Format,
    JsonOption,
    OutputOption,
    chosen,
    fail,
    note,
    print_table,
    style_of,
)
from replog.core.text import printable

HEADER = ("CONSUMER", "HANDLED", "LAG", "HELD BY", "FAILED")
NUMBERS = frozenset({"HANDLED", "LAG", "FAILED"})


class Change(StrEnum):
    """What is to become of a consumer; the value is the word on the command line."""

    SET = "set"
    DELETE = "delete"


def consumers(
    change: Annotated[
        Change | None, typer.Argument(metavar="set|delete", help="what is to change")
    ] = None,
    name: Annotated[str | None, typer.Argument(metavar="NAME", help="of the consumer")] = None,
    first: Annotated[
        str | None,
        typer.Option("--from", metavar="ID|start|now|TIME", help="the entry to go on with"),
    ] = None,
    url: UrlOption = DEFAULT_URL,
    output: OutputOption = None,
    as_json: JsonOption = False,
) -> None:
    """List the consumers of the log and their places, or change one.

    \b
    replog consumers                              how far each is, who runs it, what failed
    replog consumers set mailer --from 1043       the next entry that it gets, also while it runs
    replog consumers set mailer --from 2h         what came in the last two hours
    replog consumers delete mailer

    What a consumer has set aside is tried again when it starts.
    """
    form = chosen(output, as_json=as_json)
    if change is not None and name is None:
        fail(f"say which one: replog consumers {change} NAME", ExitCode.USAGE)
    if (change is Change.SET) is (first is None):
        fail("`replog consumers set NAME --from ID` names the next entry", ExitCode.USAGE)
    with NodeClient(url) as node:

        def ask() -> list[replog.Consumer]:
            if change is Change.SET and name is not None and first is not None:
                node.client.set_consumer(name, _entry(first))
            elif change is Change.DELETE and name is not None:
                node.client.delete_consumer(name)
            return node.client.consumers()

        found = node.or_beside(ask)
    if change is not None:
        done = "is deleted" if change is Change.DELETE else f"goes on with {first}"
        note(f"{style_of(sys.stderr).green('✓')} {name} {done}")
    elif form.is_json:
        print(json.dumps([_row(one) for one in found], ensure_ascii=False), flush=True)
    elif found or form is Format.RAW:
        print_consumers(found, has_header=form is not Format.RAW)
    else:
        note("there are no consumers: `replog consume NAME -- COMMAND` makes one")


def consumers_of(node: NodeClient) -> list[replog.Consumer]:
    """Return all consumers; none where a node of an older version does not know any."""
    with suppress(replog.RequestError):
        return node.client.consumers()
    return []


def print_consumers(found: list[replog.Consumer], *, has_header: bool = True) -> None:
    """Print a table of consumers."""
    rows = (
        (one.name, str(one.handled_id), str(one.lag), _holder(one), _failed(one)) for one in found
    )
    print_table(HEADER, rows, numbers=NUMBERS, has_header=has_header)
    sys.stdout.flush()


def _row(one: replog.Consumer) -> dict[str, object]:
    return {
        "consumer": one.name,
        "handled_id": one.handled_id,
        "lag": one.lag,
        "holder": one.holder,
        "heard_s": one.heard_s,
        "failed": one.failed,
    }


def _holder(one: replog.Consumer) -> str:
    silence = f" (silent for {one.heard_s:.0f} s)" if one.is_silent else ""
    return printable(one.holder or "-") + silence


def _failed(one: replog.Consumer) -> str:
    return str(len(one.failed)) if one.failed else "-"


def _entry(text: str) -> int | str:
    """Return where a consumer is to go on, as the client takes it. Raises: CommandError."""
    if text.isascii() and text.isdigit():
        return int(text)
    return text if text in {"start", "now"} else moment_of(text)


# --- a command for each entry -------------------------------------------------------------------


class CommandFailedError(Exception):
    """The command did not take the entry."""


def consume(
    name: Annotated[str, typer.Argument(metavar="NAME", help="of the consumer")],
    command: Annotated[
        list[str], typer.Argument(metavar="-- COMMAND …", help="gets the message as its input")
    ],
    topic: Annotated[
        str | None,
        typer.Option("--topic", metavar="TOPIC", help="only its entries; 'order-*' begin so"),
    ] = None,
    if_new: Annotated[
        str,
        typer.Option("--if-new", metavar="ID|start|now|TIME", help="where a new consumer begins"),
    ] = "start",
    workers: Annotated[
        int, typer.Option("--workers", metavar="N", min=1, help="run so many at the same time")
    ] = 1,
    tries: Annotated[
        int,
        typer.Option("--tries", metavar="N", min=0, help="then set an entry aside; 0 is never"),
    ] = 8,
    *,
    until_now: Annotated[
        bool, typer.Option("--until-now", help="end when all is handled that is there")
    ] = False,
    url: UrlOption = DEFAULT_URL,
) -> None:
    """Run a command for each entry; the log keeps the place.

    \b
    replog consume mailer -- ./send-mail                       goes on where it was
    replog consume mailer --topic 'order-*' -- ./send-mail     entries with these topics
    replog consume archive --until-now -- sh -c 'cat >> all'   for cron

    The message is the command's standard input, REPLOG_ID and REPLOG_TOPIC are in its environment,
    and its exit code 0 means handled. Else it is run again after 1, 2, 4 … 64 s. After a crash some
    entries come again, and none is skipped. One process at a time runs a consumer.
    """
    if shutil.which(command[0]) is None:
        name = printable(command[0])
        if os.path.isfile(command[0]):
            fail(f"{name} is not executable: chmod +x {name}", ExitCode.USAGE)
        fail(f"there is no command {name}", ExitCode.USAGE)
    log = logging.StreamHandler()
    log.setFormatter(_Lines("replog: %(message)s"))
    logging.getLogger("replog.consume").addHandler(log)
    signal.signal(signal.SIGTERM, _end)

    def run(entry: replog.Entry) -> None:
        environment = {"REPLOG_ID": str(entry.id), "REPLOG_TOPIC": entry.topic or ""}
        code = subprocess.run(  # noqa: S603 - the user's own command
            command, input=entry.message.encode(), env=os.environ | environment, check=False
        ).returncode
        if code:
            raise CommandFailedError(f"exit code {code}")

    with NodeClient(url) as node:
        node.or_beside(lambda: consumers_of(node))
        node.client.consume(
            name,
            run,
            topic=topic,
            if_new=_entry(if_new),
            workers=workers,
            tries=tries or None,
            until_now=until_now,
        )


class _Lines(logging.Formatter):
    """Says in a line what failed: a traceback of this program would say nothing of the command."""

    def formatException(  # noqa: N802 - the library's name
        self,
        ei: tuple[type[BaseException], BaseException, TracebackType | None]
        | tuple[None, None, None],
    ) -> str:
        return f"  {ei[1]}"


def _end(number: int, frame: FrameType | None) -> NoReturn:
    """Free the name before this process ends."""
    del frame
    sys.exit(128 + number)
