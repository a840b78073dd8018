"""Finds valid records that a search would miss: envelopes, and times that are not respelled."""

from __future__ import annotations

import json
import re
import shlex
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import chain, islice
from typing import Final

from replog.query.field_conditions import ORIGINAL_KEY
from replog.tools.importer.column_survey import TEXT_NAME
from replog.tools.importer.dates import (
    AFTER_HOUR,
    has_unclear_zone,
    is_irregular_iso_date,
    is_span_of_hours,
    lacks_year,
    split_date,
)
from replog.tools.importer.fields import decode_fields, find_field, walk_fields
from replog.tools.importer.months import MONTHS
from replog.tools.importer.records import RecordBatch, SourceRecord
from replog.tools.importer.source import InputError, Source
from replog.tools.importer.split_times import SPLIT_CHECK_RECORDS, find_split_times
from replog.tools.importer.times import (
    ROUNDING_WARNING,
    SPAN_ADVICE,
    YEAR_ADVICE,
    is_rounded,
    parse_range_time,
)
from replog.tools.importer.timestamps import TIMESTAMP
from replog.tools.importer.weekdays import weekday_after_date, weekday_before_date, weekday_pattern


def _pattern_in_json(name: str) -> str:
    """Return the pattern of `name` in a JSON string, which may have escapes."""
    spellings = {json.dumps(name, ensure_ascii=is_escaped) for is_escaped in (False, True)}
    return "|".join(re.escape(spelling.strip('"')) for spelling in sorted(spellings))


_TIME_FIELDS_MAX: Final = 10
_CHECKED_ROWS: Final = 1000
"""A table's dates are respelled, so only its first rows are checked for the rare other times."""
_ISO_TIME: Final = re.compile(rb'"\d{4}-\d\d-\d\d')
_POSSIBLE_SPAN: Final = re.compile(
    rb'"\d{4}-\d\d-\d\d[ T]\d\d?[:.]\d\d ?-[\d:.]{1,5}(?: [\w/]+)? *"'
)
_UNIX_TIME: Final = re.compile(rb'"?1\d{9}(?:\d{3}){0,3}(?:\.\d+)?"?')
_UNIX_TIME_NAME: Final = re.compile(r"time|date|created|^ts$|at$", re.IGNORECASE)
_WEEKDAY_IN_JSON: Final = weekday_pattern(_pattern_in_json)
_DOUBTFUL_TIME: Final = re.compile(
    rb"""
    ":("[ ]*+
      # Only a word before two numbers is compared with every weekday.
      (?: (?=[^\d" ] [^" ]{1,24}+ [ ] [^\d"]{0,14}+ \d++ [^\d"]{1,30}+ \d) %(weekday)b
        | (?=[\d\\/ADFJMNOS])
      )
      (?: %(day)b %(separator)b %(day)b %(separator)b (?:%(year)b | \d\d(?=,?[ ]\d\d?:))
        | %(day)b \\?/ %(day)b \\?/ \d\d
        | %(year)b (?!-\d\d-\d\d) %(separator)b %(day)b %(separator)b %(day)b
        | %(day)b (?:%(separator)b|[ ]) (?i:de[ ])? %(month)b (?:%(separator)b|,?[ ]) (?i:de[ ])?
          (?:%(year)b | \d\d)
        | %(day)b %(month)b %(year)b
        | %(year)b %(unit)b [ ]? %(day)b %(unit)b [ ]? %(day)b %(unit)b %(bare_weekday)b?
        | %(month)b [ ]+ %(day)b (?:,?[ ]%(year)b | (?=[ ]\d\d:))
        | \\?/Date\([-+\d]+\)\\?/
        | 1[.,]\d{1,7} [eE]\+ (?:09|12|15|18)  # a rounded Unix time
        | %(year)b -?\d\d-?\d\d ,?[-T_ ] \d[\d:.,]++ (?i:[ ]?[ap]m\b)?+ [ ]? [(\[]? %(zone)b [)\]]?
        | %(year)b -\d\d-\d\d (?=%(after_date)b [ ]*" | [ ]+" | %(weekday_after)b | %(hour)b)
        | (?<=[ ]) %(year)b -\d\d-\d\d
      )
      %(weekday_after)b?
      (?: %(before_clock)b (?!\d\d?\.\d\d?\.\d{4}) \d\d?[:.]\d\d [^"]{0,50}  # not a period's end
        | %(hour)b
        | (?P<after_date>%(after_date)b)
      )?
      [ ]*
    ")
    """
    % {
        b"day": rb"(?:[12]\d|3[01]|0?[1-9])(?:st|nd|rd|th|er)?",
        # The lookahead spares a number the comparison with every name.
        b"month": rb"(?=[A-Za-z])(?i:%b)\.?" % "|".join(map(_pattern_in_json, MONTHS)).encode(),
        b"year": rb"(?:19|20)\d\d",
        b"zone": rb"""(?: (?!(?i:utc|gmt)\b) (?:[A-Za-z]{1,4}[Tt] | MES?Z | MSK | WIB | WITA)
              (?:[ ]\([^"()]{1,40}\))?
            | Eastern | Central | Mountain | Pacific
            | [A-Z][A-Za-z]+ \\?/ [-+\w/\\]+ | [A-Z][A-Za-z. ]{1,30} [ ]Time)""",
        b"after_date": rb"""(?: Z | (?:[ ]?\+|[ ]-) \d\d:?\d\d
            | [ ] [(\[]? [A-Z] (?:[-\w ]|\\?/){1,40} [)\]]?)""",
        b"unit": b"(?:%b)" % "|".join(map(_pattern_in_json, "年月日년월일")).encode(),
        b"bare_weekday": _WEEKDAY_IN_JSON.encode(),
        b"weekday": weekday_before_date(_WEEKDAY_IN_JSON).encode(),
        b"weekday_after": weekday_after_date(_WEEKDAY_IN_JSON).encode(),
        b"before_clock": rb"(?:[-,:@ Tat]{1,5} | ,?[ ] (?:um|kl\.?|%b) [ ])"
        % _pattern_in_json("à").encode(),
        b"hour": rb"(?:[-,:@ Tat]{1,5} (?:1[0-2]|0?[1-9]) %b)" % AFTER_HOUR.encode(),
        b"separator": rb"(?:-|\.[ ]?|\\?/)",
    },
    re.VERBOSE,
)
"""Matches a value in compact JSON, so that other records need not be decoded."""

