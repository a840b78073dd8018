"""Searches of realistic events give the answers that jq gives.

These differences are intended, and the functions below refer to them by number:

1. A condition has no types, and a CSV file has only strings. `=42` therefore also finds "42.00",
   `=true` finds "TRUE", and a range also reads a number in a string.
2. A path that leads to an array means any of its elements, so that no wildcard is needed.
3. A missing field is not null, and null, NaN and booleans lie in no range. jq orders values of all
   types, so its `.amount < 5` would select every event without an amount.
4. Times are compared as instants, because the text of a time depends on its writer's zone.
5. Large integers are exact. jq 1.6 rounds them to doubles, so jq gets them as strings.
6. An equality also finds the exact text that an import has kept in `@original`.
"""

import asyncio
import json
import re
import subprocess
from contextlib import closing
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from random import Random
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import pytest

from replog.node.disk.directory import lock_directory
from replog.node.reading.read_plan import ReadPlan, Selection
from replog.node.reading.reads import CommitWatcher
from replog.node.reading.topics import TopicReader
from replog.query.condition_parser import ConditionError, parse_conditions
from replog.query.zones import parse_zone
from replog.storage.files import PosixFilesystem
from replog.storage.search import field_table
from replog.storage.search.search import SearchFilter, check_candidates
from tests.cli import stored_node
from tests.cli.runner import invoke
from tests.storage.logs import append, build_field_index, open_log
from tests.support.tools import needs
from tests.support.variants import slow_except

EVENTS = 300
SEARCHES = 200

# --- events, and how different programs write them ----------------------------------------------

AMOUNTS = [0.0, -0.0, 0.07, 1.0, 9.5, 10.0, 100.0, 100.01, 1000.0, 12400.0, -9.5, -100.0]
RATES = [0.0, 0.00001, 0.0000002, 0.25, 1.0, 1e16, 1e21]
IDS = [2**53 + offset for offset in range(-1, 4)]
NAMES = ["ann", "Ann", "Zoë", "R&D <ops>", "a/b", 'say "hi"', "李", "😀", "", "null"]
CODES = ["1.1", "1.10", "01234", "1234", "12e5", "1200000"]
CELLS = ["12,400.00", "1.200", "1.2", "9.50", "$100", "(9.50)"]
ZONE_NAMES = ["Asia/Tokyo", "America/Los_Angeles", "+05:45", "+23:59", "-23:59"]
TIMES = [
    datetime(*day, tzinfo=UTC) + timedelta(hours=hours, milliseconds=milliseconds)
    for day in ((2025, 12, 31), (2026, 2, 28))
    for hours in (-25, -1, 0, 1, 23, 24)
    for milliseconds in (0, 250)
]


def random_event(random):
    event = {
        "id": random.choice(IDS),
        "at": random.choice(TIMES),
        "@timestamp": random.choice(TIMES),
        "day": str(random.choice(TIMES).date()),
        "clock": f"{random.choice(TIMES):%F %T.%f}",
        "code": random.choice(CODES),
        "total": random.choice(["12400.00", "1200", "1.20", "9.50", "100"]),
        "@original": {"total": random.choice(CELLS)},
        "amount": random.choice([*AMOUNTS, None]),
        "rate": random.choice([*RATES, float("nan"), float("inf")]),
        "paid": random.choice([True, False, None]),
        "user": {"id": random.randrange(-3, 30), "name": random.choice(NAMES)},
        "tags": random.sample(NAMES, random.randrange(3)),
        "items": [{"price": random.choice(AMOUNTS)} for _ in range(random.randrange(3))],
    }
    return {key: value for key, value in event.items() if random.random() < 0.9}


def as_python(event):
    """Python keeps the `.0` of a float, escapes all but ASCII, and writes NaN and Infinity."""
    return json.dumps(event, default=datetime.isoformat)


def as_pandas(event):
    """A column of integers becomes one of floats if a value is missing."""
    if "user" in event:
        event["user"]["id"] = float(event["user"]["id"])
    return as_python(event)


