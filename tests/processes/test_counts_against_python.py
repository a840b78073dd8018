"""Random counts with zones, sums and splits give the results of plain Python.

The expected values come from the data before it was encoded, and use none of the product's code.
"""

import csv
import json
from collections import defaultdict
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from random import Random
from urllib.parse import urlencode
from zoneinfo import ZoneInfo

import pytest

from replog import Client
from tests.cli.runner import invoke
from tests.support.cluster import MASTER, ProcessCluster, call
from tests.support.old_log import OldLog
from tests.support.variants import slow_except

ZONES = {
    "UTC": UTC,
    "America/Los_Angeles": ZoneInfo("America/Los_Angeles"),
    "Pacific/Kiritimati": ZoneInfo("Pacific/Kiritimati"),
    "+08:00": timezone(timedelta(hours=8)),
    "-03:30": timezone(-timedelta(hours=3, minutes=30)),
}
CLOCK_CHANGE = datetime(2026, 11, 1, 9, tzinfo=UTC)
VERSIONS = (
    *('"3.10"', '"3.1"', '"3.100"', "3.1", "3.10", "31e-1", '"100"', "100", "1e2", '"1e2"'),
    *('"1190000000000000101"', '"1190000000000000102"', "1190000000000000101"),
    *("true", '"true"', '"True"', "1", "null", '"null"', '""', '"\\u00e9"', '"é"'),
    *('["3.10","3.10",3.1]', "[]", "{}"),
)
CURRENCIES = ('"EUR"', '"EUR"', '"USD"', "978", '"978"', '["EUR","USD"]', None)
AMOUNTS = (
    *("0.1", "0.2", "-19.99", '"12400.00"', '"+0.005"', '"-7"', "1e3", "2.5E-3", "null", None),
    *("123456789012345678901234567890.123456789", "9007199254740993"),
)
ACTIONS = ("pay", "refund", "view", "login")
TOPICS = ("acme/a", "acme/b", "globex/a")


@dataclass(frozen=True)
class Event:
    """`texts` has the JSON of each field. `at` lacks a zone if the stored text does."""

    topic: str
    at: datetime
    texts: dict

    def values(self, name):
        """Return the distinct values of a field, each with its type."""
        value = json.loads(self.texts.get(name, "[]"), parse_int=Decimal, parse_float=Decimal)
        items = value if isinstance(value, list) else [value]
        return {typed(item) for item in items if not isinstance(item, dict)}

    def time(self, zone):
        return self.at.astimezone(zone) if self.at.tzinfo else self.at.replace(tzinfo=zone)

    @property
    def amount(self):
        text = self.texts.get("amount", "null").strip('"')
        return Fraction(0 if text == "null" else text)


def typed(value):
    is_number = type(value) in {int, Decimal}
    return ("number", Fraction(value)) if is_number else (type(value).__name__, value)


def random_event(entry_id):
    random = Random(entry_id)
    at = CLOCK_CHANGE + timedelta(minutes=random.randrange(-4000, 4000))
    clock = at.replace(tzinfo=None)
    at_text, at = random.choice(
        [
            (f'"{at.astimezone(ZONES["+08:00"]).isoformat()}"', at),
            (str(int(at.timestamp() * 1000)), at),
            (f'"{clock}"', clock),
            (f'"{clock.date()}"', clock.replace(hour=0, minute=0)),
        ]
    )
    texts = {
        "at": at_text,
        "action": f'"{random.choice(ACTIONS)}"',
        "user": str(random.randrange(30)),
        "version": random.choice(VERSIONS),
        "currency": random.choice(CURRENCIES),
        "amount": random.choice(AMOUNTS),
    }
    present = {name: text for name, text in texts.items() if text is not None}
    return Event(random.choice(TOPICS), at, present)


@dataclass(frozen=True, slots=True, kw_only=True)
class EventLog(OldLog):
    def entry(self, entry_id):
        event = random_event(entry_id)
        message = "{" + ",".join(f'"{name}":{text}' for name, text in event.texts.items()) + "}"
        return replace(OldLog.entry(self, entry_id), message=message, topic=event.topic)


LOG = EventLog(
    entries=1000,
    segments=3,
    is_busy=True,
    age=timedelta(days=5),
    end=CLOCK_CHANGE + timedelta(days=2),
)
ENTRIES = [(datetime.fromisoformat(entry.time), random_event(entry.id)) for entry in LOG]


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("node"), secondaries=0) as cluster:
        LOG.write(cluster.master.data)
        yield cluster.start_all().url(MASTER)


def random_filters(random, zone):
    """Return the parameters of some filters, and the entries that they select."""
    day = (CLOCK_CHANGE + timedelta(days=random.randrange(-2, 2))).date()
    next_day = day + timedelta(days=1)
    user = random.randrange(30)
    actions = random.sample(ACTIONS, 2)
    tests = [
        ({"topic": "acme/*"}, lambda _, event: event.topic.startswith("acme/")),
        ({"since": str(day)}, lambda stored, _: stored.astimezone(zone).date() >= day),
        ({"until": str(next_day)}, lambda stored, _: stored.astimezone(zone).date() <= day),
        ({"where": [f"at={day}"]}, lambda _, event: event.time(zone).date() == day),
        (
            {"where": [f"at>={day}", f"at<={next_day}"]},
            lambda _, event: day <= event.time(zone).date() <= next_day,
        ),
        ({"where": [f"user<={user}"]}, lambda _, event: int(event.texts["user"]) <= user),
        ({"where": [f"user!={user}"]}, lambda _, event: int(event.texts["user"]) != user),
        (
            {"where": [f"action|={action}" for action in actions]},
            lambda _, event: event.texts["action"].strip('"') in actions,
        ),
    ]
    parameters = {"where": []}
    selected = ENTRIES
    for more, test in random.sample(tests, random.randrange(4)):
        parameters = {**parameters, **more, "where": parameters["where"] + more.get("where", [])}
        selected = [entry for entry in selected if test(*entry)]
    return parameters, selected


