"""`replog get`, `replog tail` and `replog topics`: read and follow the log.

Only one chunk of the log is in memory at a time.
"""

from __future__ import annotations

import re
import shlex
import sys
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Annotated, Self

import typer

import replog
from replog.cli.node_client import NodeClient, UrlOption, ask_any
from replog.cli.output import (
    DEFAULT_URL,
    CommandError,
    ExitCode,
    Format,
    JsonOption,
    OutputOption,
    at_url,
    chosen,
    entry_from,
    fail,
    note,
    note_open,
    of_topic,
    own_command,
    parse_topic,
    print_table,
    require_reader,
)
from replog.core.text import printable

if TYPE_CHECKING:
    from replog.client.wire import Part


TopicOption = Annotated[
    str | None,
    typer.Option(
        "--topic",
        metavar="TOPIC",
        help=(
            "Print only this topic. 'order-*' matches a prefix; '*' prints all entries "
            "with their topics."
        ),
    ),
]
TimeOption = Annotated[
    bool, typer.Option("--time", help="Show when each entry was stored (default on a terminal).")
]


def get(
    first: Annotated[
        str | None,
        typer.Option("--from", metavar="ID", parser=entry_from(1), help="The first id to print."),
    ] = None,
    limit: Annotated[
        int | None, typer.Option("--limit", metavar="N", min=1, help="Print at most N entries.")
    ] = None,
    last: Annotated[
        int | None, typer.Option("--last", metavar="N", min=1, help="Print the last N entries.")
    ] = None,
    since: Annotated[
        str | None,
        typer.Option("--since", metavar="TIME", help="Print entries stored at or after this time."),
    ] = None,
    until: Annotated[
        str | None,
        typer.Option("--until", metavar="TIME", help="Print entries stored before this time."),
    ] = None,
    topic: TopicOption = None,
    by: Annotated[
        str | None,
        typer.Option(
            "--by", metavar="NAME", help="Print only the entries that this token appended."
        ),
    ] = None,
    contains: Annotated[
        str | None,
        typer.Option(
            "--contains", metavar="TEXT", help="Print only the messages that contain this text."
        ),
    ] = None,
    has_times: TimeOption = False,
    exact: Annotated[
        bool,
        typer.Option("--exact", help="Print only the messages, without adding line endings."),
    ] = False,
    url: UrlOption = DEFAULT_URL,
    output: OutputOption = None,
    as_json: JsonOption = False,
) -> None:
    """Print the entries of the log, oldest first, one per line.

    \b
    replog get                                    everything that is committed
    replog get --from 100 --limit 10              ten entries, starting at id 100
    replog get --last 3                           the last three
    replog get --since 10m                        what was stored in the last ten minutes
    replog get --since 2026-11-22T08:00:00Z       since a time; a date means midnight UTC
    replog get --since 2026-11-22 --until 1w      from that day to a week ago
    replog get --topic order-17                   the entries of one topic
    replog get --topic 'order-*'                  the entries of all topics with a prefix
    replog get --by billing --contains refund     search by author and by text
    replog get --url http://127.0.0.1:8001        the same, from a secondary
    replog get --json | jq -r .message            exact messages
    replog get -o raw > messages.txt              only the messages, one per line
    replog get --exact > notes.txt                the input of `replog append - --exact`

    Each line has the id, a tab, and the message. Unprintable characters, including line endings,
    are escaped. A terminal also shows the local time, and a * in --topic adds the topic. --json
    prints the exact message, the topic, the time, and the name of the token that appended it.
    """
    if sum(one is not None for one in (first, last, since)) > 1:
        fail("use only one of --from, --last and --since", ExitCode.USAGE)
    form = chosen(Format.RAW if exact and output is None else output, as_json=as_json)
    if exact and form is not Format.RAW:
        fail(f"--exact prints only the messages, which conflicts with -o {form}", ExitCode.USAGE)

    where = _Query(
        first,
        last,
        since and moment_of(since),
        until and moment_of(until),
        parse_topic(topic, may_be_all=True),
        _search_text("--by", by),
        _search_text("--contains", contains),
    )
    printer = Printer(
        form,
        limit=limit or last,
        is_exact=exact,
        has_topics=_is_pattern(topic),
        has_times=has_times or sys.stdout.isatty(),
    )
    with printer:
        ask_any(url, lambda node: _read(node, printer, where))
    if not printer.written and where.topic not in {None, "*"}:
        ask_any(url, partial(_warn_if_no_match, where.topic))


