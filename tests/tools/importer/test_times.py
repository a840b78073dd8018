"""`--time`, and the refusal of times that no range reads."""

import json
import random
import re
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from replog.tools.importer.source import InputError
from replog.tools.importer.times import TimeParser

PACIFIC = {"time_zone": "America/Los_Angeles"}
IN_UTC = {"time_zone": "UTC"}
READ_BY_RANGES = [
    "2024-03-24T14:42:00Z",
    "2024-03-24 15:42+01",
    "2024-03-24 15:42:00 +0100 CET m=+0.01",
    "2024-03-24 2:42 PM",
    "2024-03-25 00:42:00 +1000 ChST",
    "2024-03-24 11:42:00 -0300 -03",
    "20240324T144200",
    "2024-03-24T15:42[Europe/Berlin]",
    1711291320,
    "1711291320000",
]
OTHER_SPELLINGS = [
    "3/24/2024 2:42:00 PM",
    "3/24/2024, 2:42\u202fpm UTC",
    "03/24/2024 7:42:00 AM -07:00",
    "24/03/2024 14:42",
    "24-03-2024 14:42",
    "24.03.2024, 14:42:00",
    "2024/3/24 14:42",
    "March 24th, 2024 at 2:42 PM",
    "Mar 24, 2024 @ 14:42:00.000",
    "24-MAR-2024 14:42",
    "24MAR2024:14:42:00",
    "24. März 2024 14:42",
    "24/Mar/2024:15:42:00 +0100",
    "Sun, 24 Mar 2024 14:42:00 GMT",
    "Sun Mar 24 14:42:00 UTC 2024",
    "Sun Mar 24 2024 15:42:00 GMT+0100 (Central European Standard Time)",
    "/Date(1711291320000)/",
]


def records(*values):
    return "".join(json.dumps({"event": {"at": value}}) + "\n" for value in values)


@pytest.fixture
def timestamps(read):
    def timestamps(*values, **options):
        events = [*map(json.loads, read(records(*values), time="event.at", **options))]
        assert tuple(event["event"]["at"] for event in events) == values
        return [event["@timestamp"] for event in events]

    return timestamps


@pytest.mark.parametrize("value", READ_BY_RANGES + OTHER_SPELLINGS)
def test_common_spelling_is_read_by_the_time_option(timestamps, value):
    assert timestamps(value, **IN_UTC) == ["2024-03-24T14:42:00Z"]


@pytest.mark.parametrize("value", READ_BY_RANGES)
def test_json_time_that_ranges_read_needs_no_option(warnings_of, value):
    assert not warnings_of(records(value, value))


@pytest.mark.parametrize("value", [*OTHER_SPELLINGS, "Mar  4 14:42:00"])
def test_json_whose_only_time_no_range_reads_needs_the_time_or_text_option(warnings_of, value):
    content = records(*[None] * 100, value, value)
    with pytest.raises(InputError, match=r"line 101.*--time event\.at.*--text event\.at"):
        warnings_of(content)
    assert not warnings_of(content, text=("event.at",))


@pytest.mark.parametrize("time", ["2024-03-24T14:42:00Z", 1711291320])
def test_json_with_a_readable_time_is_imported_despite_another_spelling(warnings_of, time):
    record = {"eventTime": time, "credentials": {"expiration": "Mar 24, 2024 3:42:00 PM"}}
    [warning] = warnings_of(json.dumps(record))
    assert "'credentials.expiration'" in warning


@pytest.mark.parametrize("line", [1, 11_002])
def test_json_field_with_iso_and_other_times_needs_the_time_or_text_option(read, timestamps, line):
    values = ["2024-01-01"] * 11_001
    values.insert(line - 1, "3/24/2024")
    with pytest.raises(InputError, match=f"on line {line}.*--time event.at.*--text event.at"):
        read(records(*values))
    assert timestamps(*values)[line - 1] == "2024-03-24"
    stored = read(records(*values), text=("event.at",))
    assert [json.loads(message)["event"]["at"] for message in stored] == values


def test_each_json_field_with_other_times_gets_a_warning_and_may_stand_beside_iso(warnings_of):
    content = '{"a":"3/24/2024","b":"25.3.2024","c":{"a":"2024-01-01"}}'
    assert [warning.split()[-1] for warning in warnings_of(content)] == ["a", "b"]


@pytest.mark.parametrize(
    ("value", "format"),
    [("2024-03-24 14:42", None), ("20240324T144200", None), ("24032024 14h", "%d%m%Y %Hh")],
)
def test_clock_without_a_zone_is_refused_unless_its_field_is_named_utc(read, value, format):
    with pytest.raises(InputError, match=r"'at'.*add --time-zone"):
        read(f"id,at\n1,{value}\n", time="at", time_format=format)
    [message] = read(f"id,at_utc\n1,{value}\n", time="at_utc", time_format=format)
    assert json.loads(message)["@timestamp"].startswith("2024-03-24T14:")


