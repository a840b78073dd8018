"""Counts on real nodes equal those of plain Python, over HTTP, in the clients and the command."""

import copy
import csv
import json
import pickle
from collections import Counter
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from decimal import ROUND_FLOOR, Decimal, Inexact, localcontext
from itertools import pairwise
from random import Random
from urllib.parse import urlencode, urljoin
from zoneinfo import ZoneInfo

import msgspec
import pytest

from replog import AsyncClient, Client, Counts, NotAllowedError, SumError, TrimmedError
from replog.client.reading import counts as client_counts
from replog.credentials.tokens import add_token
from replog.query.groups import GROUPS_MAX
from tests.cli.runner import invoke
from tests.support.cluster import MASTER, S1, ProcessCluster, call, responds
from tests.support.old_log import OldLog
from tests.support.waiting import wait_until

SEED = 7
ACTIONS = ("login", "view", "pay", "Zoë's refund")
GROUPS = [
    (100, ["100", "100.0", "1e2"]),
    (Decimal("0.1"), ["0.1", "0.10"]),
    (0, ["0", "-0.0"]),
    (2**53 + 1, [str(2**53 + 1)]),
    (2**53, [str(2**53)]),
    (10**30, [str(10**30), "1e30"]),
    (True, ["true"]),
    (None, ["null"]),
    ("é", ['"é"', r'"\u00e9"']),
    *(
        (text, [json.dumps(text)])
        for text in (
            *("100", "100.00", "1e+2", "+100.00", "0.100", "-0", "0100", "1e2", str(2**53 + 1)),
            *("true", "True", "null", "NaN", "Infinity", "", " a=b ", "2026-03-29"),
            *("2026-03-29T10:00Z", "2026-03-29T11:00+01:00"),
        )
    ),
]
"""The value of each group, and the JSON texts that belong to it."""
CLOCK_CHANGES = [
    datetime(2026, month, day, tzinfo=UTC) for month, day in ((3, 29), (4, 4), (9, 6), (10, 25))
]
ZONES = ("UTC", "Europe/Berlin", "America/Santiago", "Asia/Kathmandu", "Australia/Lord_Howe")


@dataclass(frozen=True, slots=True, kw_only=True)
class EventLog(OldLog):
    def entry(self, entry_id):
        random = Random(f"{SEED}/{entry_id}")
        at = random.choice(CLOCK_CHANGES) + timedelta(seconds=random.randrange(-99_999, 99_999))
        unix_time = int(at.timestamp())
        local_time = at.astimezone(ZoneInfo("Asia/Tokyo")).isoformat()
        event = {
            "action": random.choice(ACTIONS),
            "user": {"id": random.randrange(40)},
            "tags": random.choices("abc", k=random.randrange(4)),
            "unix": unix_time,
            "at": random.choice([at.isoformat(), local_time, unix_time, unix_time * 1000]),
        }
        message = json.dumps(event, ensure_ascii=False)
        topic = random.choice(["acme/a", "acme/b", "globex/a"] * 20 + ["rare"])
        return replace(OldLog.entry(self, entry_id), message=message, topic=topic)


LOG = EventLog(
    entries=1500,
    segments=3,
    is_busy=True,
    age=timedelta(days=4),
    end=datetime(2026, 10, 27, tzinfo=UTC),
)
ENTRIES = [(entry, json.loads(entry.message)) for entry in LOG]
SINCE = "2026-10-24T11:30:00.000Z"
FILTERS = {
    "": lambda entry, event: True,
    "topic=acme/*": lambda entry, event: entry.topic.startswith("acme/"),
    "topic=rare": lambda entry, event: entry.topic == "rare",
    "where=action=pay&by=shop": lambda entry, event: (event["action"], entry.by) == ("pay", "shop"),
    "contains=Zoë&topic=acme/a": lambda entry, event: (
        "Zoë" in entry.message and entry.topic == "acme/a"
    ),
    "where=user.id<9&from=77": lambda entry, event: event["user"]["id"] < 9 and entry.id >= 77,
    f"since={SINCE}&until=2026-10-26": lambda entry, event: SINCE <= entry.time < "2026-10-26",
    "where=action=absent": lambda entry, event: False,
}
GROUPINGS = {
    "field=action": lambda entry, event: [event["action"]],
    "field=user.id": lambda entry, event: [event["user"]["id"]],
    "field=user": lambda entry, event: [],
    "field=tags": lambda entry, event: set(event["tags"]),
    "field=tags.1": lambda entry, event: event["tags"][1:2],
    "per=topic": lambda entry, event: [entry.topic],
    "per=by": lambda entry, event: [entry.by],
}