def as_javascript(event):
    if "id" in event:
        event["id"] = str(event["id"])  # JSON.stringify refuses a BigInt.
    write_times(event, lambda time: time.isoformat(timespec="milliseconds").replace("+00:00", "Z"))
    return encode(event, shortest_float)


def as_go(event):
    zone = timezone(timedelta(hours=1))
    write_times(event, lambda time: time.astimezone(zone).isoformat().replace(".250000", ".25"))
    text = encode(event, shortest_float)
    return re.sub("[<>&]", lambda match: f"\\u{ord(match[0]):04x}", text)


def as_c(event):
    """A C program prints a Unix time, and uses `%f` for floats. json-c escapes a slash."""
    write_times(event, datetime.timestamp)
    return encode(event, "{:f}".format).replace("/", "\\/")


def as_java(event):
    """Java writes Unix milliseconds, and a double such as 1.24E4 with an exponent."""
    write_times(event, lambda time: round(time.timestamp() * 1000))
    return encode(event, lambda number: f"{Decimal(repr(number)).normalize():E}".replace("+", ""))


def as_report(zone, spell_boolean):
    """Return a writer that has decimals and booleans in strings, and names the zone of a time."""

    def write(event):
        write_times(event, lambda time: f"{time.astimezone(ZoneInfo(zone)):%F %T.%f %Z}")
        if event.get("paid") is not None:
            event["paid"] = spell_boolean(str(event["paid"]))
        return encode(event, lambda number: f'"{number:.2f}"')

    return write


def write_times(event, write):
    for key in event.keys() & {"at", "@timestamp"}:
        event[key] = write(event[key])


def shortest_float(number):
    """Return what JavaScript and Go write."""
    if number and not 1e-6 <= abs(number) < 1e21:
        return repr(number).replace("e-0", "e-")
    return f"{Decimal(repr(number)).normalize():f}"


def encode(value, format_float):
    if isinstance(value, dict):
        members = [f'"{key}":{encode(child, format_float)}' for key, child in value.items()]
        return "{" + ",".join(members) + "}"
    if isinstance(value, list):
        return "[" + ",".join(encode(child, format_float) for child in value) + "]"
    if isinstance(value, float):
        return format_float(value) if Decimal(value).is_finite() else "null"
    return json.dumps(value, ensure_ascii=False)


WRITERS = [
    *(as_python, as_pandas, as_javascript, as_go, as_c, as_java),
    as_report("Europe/Berlin", str.upper),
    as_report("America/Los_Angeles", str.title),
    as_report("Asia/Shanghai", str.lower),  # Its abbreviation is CST, so its times are none.
]

# --- searches, and the same searches for jq -----------------------------------------------------

JQ_DEFINITIONS = r"""
def field($key): objects | select(has($key)) | .[$key] | if type == "array" then .[] else . end;
def decimal: strings | select(test("^-?(0|[1-9][0-9]*)([.][0-9]+)?$")) | tonumber;
def number: (numbers | select(isnan | not)), decimal;
def boolean: booleans, (strings | ascii_downcase | select(. == "true" or . == "false") == "true");
def milliseconds:
  if type == "number" then (if . < 1e11 then . * 1000 else . end)
  else capture("(?<day>.{10}).(?<clock>.{8})(?<fraction>[.][0-9]+)? ?(?<zone>.+)")
    | {"Z": 0, "+00:00": 0, "+01:00": 1, "CET": 1, "PST": -8}[.zone] as $hours
    | select($hours)
    | (.day + "T" + .clock + "Z" | fromdate) + ("0" + (.fraction // "") | tonumber) - 3600 * $hours
    | . * 1000
  end;
"""
"""`field` has the differences 2 and 3, `number` 1 and 3, `boolean` 1, and `milliseconds` 4."""

RANGES = ["<", "<=", ">", ">="]
EQUALITIES = ["=", "=", "|=", "!="]
NUMBERS_BY_PATH = {
    "amount": AMOUNTS,
    "items.price": AMOUNTS,
    "rate": RATES,
    "user.id": [float(number) for number in range(-3, 30)],
}


class Condition(NamedTuple):
    """`as_written` selects those matches of `jq` that an erasure may take, if that differs."""

    where: list[str]
    jq: str
    as_written: str | None = None
    zone: str | None = None