@pytest.mark.parametrize("zone", [None, "Europe/Zurich", "America/Los_Angeles"])
@pytest.mark.parametrize(
    ("value", "format"),
    [
        ("2019-02-20", None),
        ("20.02.2019", None),
        ("2/20/19", None),
        ("20-Feb-19", None),
        ("20190220", None),
        ("200219", "%d%m%y"),
    ],
)
def test_date_without_a_clock_stays_that_date(timestamps, value, format, zone):
    assert timestamps(value, time_format=format, time_zone=zone) == ["2019-02-20"]


@pytest.mark.parametrize(
    ("zone", "options", "hour"),
    [
        ("PDT", {}, 19),
        ("PDT", PACIFIC, 19),
        ("PDT", {"time_format": "%Y-%m-%d %H:%M"}, 19),
        ("Europe/Berlin", {}, 10),
        ("GMT+02:00", {}, 10),
        ("", PACIFIC, 19),
        ("Europe/Berlin", IN_UTC, 12),
        ("EST", IN_UTC | {"text": ("TimeZone",)}, 12),
    ],
)
def test_column_of_zones_is_used(read, zone, options, hour):
    [message] = read(f"Date,Time,TimeZone\n2024-07-01,12:00,{zone}\n", time="Date+Time", **options)
    assert json.loads(message)["@timestamp"] == f"2024-07-01T{hour}:00:00Z"


@pytest.mark.parametrize(("zone", "options"), [("CST", {}), ("", {}), ("CET", PACIFIC)])
def test_unclear_or_contradictory_column_of_zones_is_refused(read, zone, options):
    with pytest.raises(InputError, match=r"line 2: .*--time-zone.*--text tz"):
        read(f"at,tz\n2024-07-01 12:00,{zone}\n", time="at", **options)


@pytest.mark.parametrize("option", [{"time": "at"}, {"topic": "{at}"}], ids=["time", "topic"])
def test_field_inside_wrapped_records_gets_the_advice_to_split(read, option):
    with pytest.raises(InputError, match=r"no field 'at'.*--split 'Records'"):
        read('{"Records":[{"at":"2024-01-01"}]}', **option)


def test_values_that_only_resemble_times_get_no_warning(warnings_of):
    assert not warnings_of(records("1.2.10", "10.1.20.24", "May", "3/4", "due on 3/24/2024"))


@pytest.mark.parametrize(
    ("value", "options", "expected"),
    [
        (1711291320123456789, {}, "2024-03-24T14:42:00.123456789Z"),
        (1711291320.1, PACIFIC, "2024-03-24T14:42:00.100Z"),
        ("1969-12-31T23:59:59.5Z", PACIFIC, "1969-12-31T23:59:59.500Z"),
        ("3/3/2024 12:05 AM", IN_UTC, "2024-03-03T00:05:00Z"),
        ("01.02.2024 00:00", PACIFIC, "2024-02-01T08:00:00Z"),
        ("2024-03-24 07:42 PDT", {}, "2024-03-24T14:42:00Z"),
        ("20241029112721.500", PACIFIC, "2024-10-29T18:27:21.500Z"),
        ("2/22/18 2:30 PM", IN_UTC, "2018-02-22T14:30:00Z"),
        ("22-Feb-18 14:30:05", IN_UTC, "2018-02-22T14:30:05Z"),
        ("2024-11-03 01:30 PDT", PACIFIC, "2024-11-03T08:30:00Z"),
        ("2024-11-03 01:30 PST", PACIFIC, "2024-11-03T09:30:00Z"),
        ("2024-11-03 01:30 Pacific Standard Time", PACIFIC, "2024-11-03T09:30:00Z"),
        ("1.7.2024 12:00 MESZ", {"time_zone": "Europe/Berlin"}, "2024-07-01T10:00:00Z"),
        ("3/4/24, 2:00 PM PST", PACIFIC | {"time_format": "%m/%d/%y"}, "2024-03-04T22:00:00Z"),
        ("3/4/24 14h PDT", PACIFIC | {"time_format": "%d/%m/%y %Hh %Z"}, "2024-04-03T21:00:00Z"),
        ("3/4/24 14h UTC", PACIFIC | {"time_format": "%d/%m/%y %Hh"}, "2024-04-03T14:00:00Z"),
        ("20240324T140000-05", {"time_format": "%Y%m%dT%H%M%S-05"}, "2024-03-24T19:00:00Z"),
        (202403241442, IN_UTC | {"time_format": "%Y%m%d%H%M"}, "2024-03-24T14:42:00Z"),
        ("2024032414+0100", {"time_format": "%Y%m%d%H%z"}, "2024-03-24T13:00:00Z"),
    ],
)
def test_zone_and_format_determine_the_exact_timestamp(timestamps, value, options, expected):
    assert timestamps(value, **options) == [expected]