@pytest.fixture(scope="module")
def urls(tmp_path_factory):
    """Two nodes with `LOG`. A test that appends uses its own topic."""
    with ProcessCluster(tmp_path_factory.mktemp("counts"), secondaries=1) as cluster:
        LOG.write(*(node.data for node in cluster.node.values()))
        cluster.start_all()
        wait_until(
            lambda: all(responds(f"{url}/topics") for url in cluster.urls), "the topic indexes"
        )
        yield cluster.urls


def append(url, messages, topic):
    body = json.dumps([{"message": message, "topic": topic} for message in messages])
    assert call("POST", f"{url}/logs", body=body).status_code == 200


def count(urls, query, between_pages=lambda: None):
    """Return the total, the missing entries and the groups. The pages alternate between nodes."""
    path = f"/logs/counts?{query}"
    pages = []
    while path:
        response = call("GET", urls[len(pages) % len(urls)] + path)
        assert response.status_code == 200, response.text
        pages.append(json.loads(response.text, parse_float=Decimal))
        link = response.links.get("next")
        assert pages[-1]["complete"] == (link is None)
        path = link and urljoin(path, link["url"])
        between_pages()
    groups = Counter()
    for page in pages:
        groups.update({group["value"]: group["count"] for group in page["groups"]})
    return sum(page["total"] for page in pages), sum(page["missing"] for page in pages), groups


def search(url, query):
    response = call("GET", f"{url}/logs?{query}")
    assert response.status_code == 200, response.text
    return len(response.json())


@pytest.mark.parametrize("filters", FILTERS)
def test_groups_equal_those_of_python_whole_and_in_pages(urls, filters):
    selected = [pair for pair in ENTRIES if FILTERS[filters](*pair)]
    query = f"to={LOG.entries}&{filters}".rstrip("&")
    assert count(urls, query) == (len(selected), 0, {})
    for grouping, values_of in GROUPINGS.items():
        values = [values_of(*pair) for pair in selected]
        groups = Counter(value for some in values for value in some)
        expected = len(selected), sum(not some for some in values), groups
        assert count(urls, f"{query}&{grouping}&scan_for=0") == expected, grouping
        assert count(urls, f"{query}&{grouping}") == expected, grouping


def label(time, per):
    """Return what all times of an interval have in common. `time` is in the interval's zone."""
    if per == "week":
        return time.isocalendar()[:2]
    units = ("year", "month", "day", "hour", "minute", "second")
    clock = time.timetuple()[: units.index(per) + 1]
    return (clock, time.utcoffset()) if per in units[3:] else clock


@pytest.mark.parametrize("zone", ZONES)
@pytest.mark.parametrize("per", ["second", "minute", "hour", "day", "week", "month", "year"])
def test_intervals_equal_those_of_python_across_clock_changes(urls, per, zone):
    times = {
        "": [datetime.fromisoformat(entry.time) for entry, _ in ENTRIES],
        "&field=at": [datetime.fromtimestamp(event["unix"], UTC) for _, event in ENTRIES],
    }
    for field, expected in times.items():
        _, missing, groups = count(urls, f"to={LOG.entries}&per={per}&zone={zone}{field}")
        starts = list(map(datetime.fromisoformat, groups))
        assert (missing, starts) == (0, sorted(starts))
        labels = [label(start, per) for start in starts]
        wanted = Counter(label(time.astimezone(ZoneInfo(zone)), per) for time in expected)
        assert list(zip(labels, groups.values(), strict=True)) == [
            (name, wanted.pop(name)) for name in labels
        ]
        assert not wanted
        just_before = [
            (start - timedelta(seconds=1)).astimezone(ZoneInfo(zone)) for start in starts
        ]
        assert all(label(time, per) != name for time, name in zip(just_before, labels, strict=True))