def random_grouping(random, zone):
    """Return the parameters of a grouping, and a function that gives an entry's groups."""

    def day_of(time):
        return {typed(datetime(time.year, time.month, time.day, tzinfo=zone).isoformat())}

    return random.choice(
        [
            ({"field": "version"}, lambda _, event: event.values("version")),
            ({"field": "currency"}, lambda _, event: event.values("currency")),
            ({"per": "topic"}, lambda _, event: {typed(event.topic)}),
            ({"per": "day"}, lambda stored, _: day_of(stored.astimezone(zone))),
            ({"field": "at", "per": "day"}, lambda _, event: day_of(event.time(zone))),
        ]
    )


def summarize(entries, has_sum, groupings):
    """Return the count, the sum and, for each level of `groupings`, the groups by their values."""
    summary = {"count": len(entries)}
    if has_sum:
        summary["sum"] = sum(event.amount for _, event in entries)
    if groupings:
        groups_of, *inner = groupings
        members = defaultdict(list)
        for entry in entries:
            for value in groups_of(*entry):
                members[value].append(entry)
        summary["missing"] = sum(not groups_of(*entry) for entry in entries)
        summary["distinct"] = len(members)
        summary["groups"] = {
            value: summarize(group, has_sum, inner) for value, group in members.items()
        }
    return summary


def from_json(group):
    """Convert a response, or one of its groups, to the form of `summarize`."""
    summary = {"count": group["count"] if "count" in group else group["total"]}
    if "sum" in group:
        assert set(group["sum"]) <= set("-.0123456789")
        summary["sum"] = Fraction(group["sum"])
    if "groups" in group:
        groups = {typed(inner["value"]): from_json(inner) for inner in group["groups"]}
        assert len(groups) == len(group["groups"])
        summary |= {"missing": group["missing"], "distinct": group["distinct"], "groups": groups}
    return summary


def from_client(count, group, levels):
    summary = {"count": count}
    if group.sum is not None:
        assert isinstance(group.sum, Decimal)
        summary["sum"] = Fraction(group.sum)
    if levels:
        summary |= {"missing": group.missing, "distinct": group.distinct, "groups": {}}
        for inner in group.groups:
            value, count = inner
            value = value.isoformat() if isinstance(value, datetime) else value
            summary["groups"][typed(value)] = from_client(count, inner, levels - 1)
    return summary


def command_line(url, parameters):
    arguments = ["count", "--url", url]
    for name, values in parameters.items():
        for value in values if isinstance(values, list) else [values]:
            arguments += [value] if name == "field" else [f"--{name}", value]
    return arguments


@pytest.mark.parametrize("seed", slow_except(range(6), 0))
def test_http_the_client_and_the_command_agree_with_python(url, seed):
    random = Random(seed)
    for _ in range(25):
        zone_name, zone = random.choice(list(ZONES.items()))
        filters, entries = random_filters(random, zone)
        grouping, groups_of = random_grouping(random, zone)
        parameters = {**filters, **grouping, "zone": zone_name}
        groupings = [groups_of]
        if has_sum := random.random() < 0.7:
            parameters["sum"] = "amount"
        if split := random.choice([None, "currency", "version", "user"]):
            parameters["split"] = split
            groupings.append(lambda _, event, split=split: event.values(split))
        expected = summarize(entries, has_sum, groupings)

        response = call("GET", f"{url}/logs/counts?{urlencode(parameters, doseq=True)}")
        assert response.status_code == 200, response.text
        assert from_json(json.loads(response.text, parse_float=Decimal)) == expected, parameters

        with Client(url) as client:
            counts = client.count(**parameters)
            read = client.read(**filters, zone=zone_name)
            assert len(list(read)) == len(entries), parameters
        assert from_client(counts.total, counts, len(groupings)) == expected, parameters

        printed = invoke(*command_line(url, parameters), "--json").stdout
        assert from_json(json.loads(printed, parse_float=Decimal)) == expected, parameters


def test_csv_has_the_sum_of_each_day_and_action(url):
    zone = "America/Los_Angeles"
    parameters = {"field": "at", "per": "day", "zone": zone, "split": "action", "sum": "amount"}
    printed = invoke(*command_line(url, parameters), "-o", "csv").stdout
    _, *rows = csv.reader(printed.splitlines())
    members = defaultdict(list)
    for _, event in ENTRIES:
        day = str(event.time(ZONES[zone]).date())
        members[day, event.texts["action"].strip('"')].append(event.amount)
    found = {
        (day[:10], action): (int(count), Fraction(total)) for count, total, day, action in rows
    }
    assert found == {key: (len(amounts), sum(amounts)) for key, amounts in members.items()}