@pytest.mark.parametrize(
    ("value", "options", "expected", "assumption"),
    [
        ("2024-11-03 01:30", PACIFIC, "2024-11-03T08:30:00Z", "clock change"),
        ("2024-03-10 02:30", PACIFIC, "2024-03-10T10:30:00Z", "clock change"),
        (202499241442, {}, "1976-06-01T17:47:21.442Z", "Unix times"),
        (733000000.5, {}, "1993-03-24T19:06:40.500Z", "Unix times"),
        (3920280120, {}, "2094-03-24T14:42:00Z", "future"),
        ("1.75139E+12", {}, "2025-07-01T17:13:20Z", "rounded"),
        ("1.751391e9", {}, "2025-07-01T17:30:00Z", "rounded"),
        ("1751390000000", {}, "2025-07-01T17:13:20Z", "rounded"),
        ("2024-07-01 12:00", {"time_zone": "EST"}, "2024-07-01T17:00:00Z", "America/New_York"),
        ("2024-07-01 12:00", {"time_zone": "Etc/GMT+2"}, "2024-07-01T14:00:00Z", "UTC-2"),
        ("2024-07-01 12:00 CET", {"time_zone": "CET"}, "2024-07-01T10:00:00Z", "CEST"),
        ("2024-11-03 01:30 PST (Pacific Time)", PACIFIC, "2024-11-03T09:30:00Z", "parentheses"),
        ("2024-07-01 12 10", {}, "2024-07-01T02:00:00Z", "offset"),
        ("1/7/68 0:00Z", {"time_format": "%d/%m/%y"}, "2068-07-01T00:00:00Z", "two digits"),
        (
            "240701 00 CET",
            PACIFIC | {"time_format": "%y%m%d %H CET"},
            "2024-07-01T07:00:00Z",
            "'CET'",
        ),
    ],
)
def test_assumption_is_reported(timestamps, warnings_of, *, value, options, expected, assumption):
    assert timestamps(value, **options) == [expected]
    [warning] = warnings_of(records(value, value), time="event.at", **options)
    assert assumption in warning


@pytest.mark.parametrize(
    ("last", "date"), [("13/4/2024", "2024-04-03"), ("4/13/2024", "2024-03-04")]
)
def test_last_record_can_decide_the_order_of_day_and_month(timestamps, last, date):
    assert timestamps(*["3/4/2024"] * 200, last)[0].startswith(date)


@pytest.mark.parametrize("zone", ["Europe/Berlin", "Australia/Sydney", "America/St_Johns"])
@pytest.mark.parametrize("form", ["%m/%d/%Y %I:%M:%S %p %Z", "%d/%m/%Y %X %z", "%d %B %Y %X %Z"])
def test_random_local_times_give_their_instants(timestamps, zone, form):
    rng = random.Random(zone + form)
    times = [datetime.fromtimestamp(rng.randrange(2 * 10**9), UTC) for _ in range(100)]
    values = [time.astimezone(ZoneInfo(zone)).strftime(form) for time in times]
    assert [*map(datetime.fromisoformat, timestamps(*values, time_zone=zone))] == times


@pytest.mark.parametrize(
    ("value", "options", "cause"),
    [
        ("3/4/2024 2:00 PM", {}, "comes first.*--time-format"),
        ("24/03/22", {}, "comes first.*--time-format"),
        ("3/24/68", {}, "century.*--time-format"),
        ("2/30/2024", {}, "not a valid time"),
        ("Mar 24 14:42:00", {}, "add the year"),
        ("2024-03-24 14:42 GMT Daylight Time", {}, "not a valid time"),
        (45375.5, {}, "spreadsheet"),
        (202403241442, {}, "--time-format, such as '%Y%m%d%H%M'"),
        (133557649200000000, {}, "Windows"),
        (638468881200000000, {}, "Windows"),
        ("1,75139E+12", {}, "rounded"),
        ("2024-03-24 2:42 p. m.", PACIFIC, "AM or PM"),
        ("2024-03-24 14:42 +530", {}, "an offset such as"),
        ("2024-03-24 14:42 CST", {}, "--time-zone"),
        ("2024-03-24 14:42 CET", PACIFIC, "has PDT and not 'CET'.*remove 'CET' from the file"),
        ("24/3/2024", {"time_format": "%m/%d/%Y"}, "does not match"),
        ("9999-12-31 23:59", PACIFIC, r"(range|1\.\.9999)"),
        ("", {}, "is empty.*separately"),
        (None, {}, "is null"),
    ],
)
def test_unreadable_time_is_refused_with_its_line(timestamps, value, options, cause):
    with pytest.raises(InputError, match=f"line 2: .*{cause}"):
        timestamps("2024-01-01", value, **options)


