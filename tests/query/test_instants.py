"""Ranges whose bound is a time, compared with known instants and with PostgreSQL."""

import json
import re
from contextlib import closing
from datetime import UTC, datetime, timedelta, timezone
from random import Random
from zoneinfo import ZoneInfo

import psycopg
import pytest

from replog.query.condition_parser import ConditionError, parse_conditions
from replog.query.field_conditions import time_in_seconds
from replog.query.instants import Boundary, parse_stored_time, stored_instant, time_comparator
from replog.storage.files import PosixFilesystem
from replog.storage.search.search import SearchFilter, scan
from tests.storage.logs import append, open_log
from tests.support.conditions import COMPARISONS
from tests.support.postgres import running_postgres
from tests.support.stored_times import STORED_TIMES

MIDNIGHTS = (
    "2026-02", "2026-02-01", "2026-02-01T00", "2026-02-01 00:00", "2026-02-01t00:00:00z",
    "2026-02-01 00:00:00,000", "2026-02-01T00:00:00.000000000Z", "2026-02-01 01:00:00+01",
    "2026-02-01T05:45+0545", "2026-02-01T01:00:00 01:00", "2026-01-31T20:30:00-03:30",
    "2026-02-01 00:53:28+00:53:28", "2026-02-01 00:00:00 UTC", "2026-02-01 01:00:00 +0100 CET",
    "2026-02-01T01:00+01:00[Europe/Paris]", "20260201T000000Z", "2026-01-31T24:00:00Z",
    "2026-01-31T23:59:60Z", "2026-02-01 01:00 CET", "2026-01-31 19:00:00 America/New_York",
)  # fmt: skip
CLOCKS_WITHOUT_ZONE = ("2026-02-01T00", "2026-02-01 00:00", "2026-02-01 00:00:00,000")
IN_NAMED_ZONES = (
    "2026-02-01T01:00+01:00[Europe/Paris]",
    "2026-02-01 01:00 CET",
    "2026-01-31 19:00:00 America/New_York",
)
UNIX_MIDNIGHTS = ("1769904000.0", "1.769904e9", *("1769904000" + "000" * n for n in range(4)))


def holds(value, text):
    [condition] = parse_conditions([f"at{text}"])
    return condition.test(value)


@pytest.mark.parametrize("value", [*MIDNIGHTS, *UNIX_MIDNIGHTS])
def test_all_spellings_of_an_instant_are_equal_to_the_nanosecond(value):
    # A stored date has no zone, so it is read in that of the bound.
    is_date = len(value) <= len("2026-02-01") and "-" in value
    bounds = ("2026-02-01T00:00-05:00", *MIDNIGHTS[:7]) if is_date else MIDNIGHTS
    if value in CLOCKS_WITHOUT_ZONE:
        bounds = [bound for bound in MIDNIGHTS if bound not in IN_NAMED_ZONES]
    for bound in bounds:
        signs = [sign for sign in (*COMPARISONS, "=") if holds(value, sign + bound)]
        assert signs == ["<=", ">=", "="], bound
    assert holds(value, "<2026-02-01T00:00:00.000000001Z")
    assert holds(value, ">2026-01-31T23:59:59.999999999Z")
    assert holds(value, ">0001-01-01T00:00+23:59")
    assert holds(value, "<9999-12-31T23:59-12:00")


@pytest.mark.parametrize(
    "value",
    [
        "", "yesterday", "2026-02-30", "2026-13", "2026-0201", "2026-02-01-report", "01/02/2026",
        "2026-02-01T25:00", "0", "2026", "20260201", "99999999", "10000000000", "-1769904000",
        "1e19", "0e9", "1e99999999999999999999", "2026-02-01 25:00 PM",
    ],
)  # fmt: skip
def test_value_that_is_no_time_lies_in_no_time_range(value):
    assert not any(holds(value, f"{sign}2026-02-01") for sign in COMPARISONS)
    assert time_in_seconds(value) is None


@pytest.mark.parametrize("decimals", [0, 3, 6, 9])
@pytest.mark.parametrize("seconds", [10**8, 10**10 - 1], ids=["1973", "2286"])
def test_range_and_its_index_read_a_unix_time_as_the_same_second(seconds, decimals):
    value = f"{seconds}{'9' * decimals}"
    assert time_in_seconds(value) == seconds
    assert holds(value, f">={datetime.fromtimestamp(seconds, UTC)}")
    assert holds(value, f"<{datetime.fromtimestamp(seconds + 1, UTC)}")


