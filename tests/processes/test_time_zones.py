"""`zone` in both clients and in each command selects what plain Python selects."""

import json
import re
import shlex
import sqlite3
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, timedelta, timezone
from itertools import islice
from zoneinfo import ZoneInfo

import pytest

from replog import AsyncClient, Client, OptionsChangedError, RequestError
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster
from tests.support.old_log import OldLog

NEW_YORK = ZoneInfo("America/New_York")
ZONES = {
    "America/New_York": NEW_YORK,
    "+08:00": timezone(timedelta(hours=8)),
    "-05:30": timezone(-timedelta(hours=5, minutes=30)),
}
DAY = date(2026, 11, 1)
"""In New York, the hour from 01:00 occurs twice on this day."""
ON_THE_DAY = f"at={DAY}"


@dataclass(frozen=True, slots=True, kw_only=True)
class TimedLog(OldLog):
    def entry(self, entry_id):
        entry = OldLog.entry(self, entry_id)
        return replace(entry, message=json.dumps({"at": entry.time}))


LOG = TimedLog(
    entries=200,
    segments=2,
    is_busy=True,
    age=timedelta(days=3),
    end=datetime(2026, 11, 3, tzinfo=UTC),
)
TIMES = {entry.id: datetime.fromisoformat(entry.time) for entry in LOG}


def ids_of_the_day(zone):
    return [entry_id for entry_id, time in TIMES.items() if time.astimezone(zone).date() == DAY]


def ids_of(entries):
    return [entry.id for entry in entries]


def printed_ids(result):
    return [int(line.split()[0]) for line in result.stdout.splitlines()]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    assert all(ids_of_the_day(zone) != ids_of_the_day(UTC) for zone in ZONES.values())
    with ProcessCluster(tmp_path_factory.mktemp("zones"), secondaries=0) as cluster:
        LOG.write(cluster.master.data)
        yield cluster.start_all()


@pytest.fixture
def client(cluster):
    with Client(cluster.urls) as client:
        yield client