@pytest.mark.parametrize(
    ("content", "options", "cause"),
    [
        ('{"at":"13/4/2024"}\n{"at":"4/13/2024"}', {}, "line 2: .*13/4/2024.*other order"),
        ('{"at":"13/4/2024"}\n{"a":1}', {}, "line 2: .*no field 'at'"),
        ('{"at":"13/4/2024","@timestamp":"2024-04-14"}', {}, "already has"),
        ('{"at":"13/4/2024","@timestamp":null}', {}, "already has"),
        ('{"at":"13/4/2024"}', {"limit": 30}, "too large"),
        ('{"at":"13/4/2024"}', {"format": "lines"}, "needs a field"),
    ],
)
def test_record_that_cannot_get_a_timestamp_is_refused(read, content, options, cause):
    with pytest.raises(InputError, match=cause):
        read(content, time="at", **options)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("22.02.18", ["2018-02-22", "2022-02-18"]),
        ("3/4/2024", ["2024-04-03", "2024-03-04"]),
        ("24032024", ["2024-03-24"]),
        ("45375", []),
        ("31.02.2024", []),
        ("yesterday", []),
    ],
)
def test_refusal_suggests_only_formats_that_read_the_value(timestamps, value, expected):
    with pytest.raises(InputError, match="--time-format") as refusal:
        timestamps(value)
    formats = re.findall(r"'(%[^']*)'", str(refusal.value))
    assert [timestamps(value, time_format=form)[0] for form in formats] == expected


@pytest.mark.parametrize(
    ("value", "form"),
    [
        ("01.03.2026 23:30:00", "%d.%m.%Y %T"),
        ("01.03.2026 23:30", "%d.%m.%Y %R"),
        ("01.03.2026 11:30:00 PM", "%d.%m.%Y %r"),
        ("02.03.2026 13:30:00+09:00", "%d.%m.%Y %T%:z"),
        ("2026-03-01T23:30:00", "%FT%T"),
        ("03/01/26 23:30", "%D %k:%M"),
        ("1 Mar 2026 11:30 pm", "%e %h %Y %l:%M %P"),
        ("1.3.2026 23:30", "%-d.%-m.%Y %-H:%OM"),
    ],
)
def test_shorthand_codes_keep_the_clock(timestamps, value, form):
    stamped = timestamps(value, time_format=form, time_zone="America/New_York")
    assert stamped == ["2026-03-02T04:30:00Z"]


@pytest.mark.parametrize("form", ["%d.%m.%Y %H:%M %P", "%d.%m.%Y %l:%M", "%d.%m.%Y %T %p"])
def test_shorthand_that_would_lose_the_afternoon_is_refused(form):
    with pytest.raises(ValueError, match=f'--time-format: got "{form}"'):
        TimeParser(form, None)


@pytest.mark.parametrize("form", ["%d.%m.%Y %H:%M%z", "%d.%m.%Y %R%:z"])
def test_time_without_the_offset_of_its_format_is_refused(timestamps, form):
    with pytest.raises(InputError, match=f"does not match --time-format '{form}'"):
        timestamps("01.03.2026 23:30", time_format=form, **PACIFIC)


def test_existing_timestamp_of_the_same_instant_is_kept(read):
    record = '{"at":"13/4/2024","@timestamp":"2024-04-13T02:00+02"}'
    assert read(record, time="at") == read(record, time="@timestamp") == [record]


@pytest.mark.parametrize(
    "form",
    [
        "dd/MM/yyyy",
        "%d/%m",
        "%d/%M/%Y",
        "%d/%d/%Y",
        "%d/%m/%Y %I:%M",
        "%d/%m/%Y %H:%M %p",
        "%y%m%d %H:%S",
        "%y%m%d %M:%S",
    ],
)
def test_format_that_would_lose_part_of_the_time_is_refused(form):
    with pytest.raises(ValueError, match="--time-format"):
        TimeParser(form, None)


@pytest.mark.parametrize("zone", ["PDT", "Europe", "/Berlin", "+01:00"])
def test_unknown_zone_is_refused(zone):
    with pytest.raises(ValueError, match="--time-zone"):
        TimeParser(None, zone)