@pytest.mark.parametrize(("value", "expected"), STORED_TIMES.items())
def test_range_reads_a_value_that_starts_with_a_date_and_a_clock(value, expected):
    if expected is None:
        assert not holds(value, ">=0001-01-01")
    else:
        assert holds(value, f">={expected}")
        assert holds(value, f"<{datetime.fromisoformat(expected) + timedelta(milliseconds=1)}")


@pytest.mark.parametrize("zone", ["CST", "IST", "XYZT", "Europe/Atlantis"])
@pytest.mark.parametrize("time", ["2026-12-15 10:00:00", "2026-12-15"])
def test_bound_in_an_ambiguous_or_unknown_zone_is_refused(time, zone):
    with pytest.raises(ConditionError):
        parse_conditions([f"at>{time} {zone}"])


@pytest.mark.parametrize(
    ("bound", "start", "stop"),
    [
        ("2024-02-29", "2024-02-29T00:00Z", "2024-03-01T00:00Z"),
        ("2024-02", "2024-02-01T00:00Z", "2024-03-01T00:00Z"),
        ("2024-12", "2024-12-01T00:00Z", "2025-01-01T00:00Z"),
        ("2026-03-29 Europe/Berlin", "2026-03-28T23:00Z", "2026-03-29T22:00Z"),
        ("2026-03 PST", "2026-03-01T08:00Z", "2026-04-01T08:00Z"),
    ],
)
def test_date_or_month_means_all_of_it(bound, start, stop):
    tick = timedelta(microseconds=1)
    start, stop = datetime.fromisoformat(start), datetime.fromisoformat(stop)
    inside = ["<=", ">=", "="]
    expected = {start - tick: ["<", "<="], start: inside, stop - tick: inside, stop: [">", ">="]}
    for time, signs in expected.items():
        for value in (time.isoformat(), f"{time.timestamp():.6f}"):
            assert [sign for sign in (*COMPARISONS, "=") if holds(value, sign + bound)] == signs


@pytest.mark.parametrize("bound", IN_NAMED_ZONES)
def test_clock_without_a_zone_is_in_the_zone_that_the_bound_names(bound):
    clock = bound[: len("2026-02-01 00:00")]
    for value in (clock, f"{clock}:00.000", f"{clock} INFO started"):
        assert [sign for sign in COMPARISONS if holds(value, sign + bound)] == ["<=", ">="]
    assert not holds("2026-02-01 00:00", f"={bound}")


def test_zone_in_brackets_has_the_names_that_a_count_accepts():
    assert holds("2026-02-01 09:00", "=2026-02-01T09:00-05:00[EST5EDT]")
    assert holds("2026-07-01 09:00", "=2026-07-01T09:00-04:00[EST5EDT]")


@pytest.mark.parametrize("name", ["CET", "Europe/Atlantis"])
def test_offset_applies_if_the_zone_in_brackets_is_unclear(name):
    assert holds("2026-07-01", f"=2026-07-01T00:00+02:00[{name}]")
    assert holds("2026-06-30 22:00", f"=2026-07-01T00:00+02:00[{name}]")


def test_last_day_of_the_calendar_can_be_a_bound():
    assert holds("9999-12-31T23:59:59Z", "<=9999-12-31")
    assert holds("9999-12-31", "=9999-12 Europe/Berlin")


@pytest.mark.parametrize(
    ("value", "is_equal"),
    [
        ("2026-02-28 10:00:00 -0300 -03", True),
        ("2026-02-28 10:00:00.5 +0100 CET m=+0.01", True),
        ("2026-02-28 10:00:00 GMT+0530 (India Standard Time)", True),
        ("2026-02-28 14:00-15:00", True),
        ("2026-02-28 14:00-15:00 call with Eve", False),
        ("2026-02-28_10.30.15_bob.jpg", False),
        ("2026-02-28T10:00:00Z#ann", False),
        ("2026-02-28 10:00 call with Eve", False),
    ],
)
def test_equality_finds_only_a_value_that_is_nothing_but_a_time(value, is_equal):
    assert holds(value, ">=2026-02-28")
    assert holds(value, "=2026-02-28") is is_equal


def test_span_of_hours_in_a_condition_finds_only_that_span():
    span = "2026-02-28 14:00-15:00"
    values = [span, "2026-02-28 14:00-16:00", "2026-02-28 14:00", "2026-03-01 05:00"]
    assert [value for value in values if holds(value, f"={span}")] == [span]


