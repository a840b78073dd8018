"""Searches of realistic events give the answers that jq gives.

These differences are intended, and the functions below refer to them by number:

1. A condition has no types, and a CSV file has only strings. `=42` therefore also finds "42", and
   a range also reads a number in a string.
2. A path that leads to an array means any of its elements, so that no wildcard is needed.
3. A missing field is not null, and null, NaN and booleans lie in no range. jq orders values of all
   types, so its `.amount < 5` would select every event without an amount.
4. Times are compared as instants, because the text of a time depends on its writer's zone.
5. Large integers are exact. jq 1.6 rounds them to doubles, so jq gets them as strings.
6. A stored number with an exponent is equal only to its own text, because every search would
   otherwise have to decode each entry that has an exponent. A range finds such a number.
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

import pytest

from replog.node.reading.read_plan import ReadPlan, Selection
from replog.node.reading.reads import CommitWatcher
from replog.node.reading.topics import TopicReader
from replog.storage.files import PosixFilesystem
from replog.storage.search import field_table
from replog.storage.search.condition_parser import parse_conditions
from replog.storage.search.search import SearchFilter, check_candidates
from tests.storage.logs import append, build_field_index, open_log
from tests.support.tools import needs
from tests.support.variants import slow_except

EVENTS = 300
SEARCHES = 150

# --- events, and how four languages write them --------------------------------------------------

AMOUNTS = [0.0, -0.0, 0.07, 1.0, 9.5, 10.0, 100.0, 100.01, 1000.0, 12400.0, -9.5, -100.0]
RATES = [0.0, 0.00001, 0.0000002, 0.25, 1.0, 1e16, 1e21]
IDS = [2**53 + offset for offset in range(-1, 4)]
NAMES = ["ann", "Ann", "Zoë", "R&D <ops>", "a/b", 'say "hi"', "李", "😀", "", "1.1", "1.10"]
TIMES = [
    datetime(2026, 2, 28, tzinfo=UTC) + timedelta(hours=hours, milliseconds=milliseconds)
    for hours in (-25, -1, 0, 1, 23, 24)
    for milliseconds in (0, 250)
]


def random_event(random):
    event = {
        "id": random.choice(IDS),
        "at": random.choice(TIMES),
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
    if "at" in event:
        event["at"] = event["at"].isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return encode(event, shortest_float)


def as_go(event):
    if "at" in event:
        local_time = event["at"].astimezone(timezone(timedelta(hours=1)))
        event["at"] = local_time.isoformat().replace(".250000", ".25")
    text = encode(event, shortest_float)
    return re.sub("[<>&]", lambda match: f"\\u{ord(match[0]):04x}", text)


def as_c(event):
    """A C program prints a Unix time, and uses `%f` for floats. json-c escapes a slash."""
    if "at" in event:
        event["at"] = event["at"].timestamp()
    return encode(event, "{:f}".format).replace("/", "\\/")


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


WRITERS = [as_python, as_pandas, as_javascript, as_go, as_c]

# --- searches, and the same searches for jq -----------------------------------------------------

JQ_DEFINITIONS = r"""
def field($key): objects | select(has($key)) | .[$key] | if type == "array" then .[] else . end;
def number: (numbers | select(isnan | not)), (strings | select(test("^[0-9.]+$")) | tonumber);
def milliseconds:
  if type == "number" then . * 1000
  else capture("(?<clock>.{19})(?<fraction>[.][0-9]+)?(Z|[+](?<hours>..):00)")
    | (.clock + "Z" | fromdate) + ("0" + (.fraction // "") | tonumber)
      - 3600 * (.hours // "0" | tonumber)
    | . * 1000
  end;
"""
"""`field` has the differences 2 and 3, `number` 1 and 3, and `milliseconds` 4."""

RANGES = ["<", "<=", ">", ">="]
EQUALITIES = ["=", "=", "|=", "!="]
NUMBERS_BY_PATH = {
    "amount": AMOUNTS,
    "items.price": AMOUNTS,
    "rate": RATES,
    "user.id": [float(number) for number in range(-3, 30)],
}
EXPONENT = re.compile(r'"rate": ?[0-9.]+e')


class Condition(NamedTuple):
    where: list[str]
    jq: str


def any_value(path, test):
    fields = " | ".join(f'field("{key}")' for key in path.split("."))
    return f"any({fields}; {test})"


def equality(random, path, literals_by_text):
    """Each text of a condition stands for some JSON literals (difference 1)."""
    operator = random.choice(EQUALITIES)
    texts = random.sample(sorted(literals_by_text), 2 if operator == "|=" else 1)
    tests = [f". == {literal}" for text in texts for literal in literals_by_text[text]]
    jq = any_value(path, " or ".join(tests))
    where = [f"{path}{operator}{text}" for text in texts]
    return Condition(where, f"({jq} | not)" if operator == "!=" else jq)


def number_condition(random):
    path, numbers = random.choice([*NUMBERS_BY_PATH.items()])
    spell = random.choice([repr, shortest_float, "{:.2f}".format])
    texts = [spell(number) for number in numbers]
    if random.random() < 0.6:
        return equality(random, path, {text: [text] for text in texts})
    operator, bound = random.choice(RANGES), random.choice(texts)
    return Condition([f"{path}{operator}{bound}"], any_value(path, f"number {operator} {bound}"))


def id_condition(random):
    """All ids have 16 digits, so jq can order them as strings (difference 5)."""
    if random.random() < 0.6:
        return equality(random, "id", {str(one): [f'"{one}"'] for one in IDS})
    operator, bound = random.choice(RANGES), random.choice(IDS)
    return Condition([f"id{operator}{bound}"], any_value("id", f'. {operator} "{bound}"'))


def keyword_condition(random):
    path = random.choice(["paid", "amount"])
    return equality(random, path, {text: [text] for text in ("true", "false", "null")})


def text_condition(random):
    path, name = random.choice(["user.name", "tags"]), random.choice(NAMES)
    kind = random.choice(["equality", "equality", "prefix", "range"])
    if kind == "prefix":
        test = f"startswith({json.dumps(name[:2])})"
        return Condition([f"{path}^={name[:2]}"], any_value(path, test))
    if kind == "range":
        operator, bound = random.choice(RANGES), random.choice(["ann", "Zoë", "李"])
        return Condition([f"{path}{operator}{bound}"], any_value(path, f'. {operator} "{bound}"'))
    return equality(random, path, {name: [json.dumps(name)] for name in NAMES})


def time_condition(random):
    operator, time = random.choice(RANGES), random.choice(TIMES)
    if random.random() < 0.3:
        time = time.replace(hour=0, microsecond=0)
        bound = str(time.date())
    else:
        bound = time.astimezone(timezone(timedelta(hours=random.choice([-5, 0, 9])))).isoformat()
    test = f"milliseconds {operator} {time.timestamp() * 1000}"
    return Condition([f"at{operator}{bound}"], any_value("at", test))


def random_search(random):
    kinds = [number_condition, id_condition, keyword_condition, text_condition, time_condition]
    first, second = random.choices(kinds, weights=[4, 1, 1, 2, 1], k=2)
    one, other = first(random), second(random)
    is_same_path = re.split("[|!^<>=]", one.where[0])[0] in other.where[0]
    if is_same_path or random.random() < 0.7:
        return one
    return Condition(one.where + other.where, f"{one.jq} and {other.jq}")


def ask_jq(messages, searches, directory):
    """Return the ids that each search selects."""
    events = re.sub(r'("id": ?)([0-9]{16})', r'\1"\2"', "\n".join(messages))  # Difference 5
    answers = [f"[.[] | select(.value | {search.jq}) | .key + 1]" for search in searches]
    program = directory / "searches.jq"
    program.write_text(f"{JQ_DEFINITIONS} to_entries | {', '.join(answers)}", encoding="utf-8")
    command = ["jq", "--slurp", "--compact-output", "--from-file", program]
    output = subprocess.check_output(command, input=events, encoding="utf-8")
    return [set(json.loads(line)) for line in output.splitlines()]


async def ask_replog(log, where):
    watcher = CommitWatcher()
    watcher.visible_id = log.head.last_id
    topics = TopicReader(log, None, watcher, stopping=asyncio.Event())
    search = SearchFilter(where=parse_conditions(where, is_literal=False))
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
    answers = ask_jq(messages, searches, tmp_path)
    assert sum(0 < len(answer) < EVENTS for answer in answers) > 0.8 * SEARCHES
    with_exponent = {one for one, text in enumerate(messages, 1) if EXPONENT.search(text)}

    async def compare(log):
        for search, expected in zip(searches, answers, strict=True):
            wrong = expected ^ await ask_replog(log, search.where)
            if any(re.match("rate[|!]?=", text) for text in search.where):
                wrong -= with_exponent  # Difference 6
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
        assert lookups.call_count > SEARCHES / 4