def _search_text(option: str, text: str | None) -> str | None:
    if text is not None and (not text or text != text.encode(errors="replace").decode()):
        fail(f"{option}: expected UTF-8 text that is not empty", ExitCode.USAGE)
    return text


def _is_pattern(topic: str | None) -> bool:
    """Return whether a filter can match several topics, so that each row must show its own."""
    return topic is not None and topic.endswith("*")


def _warn_if_no_match(topic: str, node: NodeClient) -> None:
    """Point out a filter that matches nothing in the whole log, because it may be a typo."""
    if not list(node.client.read(last=1, topic=topic)):
        note(f'no entry has the topic "{printable(topic)}"; `{own_command()} topics` lists all')


@dataclass(frozen=True)
class _Query:
    """The range and filters of a `get` command."""

    first: str | None
    last: int | None
    since: str | None
    until: str | None
    topic: str | None
    by: str | None
    contains: str | None

    @property
    def filter_options(self) -> str:
        """The options that repeat the filters on another command line."""
        given = {"--by": self.by, "--contains": self.contains}
        options = (f" {name} {shlex.quote(text)}" for name, text in given.items() if text)
        return of_topic(self.topic) + "".join(options)


def _read(node: NodeClient, printer: Printer, where: _Query) -> None:
    """Print committed entries, resuming after a lost connection while that makes progress.

    Raises:
        ClientError: the read was refused, and nothing was printed.
        CommandError: the read was cut off. The message says how to resume.
    """
    from replog.client.clients import lists_of

    while not printer.is_full:
        before = printer.written
        wanted = node.client.calls.read(
            where.first,
            printer.left,
            last=where.last,
            since=where.since,
            until=where.until,
            topic=where.topic,
            by=where.by,
            contains=where.contains,
            details=printer.has_details,
        )
        try:
            for some in lists_of(wanted):
                printer.write(some)
        except replog.ClientError as error:
            if printer.goes_without_details(error):
                continue
            if not printer.written:
                raise
            if printer.written == before:
                text = f"the response was cut off after entry {printer.last_id}:"
                behind = f"--from {printer.place}{where.filter_options}{at_url(node.url)}"
                go_on = f"{own_command()} get {behind}"
                raise CommandError(
                    f"{text} {node.explained(error)}\n  {go_on}", ExitCode.NO_NODE_REACHABLE
                ) from error
            where = replace(where, first=printer.place, last=None, since=None)
        else:
            return


def moment_of(since: str) -> str:
    """Return a time in the node's format. `10m` and the like count back from the local clock."""
    from replog.client.times import time_text

    return time_text(since)


_START_POSITION = re.compile(r"start|now|-?[1-9][0-9]{0,14}|[1-9][0-9]{0,14}-[0-9a-f]{8}")


