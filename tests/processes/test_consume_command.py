"""The exit code of `replog consume`, and the environment of its command, with a real node."""

import json
import sys

import pytest

from replog import Client
from replog.cli.consuming import offset_changes
from replog.common.exit_codes import ExitCode
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster, call
from tests.support.old_log import OldLog
from tests.support.waiting import wait_until

LAST_ID = 12
FIRST_KEPT_ID = 5


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("trimmed"), secondaries=0) as cluster:
        OldLog(entries=LAST_ID, segments=3, epochs=1).write(cluster.master.data)
        url = cluster.start_all().urls[0]
        assert invoke("trim", "--to", FIRST_KEPT_ID, "--yes", "--url", url).exit_code == 0
        wait_until(
            lambda: call("GET", f"{url}/health").json()["first_id"] == FIRST_KEPT_ID,
            "the log is trimmed",
        )
        yield url


def store_failure(url, name, entry_id):
    options = ["--from", LAST_ID + 1, "--failed", entry_id, "--url", url]
    assert invoke("consumers", "set", name, *options).exit_code == 0


def run_job(url, name, *options, code="pass", env=None):
    command = ["--", sys.executable, "-S", "-c", code]
    return invoke("consume", name, "--until-now", *options, "--url", url, *command, env=env)


@pytest.mark.parametrize("options", [[], ["--order-per-topic"]], ids=str)
def test_job_reports_a_deleted_entry_until_it_is_dismissed(url, options):
    name = f"job-{len(options)}"
    store_failure(url, name, 2)
    for _ in range(2):
        result = run_job(url, name, *options)
        assert result.exit_code == ExitCode.ENTRY_FAILED
        assert "deleted 1 failed entry, starting with entry 2" in result.stderr
    assert run_job(url, name, "--no-fail-on-error", *options).exit_code == 0
    assert invoke("consumers", "dismiss", name, "2", "--url", url).exit_code == 0
    assert run_job(url, name, *options).exit_code == 0


def test_job_reports_a_deleted_entry_if_a_proxy_hides_the_first_id(url, monkeypatch):
    store_failure(url, "proxied", 2)
    monkeypatch.setattr("replog.cli.consuming.deleted_entries.fetch_first_id", lambda _: 1)
    assert run_job(url, "proxied").exit_code == ExitCode.ENTRY_FAILED


def test_job_ignores_a_retained_entry_that_the_filters_exclude(url):
    store_failure(url, "narrowed", FIRST_KEPT_ID)
    assert run_job(url, "narrowed", "--where", "absent=1").exit_code == 0
    with Client(url) as client:
        [narrowed] = [consumer for consumer in client.consumers() if consumer.name == "narrowed"]
    assert list(narrowed.failed) == [FIRST_KEPT_ID]


@pytest.mark.parametrize(
    ("options", "exit_code", "handled_id"),
    [
        ([], ExitCode.ENTRY_FAILED, LAST_ID - 2),
        (["--fail-on-error"], ExitCode.ENTRY_FAILED, LAST_ID - 2),
        (["--no-fail-on-error"], 0, LAST_ID - 2),
        (["--tries", 2], ExitCode.ENTRY_FAILED, LAST_ID),
        (["--tries", 2, "--no-fail-on-error"], 0, LAST_ID),
    ],
    ids=str,
)
def test_job_reports_a_failing_entry_and_passes_it_only_with_tries(
    url, tmp_path, monkeypatch, *, options, exit_code, handled_id
):
    monkeypatch.setattr("replog.client.consumer.policies.retry_pause_s", lambda *_: 0.0)
    name = tmp_path.name
    command = ["--", "sh", "-c", f"test $REPLOG_ID != {LAST_ID - 1}"]
    result = invoke("consume", name, "--until-now", *options, "--url", url, *command)
    assert result.exit_code == exit_code
    assert f"1 entry failed, starting with entry {LAST_ID - 1}" in result.stderr
    assert ("later entries were not processed" in result.stderr) is (handled_id < LAST_ID)
    with Client(url) as client:
        [consumer] = [consumer for consumer in client.consumers() if consumer.name == name]
    assert consumer.handled_id == handled_id
    error = consumer.last_error or consumer.failed[LAST_ID - 1]
    assert error == "CommandFailedError: exit code 1"


@pytest.mark.parametrize("option", ["--fail-on-error", "--no-fail-on-error"])
def test_exit_code_can_be_chosen_only_for_a_job(url, option):
    assert invoke("consume", "x", option, "--url", url, "--", "true").exit_code == ExitCode.USAGE


def test_command_inherits_the_environment_except_for_the_socket_of_systemd(url, tmp_path):
    store_failure(url, "service", LAST_ID)
    seen = tmp_path / "variables"
    code = f"import os; open({str(seen)!r}, 'w').write(' '.join(os.environ))"
    environment = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "SHOP_DATABASE": "shop.db"}
    assert run_job(url, "service", code=code, env=environment).exit_code == 0
    assert environment.keys() & seen.read_text().split() == {"SHOP_DATABASE"}


@pytest.mark.parametrize(
    ("script", "has_output"),
    [
        ('while read -r line; do echo "$line"; done', False),
        ('echo "$(cat)"', True),
        ("cat; echo", True),
    ],
    ids=["while read", "command substitution", "exact bytes"],
)
def test_shell_handler_gets_the_message_without_a_final_newline(url, tmp_path, script, has_output):
    seen = tmp_path / "seen"
    command = ["--", "sh", "-c", f'{{ {script}; }} >>"$1"', "sh", seen]
    assert invoke("consume", tmp_path.name, "--until-now", "--url", url, *command).exit_code == 0
    with Client(url) as client:
        lines = [f"{entry.message}\n" for entry in client.read(FIRST_KEPT_ID)]
    assert len(lines) == LAST_ID - FIRST_KEPT_ID + 1
    assert seen.read_text() == ("".join(lines) if has_output else "")


@pytest.mark.parametrize(("options", "offset"), [((), 9), (("--from", 6), 5)])
def test_listing_a_failed_entry_undoes_no_commit_of_the_running_consumer(
    url, monkeypatch, options, offset
):
    name = f"racing-{offset}"
    path = f"{url}/consumers/{name}"
    call("PUT", path, body=json.dumps({"handled_id": 6, "failed": {"5": "succeeds later"}}))
    lease = call("POST", path, body=json.dumps({"holder": "a"})).json()["lease"]
    fetch_consumer = offset_changes.fetch_consumer

    def fetch_before_a_commit(*arguments):
        before = fetch_consumer(*arguments)
        call(
            "PUT", path, body=json.dumps({"lease": lease, "handled_id": 9, "failed": {"8": "bad"}})
        )
        return before

    monkeypatch.setattr(offset_changes, "fetch_consumer", fetch_before_a_commit)
    result = invoke("consumers", "set", name, "--failed", 6, *options, "--url", url)
    stored = call("GET", path).json()
    assert (stored["handled_id"], list(stored["failed"])) == (offset, ["6", "8"])
    assert f"continues from entry {offset + 1}" in result.stderr