_SAMPLE_RECORDS: Final = 20
_ENTRY_FIELDS: Final = {"id", "message", "topic", "time", "by"}
_ENTRY: Final = re.compile(rb'\{"id":\d+,"message":"(?:\{|.*"time":"[-\d]+T[:\d]+\.\d{3}Z")')
_PAGING_NAME: Final = re.compile(
    r"^next$|next.?(?:page|token|link|url)|cursor|continuation|has.?more|@odata|pagina|paging"
    r"|page.?(?:info|size|token)|per.?page|total.?(?:count|pages|results|size)",
    re.IGNORECASE,
)
_RESPONSE_NAME: Final = re.compile(
    r"(?:^data|^value|results?|records|events|entries|logs|hits|rows|edges)$", re.IGNORECASE
)
_RESPONSE_FIELDS: Final = {
    "ok", "success", "status", "code", "errors", "meta", "links", "kind", "etag", "count", "total",
    "page", "offset", "limit",
}  # fmt: skip
_EVENT_NAME: Final = re.compile(
    r"^(?:id|ts|at|action|event)$|time(?:stamp)?$|date$|_at$",
    re.IGNORECASE,
)


class TimeFieldCheck:
    """Finds the fields that hold a time which a range would miss.

    A JSON file is refused if a range would miss its records. Any other field gets one warning.

    Args:
        text_fields: the fields of `--text`, which are not checked.
    """

    def __init__(self, source: Source, text_fields: Collection[str]) -> None:
        self._source = source
        self._text_fields = text_fields
        self._seen_names: set[bytes] = set()
        self._reported_paths: set[str] = set()
        self._unreadable: dict[str, str] = {}
        """A time that no range reads and its line, by the path of its field in a JSON file."""
        self._error: InputError | None = None
        self._count = 0

    def add(self, batch: RecordBatch) -> None:
        checked_count = len(batch) if batch.table is None else _CHECKED_ROWS - self._count
        for record in islice(batch, checked_count):
            self._check(record)

    def _check(self, record: SourceRecord) -> None:
        self._count += 1
        message = record.message
        if self._count <= SPLIT_CHECK_RECORDS and TIMESTAMP not in decode_fields(message):
            for date, clock in find_split_times(message).items():
                self._report(
                    date,
                    f"has only the date, and {clock!r} seems to have its clock; to search by both, "
                    f"import with --time {shlex.quote(f'{date}+{clock}')}",
                )
        if record.row is None:  # The survey of a table's columns finds these.
            for value in _POSSIBLE_SPAN.findall(message):
                if is_span_of_hours(json.loads(value)):
                    self._refuse_span(record, value)
        for match in _DOUBTFUL_TIME.finditer(message):
            name = message[message.rfind(b'"', 0, match.start() - 1) : match.start()]
            if name in self._seen_names or len(self._seen_names) == _TIME_FIELDS_MAX:
                continue
            written = json.loads(match[1])
            text = written.strip()
            if record.row is not None and (parts := split_date(text)) and parts[0].may_be_code:
                continue  # The survey of its column has found no dates.
            is_unclear = has_unclear_zone(text) and not TEXT_NAME.search(name.decode())
            if match["after_date"] and not is_unclear:
                continue  # A range reads this zone, or the word is no zone.
            is_missed = is_unclear or is_irregular_iso_date(written)
            is_readable = parse_range_time(text) is not None and not is_missed
            if not is_readable or is_rounded(text):
                self._seen_names.add(name)
                self._add_time(record, match[1], is_readable=is_readable)

    def _refuse_span(self, record: SourceRecord, value: bytes) -> None:
        for keys, raw in walk_fields(record.message):
            path = ".".join(keys)
            if raw == value and path not in self._text_fields:
                raise self._source.error(
                    record.line,
                    f"the field {path!r} has {value.decode()}, and {SPAN_ADVICE}. To import the "
                    f"field as it is, add --text {shlex.quote(path)}",
                )

    def finish(self, records: Iterable[RecordBatch]) -> None:
        """Raise `InputError` if a range would miss some of the records of a JSON file.

        Args:
            records: the whole file, which is read again only if it has an unreadable time.
        """
        if not self._unreadable:
            return
        for record in chain.from_iterable(records):
            fields = decode_fields(record.message) if _ISO_TIME.search(record.message) else {}
            for path, example in self._unreadable.items():
                if _is_readable_iso_time(find_field(fields, path) or b""):
                    raise self._source.error(
                        record.line,
                        f"the field {path!r} has an ISO time here, but {example}, which no range "
                        f"can read; add --time {shlex.quote(path)} to give each record a "
                        f"searchable {TIMESTAMP}, or --text {shlex.quote(path)} to import the "
                        "field as it is",
                    )
        if self._error is not None:
            raise self._error

    def _add_time(self, record: SourceRecord, value: bytes, *, is_readable: bool) -> None:
        for keys, raw in walk_fields(record.message):
            path = ".".join(keys)
            if raw != value or keys[0].startswith(ORIGINAL_KEY) or path in self._text_fields:
                continue
            problem = _describe_time(record, path, value.decode())
            self._report(path, problem)
            if record.row is None and not is_readable:
                self._unreadable[path] = f"{value.decode()} on line {record.line}"
                if self._error is None and _needs_option(record, value):
                    self._error = self._source.error(
                        None,
                        f"the field {path!r} {problem}, or add --text {shlex.quote(path)} to "
                        "import the field as it is",
                    )
            if len(self._reported_paths) == _TIME_FIELDS_MAX:
                return

    def _report(self, path: str, problem: str) -> None:
        if path not in self._reported_paths and len(self._reported_paths) < _TIME_FIELDS_MAX:
            self._reported_paths.add(path)
            self._source.warn(f"the field {path!r} {problem}")