@pytest.mark.parametrize(
    ("clock", "has_offset", "rest"),
    [
        ("09:00", False, ""),
        ("09:00Z", True, ""),
        ("9:00 UTC", True, ""),
        ("9:00 PM PDT", False, "PDT"),
        ("09:00 -0300 -03", True, "-03"),
    ],
)
def test_stored_time_tells_whether_its_zone_is_known(clock, has_offset, rest):
    time = parse_stored_time(f"2026-12-15 {clock}")
    assert (time.has_offset, time.rest) == (has_offset, rest)


@pytest.mark.parametrize("zone", [UTC, ZoneInfo("America/New_York")], ids=str)
def test_fast_comparison_agrees_with_the_parser_on_mistyped_times(zone):
    random = Random(0)
    for text in random.choices([*MIDNIGHTS, *STORED_TIMES], k=10_000):
        cut, typo = random.randint(0, len(text)), random.choice([*"0169-+:., TWZ", ""])
        mistyped = text[:cut] + typo + text[cut + random.randrange(4) :]
        if (instant := stored_instant(mistyped, zone)) is None:
            assert time_comparator(Boundary(0, 0, zone))(mistyped) is None, mistyped
        else:
            assert time_comparator(Boundary(instant, 0, zone))(mistyped) == 0, mistyped
            assert time_comparator(Boundary(instant - 10**18, 0, zone))(mistyped) > 0, mistyped


def random_time(random):
    """Return a time near a leap day. Equal and adjacent times are frequent."""
    age = timedelta(hours=random.randrange(-30, 30), microseconds=random.choice([0, 0, 1, -1000]))
    return datetime(2024, 3, 1, tzinfo=UTC) + age


def random_spelling(random):
    zone = timezone(timedelta(minutes=random.choice([0, 0, 60, -480, 345, -210, 840])))
    time = random_time(random).astimezone(zone)
    precision = random.choice(["minutes", "seconds", "milliseconds", "microseconds"])
    text = time.isoformat(random.choice("T "), precision)
    shortened = [text.replace("+00:00", "Z"), text.removesuffix(":00"), text[:-6]]
    shortened += [f"{time:%F %T} {name}" for name in ("CET", "PST", "Asia/Kolkata")]
    return random.choice([text, *shortened, f"{time:%F %T %z}", f"{time:%Y%m%dT%H%M%S%z}"])


def has_zone(text):
    return re.search(r"(?:[A-Za-z]|[-+][\d:]{2,5})$", text) is not None


def zone_name(text):
    last_word = text.split()[-1]
    return last_word if last_word[0].isalpha() else "UTC"


@pytest.mark.slow
def test_random_ranges_find_the_same_events_as_timestamptz(tmp_path):
    random = Random(0)
    texts = [random_spelling(random) for _ in range(400)]
    times = [random_time(random).replace(microsecond=0) for _ in range(100)]
    numbers = [int(time.timestamp()) * 1000 ** random.randrange(4) for time in times]
    with (
        running_postgres() as url,
        psycopg.connect(url, options="-c TimeZone=UTC") as database,
        closing(open_log(PosixFilesystem(), directory=str(tmp_path))) as log,
    ):
        append(log, *(json.dumps({"at": value}) for value in [*texts, *numbers]))
        database.execute("CREATE TABLE events (id serial, at timestamptz, clock timestamp)")
        rows = [[text, None if has_zone(text) else text] for text in texts]
        rows += [[time, None] for time in times]
        database.cursor().executemany("INSERT INTO events (at, clock) VALUES (%s, %s)", rows)
        counts = set()
        for _ in range(200):
            signs = random.sample([*COMPARISONS], random.randint(1, 2))
            bounds = {sign: random_spelling(random) for sign in signs}
            test = " AND ".join(f"coalesce(clock AT TIME ZONE %s, at) {sign} %s" for sign in bounds)
            arguments = [value for bound in bounds.values() for value in (zone_name(bound), bound)]
            query = f"SELECT id FROM events WHERE {test} ORDER BY id"
            expected = [id_ for (id_,) in database.execute(query, arguments)]
            where = [f"at{sign}{bound}" for sign, bound in bounds.items()]
            wanted = SearchFilter(where=parse_conditions(where))
            assert [*scan(log.segment_set, 1, len(rows), wanted)[0].ids] == expected, where
            counts.add(len(expected))
    assert len(counts) > 50
