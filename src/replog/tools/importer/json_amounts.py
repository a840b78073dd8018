"""Finds the formatted amounts in JSON, which stays as written although no search can read them."""

from __future__ import annotations

import json
import re
import shlex
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Final, NamedTuple

from replog.query.field_conditions import ORIGINAL_KEY
from replog.query.numbers import parse_number, plain_form_of_string
from replog.tools.importer.amounts import AMOUNT_NAME, CellKind, read_amount
from replog.tools.importer.column_survey import TEXT_NAME, ColumnSurvey, amount_kinds
from replog.tools.importer.records import RecordBatch
from replog.tools.importer.source import Source

_FIELDS_MAX: Final = 1000
"""This bounds the memory if a file uses ids as keys."""
_POSSIBLE_AMOUNT: Final = re.compile(
    rb"""
    :\[?"
    (?! [A-Za-z]{4} | \w{4,}+[-:/]\w | \w{16} | [A-Za-z_]++-?\d++" )  # a word, a date or an id
    (?! -?[\d.]++" | \+\d{8} )  # a plain number or a phone number
    ( %(unit)b \d (?: [\d.,' ] | \\u(?:00[aA]0|202[fF]|2019) | \xc2\xa0 | \xe2\x80[\xaf\x99] ){0,40}
      %(unit)b
    | [^"\\\d]{0,6} - [^"\\\d]{0,6}  # the zero of the accounting format
    )
    "
    """
    % {b"unit": rb'(?: [^"\\\d\0-\x1f] | \\u(?!0000)[0-9a-fA-F]{4} ){0,10}'},
    re.VERBOSE,
)
"""Matches the text of a string in compact JSON, so that most files need not be decoded."""
_FORMATTED: Final = {
    CellKind.POINT, CellKind.COMMA, CellKind.EITHER_MARK, CellKind.UNCLEAR, CellKind.CENTS_OR_PAIR,
    CellKind.ODD_SIGN, CellKind.UNREADABLE,
}  # fmt: skip
_FRACTIONS: Final = {CellKind.PLAIN, CellKind.PLAIN_OR_GROUPED}
_PLAIN: Final = {CellKind.WHOLE, *_FRACTIONS}
_POSSIBLE_LISTS: Final = {CellKind.UNCLEAR, CellKind.CENTS_OR_PAIR}
_OTHER_NAME: Final = re.compile(
    r"(?:(?<![a-z])|(?-i:(?=[A-Z])))"  # the start of a word, also in camel case
    r"(?:id|port|cpu|cpuset|status|list|range|loc|location|pos|position|coord|coordinate"
    r"|arg|command|replacement)s?$",
    re.IGNORECASE,
)
"""Such a field's `80,443` is a list, and its `$1` is a variable."""
_CENTS: Final = 100


class _Value(NamedTuple):
    key: str
    path: str
    text: str


class JsonAmountCheck:
    """Refuses a field of amounts that a table would have respelled, or refused as ambiguous.

    Free text, lists of numbers, and a field that only displays a percentage or another field's
    number are accepted.

    Args:
        text_fields: the fields of `--text`. Neither they nor the fields in them are checked.
    """

    def __init__(self, source: Source, text_fields: Collection[str]) -> None:
        self._source = source
        self._unchecked = tuple(f"{path}." for path in (*text_fields, ORIGINAL_KEY))
        self._keys: set[str] = set()
        """The keys under which a string may be a formatted amount."""

    def add(self, batch: RecordBatch) -> None:
        joined = b"\n".join(batch.messages)
        found = list(set(_POSSIBLE_AMOUNT.findall(joined)))
        if not found:
            return
        texts = json.loads(b'["%b"]' % b'","'.join(found))
        formatted = {raw for raw, is_so in zip(found, _are_formatted(texts), strict=True) if is_so}
        if not formatted:
            return
        for match in _POSSIBLE_AMOUNT.finditer(joined):
            if match[1] in formatted and len(self._keys) < _FIELDS_MAX:
                key_start = joined.rfind(b'"', 0, match.start() - 1)
                with suppress(ValueError):  # The colon may be the end of a string.
                    self._add_key(json.loads(joined[key_start : match.start()]))

    def _add_key(self, key: str) -> None:
        if not (TEXT_NAME.search(key) or _OTHER_NAME.search(key)):
            self._keys.add(key)

    def finish(self, records: Iterable[RecordBatch]) -> None:
        """Raise `InputError` if a search would miss amounts.

        Args:
            records: the whole file, which is read again only if it may have a formatted amount.
        """
        if not self._keys:
            return
        fields: dict[str, _Field] = {}
        for batch in records:
            self._survey(batch, fields)
        missed = [field for field in fields.values() if field.has_missed_amounts()]
        if missed:
            options = " ".join(f"--text {shlex.quote(field.path)}" for field in missed)
            raise self._source.error(
                None,
                f"the field {missed[0].path!r} has amounts that a search would miss, such as "
                f"{missed[0].example}; write them in the form -1234.56, or add {options} to "
                "import them as they are",
            )

    def _survey(self, batch: RecordBatch, fields: dict[str, _Field]) -> None:
        found: defaultdict[str, list[tuple[int, str]]] = defaultdict(list)
        for index, message in enumerate(batch.messages):
            for key, path, text in _values_in(message):
                if key not in self._keys:
                    continue
                is_cell = batch.table is not None and path in batch.table.columns
                is_checked = not (is_cell or f"{path}.".startswith(self._unchecked))
                if is_checked:
                    found[path].append((index, text.replace("\0", "?")))
        for path, values in found.items():
            if path not in fields and len(fields) < _FIELDS_MAX:
                fields[path] = _Field(path)
            if path in fields:
                indexes, texts = zip(*values, strict=True)
                fields[path].add(batch, indexes, texts)