def tail(
    place: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="PLACE",
            help="Where to start: start, now, an id, a cursor, or -N for the last N.",
        ),
    ] = "-10",
    limit: Annotated[
        int | None, typer.Option("--limit", metavar="N", min=1, help="Exit after N entries.")
    ] = None,
    topic: TopicOption = None,
    has_times: TimeOption = False,
    url: UrlOption = DEFAULT_URL,
    output: OutputOption = None,
    as_json: JsonOption = False,
) -> None:
    """Print entries as they arrive, until Ctrl-C.

    \b
    replog tail                                   the last ten, then new entries
    replog tail --from now                        only new entries
    replog tail --from start                      everything, then new entries
    replog tail --from 100                        starting at id 100
    replog tail --from 101-1f3a9c2b               resume from a cursor
    replog tail --topic order-17                  only one topic
    replog tail --topic 'order-*'                 all topics with a prefix
    replog tail --json | jq -r .message           unbuffered, even in a pipe
    replog tail --from now --limit 1              wait for the next entry

    If the node restarts, the command reports it on stderr and resumes after the last entry, with
    no gaps or duplicates. On a terminal, it prints the cursor to resume from when it exits.
    """
    if not _START_POSITION.fullmatch(place):
        expected = "start, now, an id, a cursor such as 43-1f3a9c2b, or -10"
        fail(f'--from: got "{place}", expected {expected}', ExitCode.USAGE)
    topic = parse_topic(topic, may_be_all=True)

    def print_what_it_has(node: NodeClient) -> None:
        try:
            _follow(node, printer, place=place, topic=topic)
        except replog.ClientError as error:
            if not printer.goes_without_details(error):
                raise
            _follow(node, printer, place=place, topic=topic)

    form, has_times = chosen(output, as_json=as_json), has_times or sys.stdout.isatty()
    with Printer(form, limit=limit, has_topics=_is_pattern(topic), has_times=has_times) as printer:
        try:
            ask_any(url, print_what_it_has)
        finally:
            if printer.written and sys.stderr.isatty():
                where = f"{printer.place}{of_topic(topic)}{at_url(url)}"
                note(f"resume with `{own_command()} tail --from {where}`")


def _follow(node: NodeClient, printer: Printer, *, place: str, topic: str | None) -> None:
    """Print entries starting at the cursor `place`, until the printer reaches its limit."""
    from replog.client.clients import lists_of

    def report_disconnect(error: replog.ClientError) -> None:
        if printer.written:
            lost = f"the connection to {node.url} ended"
            note_open(f"{lost}; reconnecting to resume after entry {printer.last_id}")
        else:
            note_open(f"{error}; trying again")

    node.on_retry = report_disconnect
    following = node.client.calls.follow(
        _first(node, place, topic), topic=topic, details=printer.has_details
    )
    with closing(lists_of(following)) as lists:
        for some in lists:
            printer.write(some)
            if printer.is_full:
                break
            if some:
                node.on_retry = report_disconnect
            else:  # Nothing was printed yet, so say that the connection works.
                require_reader()


def _first(node: NodeClient, place: str, topic: str | None) -> str | int | None:
    """Return the entry to start at; None means after the last committed entry."""
    if place == "now":
        return None
    if place == "start":
        return 1
    if not place.startswith("-"):
        return place
    held = node.held(topic)
    if topic is None:
        return max(held.start, held.stop + int(place))
    last = node.client.read(limit=1, last=-int(place), topic=topic)
    first = next((entry.id for entry in last), None)
    if first is None:
        note_open(f'no entry has the topic "{printable(topic)}" yet: waiting for the first')
    return held.stop if first is None else first


def topics(
    prefix: Annotated[
        str,
        typer.Argument(
            metavar="PREFIX", help="List only the topics with this prefix.", show_default=False
        ),
    ] = "",
    url: UrlOption = DEFAULT_URL,
    output: OutputOption = None,
    as_json: JsonOption = False,
) -> None:
    """List the topics, with their entry counts and last ids.

    \b
    replog topics                                 all topics, sorted by name
    replog topics order-                          the topics with this prefix
    replog topics --json | jq -r .topic           only the names

    Pass the last id to `replog append --topic … --expect` for a conditional append.
    """
    import msgspec

    form = chosen(output, as_json=as_json)
    parse_topic(prefix or None, "PREFIX")
    found = ask_any(url, lambda node: list(node.client.topics(prefix)))
    encode = msgspec.json.Encoder().encode
    if form is Format.JSON:
        print(encode(found).decode())
    elif form is Format.JSONL:
        sys.stdout.write(b"".join(encode(one) + b"\n" for one in found).decode())
    else:
        rows = ((printable(one.topic), str(one.count), str(one.last_id)) for one in found)
        header = ("TOPIC", "ENTRIES", "LAST ID")
        numbers = frozenset(header[1:])
        print_table(header, rows, numbers=numbers, has_header=form is not Format.RAW)
    sys.stdout.flush()
    if not found and form is Format.TABLE:
        note(f"no topics found; `{own_command()} append TEXT --topic NAME` creates one")


