"""Finds the matches that an erasure may offer, and accepts only the code shown with them."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final, NoReturn

from replog.client.results import Entry
from replog.common.command_line import format_options
from replog.common.exit_codes import ExitCode, fail
from replog.common.printing import print_note
from replog.common.text import printable
from replog.query.field_conditions import FieldCondition, JsonValue
from replog.query.json_matching import decode_document, has_fields, has_value
from replog.query.numbers import plain_form_of_string
from replog.query.operators import Operator
from replog.tools.backup.erasure_source import describe_extent, find_matches
from replog.tools.backup.selection import Matches, Selection, confirmation_code
from replog.tools.backup.text_search import TextSearch
from replog.tools.backup.traces import Place, Trace
from replog.tools.backup.verification import VerifiedDirectory

REMAINING_TEXT_ADVICE: Final = (
    "Topics and the names of tokens and consumers cannot be erased. To drop an idempotency key, "
    "add its entry with --id. If a match is someone else's, add --except"
)

_PLAIN_PATH: Final = re.compile(r"@?\w[\w.-]*")


def find_confirmed_ids(source: VerifiedDirectory, selection: Selection, code: str) -> set[int]:
    """Return the ids to erase, and fail unless `code` confirms exactly those."""
    entries = require_matches(source, selection).entries
    if code != confirmation_code(source.log_id, source.first_id, entries):
        fail(
            "this code is for other matches or another source, so nothing was erased. Review the "
            "matches again, without --confirm",
            ExitCode.USAGE,
        )
    return {entry.id for entry in entries}


def print_traces(traces: Iterable[Trace]) -> None:
    for trace in traces:
        line = f"  {trace.place}"
        if trace.entry_id is not None:
            line += f" of entry {trace.entry_id}"
        if trace.place is not Place.OTHER:
            line += f": {printable(trace.content)}"
        print_note(line)


def require_matches(source: VerifiedDirectory, selection: Selection) -> Matches:
    matches = find_matches(source, selection)
    if not matches.entries and not matches.consumer_texts:
        _fail_without_matches(source, selection, matches.remaining)
    _refuse_other_spellings(matches.entries, selection)
    return matches


def _refuse_other_spellings(entries: list[Entry], selection: Selection) -> None:
    """Fail if only the value of a number in a string has selected an entry.

    The strings "1.1" and "1.10" can be one amount or two versions, and an erasure is permanent.
    """
    for condition in selection.where:
        if condition.operator is not Operator.EQUAL or not condition.numbers:
            continue
        numbers = set(filter(plain_form_of_string, condition.values))
        as_written = replace(condition, exact=condition.exact | numbers)
        for entry in entries:
            if entry.id in selection.ids or has_fields(entry.message, [as_written]):
                continue
            if has_fields(entry.message, selection.where):
                _fail_with_other_spelling(entry, condition)


def _fail_with_other_spelling(entry: Entry, condition: FieldCondition) -> NoReturn:
    """Name a condition for each spelling, so that the user only has to leave some out."""
    found: list[JsonValue] = []
    has_value(decode_document(entry.message), condition.path, found.append)
    strings = [text for text in found if type(text) is str and condition.test(text)]
    spelling = next(text for text in strings if text not in condition.values)
    number = plain_form_of_string(spelling)
    asked = next(text for text in condition.values if plain_form_of_string(text) == number)
    path = condition.path if _PLAIN_PATH.fullmatch(condition.path) else f'"{condition.path}"'
    choices = [f'{path}|="{text}"' for text in (asked, spelling)]
    problem = (
        f'--where: entry {entry.id} has "{spelling}", which equals {asked} as an amount, but not '
        f"as a version or a code, so nothing was erased. In place of {asked}, give each spelling "
        f"that you mean in double quotes, as in{format_options(where=choices)}"
    )
    fail(printable(problem), ExitCode.USAGE)


def _fail_without_matches(
    source: VerifiedDirectory, selection: Selection, remaining: list[Trace]
) -> NoReturn:
    if remaining:
        print_traces(remaining)
        fail(
            f"no message matches, so nothing was erased, but {source.path} has the text in the "
            f"places above. {REMAINING_TEXT_ADVICE}",
            ExitCode.VERIFICATION_FAILED,
        )
    exclusions = describe_exclusions(selection.text, selection.kept_ids)
    text = f"{describe_extent(source)}, and none matches{exclusions}"
    fail(f"{text}; nothing was erased", ExitCode.NOT_FOUND)


def describe_exclusions(search: TextSearch, kept_ids: Collection[int]) -> str:
    """Return the clause that must follow any statement that a log or a file lacks the text."""
    if kept_ids or search.exceptions:
        return ", apart from what --except and --keep leave out"
    return ""