@pytest.mark.parametrize(
    ("zone", "hour"),
    [
        ("Z", 12),
        (".000Z", 12),
        (" (utc)", 12),
        ("+00:00", 12),
        (".000+0100", 11),
        (" -0300", 15),
        ("-03", 15),
        (" GMT+2", 10),
        (" Europe/Berlin", 10),
        (" PDT", 19),
        (" Pacific Daylight Time", 19),
        (" Uhr", 19),
        (" +0100 CET", 11),
        (" (UTC+01:00)", 11),
        (" utc-5", 17),
    ],
)
def test_zone_that_a_format_spells_out_is_applied(timestamps, warnings_of, zone, hour):
    value = f"2024-07-01T12:00:00{zone}"
    options = PACIFIC | {"time_format": f"%Y-%m-%dT%H:%M:%S{zone}"}
    assert timestamps(value, **options) == [f"2024-07-01T{hour}:00:00Z"]
    assert not warnings_of(records(value), time="event.at", **options)


@pytest.mark.parametrize("clock", ["%H-%M-00", "%H-00-00", "%I-%M-00 %p", "%H%M-00", "%H-05"])
def test_digits_that_may_belong_to_the_clock_are_skipped_with_a_warning(
    timestamps, warnings_of, clock
):
    form = f"%Y%m%d_{clock}"
    value = datetime(2024, 7, 1, 12, tzinfo=UTC).strftime(form)
    options = PACIFIC | {"time_format": form}
    assert timestamps(value, **options) == ["2024-07-01T19:00:00Z"]
    [warning] = warnings_of(records(value), time="event.at", **options)
    assert "not understood as a zone" in warning


@pytest.mark.parametrize(
    "zone",
    [
        " UTC\N{MINUS SIGN}05:00",
        " \N{EN DASH}05:00",
        " \N{NON-BREAKING HYPHEN}05:00",
        "\N{FULLWIDTH PLUS SIGN}09:00",
        " UTC + 1",
        " GMT+5.5",
        " UTC (+1)",
        " UTC plus 2",
        " GMT+1/+2",
        " CET/CEST",
        " MSK+2",
        " EST+5",
        " Europe/Berlin+1",
        " (UTC+01:00) Amsterdam",
        "-05-30",
        "-000",
    ],
)
def test_zone_that_is_only_partly_understood_yields_to_the_option_with_a_warning(
    timestamps, warnings_of, zone
):
    value = f"2024-07-01T12:00:00{zone}"
    options = PACIFIC | {"time_format": f"%Y-%m-%dT%H:%M:%S{zone}"}
    assert timestamps(value, **options) == ["2024-07-01T19:00:00Z"]
    [warning] = warnings_of(records(value), time="event.at", **options)
    assert "not understood as a zone" in warning


@pytest.mark.parametrize(
    ("form", "hour"),
    [
        ("%Y-%m-%dT00:00:00-05:00", "05"),
        ("%Y-%m-%d %H:%M Etc/GMT+5", "05"),
        ("%Y%m%d%H%M-0500", "05"),
        ("%a %b %d %H:%M UTC %Y", "00"),
        ("%d-%m-20%y %H:%M", "07"),
    ],
)
def test_plain_text_is_read_anywhere_in_a_format(timestamps, form, hour):
    value = datetime(2024, 7, 1, tzinfo=UTC).strftime(form)
    assert timestamps(value, **PACIFIC, time_format=form) == [f"2024-07-01T{hour}:00:00Z"]


@pytest.mark.parametrize(
    ("name", "zone", "hour"),
    [("BRT", "America/Sao_Paulo", 15), ("GMT Daylight Time", "Europe/London", 11)],
)
def test_unknown_name_of_a_zone_is_skipped_by_the_advised_format(
    timestamps, warnings_of, *, name, zone, hour
):
    value = f"2024-07-01 12:00 {name}"
    with pytest.raises(InputError, match="--time-format"):
        timestamps(value, time_zone=zone)
    options = {"time_zone": zone, "time_format": f"%Y-%m-%d %H:%M {name}"}
    assert timestamps(value, **options) == [f"2024-07-01T{hour}:00:00Z"]
    [warning] = warnings_of(records(value), time="event.at", **options)
    assert "skipped" in warning


def test_exact_times_get_no_warning(warnings_of):
    content = records(1751390000, 1751400000, "1.751390001E9", "2024-01-01 12:00")
    assert not warnings_of(content, time="event.at", time_zone="EST")
    assert not warnings_of(records("2024-07-01 12:00 GMT", "2024-07-01 12:00:00 INFO started"))
    assert not warnings_of("day,duration\n2024-07-01,0:05:00\n")


@pytest.mark.parametrize("value", ["1.75139E+12", "1,75139E+12"])
def test_number_that_may_be_a_rounded_time_gets_a_warning(warnings_of, value):
    [warning] = warnings_of(records(value, value))
    assert "rounded" in warning


def table(*values):
    return "id,event.at\n" + "".join(f"{row},{value}\n" for row, value in enumerate(values))