def any_value(path, test):
    fields = " | ".join(f'field("{key}")' for key in path.split("."))
    return f"any({fields}; {test})"


def equality(random, path, tests_by_text, written_tests_by_text=None):
    """Return `=`, `|=` or `!=` with some of the texts, each of which has a test for one value."""
    operator = random.choice(EQUALITIES)
    texts = random.sample(sorted(tests_by_text), 2 if operator == "|=" else 1)
    where = [f"{path}{operator}{text}" for text in texts]

    def any_of(tests):
        return any_value(path, " or ".join(f"any({tests[text]}; .)" for text in texts))

    if operator == "!=":
        return Condition(where, f"({any_of(tests_by_text)} | not)")
    return Condition(where, any_of(tests_by_text), any_of(written_tests_by_text or tests_by_text))


def equal_to(texts):
    return {text: f". == {json.dumps(text)}" for text in texts}


def number_condition(random):
    path, numbers = random.choice([*NUMBERS_BY_PATH.items()])
    spell = random.choice([repr, shortest_float, "{:.2f}".format])
    texts = [spell(number) for number in numbers]
    if random.random() < 0.6:
        by_value = {text: f"number == {text}" for text in texts}
        as_written = {text: f'. == {text} or . == "{text}"' for text in texts}
        return equality(random, path, by_value, as_written)
    operator, bound = random.choice(RANGES), random.choice(texts)
    return Condition([f"{path}{operator}{bound}"], any_value(path, f"number {operator} {bound}"))


def code_condition(random):
    """Only a plain decimal without quotes finds another spelling."""
    as_written = equal_to(CODES) | {f'"{code}"': test for code, test in equal_to(CODES).items()}
    by_value = as_written | {code: f"decimal == {code}" for code in ("1.1", "1.10")}
    return equality(random, "code", by_value, as_written)


def imported_condition(random):
    """Difference 6. The stored total is not derived from the cell, so either alone can match."""
    operator = random.choice(EQUALITIES)
    cells = random.sample(CELLS, 3 if operator == "|=" else 1)
    where = [f"total{operator}{cell}" for cell in cells]
    is_cell = " or ".join(equal_to(cells).values())
    numbers = [cell for cell in cells if re.fullmatch("[0-9.]+", cell)]
    is_number = " or ".join(["false", *(f"any(decimal; . == {cell})" for cell in numbers)])
    in_original = any_value("@original.total", is_cell)
    by_value = f"({in_original} or {any_value('total', is_number)})"
    if operator == "!=":
        return Condition(where, f"({by_value} | not)")
    return Condition(where, by_value, f"({in_original} or {any_value('total', is_cell)})")


def long_list_condition(random):
    """With this many values, a search looks at each value of the key instead of for each text."""
    numbers = random.sample(range(-3, 200), 40)
    spell = random.choice([str, "{}.00".format, "{}e0".format])
    test = " or ".join(f". == {number}" for number in numbers)
    where = [f"user.id|={spell(number)}" for number in numbers]
    return Condition(where, any_value("user.id", test))


def quoted_condition(random):
    """Quotes ask for text, which also finds the JSON number or boolean that it spells."""
    path, texts = random.choice(
        [("amount", ["100", "100.00", "9.5", "9.50"]), ("paid", ["true", "false"])]
    )
    tests = {f'"{text}"': f'. == {text} or . == "{text}"' for text in texts}
    return equality(random, path, tests | {'"null"': '. == "null"'})


def id_condition(random):
    """All ids have 16 digits, so jq can order them as strings (difference 5)."""
    if random.random() < 0.6:
        return equality(random, "id", equal_to(map(str, IDS)))
    operator, bound = random.choice(RANGES), random.choice(IDS)
    return Condition([f"id{operator}{bound}"], any_value("id", f'. {operator} "{bound}"'))