def test_times_at_the_ends_of_the_calendar_are_counted_or_missing(urls):
    times = ["0001-01-01", "0001-01-01T00:30:00Z", "9999-12-31", "9999-12-31T23:30:00Z", "2026-03"]
    append(urls[0], [json.dumps({"at": time}) for time in times], "ends")
    for zone in ("UTC", "Asia/Tokyo", "America/New_York"):
        for per in ("hour", "day", "week", "year"):
            _, missing, groups = count(urls, f"topic=ends&field=at&per={per}&zone={zone}")
            assert missing + groups.total() == len(times)
            assert missing == 0 or zone != "UTC"


def test_string_is_grouped_by_its_text_and_a_number_by_its_value(urls):
    texts = [text for _, spellings in GROUPS for text in spellings]
    without_value = ["text", "{}", '{"v":{"a":1}}', '{"v":[]}', '{"v":NaN}', '{"v":100']
    append(urls[0], [*(f'{{"v":{text}}}' for text in texts), *without_value], "spellings")
    _, missing, groups = count(urls, "topic=spellings&field=v")
    assert missing == len(without_value)
    assert groups == {value: len(spellings) for value, spellings in GROUPS}


@pytest.mark.parametrize("zone", ["America/New_York", "Europe/Berlin", "Asia/Tokyo"])
def test_search_for_a_day_finds_as_many_entries(urls, zone):
    times = ["2026-03-29", "2026-03-29T22:30:00Z", "2026-03-28 23:30 CET", 1774735200, "soon"]
    append(urls[0], [json.dumps({"at": time}) for time in times], zone)
    _, missing, groups = count(urls, f"topic={zone}&field=at&per=day&zone={zone}")
    assert (missing, groups.total()) == (1, 4)
    for start, number in groups.items():
        assert search(urls[0], f"topic={zone}&where=at={start[:10]} {zone}") == number


@pytest.mark.parametrize("zone", [*ZONES, "America/New_York"])
def test_clock_without_a_zone_is_counted_and_found_in_the_named_zone(urls, zone):
    half_hours = [timedelta(minutes=30 * number) for number in range(-20, 20)]
    clocks = [day.replace(tzinfo=None) + shift for day in CLOCK_CHANGES for shift in half_hours]
    forms = ("%FT%R", "%F %T.%f", "%F %I:%M %p", "%Y%m%dT%H%M%S")
    texts = [clock.strftime(form) for clock in clocks for form in forms]
    topic = f"clocks/{zone}"
    append(urls[0], [json.dumps({"t": text}) for text in texts], topic)

    def found(*conditions):
        return search(urls[0], urlencode({"topic": topic, "where": conditions}, doseq=True))

    days = count(urls, f"topic={topic}&field=t&per=day&zone={zone}")[2]
    written = Counter(str(clock.date()) for clock in clocks for _ in forms)
    assert {start[:10]: number for start, number in days.items()} == written
    assert {day: found(f"t={day} {zone}") for day in written} == written
    hours = count(urls, f"topic={topic}&field=t&per=hour&zone={zone}")[2]
    for start, stop in pairwise(hours):
        assert found(f"t>={start}[{zone}]", f"t<{stop}[{zone}]") == hours[start], start