@pytest.mark.parametrize("write", [records, table])
@pytest.mark.parametrize("known", [0, 3000])
@pytest.mark.parametrize(
    ("value", "zone"),
    [
        ("2024-01-27 00:00:07.369 CST", "America/Chicago"),
        ("2024-01-27T00:00:07 CST", "Asia/Shanghai"),
        ("1/27/2024 2:00 PM CST", "America/Chicago"),
        ("2024-01-27 2 PM CST", "America/Chicago"),
        ("2024-06-27 2:00 PM (ist)", "Asia/Kolkata"),
        ("2024-06-27 14:00 Pacific Daylight Time", "America/Los_Angeles"),
        ("2024-06-27 14:00 Eastern", None),
        ("2024-06-27 14:00 Europe/Atlantis", None),
    ],
)
def test_time_in_an_unclear_zone_needs_the_time_or_text_option(
    read, warnings_of, *, write, known, value, zone
):
    content = write(*["2024-06-27 14:00 UTC"] * known, value)
    with pytest.raises(InputError, match=r"--time event\.at.*--text event\.at"):
        read(content)
    assert not warnings_of(content, text=("event.at",))
    if zone:
        assert not warnings_of(content, time="event.at", time_zone=zone)


@pytest.mark.parametrize("write", [records, table])
def test_times_in_known_zones_need_no_option(warnings_of, write):
    zones = ("CDT", "CET", "Europe/Berlin", "-0600 CST", "UTC", "GMT+1", "INFO started")
    assert not warnings_of(write(*(f"2024-06-27 14:00 {zone}" for zone in zones)))


@pytest.mark.parametrize("write", [records, table])
@pytest.mark.parametrize("known", [0, 3000])
@pytest.mark.parametrize(
    "value",
    [
        "2024-01-27 CST",
        "2024-01-27 (CST)",
        "2024-01-27 BRT",
        "2024-01-27 Eastern",
        "2024-01-27 Pacific Standard Time",
        "2024-01-27Z",
        "2024-01-27+01:00",
        "2024-01-27 -0600",
        "01/27/2024 CST",
        "1/27/24 PST",
        "27.01.2024 Europe/Berlin",
        "27 Jan 2024 GMT",
        "Jan 27 2024 EST",
    ],
)
def test_date_with_a_zone_that_no_range_reads_needs_the_time_or_text_option(
    read, warnings_of, write, known, value
):
    content = write(*["2024-06-27"] * known, value)
    with pytest.raises(InputError, match=r"--time event\.at.*--text event\.at"):
        read(content)
    assert not warnings_of(content, text=("event.at",))
    for zone in ({}, PACIFIC):
        [message] = read(write(value), time="event.at", **zone)
        assert json.loads(message)["@timestamp"] == "2024-01-27"


@pytest.mark.parametrize("write", [records, table])
@pytest.mark.parametrize(
    "value",
    [
        "2024-01-27 PST",
        "2024-01-27 UTC",
        "2024-01-27 Europe/Berlin",
        "2024-01-27 DRAFT",
        "2024-01-27 Sales/Marketing",
        "2024-01-27 Lunch Time",
        "2024-01-27-0001",
        "01/27/2024 TEST",
        "10-12-20 CT",
    ],
)
def test_date_with_a_readable_zone_or_another_word_needs_no_option(warnings_of, write, value):
    assert not warnings_of(write(value))


@pytest.mark.parametrize(
    "value",
    ["2024-01-27 ", "2024-01-27   ", "  2024-01-27", " 2024-01-27T14:00Z", "Sat 2024-01-27"],
)
def test_json_whose_only_time_is_a_padded_iso_date_needs_the_time_or_text_option(read, value):
    with pytest.raises(InputError, match=r"no range can read.*--time event\.at.*--text event\.at"):
        read(records(value))
    [message] = read(records(value), time="event.at")
    assert json.loads(message)["@timestamp"].startswith("2024-01-27")
    assert read(records(value), text=("event.at",))
    assert read(json.dumps({"at": "2024-01-27T14:00Z", "due": value}))


@pytest.mark.parametrize(
    ("value", "timestamp"),
    [
        ("2024-01-27 Sat", "2024-01-27"),
        ("2024-01-27 SAT", "2024-01-27"),
        ("2024-01-27 (Sat)", "2024-01-27"),
        ("2024-01-27, Saturday", "2024-01-27"),
        ("01/27/2024 Sat", "2024-01-27"),
        ("2024-01-27 Sat 14:00", "2024-01-27T22:00:00Z"),
        ("2024-01-27 2 PM", "2024-01-27T22:00:00Z"),
        ("2024-01-27 11am PST", "2024-01-27T19:00:00Z"),
        ("Jan 27, 2024 at 2 PM", "2024-01-27T22:00:00Z"),
    ],
)
def test_json_with_a_weekday_or_an_hour_without_minutes_needs_the_time_or_text_option(
    read, value, timestamp
):
    with pytest.raises(InputError, match=r"no range can read.*--time event\.at.*--text event\.at"):
        read(records(value))
    [message] = read(records(value), time="event.at", **PACIFIC)
    assert json.loads(message)["@timestamp"] == timestamp
    assert read(records(value), text=("event.at",))


