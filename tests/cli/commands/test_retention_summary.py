"""`replog status` and `replog doctor` state the master's retention, on stderr."""

import json

import pytest

from replog.admin.nodes.health_report import HealthReport
from replog.cli.nodes.retention_summary import describe_retention
from tests.cli.log_server import FakeLog, log_server
from tests.cli.runner import invoke

NO_LIMITS = dict.fromkeys(("keep_age", "keep_bytes", "keep_entries", "keep_for"), "none")


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({}, "every entry is kept"),
        ({"keep_for": "mailer"}, "every entry is kept"),
        ({"keep_age": "720"}, "entries older than 12 minutes are deleted"),
        ({"keep_bytes": str(20 << 30)}, "entries beyond the newest 20 GiB are deleted"),
        (
            {"keep_age": "31622400", "keep_entries": "5000", "keep_for": "backup:a,mailer"},
            (
                "entries older than 366 days or beyond the newest 5,000 by count are deleted, once "
                "processed by backup:a and mailer"
            ),
        ),
    ],
)
def test_line_names_every_limit(settings, text):
    health = HealthReport(role="master", status="ok", settings=NO_LIMITS | settings)
    assert describe_retention(health) == f"retention: {text}"


@pytest.mark.parametrize(("code", "is_paused"), [("other", True), ("segment-not-full", False)])
def test_line_says_if_retention_is_paused(code, is_paused):
    settings = NO_LIMITS | {"keep_entries": "1"}
    health = HealthReport(
        role="master", status="ok", settings=settings, trim_paused="why", trim_paused_code=code
    )
    assert ("paused" in describe_retention(health)) is is_paused


@pytest.fixture
def logs():
    master, secondary = FakeLog([(("a",), "")]), FakeLog([(("a",), "")])
    with log_server(master), log_server(secondary):
        yield master, secondary


@pytest.mark.parametrize("command", ["status", "doctor"])
def test_command_states_the_masters_retention_even_if_it_asks_a_secondary(logs, command):
    master, secondary = logs
    master.role = "master"
    master.health = {"settings": NO_LIMITS | {"keep_age": "86400"}, "secondaries": []}
    secondary.health = {"settings": NO_LIMITS, "master": {"url": master.url, "health": "HEALTHY"}}
    line = "retention: entries older than 1 day are deleted"
    for log in (master, secondary):
        result = invoke(command, "--url", log.url)
        assert line in result.output.splitlines()
        # The stdout of `status` has only tables.
        assert ("retention" in result.stdout) is (command == "doctor")
    report = json.loads(invoke(command, "--json", "--url", master.url).stdout)
    assert report.get("retention") == (line if command == "doctor" else None)


def test_doctor_prints_nothing_on_stderr_for_a_healthy_cluster(logs):
    """cron sends mail if `replog doctor >/dev/null` prints anything."""
    master, _ = logs
    master.role = "master"
    master.health = {"settings": NO_LIMITS, "secondaries": []}
    result = invoke("doctor", "--url", master.url)
    assert (result.exit_code, result.stderr) == (0, "")
    assert "retention" in result.stdout
    assert "retention" not in invoke("doctor", "-o", "raw", "--url", master.url).stdout