def keyword_condition(random):
    if random.random() < 0.5:
        texts = ["true", "True", "TRUE", "false", "False", "FALSE"]
        return equality(random, "paid", {text: f"boolean == {text.lower()}" for text in texts})
    path = random.choice(["paid", "amount", "items.price"])
    if random.random() < 0.5:
        return Condition([f"{path}!=null"], any_value(path, ". != null"))
    return Condition([f"{path}=null"], any_value(path, ". == null"))


def text_condition(random):
    path, name = random.choice(["user.name", "tags"]), random.choice(NAMES)
    kind = random.choice(["equality", "equality", "prefix", "range"])
    if kind == "prefix":
        test = f"startswith({json.dumps(name[:2])})"
        return Condition([f"{path}^={name[:2]}"], any_value(path, test))
    if kind == "range":
        operator, bound = random.choice(RANGES), random.choice(["ann", "Zoë", "李"])
        return Condition([f"{path}{operator}{bound}"], any_value(path, f'. {operator} "{bound}"'))
    return equality(random, path, equal_to({*NAMES} - {"null"}) | {'"null"': '. == "null"'})


def random_period(random):
    """Return a bound, and the first time that it means and the first time after those."""
    time = random.choice(TIMES)
    name = random.choice(["UTC", "Europe/Berlin", "America/Los_Angeles", "Asia/Tokyo"])
    local_time = time.astimezone(ZoneInfo(name))
    zone = "" if name == "UTC" else f" {name}"
    day = local_time.replace(hour=0, microsecond=0)
    month = day.replace(day=1)
    instant = local_time, local_time + timedelta(milliseconds=1)
    return random.choice(
        [
            (local_time.isoformat(), *instant),
            (f"{local_time:%F %T.%f %Z}", *instant),
            (f"{local_time:%F %T.%f}{zone}", *instant),
            (f"{day:%F}{zone}", day, day + timedelta(days=1)),
            (f"{month:%Y-%m}{zone}", month, (month + timedelta(days=31)).replace(day=1)),
        ]
    )


def period_test(operator, value, start, stop):
    """Return a test of the milliseconds `value` against the period from `start` to `stop`."""
    start_ms, stop_ms = (round(time.timestamp() * 1000) for time in (start, stop))
    tests = {"<": f". < {start_ms}", "<=": f". < {stop_ms}"}
    tests |= {">": f". >= {stop_ms}", ">=": f". >= {start_ms}"}
    return f"({value} | {tests.get(operator, f'. >= {start_ms} and . < {stop_ms}')})"


def time_condition(random):
    operator = random.choice([*RANGES, "=", "=", "!="])
    bound, start, stop = random_period(random)
    path, value = "at", "milliseconds"
    if random.random() < 0.3:  # A date is compared with the bound's own clock.
        path, value = "day", '(. + "T00:00:00Z" | fromdate) * 1000'
        start, stop = start.replace(tzinfo=UTC), stop.replace(tzinfo=UTC)
    jq = any_value(path, period_test(operator, value, start, stop))
    return Condition([f"{path}{operator}{bound}"], f"({jq} | not)" if operator == "!=" else jq)


def zoned_condition(random):
    """The request's zone applies to the bound, and to the stored dates and clocks without one."""
    name = random.choice(ZONE_NAMES)
    zone = ZoneInfo(name) if "/" in name else datetime.strptime(name, "%z").tzinfo
    time = random.choice(TIMES).astimezone(zone)
    day = time.replace(hour=0, minute=0, microsecond=0)
    instant = time, time + timedelta(milliseconds=1)
    bound, start, stop = random.choice(
        [
            (f"{day:%F}", day, day + timedelta(days=1)),
            (f"{time:%F %T.%f}", *instant),
            (time.astimezone(UTC).isoformat(), *instant),
        ]
    )
    offset_ms = time.utcoffset() // timedelta(milliseconds=1)  # No zone changes it around TIMES.
    values_by_path = {
        "at": "milliseconds",
        "clock": f'(. + "Z" | milliseconds) - ({offset_ms})',
        "day": f'(. + "T00:00:00Z" | milliseconds) - ({offset_ms})',
    }
    path, value = random.choice([*values_by_path.items()])
    operator = random.choice([*RANGES, "=", "!="])
    jq = any_value(path, period_test(operator, value, start, stop))
    jq = f"({jq} | not)" if operator == "!=" else jq
    return Condition([f"{path}{operator}{bound}"], jq, zone=name)