@pytest.fixture
def run(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda command: invoke(*shlex.split(command), env={"REPLOG_URL": cluster.master.url})


# --- Python -------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ZONES)
def test_client_reads_dates_and_clocks_in_the_zone(client, name):
    expected = ids_of_the_day(ZONES[name])
    midnight = datetime.fromisoformat(str(DAY))
    for zone in (name, ZONES[name]):
        for filters in (
            {"where": {"at": DAY}},
            {"where": {"at": [DAY, date(2000, 1, 1)]}},
            {"where": [f"at>={DAY}T00:00", f"at<={DAY}"]},
            {"since": DAY, "until": "2026-11-02 00:00"},
            {"since": midnight, "until": midnight + timedelta(days=1)},
        ):
            assert ids_of(client.read(zone=zone, page=20, **filters)) == expected, filters
            assert ids_of(client.read(zone=zone, last=3, page=2, **filters)) == expected[-3:]
            days = client.count("at", per="day", zone=zone, **filters).groups
            assert [(start.date(), count) for start, count in days] == [(DAY, len(expected))]
        with closing(client.follow(1, where={"at": DAY}, zone=zone)) as entries:
            assert ids_of(islice(entries, len(expected))) == expected


def test_time_with_its_own_zone_keeps_it(client):
    since = datetime(2026, 11, 1, tzinfo=UTC)
    for value in (since, since.isoformat()):
        assert next(client.read(since=value, zone="+08:00")).id == ids_of_the_day(UTC)[0]


@pytest.mark.parametrize("fold", [0, 1])
def test_naive_datetime_can_name_either_repeated_hour(client, fold):
    clock = datetime.fromisoformat("2026-11-01T01:00").replace(fold=fold)
    start = datetime(2026, 11, 1, 5 + fold, tzinfo=UTC)
    expected = min(entry_id for entry_id, time in TIMES.items() if time >= start)
    assert next(client.read(since=clock, zone=NEW_YORK)).id == expected


def test_consumer_is_refused_if_its_new_zone_selects_a_passed_entry(client):
    def consume(zone):
        entries = []
        client.consume("daily", entries.append, where={"at": DAY}, zone=zone, until_now=True)
        return ids_of(entries)

    assert consume(NEW_YORK) == ids_of_the_day(NEW_YORK)
    assert consume("America/New_York") == []
    for zone in ("+08:00", None):
        with pytest.raises(OptionsChangedError):
            consume(zone)


def test_exactly_once_consumer_takes_a_zone(client):
    ids = []
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as database:
        client.consume_exactly_once(
            "once",
            lambda entry, _: ids.append(entry.id),
            transaction=lambda: database,
            where={"at": DAY},
            zone=NEW_YORK,
            batch_size=100,
            until_now=True,
        )
    assert ids == ids_of_the_day(NEW_YORK)


async def test_async_consumer_starts_and_is_set_in_the_zone(cluster):
    ids = []

    async def handle(entry):
        ids.append(entry.id)

    async with AsyncClient(cluster.urls) as client:
        await client.consume("async", handle, if_new=DAY, zone=NEW_YORK, until_now=True)
        assert ids[0] == ids_of_the_day(NEW_YORK)[0]
        ids.clear()
        await client.set_consumer("async", f"{DAY}T00:00", zone="+08:00")
        await client.consume("async", handle, until_now=True)
        assert ids[0] == ids_of_the_day(ZONES["+08:00"])[0]


@pytest.mark.parametrize("zone", ["Berlin", "CET", "", "+25:00", timezone(timedelta(seconds=1))])
def test_client_refuses_a_bad_zone_and_stores_nothing(client, zone):
    for call in (
        lambda: next(client.read(zone=zone)),
        lambda: next(client.follow(1, zone=zone)),
        lambda: client.count(zone=zone),
        lambda: client.consume("bad", print, zone=zone, until_now=True),
        lambda: client.set_consumer("bad", 1, zone=zone),
    ):
        with pytest.raises(RequestError) as caught:
            call()
        assert caught.value.problem.members["parameter"] == "zone"
    assert "bad" not in {consumer.name for consumer in client.consumers()}


# --- commands -----------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ZONES)
def test_reading_commands_take_the_zone(run, name):
    expected = ids_of_the_day(ZONES[name])
    assert run("backup copy").exit_code == 0
    for filters in (f"--where {ON_THE_DAY}", f"--since {DAY} --until 2026-11-02T00:00"):
        assert printed_ids(run(f"get {filters} --zone {name}")) == expected
        assert printed_ids(run(f"get --backup copy {filters} --zone {name}")) == expected
        assert run(f"count {filters} --zone {name}").stdout == f"{len(expected)}\n"
    for command in ("get", "tail"):
        for start in (f"--from {DAY}", f"--from start --where {ON_THE_DAY}"):
            assert printed_ids(run(f"{command} {start} --limit 2 --zone {name}")) == expected[:2]
    assert printed_ids(run(f"erase copy new --where {ON_THE_DAY} --zone {name}")) == expected


def test_consumer_commands_take_the_zone(run, client, tmp_path):
    first, *_ = ids_of_the_day(NEW_YORK)
    options = f"--where 'at<{DAY}T01:00' --if-new {DAY} --zone America/New_York --until-now"
    assert run(f"consume night {options} -- sh -c 'echo $REPLOG_ID >>ids'").exit_code == 0
    end = datetime(2026, 11, 1, 5, tzinfo=UTC)
    expected = [entry_id for entry_id, time in TIMES.items() if entry_id >= first and time < end]
    assert list(map(int, (tmp_path / "ids").read_text().split())) == expected != []
    assert run(f"consumers set night --from {DAY} --zone America/New_York").exit_code == 0
    offsets = {consumer.name: consumer.handled_id for consumer in client.consumers()}
    assert offsets["night"] == first - 1


def test_export_selects_in_the_zone_and_says_so(run, tmp_path):
    assert run("notary signed --once").exit_code == 0
    expected = ids_of_the_day(NEW_YORK)
    with_neighbours = [expected[0] - 1, *expected, expected[-1] + 1]
    for name, filters, ids in (
        ("field", f"--where {ON_THE_DAY}", expected),
        ("period", f"--since {DAY} --until 2026-11-02", with_neighbours),
    ):
        result = run(f"export {name} --notary signed {filters} --zone America/New_York")
        assert result.exit_code == 0, result.output
        lines = (tmp_path / name / "entries.jsonl").read_text().splitlines()
        assert [json.loads(line)["id"] for line in lines] == ids
        assert "read in America/New_York" in (tmp_path / name / "README.txt").read_text()


def test_suggested_search_keeps_the_zone(run):
    hint = run("get --until 2020-01-01 --zone -05:30").stderr
    command = re.search(r"run: \S*replog (.*)", hint)[1]
    assert "--zone -05:30" in command
    assert run(command.replace("FIELD", "at")).exit_code == 0


@pytest.mark.parametrize(
    "command",
    [
        "get",
        "tail",
        "count",
        "consume bad true",
        "consumers set bad --from 1",
        "export new --notary signed",
        "erase copy new --id 1",
    ],
)
def test_command_refuses_a_bad_zone(run, command):
    result = run(f"{command} --zone Berlin")
    assert (result.exit_code, result.stdout) == (2, "")
    assert "Europe/Berlin" in result.stderr
