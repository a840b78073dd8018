"""`replog acks`, and the messages that explain which nodes a waiting append still needs."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain, repeat
from math import inf
from typing import Annotated

import typer

import replog
from replog.cli.commands.status import ENDED_LINKS, health_of, state_of
from replog.cli.node_client import NodeClient, UrlOption
from replog.cli.output import (
    DEFAULT_URL,
    ExitCode,
    Format,
    JsonOption,
    OutputOption,
    at_url,
    chosen,
    count,
    duration,
    entry_from,
    note_open,
    own_command,
    parse_concern,
    print_table,
    taking,
)
from replog.config import seconds

HEADER = ("NODE", "STORED AT", "LAST", "HEAD")
NUMBERS = frozenset({"LAST"})
HASH_DIGITS = 12


def acks(
    asked: Annotated[
        str, typer.Argument(metavar="ID", parser=entry_from(1), help="The id of the entry.")
    ],
    concern: Annotated[
        str | None,
        typer.Option(
            "-w",
            "--write-concern",
            metavar="W",
            help="Wait for this many nodes: 1, 2 …, majority or all.",
        ),
    ] = None,
    wait: Annotated[
        float | None,
        typer.Option(
            "--wait",
            metavar="SECONDS",
            parser=taking(seconds(0, inf), "seconds like 1.5 or 500ms"),
            help="The longest time to wait. Default: no limit.",
        ),
    ] = None,
    url: UrlOption = DEFAULT_URL,
    output: OutputOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show which nodes have stored an entry, or wait for more.

    \b
    replog acks 1043                              list the nodes; exit code 4 if any is missing
    replog acks 1043 -w all                       wait until all nodes have it
    replog acks 1043 -w majority --wait 10        wait at most ten seconds for a majority

    Use this command to check on an entry after an append exited with code 4 or its response was
    lost. It appends nothing. Exit code 3 means that the entry does not exist.
    """
    form = chosen(output, as_json=as_json)
    w = parse_concern(concern)
    is_waiting = wait is not None or concern is not None

    def look() -> replog.Acks:
        if not is_waiting:
            return node.client.acks(asked)
        with explained(node.url):
            return node.client.wait_for(asked, w=w, timeout=wait)

    with NodeClient(url) as node:
        found = node.or_beside(look)
    _print(found, form)
    if not found.is_met:
        id_, held, still = found.id, len(found.nodes), count(found.required, "node")
        hint = "" if is_waiting else f"\n  wait for it:  replog acks {id_} -w all{at_url(url)}"
        note_open(f"{id_} is on {held} of {still} required{not_yet_on(url, id_)}{hint}")
        raise typer.Exit(ExitCode.WRITE_CONCERN_NOT_MET)


def _print(found: replog.Acks, form: Format) -> None:
    if form.is_json:
        import msgspec

        print(msgspec.json.encode(found).decode(), flush=True)
        return
    rows = [
        (
            one.url,
            one.since or "-",
            "-" if one.last_id is None else str(one.last_id),
            one.head[:HASH_DIGITS] if one.head else "-",
        )
        for one in found.nodes
    ]
    print_table(HEADER, rows, numbers=NUMBERS, has_header=form is not Format.RAW)
    sys.stdout.flush()


# --- explaining a wait ----------------------------------------------------------------------------

LOOKS_S = (0.8, 0.2)
"""The delays before the first two polls. The first finds the master's last id, an upper bound for
the entry's id. A node that lacks that id at the second poll is reported as missing."""
LOOK_AGAIN_S = 3.0
ENDS_WITHIN_S = 1.0
"""How long to wait for a running poll on exit. Most polls take milliseconds."""

THREAD_NAME = "replog-waiting"


@dataclass(frozen=True, slots=True)
class _Explanation:
    """An explanation of a wait. It is printed only when `key` changes, because lag always does."""

    key: tuple[str, ...]
    text: str