def numeric_time_condition(random):
    """The bound is a time for ISO times. For stored numbers, it is one only on `@timestamp`."""
    path, operator = random.choice(["at", "@timestamp"]), random.choice(RANGES)
    time = random.choice(TIMES)
    day = time.replace(hour=0, microsecond=0)
    year = day.replace(month=1, day=1)
    bound, start, stop = random.choice(
        [
            (year.year, year, year.replace(year=year.year + 1)),
            (f"{day:%Y%m%d}", day, day + timedelta(days=1)),
            (round(time.timestamp() * 1000), time, time + timedelta(milliseconds=1)),
        ]
    )
    test = period_test(operator, "milliseconds", start, stop)
    if path == "at":
        test = f'if type == "number" then . {operator} {bound} else {test} end'
    return Condition([f"{path}{operator}{bound}"], any_value(path, test))


def malformed_bound(random):
    """Return an amount or a time as a person may write it, which jq reads as neither."""
    amount, time = random.choice([1000, 12400, 2500000]), random.choice(TIMES)
    amounts = [f"{amount:,}", f"${amount}", f"{amount // 1000}k", f"{amount},50", f"{amount} EUR"]
    forms = ["%d.%m.%Y", "%Y/%m/%d", "%a, %d %b %Y %T GMT", "%F %T CST", "%dd"]
    return random.choice([*amounts, *map(time.strftime, forms)])


def text_bound_condition(random):
    path, operator = random.choice(["amount", "code", "day"]), random.choice(RANGES)
    bound = malformed_bound(random)
    test = f"strings {operator} {json.dumps(bound)}"
    return Condition([f'{path}{operator}"{bound}"'], any_value(path, test))


WEIGHTS_BY_KIND = {
    number_condition: 5,
    code_condition: 1,
    imported_condition: 2,
    long_list_condition: 1,
    quoted_condition: 1,
    id_condition: 1,
    keyword_condition: 2,
    text_condition: 2,
    time_condition: 4,
    zoned_condition: 3,
    numeric_time_condition: 1,
    text_bound_condition: 1,
}


def random_search(random):
    first, second = random.choices([*WEIGHTS_BY_KIND], [*WEIGHTS_BY_KIND.values()], k=2)
    one, other = first(random), second(random)
    is_same_path = re.split("[|!^<>=]", one.where[0])[0] in other.where[0]
    if is_same_path or one.zone or other.zone or random.random() < 0.7:
        return one
    as_written = " and ".join(part.as_written or part.jq for part in (one, other))
    return Condition(one.where + other.where, f"{one.jq} and {other.jq}", as_written)


def ask_jq(messages, tests, directory):
    """Return the ids that each test selects."""
    events = re.sub(r'("id": ?)([0-9]{16})', r'\1"\2"', "\n".join(messages))  # Difference 5
    answers = [f"[.[] | select(.value | {test}) | .key + 1]" for test in tests]
    program = directory / "searches.jq"
    program.write_text(f"{JQ_DEFINITIONS} to_entries | {', '.join(answers)}", encoding="utf-8")
    command = ["jq", "--slurp", "--compact-output", "--from-file", program]
    output = subprocess.check_output(command, input=events, encoding="utf-8")
    return [set(json.loads(line)) for line in output.splitlines()]


async def ask_replog(log, condition):
    watcher = CommitWatcher()
    watcher.visible_id = log.head.last_id
    topics = TopicReader(log, None, watcher, stopping=asyncio.Event())
    zone = condition.zone and parse_zone(condition.zone)
    search = SearchFilter(where=parse_conditions(condition.where, zone=zone))
    plan = ReadPlan(SimpleNamespace(reader=None, topics=topics), Selection(None, search=search))
    page = await plan.find_page(1, log.head.last_id, last_count=None, limit=None, within_s=None)
    lines = b"".join([chunk async for chunk in plan.entries(page.first, page.last)])
    return {json.loads(line)["id"] for line in lines.splitlines()}


