"""`replog status` and `replog top`: show each node's state and progress, once or live.

The commands send `GET /health` to the given node and, if needed, to its master. They then query the
secondaries concurrently, with a short timeout, for what only those know. Recent events come from
`GET /cluster`, which older nodes lack.
"""

from __future__ import annotations

import json
import shutil
import sys
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Annotated, Protocol

import typer

import replog
from replog.cli.node_client import NodeClient, UrlOption, ask_any
from replog.cli.output import (
    DEFAULT_URL,
    CommandError,
    Format,
    JsonOption,
    OutputOption,
    aligned,
    at_url,
    chosen,
    count,
    duration,
    note,
    own_command,
    print_table,
    taking,
)
from replog.config import seconds
from replog.core.text import printable

if TYPE_CHECKING:
    from replog.client.wire import MasterStatus, Reach

HEADER = ("NODE", "ROLE", "HEALTH", "EPOCH", "LAST", "COMMITTED", "LAG", "LAST CONTACT")
DELAY = "DELAY"
"""An extra column, shown only if a node has an injected delay."""
LATENCY = "LATENCY"
"""An extra column, shown only after recent appends: the append latency for the master, and the
replication latency for a secondary."""
NUMBERS = frozenset({"EPOCH", "LAST", "COMMITTED", "LAG", "LAST CONTACT", DELAY, LATENCY})

EVENTS_SHOWN = 3

MASTER_WITHIN_S = 1.0
"""This is short because nodes in containers may have names that are unreachable from here."""

ENDED_LINKS = frozenset({"diverged", "refused"})
"""The states of links that were closed deliberately, and need an operator to recover."""

AWAY = "away"
"""The state shown for an unreachable node."""

Members = Mapping[str, object]


class Look(Protocol):
    """Returns the cluster's health and, unless `is_brief`, its recent events and metrics."""

    def __call__(
        self, node: NodeClient, *, is_brief: bool
    ) -> tuple[replog.NodeStatus, Members]: ...


