"""Conditions of a request with `zone`, compared with Python's `datetime`."""

from datetime import UTC, date, datetime, timedelta, timezone
from random import Random
from zoneinfo import ZoneInfo

import pytest

from replog.query.condition_parser import parse_conditions
from replog.query.zones import parse_zone
from tests.support.conditions import COMPARISONS

ZONES = {
    "UTC": UTC,
    "America/Los_Angeles": ZoneInfo("America/Los_Angeles"),
    "Australia/Lord_Howe": ZoneInfo("Australia/Lord_Howe"),
    "+08:00": timezone(timedelta(hours=8)),
    "-03:30": timezone(-timedelta(hours=3, minutes=30)),
}
TOKYO = ZoneInfo("Asia/Tokyo")
CLOCK_CHANGES = [datetime(2026, 4, 4, tzinfo=UTC), datetime(2026, 11, 1, tzinfo=UTC)]


def random_time(random, zone):
    """Return the text of a time, and its first and last second for a request in `zone`."""
    at = random.choice(CLOCK_CHANGES) + timedelta(minutes=30 * random.randrange(-100, 100))
    clock = at.replace(tzinfo=None)
    day = at.date()
    texts = {
        at.isoformat(): at,
        at.astimezone(TOKYO).isoformat(): at,
        f"{clock} Asia/Tokyo": clock.replace(tzinfo=TOKYO),
        clock.isoformat(): clock.replace(tzinfo=zone),
    }
    seconds = [(text, time.timestamp(), time.timestamp()) for text, time in texts.items()]
    days = [(f"{day}", *seconds_of(day, zone)), (f"{day} Asia/Tokyo", *seconds_of(day, TOKYO))]
    return random.choice(seconds + days)


def seconds_of(day, zone):
    start = datetime(day.year, day.month, day.day, tzinfo=zone)
    return start.timestamp(), (start + timedelta(days=1)).timestamp() - 1


def stored_times(random, zone):
    """Return stored values with their seconds. A stored date is its midnight."""
    times = [random_time(random, zone)[:2] for _ in range(150)]
    return times + [(str(int(second)), second) for _, second in times[:20]]


@pytest.mark.parametrize("name", ZONES)
def test_zone_applies_to_each_bound_and_stored_time_without_its_own(name):
    random = Random(name)
    stored = stored_times(random, ZONES[name])
    for _ in range(40):
        bound, first, last = random_time(random, ZONES[name])
        limits = {"<": first, ">=": first, "<=": last, ">": last}
        for sign, compare in COMPARISONS.items():
            [condition] = parse_conditions([f"at{sign}{bound}"], zone=parse_zone(name))
            for text, second in stored:
                assert condition.test(text) == compare(second, limits[sign]), (text, sign, bound)


@pytest.mark.parametrize("name", ZONES)
@pytest.mark.parametrize("count", [1, 2, 5, 40])
def test_any_of_several_times_finds_what_lies_in_one_of_them(name, count):
    random = Random(f"{name}/{count}")
    stored = stored_times(random, ZONES[name])
    for _ in range(10):
        wanted = {random_time(random, ZONES[name]) for _ in range(count)}
        texts = [f"at|={text}" for text, _, _ in sorted(wanted)]
        [condition] = parse_conditions(texts, zone=parse_zone(name))
        for text, second in stored:
            expected = any(first <= second <= last for _, first, last in wanted)
            assert condition.test(text) == expected, (text, texts)


def test_any_of_several_times_without_zone_finds_what_each_finds_alone():
    random = Random(0)
    stored = [text for text, _ in stored_times(random, UTC)]
    for _ in range(20):
        wanted = sorted({random_time(random, UTC)[0] for _ in range(8)})
        [condition] = parse_conditions([f"at|={text}" for text in wanted])
        singles = parse_conditions([f"at={text}" for text in wanted])
        for text in stored:
            assert condition.test(text) == any(single.test(text) for single in singles)


@pytest.mark.parametrize("bound", ["2026", "20260101", "2026-01", "1767196800"])
def test_zone_applies_to_a_year_and_to_a_time_that_is_compared_with_a_number(bound):
    [condition] = parse_conditions([f"at>={bound}"], zone=parse_zone("+08:00"))
    assert all(map(condition.test, ["2025-12-31T16:00Z", "2026-01-01 00:00", "2026-01-01"]))
    assert not any(map(condition.test, ["2025-12-31T15:59Z", "2025-12-31 23:59"]))


@pytest.mark.parametrize("name", ZONES)
def test_first_and_last_date_work_in_any_zone(name):
    texts = [f"at>={date.min}", f"at<={date.max}"]
    for condition in parse_conditions(texts, zone=parse_zone(name)):
        assert all(map(condition.test, [str(date.min), "2026-01-01", f"{date.max} 23:59"]))