def test_limit_keeps_the_largest_groups_of_all_entries(urls):
    users = Counter(event["user"]["id"] for _, event in ENTRIES)
    largest = sorted(users.items(), key=lambda group: (-group[1], str(group[0])))[:5]
    body = call("GET", f"{urls[0]}/logs/counts?field=user.id&limit=5&to={LOG.entries}").json()
    assert [(group["value"], group["count"]) for group in body["groups"]] == largest
    assert (body["total"], body["distinct"]) == (LOG.entries, len(users))


def test_pages_leave_out_later_appends_and_a_repeated_count_has_them(urls):
    appended = []

    def append_one():
        append(urls[0], ['{"n":1}'], "later")
        appended.append(1)

    append_one()
    assert count(urls, "topic=later&field=n&scan_for=0", append_one) == (1, 0, {1: 1})
    assert len(appended) > 2
    assert count(urls, "topic=later&field=n")[2] == {1: len(appended)}


@pytest.mark.parametrize(
    ("query", "parameter"),
    [
        *((f"field={path}", "field") for path in ("a[0]", "$.a", "a=b", "n>1", "a!", "*", "")),
        ("field=a&per=topic", "field"),
        ("per=days", "per"),
        ("per=day&zone=Berlin", "zone"),
        ("per=day&zone=../UTC", "zone"),
        ("per=day&zone=CET", "zone"),
        ("per=day&limit=3", "limit"),
        ("limit=3", "limit"),
        ("field=a&limit=3&scan_for=1", "limit"),
        ("where=n>=1,000", "where"),
        ("last=3", "last"),
    ],
)
def test_count_that_would_mislead_is_refused(urls, query, parameter):
    response = call("GET", f"{urls[0]}/logs/counts?{query}")
    assert (response.status_code, response.json()["parameter"]) == (400, parameter)


def test_count_of_a_trimmed_log_says_so_or_is_refused(tmp_path):
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        LOG.write(cluster.master.data)
        first_id = int(cluster.master.segment_files()[1].stem)
        replace(LOG, first_id=first_id).write(cluster.master.data)
        cluster.start_all()

        def ask(query):
            return cluster.request(MASTER, "GET", f"/logs/counts?{query}").json()

        assert (ask("")["total"], ask("")["trimmed"]) == (LOG.entries + 1 - first_id, True)
        assert ask("since=2026-01-01")["status"] == ask("from=2")["status"] == 410
        assert ask("since=2026-10-26")["trimmed"] is ask(f"from={first_id}")["trimmed"] is False


def test_period_after_the_last_trimmed_entry_is_counted_also_after_a_restart(tmp_path):
    with ProcessCluster(tmp_path, secondaries=0) as cluster, Client(cluster.urls) as client:
        LOG.write(cluster.master.data)
        first_id = int(cluster.master.segment_files()[1].stem)
        last_trimmed = datetime.fromisoformat(LOG.entry(first_id - 1).time)
        just_after = last_trimmed + timedelta(milliseconds=1)
        assert just_after < datetime.fromisoformat(LOG.entry(first_id).time)
        cluster.start_all()
        cluster.request(MASTER, "POST", "/trim", json.dumps({"to": first_id})).raise_for_status()
        wait_until(lambda: client.count().trimmed, "the trim")
        assert "trimmed" in invoke("count", "--url", cluster.master.url).stderr
        for _ in range(2):
            assert client.count(since=just_after) == Counts(
                LOG.entries + 1 - first_id, 0, 0, trimmed=False, groups=[]
            )
            with pytest.raises(TrimmedError):
                client.count(since=last_trimmed)
            cluster.stop(MASTER)
            cluster.start_all()


@pytest.mark.slow
def test_too_many_groups_are_refused_but_the_client_adds_up_their_pages(tmp_path):
    numbers = range(GROUPS_MAX + 1)
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        url = cluster.start_all().master.url
        for start in numbers[::10_000]:
            append(url, [f'{{"n":{number}}}' for number in numbers[start : start + 10_000]], "n")
        assert call("GET", f"{url}/logs/counts?field=n").json()["parameter"] == "field"
        assert call("GET", f"{url}/logs/counts?field=n&from=2").json()["distinct"] == GROUPS_MAX
        assert not call("GET", f"{url}/logs/counts?field=n&scan_for=300").json()["complete"]
        with Client(url) as client:
            assert dict(client.count("n").groups) == dict.fromkeys(numbers, 1)