@pytest.mark.parametrize("write", [records, table])
@pytest.mark.parametrize(
    "value",
    [
        "2024-01-27 DRAFT",
        "2024-01-27 Monthly",
        "2024-01-27 Saturday Club",
        "2024-01-27 2 PM meeting",
        "2024-01-27 2 Amps",
        "2024-01-27 45 PM",
        "2024-01-27 14:00 Sat",
        "Monthly 2024-01-27",
        "Wedding 2024-01-27",
        "13.01.2024 - 15.01.2024",
        "13.01.2024 to 15.01.2024",
    ],
)
def test_label_with_a_date_stays_as_written(read, warnings_of, write, value):
    assert not warnings_of(write(value))
    [message] = read(write(value))
    assert value in message
    assert "@original" not in message


def test_space_after_a_clock_needs_no_option(warnings_of):
    assert not warnings_of(records("2024-01-27 14:00 ", "2024-01-27 14:00 CET  "))


def test_free_text_may_have_a_date_and_a_zone(warnings_of):
    assert not warnings_of('{"at":"2024-01-27","message":"2024-01-27 CST"}')
    assert not warnings_of("at,Title\n2024-01-27,01/27/2024 CST\n")


def test_iso_time_in_an_unclear_zone_is_refused_beside_a_readable_time_too(read):
    record = '{"start":"2024-01-27T20:00Z","end":"2024-01-27 15:00 CST"}'
    with pytest.raises(InputError, match="--text end"):
        read(record)
    assert read(record, text=("end",)) == [record]


def test_time_in_an_unclear_zone_does_not_make_a_record_searchable(read):
    with pytest.raises(InputError, match="--text end"):
        read('{"start":"2024-01-27 14:00 CST","end":"1/27/2024"}', text=("start",))


def test_column_of_times_without_a_year_needs_the_text_option(read, warnings_of):
    content = table("Mar  4 14:42:00", "Mar 14 14:42:00")
    with pytest.raises(InputError, match=r"line 2.*add the year.*--text event\.at"):
        read(content)
    assert not warnings_of(content, text=("event.at",))


@pytest.mark.parametrize("word", ["START", "GET", "Lunch Time"])
def test_free_text_may_have_a_time_and_a_word_that_resembles_a_zone(warnings_of, word):
    text = f"2024-01-27 14:00:01 {word}"
    assert not warnings_of(json.dumps({"at": "2024-01-27T14:00:01Z", "message": text}))
    assert not warnings_of(f"at,Title\n2024-01-27T14:00:01Z,{text}\n")


def test_column_of_notes_may_have_a_time_in_an_unclear_zone(read):
    assert len(read(table("2024-01-27 14:00 CST", "call Ann", "no answer", "done"))) == 4


def test_zone_for_a_field_that_is_named_utc_gets_a_warning(warnings_of):
    content = '{"Time (UTC)":"2024-07-01 12:00"}'
    [warning] = warnings_of(content, time="Time (UTC)", **PACIFIC)
    assert warning.endswith("--time-zone UTC")
    assert not warnings_of(content, time="Time (UTC)", time_zone="UTC")


@pytest.mark.parametrize(
    "row",
    [
        "2024-03-24,14:42:00.000",
        "3/24/2024,2:42 PM",
        "2024-03-24 00:00:00,14:42",
        "24.3.2024,14.42",
    ],
)
def test_separate_date_and_clock_get_advice_that_joins_them(read, warnings_of, row):
    content = f"Born,Date,Time\n1990-01-01,{row}\n"
    for options in ({}, PACIFIC | {"time": "Date"}):
        [warning] = warnings_of(content, **options)
        assert warning.endswith("--time Date+Time")
    with pytest.raises(InputError, match=r"--time Date\+Time"):
        read(content, time="Time")
    [message] = read(content, time="Date+Time", **PACIFIC)
    assert json.loads(message)["@timestamp"] == "2024-03-24T21:42:00Z"
    assert not warnings_of(content, time="Date+Time", **PACIFIC)


@pytest.mark.parametrize("time", ["at+1", "day+clock+zone", "midnight+far"])
def test_plus_joins_fields_unless_it_is_part_of_a_name(read, time):
    content = (
        "at+1,day,clock,zone,midnight,far\n"
        "2024-03-24 09:00Z,2024-03-24,10:00,Europe/Berlin,2024-03-24 00:00,-09:00\n"
    )
    assert json.loads(read(content, time=time)[0])["@timestamp"] == "2024-03-24T09:00:00Z"