def _needs_option(record: SourceRecord, unreadable: bytes) -> bool:
    """Another spelling may stand beside a readable time, as in CloudTrail's records."""
    text = json.loads(unreadable)
    if _ISO_TIME.match(unreadable) and not is_irregular_iso_date(text):
        return True  # Anybody would expect a range to find it.
    return not is_rounded(text) and not _has_readable_time(record)


def _has_readable_time(record: SourceRecord) -> bool:
    for keys, value in walk_fields(record.message):
        is_unix_time = _UNIX_TIME.fullmatch(value) and _UNIX_TIME_NAME.search(keys[-1])
        if is_unix_time or _is_readable_iso_time(value):
            return True
    return False


def _is_readable_iso_time(value: bytes) -> bool:
    if not _ISO_TIME.match(value):
        return False
    text = json.loads(value)
    return not (has_unclear_zone(text) or is_irregular_iso_date(text))


def _describe_time(record: SourceRecord, path: str, json_text: str) -> str:
    """Return what is wrong with a value that `_DOUBTFUL_TIME` matches, and what to do."""
    text = json.loads(json_text).strip()
    example = f"such as {json_text} on line {record.line}"
    if is_rounded(text):
        return f"has numbers {example}; if they are times, {ROUNDING_WARNING}"
    problem = "times that no range can read"
    advice = f"import with --time {shlex.quote(path)}"
    if lacks_year(text):
        advice = f"{YEAR_ADVICE}, and {advice}"
    elif has_unclear_zone(text):
        problem = "times whose zone no range can read"
        advice += " and that zone's full name in --time-zone"
    if path != TIMESTAMP and TIMESTAMP in decode_fields(record.message):
        # --time would refuse to replace the record's own timestamp.
        return f"has {problem}, {example}; search by {TIMESTAMP} instead"
    return f"has {problem}, {example}; to search by them, {advice}"


