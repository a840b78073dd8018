"""The note on `<=` or `>` with a day or a month, which means only the first instant of it."""

import re
import shlex

import pytest

from replog import Client
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster

NOTE = "means the start of that"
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
        ("at<=2026-01-05", 1),  # This finds nothing.
    ],
)
def test_advice_of_the_note_selects_whole_days_or_months(run, condition, count):
    [advice] = re.findall(f"{NOTE}.* write ('.*')", run(f"get --where '{condition}'").stderr)
    result = run(f"get --where {advice}")
    assert (result.stdout.count("\n"), result.stderr) == (count, "")


@pytest.mark.parametrize(
    ("condition", "count"),
    [
        ("due<=2026-02-20", 21),
        ("due>2026-02-20", 8),
        ("midnight<=2026-02-20", 20),
        ("month<=2026-02", 29),
        ("at<=2026-02-20T23:59Z", 21),
        ("at<=9999-12-31", 29),
    ],
)
def test_correct_search_is_quiet(run, condition, count):
    result = run(f"get --where '{condition}'")
    assert (result.stdout.count("\n"), result.stderr) == (count, "")


@pytest.mark.parametrize(
    "command",
    ["tail --from 1 --limit 3 --where {}", "consume {name} --until-now --where {} -- true"],
)
def test_tail_and_consume_have_the_note_only_for_a_field_of_times(run, command):
    assert run(command.format("at<=2026-02-03", name="times")).stderr.count(NOTE) == 1
    result = run(command.format("due<=2026-02-03", name="dates"))
    assert (result.exit_code, result.stderr) == (0, "")


def test_backup_search_and_erasure_have_the_note(run, tmp_path):
    backup, new = (shlex.quote(str(tmp_path / name)) for name in ("backup", "new"))
    assert run(f"backup {backup}").exit_code == 0
    for command in (f"get --backup {backup}", f"erase {backup} {new}"):
        assert run(f"{command} --where at<=2026-02-03").stderr.count(NOTE) == 1
        assert NOTE not in run(f"{command} --where at<2026-02-04").stderr