def written_time(time: datetime) -> str:
    """Return a time in the nodes' format: RFC 3339 in UTC, with milliseconds."""
    return time.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


class Printer:
    """Writes entries in one format, and flushes after each chunk.

    Attributes:
        place: the cursor after the last entry written.

    Args:
        limit: the number of entries after which `is_full` is true.
        is_exact: add no line endings to raw messages.
        has_topics: show each entry's topic in the table format.
        has_times: show when each entry was stored in the table format.
    """

    def __init__(
        self,
        form: Format,
        *,
        limit: int | None = None,
        is_exact: bool = False,
        has_topics: bool = False,
        has_times: bool = False,
    ) -> None:
        import msgspec

        self._form = form
        self._is_exact = is_exact
        self._has_topics = has_topics
        self.has_details = form in {Format.JSON, Format.JSONL} or (
            has_times and form is Format.TABLE
        )
        self.left = limit
        self._encode = msgspec.json.Encoder().encode
        self.last_id = 0
        self.place = ""
        self.written = 0

    def __enter__(self) -> Self:
        if self._form is Format.JSON:
            sys.stdout.write("[")
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Close the JSON array only on success, so that partial output cannot look complete."""
        if self._form is Format.JSON and kind is None:
            sys.stdout.write("]\n")
            sys.stdout.flush()

    @property
    def is_full(self) -> bool:
        return self.left == 0

    def goes_without_details(self, error: replog.ClientError) -> bool:
        """Return whether `error` comes from an older node that cannot send entry details."""
        is_old = (
            self.has_details
            and not self.written
            and isinstance(error, replog.RequestError)
            and error.problem.members.get("parameter") == "with"
        )
        self.has_details = self.has_details and not is_old
        return is_old

    def write(self, part: Part) -> None:
        entries = part[: self.left]
        if not entries:
            return
        sys.stdout.write(self._text(entries))
        sys.stdout.flush()
        self.last_id = entries[-1].id
        self.place = part.place_behind(len(entries))
        self.written += len(entries)
        if self.left is not None:
            self.left -= len(entries)

    def _text(self, entries: list[replog.Entry]) -> str:
        match self._form:
            case Format.TABLE:
                return "".join(map(self._row, entries))
            case Format.RAW:
                return "".join(map(self._line, entries))
            case Format.JSONL:
                return "".join(f"{self._object(one)}\n" for one in entries)
            case Format.JSON:
                objects = ",".join(map(self._object, entries))
                return f",{objects}" if self.written else objects

    def _object(self, entry: replog.Entry) -> str:
        if entry.time is None:
            return str(self._encode(entry).decode())
        members = {"id": entry.id, "message": entry.message, "topic": entry.topic}
        members |= {"time": written_time(entry.time), "by": entry.by}
        given = {name: value for name, value in members.items() if value is not None}
        return str(self._encode(given).decode())

    def _row(self, entry: replog.Entry) -> str:
        time = ""
        if entry.time is not None:
            is_read = sys.stdout.isatty()
            time = f"{entry.time.astimezone():%F %T}" if is_read else written_time(entry.time)
            time += "\t"
        topic = f"{printable(entry.topic or '')}\t" if self._has_topics else ""
        return f"{entry.id}\t{time}{topic}{printable(entry.message)}\n"

    def _line(self, entry: replog.Entry) -> str:
        message = entry.message
        return message if self._is_exact or message.endswith("\n") else f"{message}\n"
