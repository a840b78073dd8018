"""One syntax of durations serves settings, ages and the lifetimes of tokens."""

from datetime import UTC, date, datetime, timedelta

import pytest

from replog.cli.reading.positions import parse_time_option
from replog.client.arguments.times import format_time
from replog.common.durations import (
    DAY_S,
    describe_duration,
    longest_days,
    parse_duration,
    parse_period,
)
from replog.common.exit_codes import CommandError
from replog.config.differences import differing_settings
from replog.config.loading import load_settings
from replog.config.parsers import parse_keep_age
from replog.core.errors import ConfigurationError

SECONDS = {
    "500ms": 0.5,
    "90s": 90,
    "1.5 S": 1.5,
    "15m": 900,
    "12H": 43_200,
    "30d": 30 * DAY_S,
    "52w": 364 * DAY_S,
    "1y": 366 * DAY_S,
    "4Y": 1461 * DAY_S,
    "7y": 2557 * DAY_S,
}


@pytest.mark.parametrize(("text", "seconds"), SECONDS.items())
def test_settings_options_and_the_client_read_a_duration_alike(text, seconds):
    assert parse_duration(text).seconds == parse_period(text) == seconds
    before = datetime.now(UTC)
    moments = datetime.fromisoformat(format_time(text)), parse_time_option("--since", text)
    for moment in moments:
        assert before <= moment + timedelta(seconds=seconds) <= datetime.now(UTC)


@pytest.mark.parametrize(("text", "seconds"), [("2", 2), ("1e3", 1000), (".5", 0.5), ("2M", 120)])
def test_timeout_may_lack_a_unit_or_have_a_capital_m_but_a_period_may_not(text, seconds):
    assert parse_duration(text).seconds == seconds
    with pytest.raises(ValueError, match="unit"):
        parse_period(text)
    assert format_time(text) == text


@pytest.mark.parametrize("text", ["", "d", "-1d", "nan", "inf", "1e308y", "1x", "1h30m", "1,5h"])
def test_invalid_duration_is_refused(text):
    with pytest.raises(ValueError, match=r"duration|float"):
        parse_duration(text)


@pytest.mark.parametrize("text", ["3M", "5000y", "1e30s"])
def test_age_in_months_or_before_the_calendar_is_refused(text):
    with pytest.raises(CommandError, match="expected a time"):
        parse_time_option("--since", text)


def test_months_and_years_are_never_shorter_than_those_of_the_calendar():
    def first_day(month):
        return date(month // 12, month % 12 + 1, 1)

    for months in range(1, 1201):
        starts = range(2024 * 12, 2028 * 12)
        longest = max((first_day(start + months) - first_day(start)).days for start in starts)
        assert longest <= longest_days(months=months) <= longest + 7
        assert parse_keep_age(f"{months / 12}y") >= longest * DAY_S


@pytest.mark.parametrize("text", ["12M", "12mo", "1.5 months", "6m", "18m", "30", "2555"])
def test_keep_age_that_may_mean_months_or_days_is_refused_from_every_source(tmp_path, text):
    path = tmp_path / "node.toml"
    path.write_text(f'keep_age = "{text}"')
    flags = {"role": "master", "data_dir": "data"}
    sources = [
        {"flags": flags | {"keep_age": text}, "environment": {}},
        {"flags": flags, "environment": {"REPLOG_KEEP_AGE": text}},
        {"flags": flags, "environment": {}, "config_path": str(path)},
    ]
    for source in sources:
        with pytest.raises(ConfigurationError, match="with the unit"):
            load_settings(**source)


@pytest.mark.parametrize(
    ("seconds", "words"),
    [(2557 * DAY_S, "2,557 days"), (3600, "1 hour"), (1080, "18 minutes"), (730, "730 seconds")],
)
def test_duration_is_described_in_the_largest_exact_unit(seconds, words):
    assert describe_duration(seconds) == words


@pytest.mark.parametrize(
    ("given", "shown"), [("720s", "720s"), ("36h", "36h"), ("2w", "14d"), ("7y", "2557d")]
)
def test_differing_keep_age_is_shown_as_a_value_that_can_be_copied(given, shown):
    own = {"keep_age": f"{parse_keep_age(given):.0f}"}
    [difference] = differing_settings(own, {"keep_age": "none"}, has_failover=True)
    assert difference.describe("b") == f"has keep_age = {shown}, but b has keep_age = none"
    assert parse_keep_age(shown) == parse_keep_age(given)