@needs("jq")
@pytest.mark.parametrize("seed", slow_except(range(5), 0))
async def test_searches_with_and_without_the_index_agree_with_jq(tmp_path, monkeypatch, seed):
    # These limits let the index of a small log select single entries.
    monkeypatch.setattr(field_table, "GROUP_BYTES", 100)
    monkeypatch.setattr(field_table, "RECORD_SHARE_MAX", 0.9)
    monkeypatch.setattr(field_table, "FEW_GROUPS", EVENTS)
    lookups = Mock(wraps=check_candidates)
    monkeypatch.setattr("replog.node.reading.topics.check_candidates", lookups)
    random = Random(seed)
    messages = [random.choice(WRITERS)(random_event(random)) for _ in range(EVENTS)]
    searches = [random_search(random) for _ in range(SEARCHES)]
    answers = ask_jq(messages, [search.jq for search in searches], tmp_path)
    assert sum(0 < len(answer) < EVENTS for answer in answers) > 0.8 * SEARCHES

    async def compare(log):
        for search, expected in zip(searches, answers, strict=True):
            wrong = expected ^ await ask_replog(log, search)
            assert [messages[one - 1] for one in sorted(wrong)] == [], search

    (tmp_path / "log").mkdir()
    log = open_log(PosixFilesystem(), directory=str(tmp_path / "log"), segment_bytes_max=10_000)
    with closing(log):
        for start in range(0, EVENTS, 10):
            append(log, *messages[start : start + 10])
        log.fields.is_enabled = False
        await compare(log)
        assert lookups.call_count == 0
        log.fields.is_enabled = True
        assert build_field_index(log) > 0.8 * EVENTS
        await compare(log)
        assert lookups.call_count > SEARCHES / 5


@needs("jq")
@pytest.mark.parametrize("seed", slow_except(range(3), 0))
def test_backup_searches_and_erasures_agree_with_jq(tmp_path, monkeypatch, seed):
    monkeypatch.chdir(tmp_path)
    random = Random(seed)
    messages = [random.choice(WRITERS)(random_event(random)) for _ in range(EVENTS // 5)]
    searches = [random_search(random) for _ in range(SEARCHES // 4)]
    answers = ask_jq(messages, [search.jq for search in searches], tmp_path)
    erasable = ask_jq(messages, [search.as_written or search.jq for search in searches], tmp_path)
    assert 0 < sum(map(set.__ne__, answers, erasable, strict=True)) < len(searches) / 2
    lock_directory(PosixFilesystem(), "data").close()
    for start in range(0, len(messages), 20):
        stored_node.append(*messages[start : start + 20])
    stored_node.write_state("a/process")
    stored_node.back_up("data", "backup")

    def run(*command, where):
        result = invoke(*command, "--json", *(f"--where={text}" for text in where))
        return {json.loads(line)["id"] for line in result.stdout.splitlines()}, result.stderr

    for search, expected, as_written in zip(searches, answers, erasable, strict=True):
        options = [f"--zone={search.zone}"] if search.zone else []
        assert run("get", "--backup", "backup", *options, where=search.where)[0] == expected, search
        if search.zone:  # An erasure takes no zone.
            continue
        shown, notes = run("erase", "backup", "archive", where=search.where)
        if as_written == expected:
            assert shown == expected, search
        else:
            assert (shown, "--confirm" in notes, "double quotes" in notes) == (set(), False, True)


@needs("jq")
def test_bound_that_jq_reads_neither_as_a_number_nor_as_a_time_is_refused():
    random = Random(0)
    bounds = {malformed_bound(random) for _ in range(200)} | {"1000", "2026-02-28T00:00:00Z"}
    program = "map(select([tonumber?, fromdate?] == []))"
    unreadable = json.loads(
        subprocess.check_output(["jq", program], input=json.dumps([*bounds]), text=True)
    )
    refused = set()
    for bound in bounds:
        try:
            parse_conditions([f"n{random.choice(RANGES)}{bound}"])
        except ConditionError:
            refused.add(bound)
    assert refused == {*unreadable}
    assert len(refused) == len(bounds) - 2