def test_customer_counts_only_its_own_entries(tmp_path):
    file = str(tmp_path / "tokens")
    add_token(file, "nodes", "node")
    admin, customer = add_token(file, "me", "admin"), add_token(file, "acme", "read:acme/")
    own = Counter(entry.topic for entry, _ in ENTRIES if entry.topic.startswith("acme/"))
    options = ("--tokens", file, "--secrets-dir", str(tmp_path))
    with ProcessCluster(tmp_path, secondaries=0, master_options=options, token=admin) as cluster:
        LOG.write(cluster.master.data)
        cluster.start_all()
        with Client(cluster.urls, token=admin) as client:  # The node caches these counts.
            assert client.count(per="topic").total == client.count().total == LOG.entries
        with Client(cluster.urls, token=customer) as client:
            for topic in (None, "acme/*"):
                assert dict(client.count(per="topic", topic=topic).groups) == own
                assert client.count(topic=topic).total == own.total()
                assert client.count("action", where=["at^="], topic=topic).total == own.total()
            for topic in ("*", "acme*", ["acme/a", "globex/a"]):
                with pytest.raises(NotAllowedError):
                    client.count(topic=topic)


# --- the clients and the command ----------------------------------------------------------------


@pytest.fixture
def _short_pages(monkeypatch):
    monkeypatch.setattr(client_counts, "SCAN_FOR_S", 0)


@pytest.mark.usefixtures("_short_pages")
def test_client_adds_up_pages_before_it_applies_the_limit(urls):
    body = call("GET", f"{urls[0]}/logs/counts?field=user.id&limit=9&topic=acme/*").json()
    with Client(urls) as client:
        counts = client.count("user.id", limit=9, topic="acme/*")
    assert counts.groups == [(group["value"], group["count"]) for group in body["groups"]]
    assert (counts.total, counts.distinct) == (body["total"], body["distinct"])


def test_value_of_each_group_finds_its_entries_in_a_dict(urls):
    values = ["1", '"1.0"', "true", "0.10", "null", '"\\"a\\""', '"01"', "9" * 5000, '"\\ud83d"']
    append(urls[0], [f'{{"v":{value}}}' for value in values], "typed")
    with Client(urls) as client:
        groups = client.count("v", topic="typed").groups
        long = Decimal("9" * 5000)
        expected = ['"a"', Decimal("0.1"), "01", 1, "1.0", long, None, True, "\ud83d"]
        assert [repr(value) for value, _ in groups] == list(map(repr, expected))
        for value, _ in groups[:5] + groups[6:8]:  # The other two fit into no condition.
            entries = client.read(topic="typed", where={"v": value})
            assert value in [
                json.loads(entry.message, parse_float=Decimal)["v"] for entry in entries
            ]


@pytest.mark.anyio
@pytest.mark.usefixtures("_short_pages")
async def test_async_client_returns_a_repeated_hour_twice(urls):
    async with AsyncClient(urls) as client:
        night = ["at>=2026-10-24T23:00Z", "at<2026-10-25T03:00Z"]
        counts = await client.count("at", per="hour", zone="Europe/Berlin", where=night)
    hours = [start.isoformat()[11:] for start, _ in counts.groups]
    assert hours == ["01:00:00+02:00", "02:00:00+02:00", "02:00:00+01:00", "03:00:00+01:00"]