STARTING = _Explanation(
    ("starting",),
    "waiting: the master is starting, and checks its secondaries' logs before it accepts appends",
)


@contextmanager
def explained(url: str) -> Iterator[None]:
    """Explain on stderr what the node at `url` is waiting for, until the block ends.

    The first message appears after about a second, and another whenever the missing nodes or their
    states change.
    """
    over = threading.Event()
    print_lock = threading.Lock()
    watcher = threading.Thread(
        target=_watch, args=(url, over, print_lock), name=THREAD_NAME, daemon=True
    )
    watcher.start()
    try:
        yield
    finally:
        with print_lock:  # Let a message in progress finish, and prevent later ones.
            over.set()
        watcher.join(ENDS_WITHIN_S)  # A thread that decodes during shutdown crashes Python.


def _watch(url: str, over: threading.Event, print_lock: threading.Lock) -> None:
    last_key: tuple[str, ...] = ()
    goal: int | None = None
    pauses = chain(LOOKS_S, repeat(LOOK_AGAIN_S))
    while not over.wait(next(pauses)):
        health = health_of(url)
        if health is None:
            continue
        if health.status == "starting":
            goal, explanation = None, STARTING
        elif goal is None:
            goal, explanation = health.last_id, None
        else:
            explanation = _explain_wait(health, goal)
        if explanation is None or explanation.key == last_key:
            continue
        last_key = explanation.key
        with print_lock:
            if not over.is_set():
                note_open(explanation.text)


def _explain_wait(health: replog.NodeStatus, goal: int) -> _Explanation | None:
    """Explain which nodes lack the log up to id `goal`; return None if none does."""
    missing = _lacking(health, goal)
    if not missing:
        return None
    nodes = 1 + len(health.secondaries)
    is_on_majority = nodes - len(missing) > nodes // 2
    less = " With -w majority it would already be acknowledged." if is_on_majority else ""
    # Do not say "it is stored": that is unconfirmed, and the master's disk may be hung.
    return _Explanation(
        tuple(f"{one.url} {one.link}" for one in missing),
        f"waiting: not yet on {listed(missing)}. What the master has stored "
        f"{gets_there(missing, health.url)}; Ctrl-C only stops the waiting.{less}",
    )


def _lacking(health: replog.NodeStatus, id_: int) -> list[replog.SecondaryStatus]:
    """Return the secondaries that do not hold the log up to `id_`, as their master sees them."""
    # A disconnected node does not count towards a write concern, whatever it has stored (R6).
    return [
        one
        for one in health.secondaries
        if one.last_id is None or one.last_id < id_ or one.link == "down"
    ]


def not_yet_on(url: str, id_: int) -> str:
    """Return a message suffix that lists the nodes that lack entry `id_`, or ""."""
    health = health_of(url)
    missing = [] if health is None else _lacking(health, id_)
    return f", not yet on {listed(missing)}: it {gets_there(missing, url)}" if missing else ""


def gets_there(missing: Iterable[replog.SecondaryStatus], url: str) -> str:
    """Return a phrase that says whether and when entries will reach the `missing` nodes."""
    doctor = f"`{own_command()} doctor{at_url(url)}` says what to do"
    links = {one.link for one in missing}
    if "down" in links:
        return f"will be replicated once the node is reachable ({doctor})"
    if links & ENDED_LINKS:
        return f"will not be replicated automatically: {doctor}"
    return "will be replicated automatically"


def listed(secondaries: Iterable[replog.SecondaryStatus]) -> str:
    """Return secondaries with their state: `http://b (away, 12 entries behind)`."""
    return ", ".join(f"{one.url} ({_details(one)})" for one in secondaries)


def _details(one: replog.SecondaryStatus) -> str:
    words = [state_of(one)]
    if one.lag is not None:
        words.append(f"{count(one.lag, 'entry')} behind")
    if one.delay_s:
        words.append(f"with a delay of {duration(one.delay_s)}")
    return ", ".join(words)
