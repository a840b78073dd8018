"""`replog count`: count entries, in all or by group."""

from __future__ import annotations

import json
from datetime import datetime
from typing import Annotated

import typer

import replog
from replog.admin.nodes.node_client import Endpoints
from replog.cli.output import (
    JsonOption,
    OutputFormat,
    OutputOption,
    entry_id_parser,
    resolve_format,
)
from replog.cli.reading.filters import IgnoreCaseOption, WhereOption, require_text
from replog.cli.reading.positions import parse_period
from replog.cli.reading.selection import parse_filters, run_read
from replog.common.exit_codes import ExitCode, fail
from replog.common.printing import print_note, print_table


def count(
    endpoints: Endpoints,
    field: Annotated[
        str | None,
        typer.Argument(
            metavar="FIELD",
            help="Count by this JSON field. With an interval as --per, it holds the time.",
            show_default=False,
        ),
    ] = None,
    per: Annotated[
        str | None,
        typer.Option(
            "--per",
            metavar="GROUP",
            help="topic, by, or an interval: second, minute, hour, day, week, month or year.",
        ),
    ] = None,
    zone: Annotated[
        str | None,
        typer.Option("--zone", metavar="NAME", help="The time zone of the intervals, if not UTC."),
    ] = None,
    limit: Annotated[
        int | None,
        typer.Option("--limit", metavar="N", min=1, help="Print only the N largest groups."),
    ] = None,
    first: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="ID",
            parser=entry_id_parser(1),
            help="Count no entry before this id or cursor.",
        ),
    ] = None,
    to: Annotated[
        int | None, typer.Option("--to", metavar="ID", min=0, help="Count no entry after this id.")
    ] = None,
    since: Annotated[
        str | None,
        typer.Option("--since", metavar="TIME", help="Count entries stored at or after this time."),
    ] = None,
    until: Annotated[
        str | None,
        typer.Option("--until", metavar="TIME", help="Count entries stored before this time."),
    ] = None,
    topic: Annotated[
        list[str] | None,
        typer.Option(
            "--topic",
            metavar="TOPIC",
            help="Count only this topic, or a prefix such as 'order-*'. Repeat it for several.",
        ),
    ] = None,
    by: Annotated[
        str | None,
        typer.Option("--by", metavar="NAME", help="Count only what this token appended."),
    ] = None,
    contains: Annotated[
        str | None,
        typer.Option("--contains", metavar="TEXT", help="Count only messages with this text."),
    ] = None,
    words: Annotated[
        list[str] | None,
        typer.Option("--words", metavar="WORDS", help="Count only messages with all these words."),
    ] = None,
    ignore_case: IgnoreCaseOption = False,
    where: WhereOption = None,
    output: OutputOption = None,
    as_json: JsonOption = False,
) -> None:
    """Count the entries that `replog get` would print, in all or by group.

    \b
    replog count --where outcome=failure          one number
    replog count action --limit 10                the ten most frequent values of a field
    replog count --per topic --since 1d           the busiest topics of the last day
    replog count --per day --zone Europe/Berlin   by the day of storage
    replog count created_at --per month           by the time in a field
    replog count action --json | jq .groups       one JSON object with all counts

    A count is exact, or it fails. An entry counts once for each different value in an array.
    """
    output_format = resolve_format(output, as_json=as_json)
    if first is not None and since is not None:
        fail("use only one of --from and --since", ExitCode.USAGE)
    period = parse_period(since, until)
    filters = parse_filters(topic, by, contains, words, where or [], ignore_case=ignore_case)
    for name, text in {"FIELD": field, "--per": per, "--zone": zone}.items():
        if text is not None:
            require_text(name, text)
    try:
        counts = run_read(
            endpoints,
            lambda node: node.client.count(
                field,
                per=per,
                zone=zone,
                limit=limit,
                from_=first,
                to=to,
                since=period.since,
                until=period.until,
                level=endpoints.read_level,
                **filters,
            ),
        )
    except ValueError as error:
        fail(str(error), ExitCode.USAGE)
    if output_format in {OutputFormat.JSON, OutputFormat.JSONL}:
        _print_json(counts)
    elif field is None and per is None:
        print(counts.total)
    else:
        _print_groups(counts, has_header=output_format is OutputFormat.TABLE)
    if counts.trimmed:
        print_note("older entries were trimmed, and are not counted")


def _print_json(counts: replog.Counts) -> None:
    import msgspec

    from replog.client.reading.counts import format_group_value

    groups = []
    for value, number in counts.groups:
        text = format_group_value(value)
        encoded = json.dumps(text) if isinstance(value, str | datetime) else text
        groups.append({"value": msgspec.Raw(encoded), "count": number})
    print(msgspec.json.encode({**msgspec.structs.asdict(counts), "groups": groups}).decode())


def _print_groups(counts: replog.Counts, *, has_header: bool) -> None:
    from replog.client.reading.counts import format_group_value

    rows = ((str(number), format_group_value(value)) for value, number in counts.groups)
    print_table(("ENTRIES", "VALUE"), rows, numbers=frozenset({"ENTRIES"}), has_header=has_header)
    if counts.missing:
        print_note(f"entries without such a value: {counts.missing:,} of {counts.total:,}")