@pytest.mark.usefixtures("_short_pages")
def test_client_continues_at_another_node_if_its_node_is_killed(tmp_path, monkeypatch):
    served = []
    send_read = client_counts.send_read

    async def kill_after_the_first_page(*arguments, **options):
        response = await send_read(*arguments, **options)
        served.append(response.url)
        if len(served) == 1:
            cluster.kill(MASTER if response.url == cluster.master.url else S1)
        return response

    monkeypatch.setattr(client_counts, "send_read", kill_after_the_first_page)
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        LOG.write(*(node.data for node in cluster.node.values()))
        with Client(cluster.start_all().urls) as client:
            counts = client.count("action")
    assert dict(counts.groups) == Counter(event["action"] for _, event in ENTRIES)
    assert len(set(served)) == 2


def test_command_prints_a_total_a_table_or_json(urls):
    append(urls[0], ['{"v":"a\\nb"}', '{"v":0.5}', '{"v":0.50}', "text"], "printed")

    def run(*arguments):
        return invoke("count", *arguments, "--topic", "printed", "--url", urls[0])

    assert run().stdout == "4\n"
    assert run("--contains", "text").stdout == "1\n"
    assert run("v").stdout == "ENTRIES\tVALUE\n2\t0.5\n1\ta\\nb\n"
    assert "1 of 4" in run("v").stderr
    assert run("v", "--limit", 1, "-o", "raw").stdout == "2\t0.5\n"
    for arguments, query in ((["v"], "field=v"), (["--per", "year"], "per=year"), ([], "to=99999")):
        body = call("GET", f"{urls[0]}/logs/counts?topic=printed&{query}").json()
        assert json.loads(run(*arguments, "--json").stdout) | {"complete": True} == body
    for refused in (
        "--per days",
        "--per day --limit 3",
        "--limit 3",
        "--from 1 --since 1d",
        "v[0]",
        "--split v",
        "v -o csv --json",
    ):
        result = run(*refused.split())
        assert (result.exit_code, result.stdout) == (2, ""), refused


# --- sums and splits ----------------------------------------------------------------------------

PAYMENTS = [
    '{"kind":"refund","code":"3.10","amount":-5.25}',
    '{"kind":"refund","code":"3.10","amount":"-0.75"}',
    '{"kind":"refund","code":"3.1","amount":1e-7}',
    '{"kind":"refund","code":3.1}',
    '{"kind":"refund","amount":2}',
    '{"kind":"=1+1","code":["","=2+2"],"amount":1}',
    '{"kind":"=1+1","amount":10}',
    '{"amount":100}',
]
PAYMENT_ROWS = [
    ["2", "-6.00", "refund", "3.10"],
    ["1", "0", "refund", "3.1"],
    ["1", "0.0000001", "refund", '"3.1"'],
    ["1", "2.0000000", "refund", ""],
    ["1", "1", "=1+1", '""'],
    ["1", "1", "=1+1", "=2+2"],
    ["1", "", "=1+1", ""],
]


@pytest.fixture(scope="module")
def count_payments(urls):
    """Return a function that runs the command on `PAYMENTS`."""
    append(urls[0], PAYMENTS, "payments")
    return lambda options: invoke("count", *options.split(), "--topic=payments", "--url", urls[0])


def to_json(group):
    fields = {"value": group.value, "count": group.count, "sum": str(group.sum)}
    if group.groups or group.missing:
        inner = list(map(to_json, group.groups))
        fields |= {"missing": group.missing, "distinct": group.distinct, "groups": inner}
    return fields


@pytest.mark.usefixtures("_short_pages")
@pytest.mark.parametrize("split", ["user.id", "tags"])
def test_client_adds_up_both_levels_of_all_pages_in_any_decimal_context(urls, split):
    query = f"field=action&split={split}&sum=unix&to={LOG.entries}"
    assert not call("GET", f"{urls[0]}/logs/counts?{query}&scan_for=0").json()["complete"]
    body = call("GET", f"{urls[0]}/logs/counts?{query}&limit=3").json()
    with Client(urls) as client, localcontext(prec=2, rounding=ROUND_FLOOR, traps=[Inexact]):
        counts = client.count("action", split=split, sum="unix", limit=3, to=LOG.entries)
    assert list(map(to_json, counts.groups)) == body["groups"]
    assert counts.sum == sum(event["unix"] for _, event in ENTRIES)
    assert counts.distinct == len(ACTIONS)