def status(
    context: typer.Context,
    url: UrlOption = DEFAULT_URL,
    output: OutputOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show each node's role, health and replication lag.

    \b
    replog status                                 the cluster, as its master sees it
    replog status --url http://127.0.0.1:8001     a secondary's own view
    replog status --json | jq .status             the response of GET /health
    """
    form = chosen(output, as_json=as_json)
    if form.is_json:
        with NodeClient(url) as node:
            print(as_told(node))
        return
    is_raw = form is Format.RAW  # Scripts rely on a fixed set of columns.
    look = look_at if is_named(context) else look_at_master
    health, cluster = ask_any(url, lambda node: look(node, is_brief=is_raw))
    header, rows = with_latency(health.url, table(health, is_raw=is_raw), cluster)
    print_table(header, rows, numbers=NUMBERS, has_header=not is_raw)
    if not is_raw:
        _print_consumers(health.url)
    for line in (*remarks(health), *events(cluster, EVENTS_SHOWN)):
        note(line)
    if any(row[HEADER.index("HEALTH")] != "healthy" for row in rows):
        note(f"what to do: {own_command()} doctor{at_url(health.url)}")


def _print_consumers(url: str) -> None:
    """Print a table of consumers, if there are any."""
    from replog.cli.commands.consumers import consumers_of, print_consumers

    with suppress(CommandError), NodeClient(url, timeout_s=MASTER_WITHIN_S) as node:
        if found := consumers_of(node):
            print()
            print_consumers(found)


def is_named(context: typer.Context) -> bool:
    """Return whether --url was given, which requests that node's own view."""
    source = context.get_parameter_source("url")
    return source is not None and source.name == "COMMANDLINE"


def look_at(node: NodeClient, *, is_brief: bool) -> tuple[replog.NodeStatus, Members]:
    """Return the node's own view."""
    return node.health(), {} if is_brief else lately(node)


def look_at_master(node: NodeClient, *, is_brief: bool) -> tuple[replog.NodeStatus, Members]:
    """Return the view of the node's master, or the node's own if the master is unreachable."""
    seen = look_at(node, is_brief=is_brief)
    master = master_in(seen[0])
    if master is None or master.url is None:
        return seen
    for url in urls_of(master.url, told_by=node.url):
        with NodeClient(url, timeout_s=MASTER_WITHIN_S) as other, suppress(CommandError):
            masters = look_at(other, is_brief=is_brief)
            return masters if masters[0].role == "master" else seen
    return seen


def as_told(node: NodeClient) -> str:
    """Return the response of `GET /health` on one line."""
    return json.dumps(json.loads(node.health_as_told().body), ensure_ascii=False)


def table(
    health: replog.NodeStatus, *, is_raw: bool = False
) -> tuple[tuple[str, ...], list[list[str]]]:
    """Return a header and a row for each node that this node knows, starting with its own.

    A secondary knows only the URLs of the other secondaries, so those are queried too.

    Args:
        is_raw: use the values of `GET /health`, and "unreachable", for scripts.
    """
    rows, delays = [own_row(health)], [health.delay_s]
    views = _own_views([seen.url for seen in health.secondaries], told_by=health.url)
    for seen, view in zip(health.secondaries, views, strict=True):
        rows.append(secondary_row(seen, view, is_raw=is_raw))
        delays.append(seen.delay_s)
    master = master_in(health)
    if master is not None:
        state = health_in_words(master.health, is_raw=is_raw)
        contact = duration(master.last_contact_s)
        rows.append([text(master.url), "master", state, *["-"] * (len(HEADER) - 4), contact])
        delays.append(None)
    known = {health.url, master and master.url}
    urls = [url for url in health.members if url not in known]
    for url, view in zip(urls, _own_views(urls, told_by=health.url), strict=True):
        if view is None:
            rows.append([url, "-", "unreachable" if is_raw else AWAY, *["-"] * (len(HEADER) - 3)])
            delays.append(None)
        elif view.node_id != health.node_id:
            rows.append([url, *own_row(view)[1:]])
            delays.append(view.delay_s)
    if not any(delays):
        return HEADER, rows
    rows = [[*row, duration(delay or None)] for row, delay in zip(rows, delays, strict=True)]
    return (*HEADER, DELAY), rows


def master_in(health: replog.NodeStatus) -> MasterStatus | None:
    """Return a secondary's view of its master, or None if it has no master.

    With failover, a failed master is treated like any other node.
    """
    master = health.master
    is_gone = health.voting is not None and health.status == "no-master"
    return None if master is None or master.url is None or is_gone else master


def own_row(health: replog.NodeStatus) -> list[str]:
    """Return the row of the queried node, which responded and so reports its own status."""
    return [
        health.url,
        health.role,
        "healthy" if health.status == "ok" else health.status,
        text(health.epoch),
        text(health.last_id),
        text(health.committed_id),
        "-",
        "-",
    ]


def secondary_row(
    seen: replog.SecondaryStatus, own: replog.NodeStatus | None, *, is_raw: bool
) -> list[str]:
    """Return a secondary's row, combining the master's view with the secondary's own."""
    last_id = own.last_id if seen.last_id is None and own is not None else seen.last_id
    return [
        seen.url,
        "secondary",
        state_of(seen, own, is_raw=is_raw),
        text(own and own.epoch),
        text(last_id),
        text(own and own.committed_id),
        text(seen.lag),
        duration(seen.last_contact_s),
    ]


def state_of(
    seen: replog.SecondaryStatus, own: replog.NodeStatus | None = None, *, is_raw: bool = False
) -> str:
    """Return a secondary's state in one word.

    A deliberately closed link takes precedence. A secondary that looks healthy to its master may
    still have a problem that only it knows, such as a full or hung disk.
    """
    if seen.link in ENDED_LINKS:
        return str(seen.link)
    health = health_in_words(seen.health, seen.link, is_raw=is_raw)
    return health if health != "healthy" or own is None or own.status == "ok" else own.status


def health_in_words(health: object, link: str | None = None, *, is_raw: bool = False) -> str:
    """Return a node's health as another node sees it, taking their link into account."""
    is_away = not is_raw and (health == "UNHEALTHY" or link == "down")
    return AWAY if is_away else text(health).lower()


def remarks(health: replog.NodeStatus) -> list[str]:
    """Return the lines below the table, about corruption and missing quorum."""
    lines = [
        f"damage: from id {text(one.first_id)}, {text(one.segment)} at byte {text(one.offset)}: "
        f"{text(one.reason)}"
        for one in health.damage
    ]
    quorum = health.quorum
    if health.voting is not None:
        lines.append(voters_line(health.voting))
    elif quorum is not None and quorum.reachable < (quorum.required or 0):
        lines.append(
            f"no quorum: {quorum.reachable} of {quorum.required} required nodes are reachable"
        )
    return lines


def voters_line(voting: Reach) -> str:
    if voting.voters == 1:
        return "only one voter: failover is not possible until more nodes join"
    answer = "answers" if voting.reachable == 1 else "answer"
    return f"{voting.reachable} of {voting.voters} voters {answer}; appends need {voting.required}"


def lately(node: NodeClient) -> Members:
    """Return the cluster's recent events and metrics; empty if they are unavailable."""
    with suppress(CommandError):
        return node.ask_object("GET", "/cluster?last=0")
    return {}


def with_latency(
    url: str, shown: tuple[tuple[str, ...], list[list[str]]], cluster: Members
) -> tuple[tuple[str, ...], list[list[str]]]:
    """Return the table with a latency column added, if `cluster` reports any latencies."""
    header, rows = shown
    found: dict[str, object] = {}
    nodes = members_of(cluster.get("nodes"))
    for second in members_of(cluster.get("seconds")):
        appends, copies = second.get("append_ms"), second.get("copy_ms")
        if isinstance(appends, dict) and nodes:
            found[str(nodes[0].get("url"))] = appends.get("p50")
        if isinstance(copies, dict):
            found |= copies
    if not found:
        return header, rows
    known_as = {url.rstrip("/"): str(node.get("url")) for node in nodes if node.get("self")}
    latencies = [found.get(known_as.get(row[0], row[0])) for row in rows]
    cells = [duration(one / 1000 if isinstance(one, int | float) else None) for one in latencies]
    return (*header, LATENCY), [[*row, cell] for row, cell in zip(rows, cells, strict=True)]


def events(cluster: Members, most: int) -> list[str]:
    """Return a line for each of the most recent events, oldest first."""
    lines = []
    for event in members_of(cluster.get("events"))[-most:]:
        entries, seconds = event.get("entries"), event.get("seconds")
        more = [count(entries, "entry")] if isinstance(entries, int) else []
        more += [duration(seconds)] if isinstance(seconds, int | float) else []
        what = f"{event.get('kind')}{': ' if more else ''}{' in '.join(more)}"
        lines.append(printable(f"{event.get('at')} {event.get('node')} {what}"))
    return lines


def members_of(value: object) -> list[dict[str, object]]:
    return [row for row in value if isinstance(row, dict)] if isinstance(value, list) else []


def text(value: object) -> str:
    return "-" if value is None else str(value)


def health_of(url: str, *, told_by: str = "") -> replog.NodeStatus | None:
    """Return a node's own health report, or None if it does not respond quickly."""
    for one in urls_of(url, told_by=told_by):
        with suppress(CommandError), NodeClient(one, timeout_s=1.0) as node:
            return node.health()
    return None


def _own_views(urls: list[str], *, told_by: str) -> list[replog.NodeStatus | None]:
    if not urls:
        return []
    with ThreadPoolExecutor(max_workers=min(16, len(urls))) as pool:
        return list(pool.map(partial(health_of, told_by=told_by), urls))


def urls_of(url: str, *, told_by: str) -> Iterator[str]:
    """Yield the URLs to try for a node: its client URL `url`, and then its peer URL.

    Inside a container the client URL may be unreachable. The node at `told_by` knows the peer URL.
    """
    yield url
    if told_by:
        with suppress(CommandError), NodeClient(told_by, timeout_s=1.0) as node:
            rows = members_of(node.ask_object("GET", "/members").get("nodes"))
            found = [row.get("peer_url") for row in rows if row.get("url") == url]
            yield from (str(one) for one in found if one not in {None, url})


# --- replog top -----------------------------------------------------------------------------------

RATE = "ENTRIES/S"
URL_COLUMN, LAST_COLUMN = 0, 4
EVENTS_SHOWN_LIVE = 8


def top(
    context: typer.Context,
    interval: Annotated[
        float,
        typer.Option(
            "--interval",
            metavar="SECONDS",
            parser=taking(seconds(0.1, inf), "at least 0.1 seconds, like 1.5 or 500ms"),
            help="The time between refreshes.",
        ),
    ] = 1.0,
    url: UrlOption = DEFAULT_URL,
    output: OutputOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show live status and throughput.

    \b
    replog top                                    every second
    replog top --interval 5                       every five seconds
    replog top | cat                              in a pipe: one snapshot, after one interval
    replog top --json                             the response of GET /health at each refresh
    """
    form = chosen(output, as_json=as_json)
    look = look_at if is_named(context) else look_at_master
    with NodeClient(url) as node:
        if form.is_json:
            print(as_told(node), flush=True)
            while form is Format.JSONL and sys.stdout.isatty():
                time.sleep(interval)
                print(as_told(node), flush=True)
        elif form is Format.TABLE and sys.stdout.isatty():
            _live(_Watch(node, look), interval)
        else:
            _print_once(_Watch(node, look, is_plain=form is Format.RAW), interval, form)


class _Watch:
    """Polls a cluster, and keeps the previous sample to compute rates.

    Attributes:
        remarks: the lines to print below the last table.
    """

    def __init__(self, node: NodeClient, look: Look, *, is_plain: bool = False) -> None:
        """`is_plain` keeps the set of columns fixed, for scripts."""
        self._node = node
        self._look = look
        self._is_plain = is_plain
        self._seen: dict[str, tuple[float, int]] = {}
        self.remarks: list[str] = []

    def look(self) -> tuple[tuple[str, ...], list[list[str]]]:
        """Return the table of `replog status` with a rate in each row.

        Raises:
            CommandError: the node does not answer.
        """
        health, cluster = self._node.or_beside(
            lambda: self._look(self._node, is_brief=self._is_plain)
        )
        self.remarks = [*remarks(health), *events(cluster, EVENTS_SHOWN_LIVE)]
        header, rows = with_latency(health.url, table(health), cluster)
        now = time.monotonic()
        return (*header, RATE), [[*row, self._rate(row, now)] for row in rows]

    def _rate(self, row: list[str], now: float) -> str:
        url, last = row[URL_COLUMN], row[LAST_COLUMN]
        if not last.isdigit():
            self._seen.pop(url, None)
            return "-"
        before = self._seen.get(url)
        self._seen[url] = now, int(last)
        if before is None or now <= before[0]:
            return "-"
        return f"{max(0.0, (int(last) - before[1]) / (now - before[0])):,.0f}"


def _print_once(watch: _Watch, interval: float, form: Format) -> None:
    watch.look()
    time.sleep(interval)
    header, rows = watch.look()
    print_table(header, rows, numbers=NUMBERS | {RATE}, has_header=form is not Format.RAW)
    for line in watch.remarks:
        note(line)


def _live(watch: _Watch, interval: float) -> None:
    """Refresh the screen until interrupted. An unreachable node is shown as such and retried."""
    lines = _screen(watch)  # A node that is unreachable at the start is an error.
    with _other_screen():
        while True:
            size = shutil.get_terminal_size()
            shown = [line[: size.columns - 1] for line in lines][: size.lines - 1]
            sys.stdout.write("\x1b[H" + "".join(f"{line}\x1b[K\n" for line in shown) + "\x1b[J")
            sys.stdout.flush()
            time.sleep(interval)
            try:
                lines = _screen(watch)
            except CommandError as error:
                lines = [f"  {error}"]


def _screen(watch: _Watch) -> list[str]:
    header, rows = watch.look()
    clock = time.strftime("%H:%M:%S")
    return [
        f"  replog top   {clock}   Ctrl-C to quit",
        "",
        *aligned([header, *rows], NUMBERS | {RATE}),
        "",
        *(f"  {line}" for line in watch.remarks),
    ]


@contextmanager
def _other_screen() -> Iterator[None]:
    """Switch to the terminal's alternate screen, which preserves the shell's output."""
    sys.stdout.write("\x1b[?1049h\x1b[?25l")
    try:
        yield
    finally:
        sys.stdout.write("\x1b[?25h\x1b[?1049l")
        sys.stdout.flush()
