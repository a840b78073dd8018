"""A day or a month in a condition means all of it, for every command."""

import shlex

import pytest

from replog import Client
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster

FEBRUARY_1_S = 1_769_904_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """The log has one event for each day of February 2026, after one of January."""
    events = [{"at": "2026-01-05T10:00:00Z", "due": "2026-01-05", "month": "2026-01"}]
    for day in range(1, 29):
        date = f"2026-02-{day:02}"
        events += [
            {
                "at": f"{date}T10:00:00Z",
                "unix": FEBRUARY_1_S + (day - 1) * 86_400 + 36_000,
                "due": date,
                "midnight": f"{date}T00:00:00",
                "month": "2026-02",
                "migrated": date if day < 15 else f"{date}T10:00:00Z",
            }
        ]
    with ProcessCluster(tmp_path_factory.mktemp("node"), secondaries=0) as cluster:
        with Client(cluster.start_all().urls) as client:
            client.append_many(events)
        yield cluster


@pytest.fixture
def run(cluster):
    return lambda command: invoke(*shlex.split(command), env={"REPLOG_URL": cluster.master.url})


@pytest.mark.parametrize(
    ("condition", "count"),
    [
        ("at<=2026-02-28", 29),
        ("unix<=2026-02-20", 20),
        ("migrated<=2026-02-20", 20),
        ("at>2026-02-27", 1),
        ("at<=2026-02", 29),
        ("due<=2026-02", 29),
        ("at>2026-01", 28),
        ("at<=2026-01-05", 1),
        ("at=2026-02", 28),
        ("unix=2026-02-20", 1),
        ("due<=2026-02-20", 21),
        ("due>2026-02-20", 8),
        ("midnight<=2026-02-20", 20),
        ("month<=2026-02", 29),
        ("at<=2026-02-20T23:59Z", 21),
        ("at<=9999-12-31", 29),
    ],
)
def test_search_selects_whole_days_or_months(run, condition, count):
    result = run(f"get --where '{condition}'")
    assert (result.stdout.count("\n"), result.stderr) == (count, "")


def test_tail_and_consume_include_the_last_day(run, tmp_path):
    where = "--where at>=2026-02-03 --where at<=2026-02-03"
    assert run(f"tail --from 1 --limit 1 {where}").stdout.startswith("4\t")
    handler = shlex.join(["sh", "-c", 'echo $REPLOG_ID >>"$0"', str(tmp_path / "ids")])
    result = run(f"consume days --until-now {where} -- {handler}")
    assert (result.stderr, (tmp_path / "ids").read_text()) == ("", "4\n")


def test_backup_search_and_erasure_include_the_last_day(run, tmp_path):
    backup, new = (shlex.quote(str(tmp_path / name)) for name in ("backup", "new"))
    assert run(f"backup {backup}").exit_code == 0
    for command in (f"get --backup {backup}", f"erase {backup} {new}"):
        assert run(f"{command} --where at<=2026-02-03 --json").stdout.count("\n") == 4