@pytest.mark.usefixtures("count_payments")
def test_group_is_a_pair_that_keeps_its_attributes_in_a_copy(urls):
    with Client(urls) as client:
        plain = client.count("kind", topic="payments")
        counts = client.count("kind", split="code", sum="amount", topic="payments")
    assert (plain.sum, plain.groups[0].sum, plain.groups[0].distinct) == (None, None, 0)
    assert repr(plain.groups) == "[('refund', 5), ('=1+1', 2)]"
    assert counts.groups == [("refund", 5), ("=1+1", 2)]
    assert dict(counts.groups) == {"refund": 5, "=1+1": 2}
    assert msgspec.json.encode(counts.groups) == b'[["refund",5],["=1+1",2]]'
    group = counts.groups[0]
    for same in (group, copy.copy(group), copy.deepcopy(group), pickle.loads(pickle.dumps(group))):
        assert (same.value, same.count, same.sum) == ("refund", 5, Decimal("-3.9999999"))
        assert (same.missing, same.distinct, same.groups[0].sum) == (1, 3, -6)
        assert same.groups == [("3.10", 2), (Decimal("3.1"), 1), ("3.1", 1)]


def test_value_that_cannot_be_summed_is_named_by_its_entry(urls):
    with Client(urls) as client:
        *_, entry_id = client.append_many([{"n": 1}, {"n": "1,5"}], topic="unsummable").ids
        with pytest.raises(SumError) as caught:
            client.count(sum="n", topic="unsummable")
    assert caught.value.id == entry_id
    result = invoke("count", "--sum", "n", "--topic", "unsummable", "--url", urls[0])
    assert (result.exit_code, result.stdout, str(entry_id) in result.stderr) == (2, "", True)


def test_table_has_a_row_for_each_inner_group_and_for_entries_without_one(count_payments):
    result = count_payments("kind --split code --sum amount")
    header, *rows = [line.split("\t") for line in result.stdout.splitlines()]
    assert (header, rows) == (["ENTRIES", "SUM", "VALUE", "SPLIT"], PAYMENT_ROWS)
    assert "1 of 8" in result.stderr
    assert count_payments("--sum amount").stdout == "ENTRIES\tSUM\n8\t107.0000001\n"


def test_csv_keeps_a_negative_sum_a_number_and_a_formula_text(count_payments):
    def read(options):
        text = count_payments(f"{options} -o csv").stdout
        assert text.startswith("\ufeff")
        return list(csv.reader(text[1:].splitlines()))

    header, *rows = read("kind --split code --sum amount")
    assert header == ["Entries", "Sum of amount", "kind", "code"]
    assert rows == [[cell.replace("=", "'=") for cell in row] for row in PAYMENT_ROWS]
    assert read("") == [["Entries"], ["8"]]


@pytest.mark.parametrize("query", ["sum=amount", "per=year&split=code&sum=amount", "split=code"])
def test_json_of_the_command_equals_that_of_a_node(urls, count_payments, query):
    field = "" if "sum" in query else "kind"
    path = f"/logs/counts?topic=payments&{query}" + (f"&field={field}" if field else "")
    result = count_payments(f"{field} --json --{query.replace('&', ' --')}")
    assert json.loads(result.stdout) | {"complete": True} == call("GET", urls[0] + path).json()


def test_no_two_values_are_printed_alike(urls):
    values = [1, "1", '"1"', True, "true", "null"]
    append(urls[0], [json.dumps({"v": value}) for value in values], "alike")
    result = invoke("count", "v", "--topic", "alike", "-o", "raw", "--url", urls[0])
    printed = [line.split("\t")[1] for line in result.stdout.splitlines()]
    assert printed == ['""1""', "1", '"1"', "null", "true", '"true"']
