"""Tries a consumer's filters before it starts, because its offset passes what they do not match."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from time import monotonic

import replog
from replog.cli.filter_mistakes import find_mistakes, has_array
from replog.cli.filters import format_conditions, print_mistakes
from replog.cli.node_client import NodeClient
from replog.cli.output import (
    CommandError,
    ExitCode,
    fail,
    print_note,
    program_name,
    topic_option,
    url_option,
)
from replog.client.clients import iterate_blocking
from replog.core.text import printable

SEARCH_FOR_S = 2.0
"""How long a search for a match may delay the start. It goes backward from the end of the log."""


def check_filters(
    node: NodeClient,
    name: str,
    stored: replog.Consumer | None,
    *,
    topic: str | None,
    where: list[str],
    if_new: str | int,
) -> None:
    """Warn if the filters match nothing, and refuse a new consumer that the log shows to be wrong.

    An existing consumer always starts, so that a guess cannot keep a service from restarting.
    """
    if not where and topic in {None, "*"}:
        return
    mistakes = find_mistakes(where)
    try:
        if _find_match(node, topic, where):
            return
        example = _find_match(node, topic, mistakes.corrected) if mistakes.corrected else None
        first = if_new if stored is None else stored.handled_id + 1
        if first == "now":
            first = node.available_ids(topic).stop
    except (replog.ClientError, CommandError):  # The consumer itself retries or reports the error.
        print_mistakes(where)
        return
    reset = f"{program_name()} consumers set {name} --from"
    problem = printable(
        f"found no entry that matches{topic_option(topic)}{format_conditions(where)}"
    )
    if stored is None and example and not has_array(example.message, where):
        print_mistakes(where)
        fail(
            f"{problem}, but entry {example.id} matches the correction, so {name} was not created. "
            f"If the filter is right, first run: {reset} {if_new}{url_option(node.url)}",
            ExitCode.USAGE,
        )
    if stored is None or stored.lag or mistakes.reasons:
        print_note(
            f"replog: {problem} so far. The offset passes all other entries, so if you correct a "
            f"filter, also run: {reset} {first}{url_option(node.url)}"
        )
        print_mistakes(where)


def _find_match(node: NodeClient, topic: str | None, where: Sequence[str]) -> replog.Entry | None:
    deadline = monotonic() + SEARCH_FOR_S
    with closing(
        iterate_blocking(node.client.calls.read(last=1, topic=topic, where=where))
    ) as pages:
        for page in pages:
            if page:
                return page[0]
            if monotonic() >= deadline:
                break
    return None