class EnvelopeCheck:
    """Warns if at least half of the first records of a JSON file seem to wrap the events."""

    def __init__(self, source: Source, *, can_split: bool) -> None:
        self._source = source
        self._can_split = can_split
        self._warnings: list[str | None] = []

    def add(self, batch: RecordBatch) -> None:
        sample = batch.messages[: _SAMPLE_RECORDS - len(self._warnings)]
        self._warnings += map(self._describe_envelope, sample)

    def finish(self) -> None:
        for warning, count in Counter(filter(None, self._warnings)).most_common(1):
            if 2 * count >= len(self._warnings):
                self._source.warn(warning)

    def _describe_envelope(self, message: bytes) -> str | None:
        names = decode_fields(message).keys()
        if names <= _ENTRY_FIELDS and _ENTRY.match(message):
            return (
                "the records look like the output of `replog get --json`, in which the fields of "
                "a message cannot be searched; import the output of `replog get -o raw` instead"
            )
        start = "the records look like the responses of an API; to import only the events in them,"
        if {"_index", "_source"} <= names:  # Elasticsearch
            return f"{start} {_advise_jq(['_source'])}"
        fields = dict(walk_fields(message))
        if not fields:
            return None
        if arrays := [path for path, value in fields.items() if value.startswith(b"[{")]:
            path = max(arrays, key=lambda path: len(fields[path]))
            is_paged = any(map(_PAGING_NAME.search, names))
            is_response = (
                _RESPONSE_NAME.search(path[-1])
                or names - {path[0]} <= _RESPONSE_FIELDS
                or any(_PAGING_NAME.search(other[-1]) for other in fields)
            )
            if is_paged or (is_response and not any(map(_EVENT_NAME.search, names))):
                if len(path) == 1 and self._can_split:
                    return f"{start} add --split {path[0]!r}"
                return f"{start} {_advise_jq(path, '[]')}"
        path = max(fields, key=lambda path: len(fields[path]))
        if fields[path].startswith(b'"{\\"') and 2 * len(fields[path]) > len(message):
            return (
                f"most of each record is JSON inside the string {'.'.join(path)!r}, whose fields "
                f"cannot be searched; {_advise_jq(path, ' |= (fromjson? // .)')}"
            )
        return None


def _advise_jq(path: Sequence[str], suffix: str = "") -> str:
    selector = "".join(f".{key if key.isidentifier() else json.dumps(key)}" for key in path)
    return f"pass each record through `jq -c {shlex.quote(selector + suffix)}`"
