"""`last` returns the newest entries of any range or period, and `to` leads to the older ones."""

import json
import random
from datetime import timedelta

import httpx2
import pytest

from replog import AsyncClient, Client
from replog.client.reading import pagination
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster
from tests.support.old_log import OldLog
from tests.support.waiting import wait_until

LOG = OldLog(entries=5000, segments=5, age=timedelta(days=1))
ENTRIES = list(LOG)
FILTERS = [
    ({}, lambda entry: True),
    ({"topic": "user-*"}, lambda entry: entry.topic.startswith("user-")),
    ({"topic": "user-7"}, lambda entry: entry.topic == "user-7"),
    ({"contains": '"pay"'}, lambda entry: '"pay"' in entry.message),
]


@pytest.fixture(scope="module")
def master(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("backwards"), secondaries=0) as cluster:
        LOG.write(cluster.master.data)
        url = cluster.start_all().master.url
        wait_until(lambda: httpx2.get(f"{url}/topics?limit=1").is_success, "topics are indexed")
        yield cluster.master


def printed_ids(*arguments):
    result = invoke("get", "--json", *arguments)
    assert result.exit_code == 0, result.output
    return [json.loads(line)["id"] for line in result.stdout.splitlines()]


@pytest.mark.parametrize(("filters", "matches"), FILTERS)
def test_client_returns_the_last_matches_of_a_range_or_period(master, filters, matches):
    rng = random.Random(194)
    with Client(master.url) as client:
        for _ in range(12):
            first = rng.randint(1, LOG.entries)
            to = max(0, first + rng.choice([-5, 0, 3, 40, 3000]))
            last = rng.choice([1, 7, 150])
            expected = [entry.id for entry in ENTRIES[first - 1 : to] if matches(entry)][-last:]
            for start in ({"from_": first}, {"since": ENTRIES[first - 1].time}):
                found = client.read(**start, to=to, last=last, **filters)
                assert [entry.id for entry in found] == expected, (start, to, last)


@pytest.mark.parametrize("start", [{"from_": 1500}, {"since": ENTRIES[1499].time}])
async def test_search_in_several_requests_stops_at_its_start(master, monkeypatch, start):
    monkeypatch.setattr(pagination, "SCAN_FOR_S", 0)
    async with AsyncClient(master.url) as client:
        found = [entry.id async for entry in client.read(**start, last=9, contains='0017"')]
        assert found == []
        found = [entry.id async for entry in client.read(**start, last=9, contains='017",')]
        assert found == [2017, 3017, 4017]


@pytest.mark.parametrize("start", [{"from": 1500}, {"since": ENTRIES[1499].time}])
def test_link_to_older_matches_keeps_the_start(master, start):
    query = {**start, "last": 9, "contains": '017",', "scan_for": 0}
    responses = [httpx2.get(f"{master.url}/logs", params=query)]
    while link := responses[0].links.get("prev"):
        responses.insert(0, httpx2.get(f"{master.url}/{link['url']}"))
    assert len(responses) > 1
    assert [entry["id"] for page in responses for entry in page.json()] == [2017, 3017, 4017]


@pytest.mark.parametrize("source", ["--url", "--backup"])
def test_command_pages_backwards_to_the_start_of_a_period(master, tmp_path, source):
    location = master.url
    if source == "--backup":
        location = tmp_path / "backup"
        assert invoke("backup", location, "--url", master.url).exit_code == 0
    period = (source, location, "--since", ENTRIES[4879].time, "--last", 50)
    pages = [printed_ids(*period)]
    while pages[-1]:
        pages.append(printed_ids(*period, "--to", pages[-1][0] - 1))
    assert pages == [[*range(4951, 5001)], [*range(4901, 4951)], [*range(4880, 4901)], []]
    assert printed_ids(source, location, "--from", 98, "--to", 100, "--last", 5) == [98, 99, 100]
    assert printed_ids(source, location, "--to", 2) == [1, 2]
    assert printed_ids(source, location, "--to", 0) == []


@pytest.mark.parametrize(
    "arguments",
    [("--from", -5, "--last", 2), ("--from", 1, "--since", "1h"), (3, "--to", 5), ("--to", -1)],
)
def test_command_refuses_positions_that_conflict(master, arguments):
    assert invoke("get", *arguments, "--url", master.url).exit_code == 2


def test_short_result_warns_of_a_trim_only_if_its_period_reaches_back_to_it(tmp_path):
    log = OldLog(entries=40, segments=4, first_id=11, age=timedelta(days=1))
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        log.write(cluster.master.data)
        url = cluster.start_all().master.url
        for first, warns in ((5, True), (20, False)):
            result = invoke("get", "--since", log.entry(first).time, "--last", 50, "--url", url)
            assert len(result.stdout.splitlines()) == 41 - max(first, 11)
            assert ("were deleted" in result.stderr) is warns