class _Field:
    """The strings and numbers at one path.

    Attributes:
        example: the first formatted amount and its line.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self.example: str | None = None
        self._survey = ColumnSurvey(path)
        self._is_percentage = False
        self._repeats_number = False

    def add(self, batch: RecordBatch, indexes: Sequence[int], texts: Sequence[str]) -> None:
        """Add each text, which is in the record of `batch` with the corresponding index."""
        self._survey.add([batch.lines[index] for index in indexes], texts)
        if self.example is not None:
            return
        for index, text, is_formatted in zip(indexes, texts, _are_formatted(texts), strict=True):
            if is_formatted:
                self.example = f"{text!r} on line {batch.lines[index]}"
                self._is_percentage = text.endswith("%")
                self._repeats_number = _has_number(batch.messages[index], text)
                return

    def has_missed_amounts(self) -> bool:
        if self.example is None or not self._survey.has_numbers(self.path):
            return False
        amounts = self._survey.amounts
        kinds = set(amounts.examples)
        if self._repeats_number and kinds.isdisjoint(_PLAIN):
            return False
        if self._is_percentage and kinds.isdisjoint(_FRACTIONS):
            return False  # Kubernetes has either "25%" or a count in one field.
        if self._holds_lists(kinds):
            return False
        try:
            return amounts.decimal_mark(self.path, ",", file_marks=(), given=None) is not None
        except ValueError:
            return True

    def _holds_lists(self, kinds: set[CellKind]) -> bool:
        """Return whether a value such as `1,2` shows that `10,11` is no amount either."""
        if AMOUNT_NAME.search(self.path) or self._survey.amounts.currencies:
            return False
        return CellKind.COMMA_OR_PAIR in kinds and kinds & _FORMATTED <= _POSSIBLE_LISTS


def _are_formatted(texts: Sequence[str]) -> Iterator[bool]:
    """Yield whether each text looks like an amount that `=` cannot read."""
    for text, kind in zip(texts, amount_kinds(texts), strict=True):
        has_plus = kind in _PLAIN and text.startswith("+")
        yield kind in _FORMATTED or (has_plus and plain_form_of_string(text) is None)


def _has_number(message: bytes, formatted: str) -> bool:
    """Return whether a record also has a formatted amount as a plain number, or in cents."""
    amounts = filter(None, (read_amount(formatted, mark) for mark in ".,"))
    numbers = {Decimal(amount.number) * factor for amount in amounts for factor in (1, _CENTS)}
    return any(parse_number(value.text) in numbers for value in _values_in(message))


def _values_in(message: bytes) -> Iterator[_Value]:
    """Yield the strings and numbers of a record. As in a search, an array adds no key to a path."""
    try:
        document = json.loads(message, parse_int=str, parse_float=str)
    except ValueError, RecursionError:
        return
    pending: list[tuple[str, str, object]] = [("", "", document)]
    while pending:
        key, path, value = pending.pop()
        if isinstance(value, str):
            yield _Value(key, path, value)
        elif isinstance(value, list):
            pending += ((key, path, element) for element in value)
        elif isinstance(value, dict):
            prefix = path and f"{path}."
            pending += ((name, prefix + name, child) for name, child in value.items())