def test_two_clocks_are_not_joined(read):
    with pytest.raises(InputError, match="without a clock"):
        read("Date,Time\n2024-03-24 14:42,14:42\n", time="Date+Time")


def test_local_timestamp_of_kibana_is_replaced_and_keeps_its_text(read):
    time = "Mar 24, 2025 @ 10:10:00.000"
    [message] = read(f'"@timestamp",id\n"{time}",1\n', time="@timestamp", **PACIFIC)
    assert json.loads(message) == {
        "@timestamp": "2025-03-24T17:10:00Z",
        "@timestamp_1": "2025-03-24T10:10:00.000",
        "id": "1",
        "@original": {"@timestamp": time},
    }


def test_replacing_a_timestamp_keeps_every_other_byte(read):
    others = r'"a":{"@timestamp":1.0},"a":"\"{","b":"@timestamp","@timestamp_1":0'
    assert read(f'{{{others},"@timestamp":"24.3.2025"}}', time="@timestamp") == [
        f'{{"@timestamp":"2025-03-24",{others},"@timestamp_2":"24.3.2025"}}'
    ]


@pytest.mark.parametrize("is_escaped", [False, True])
@pytest.mark.parametrize(
    "value",
    [
        "Dienstag, 27. Januar 2026",
        "terça-feira, 27 de janeiro de 2026",
        "2026-01-27 (火)",
        "2026年1月27日",
        "2026年1月27日星期二",
        "Martes, 27 De Enero De 2026",
        "2026년 1월 27일 화요일",
    ],
)
def test_json_with_a_date_in_another_language_needs_an_option(read, value, is_escaped):
    text = json.dumps({"at": value}, ensure_ascii=is_escaped) + "\n"
    with pytest.raises(InputError, match="--time at"):
        read(text)
    [message] = read(text, time="at")
    assert json.loads(message)["@timestamp"] == "2026-01-27"


@pytest.mark.parametrize("write", [records, table])
def test_unclear_zone_after_a_date_and_its_weekday_is_refused(read, write):
    with pytest.raises(InputError, match="zone no range can read"):
        read(write("2026-01-27 Tue CST"))


@pytest.mark.parametrize("write", [records, table])
@pytest.mark.parametrize(
    "span",
    ["09:00-10:00", "14:00-15:00", "14:00-15", "14:00 -15:00", "09:00-10:00 CET", "11:00-1:00"],
)
def test_span_of_hours_is_refused_unless_it_is_to_stay_text(read, write, span):
    content = write("2026-01-12 08:00", f"2026-01-13 {span}")
    with pytest.raises(InputError, match=r"a clock or an offset.*--text event\.at"):
        read(content)
    with pytest.raises(InputError, match="a clock or an offset"):
        read(content, time="event.at", **PACIFIC)
    assert span in read(content, text=("event.at",))[1]


@pytest.mark.parametrize("write", [records, table])
@pytest.mark.parametrize(
    ("value", "options"),
    [
        ("2026-01-13 14:00-05:00", {}),
        ("2026-01-13T09:00-10:00", {}),
        ("2026-01-13 09:00:00-10:00", {}),
        ("2026-01-13 09:00 -10:00", {}),
        ("2026-01-13 09:00-10", {}),
        ("2026-01-13 09:00-10:00", {"time_format": "%Y-%m-%d %H:%M%z"}),
    ],
)
def test_offset_is_not_taken_for_a_span_of_hours(read, write, value, options):
    [message] = read(write(value), time="event.at", **options)
    expected = datetime.fromisoformat(value.replace(" -", "-"))
    assert datetime.fromisoformat(json.loads(message)["@timestamp"]) == expected


@pytest.mark.parametrize("write", [records, table])
@pytest.mark.parametrize("date", ["2026-01-13 ", "2026-01-13T", "13 Jan 2026 "])
@pytest.mark.parametrize(
    "span", ["14:00:00-15:00:00", "14:00:00-15:00", "14:00-1500", "11:30-12:30", "14:00-15 (CET)"]
)
def test_impossible_offset_never_shifts_the_time_of_an_event(read, write, date, span):
    with pytest.raises(InputError, match="a clock or an offset"):
        read(write(date + span), time="event.at", **PACIFIC)


def test_impossible_offset_is_refused_after_a_clock_without_colons(read):
    with pytest.raises(InputError, match="a clock or an offset"):
        read(table("20260113T140000-1500"), time="event.at")


def test_impossible_offset_is_refused_although_the_format_has_one(read):
    with pytest.raises(InputError, match="a clock or an offset"):
        read(table("2026-01-13 14:00-15:00"), time="event.at", time_format="%Y-%m-%d %H:%M%z")
