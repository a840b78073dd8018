"""`replog count`: count entries, in all or by group."""

from __future__ import annotations

from typing import Annotated

import typer

from replog.admin.nodes.node_client import Endpoints
from replog.cli.output import JsonOption, entry_id_parser
from replog.cli.reading.entry_printer import EntryFormatOption, resolve_entry_format
from replog.cli.reading.filters import IgnoreCaseOption, WhereOption, ZoneOption, require_text
from replog.cli.reading.positions import parse_period
from replog.cli.reading.selection import parse_filters, run_read
from replog.common.exit_codes import ExitCode, fail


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
    split: Annotated[
        str | None,
        typer.Option("--split", metavar="FIELD", help="Divide each group by this JSON field."),
    ] = None,
    sum_path: Annotated[
        str | None,
        typer.Option("--sum", metavar="FIELD", help="Also add up the numbers in this JSON field."),
    ] = None,
    zone: ZoneOption = None,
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
        typer.Option(
            "--words",
            metavar="WORDS",
            help="Count only messages with all these words. In JSON, only the values are searched.",
        ),
    ] = None,
    ignore_case: IgnoreCaseOption = False,
    where: WhereOption = None,
    output: EntryFormatOption = None,
    as_json: JsonOption = False,
) -> None:
    """Count the entries that `replog get` would print, in all or by group.

    \b
    replog count --where outcome=failure          one number
    replog count action --limit 10                the ten most frequent values of a field
    replog count --per topic --since 1d           the busiest topics of the last day
    replog count --per day --zone Europe/Berlin   by the day of storage
    replog count created_at --per month           by the time in a field
    replog count currency --sum amount            the exact sum for each currency
    replog count --per day --split user.id        the users of each day
    replog count action -o csv > actions.csv      for a spreadsheet
    replog count action --json | jq .groups       one JSON object with all counts

    A count or a sum is exact, or it fails. An entry counts once for each different value in an
    array. With --split, a row with an empty last cell has the entries that lack that field.
    """
    from replog.cli.reading.count_printer import print_counts
    from replog.client.reading.counts import CountQuestion

    output_format = resolve_entry_format(output, as_json=as_json)
    if first is not None and since is not None:
        fail("use only one of --from and --since", ExitCode.USAGE)
    period = parse_period(since, until, zone)
    filters = parse_filters(topic, by, contains, words, where or [], zone, ignore_case=ignore_case)
    for name, text in {"FIELD": field, "--per": per, "--split": split, "--sum": sum_path}.items():
        if text is not None:
            require_text(name, text)
    try:
        question = CountQuestion(field, per, split, sum_path, limit)
        counts = run_read(
            endpoints,
            lambda node: node.client.count(
                field,
                per=per,
                split=split,
                sum=sum_path,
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
    print_counts(counts, question, output_format)
