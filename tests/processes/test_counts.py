"""Counts on real nodes equal those of plain Python, and those of a search for each group."""

import json
from collections import Counter
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import pairwise
from random import Random
from urllib.parse import urlencode, urljoin
from zoneinfo import ZoneInfo

import pytest

from replog import AsyncClient, Client, Counts, NotAllowedError, TrimmedError
from replog.client.reading import counts as client_counts
from replog.credentials.tokens import add_token
from replog.query.groups import GROUPS_MAX
from tests.cli.runner import invoke
from tests.support.cluster import MASTER, S1, ProcessCluster, call, responds
from tests.support.old_log import OldLog
from tests.support.waiting import wait_until

SEED = 7
ACTIONS = ("login", "view", "pay", "Zoë's refund")
SPELLINGS = {
    100: ["100", "100.0", "1e2", '"100.00"', '"100"', '"1e+2"', '"+100.00"'],
    "+100": ['"+100"'],
    Decimal("0.1"): ["0.1", "0.10", '"0.100"'],
    0: ["0", "-0.0", '"-0"'],
    2**53 + 1: [str(2**53 + 1), f'"{2**53 + 1}"'],
    2**53: [str(2**53)],
    10**30: [str(10**30), "1e30"],
    True: ["true", '"true"', '"True"', '"TRUE"'],
    None: ["null", '"null"'],
    "0100": ['"0100"'],
    "1e2": ['"1e2"'],
    "NaN": ['"NaN"'],
    "Infinity": ["Infinity", '"Infinity"'],
    "1e9999": ["1e9999", '"1e9999"'],
    "": ['""'],
    "é": ['"é"', r'"\u00e9"'],
    " a=b ": ['" a=b "'],
    "2026-03-29": ['"2026-03-29"'],
    "2026-03-29T10:00Z": ['"2026-03-29T10:00Z"'],
    "2026-03-29T11:00+01:00": ['"2026-03-29T11:00+01:00"'],
}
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


def test_search_for_a_group_finds_as_many_entries(urls):
    texts = [text for spellings in SPELLINGS.values() for text in spellings]
    without_value = ["text", "{}", '{"v":{"a":1}}', '{"v":[]}', '{"v":NaN}', '{"v":100']
    append(urls[0], [*(f'{{"v":{text}}}' for text in texts), *without_value], "spellings")
    _, missing, groups = count(urls, "topic=spellings&field=v")
    assert missing == len(without_value)
    assert groups == {value: len(spellings) for value, spellings in SPELLINGS.items()}
    for value, number in groups.items():
        text = f'"{value}"' if isinstance(value, str) else json.dumps(value, default=float)
        assert search(urls[0], urlencode({"topic": "spellings", "where": f"v={text}"})) == number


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
        ("field=a&zone=UTC", "zone"),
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
        expected = [1, '"a"', Decimal("0.1"), "01", Decimal("9" * 5000), None, True, "\ud83d"]
        assert [repr(value) for value, _ in groups] == list(map(repr, expected))
        for value, number in groups[:4] + groups[5:7]:  # The other two fit into no condition.
            assert len(list(client.read(topic="typed", where={"v": value}))) == number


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
    append(urls[0], ['{"v":"a\\nb"}', '{"v":0.5}', '{"v":"0.50"}', "text"], "printed")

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
    ):
        result = run(*refused.split())
        assert (result.exit_code, result.stdout) == (2, ""), refused
