"""`replog service` against three nodes with failover, TLS and tokens.

tests/deploy runs it as root, with the commands of the manual.
"""

import errno
import json
import os
import re
import shlex
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import sysconfig
import uuid
from contextlib import closing
from datetime import UTC, datetime, timedelta
from subprocess import CompletedProcess

import pytest

from replog.admin.provisioning import service
from replog.admin.provisioning.templates import render_template
from replog.admin.services import change, layout, systemd
from replog.admin.services.token import token_id
from replog.common.exit_codes import CommandError, ExitCode
from replog.common.service_status import ServiceStatus
from replog.testing import free_ports
from tests.admin.services.service_machine import ServiceMachine
from tests.cli.runner import invoke
from tests.support.cluster import clean_environment
from tests.support.joined_cluster import JoinedCluster
from tests.support.previous_release import extract_previous_release
from tests.support.seaweedfs import READ_ONLY_ACCESS_KEY, needs_seaweedfs, s3_environment, seaweedfs
from tests.support.units import Unit
from tests.support.variants import slow_except
from tests.support.waiting import STARTUP_DEADLINE_S, wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux (abstract sockets)")

RELAY_UNIT = "replog-outbox.service"
CONSUMER_TEMPLATE = "replog-consumer@.service"
SECRET = "REPLOG_WEBHOOK_SECRET"


@pytest.fixture(scope="module")
def joined(tmp_path_factory):
    with JoinedCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
def bare_machine(tmp_path, monkeypatch):
    """A machine without a node."""
    with closing(ServiceMachine(tmp_path, monkeypatch)) as machine:
        yield machine


@pytest.fixture
def machine(bare_machine, joined):
    shutil.copy(joined.node["b"].config, bare_machine.etc)
    return bare_machine


@pytest.fixture
def name():
    """The test's own consumer and topic."""
    return f"t-{uuid.uuid4().hex[:8]}"


@pytest.fixture
def free_tracked_name(joined):
    """Every backup to a directory has the name `local`, and the tests share their cluster."""

    def delete():
        with joined.client() as client:
            if any(consumer.name == "backup:local" for consumer in client.consumers()):
                client.delete_consumer("backup:local")

    delete()
    yield
    delete()


@pytest.fixture
def busy_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


@pytest.fixture
def webhook(name, busy_port):
    """A webhook for a topic that stays empty."""
    return ["consume", name, "--topic", f"{name}*", "--post", f"http://127.0.0.1:{busy_port}/"]


@pytest.fixture
def relay(tmp_path, joined):
    words = ["outbox", f"sqlite:{tmp_path}/shop.db", "--table", "events"]
    assert joined.run(*words, "--init").returncode == 0
    return [*words, "--metrics-port", *free_ports(1)]


@pytest.fixture
def check_relaying(tmp_path, joined, name):
    def check():
        message = uuid.uuid4().hex
        with closing(sqlite3.connect(tmp_path / "shop.db")) as database, database:
            database.execute("INSERT INTO events (topic, message) VALUES (?, ?)", [name, message])
        with joined.client() as client:
            wait_until(
                lambda: any(entry.message == message for entry in client.read(topic=name)),
                "the row is in the log",
            )

    return check


def run(*words, code=ExitCode.OK, env=None):
    result = invoke("service", *words, env=env)
    assert result.exit_code == code, result.output
    return result


def wait_for_state(state):
    """Wait until the list shows this state for the machine's only service."""
    wait_until(
        lambda: run().stdout.splitlines()[-1].split()[1] == state,
        f"the service is {state}",
        deadline_s=STARTUP_DEADLINE_S,
    )


def valid_tokens(cluster):
    rows = cluster.request("b", "GET", "/tokens").json()["tokens"]
    return {row["id"]: row for row in rows if not row["revoked"]}


def find_token(cluster, variables):
    return valid_tokens(cluster).get(token_id(variables["REPLOG_TOKEN"]))


def install_by_hand(machine, name, variables):
    text = "".join(f"{variable}={value}\n" for variable, value in variables.items())
    (machine.etc / f"consumer-{name}.env").write_text(text)
    (machine.units / CONSUMER_TEMPLATE).write_text(render_template(CONSUMER_TEMPLATE))
    machine.run("systemctl", "enable", f"replog-consumer@{name}")


# --- the main uses ------------------------------------------------------------------------------


def test_relay_is_added_listed_rotated_and_removed(machine, joined, relay, check_relaying):
    tokens = valid_tokens(joined)
    run("add", *relay, "-w", "majority", "--poll-interval", "1s")
    check_relaying()
    first = machine.variables("outbox.env")
    assert find_token(joined, first)["roles"] == "append"
    assert (machine.etc / "outbox.env").stat().st_mode & 0o777 == 0o600

    unit, state, user, *listed = shlex.split(run().stdout.splitlines()[-1])
    assert [unit, state, user] == [RELAY_UNIT, "running", "replog"]
    process = machine.processes[RELAY_UNIT]
    run("add", *listed)
    assert process.poll() is None

    run("rotate", "outbox")
    assert find_token(joined, first) is None
    check_relaying()

    run("remove", "outbox")
    assert valid_tokens(joined) == tokens
    assert not machine.processes
    assert {path.name for path in machine.files()} == {"node.toml", "outbox.env"}
    run("remove", "outbox", code=ExitCode.NOT_FOUND)


def test_webhook_keeps_its_secret_until_it_is_replaced(machine, joined, webhook, name):
    file = f"consumer-{name}.env"
    secret = run("add", *webhook).stdout.strip()
    assert f"read:{name}" in find_token(joined, machine.variables(file))["roles"].split(",")
    later = run("rotate", "consume", name).output
    later += run("add", *webhook, "--topic", "unused", "--if-new", "2h", "--replace").output
    assert "read:unused" in find_token(joined, machine.variables(file))["roles"].split(",")
    later += run("remove", "consume", name).output
    later += run("add", *webhook).output
    assert machine.variables(file)[SECRET] == secret

    other = {SECRET: "whsec_" + "A" * 32}
    later += run("add", *webhook, env=other, code=ExitCode.USAGE).output
    later += run("add", *webhook, "--replace", env=other).output
    assert machine.variables(file)[SECRET] == other[SECRET]
    assert "whsec_" not in later


def test_command_gets_its_arguments_and_keeps_its_user(machine, joined, name, webhook, tmp_path):
    output = tmp_path / "arguments"
    words = ["--user", "root", "--", 'it\'s "%i" $HOME \\n', "-h"]
    command = ["sh", "-c", 'printf "%s\\n" "$@" >"$0.new"; mv "$0.new" "$0"', output, *words]
    run("add", "consume", "mailer", "--topic", "mail", "--user", "shop", "--", *command)
    files = machine.files()
    run("add", *webhook)
    assert files.items() <= machine.files().items()
    assert Unit(machine.units / "replog-consumer@mailer.service").setting("User") == "shop"
    assert Unit(machine.units / f"replog-consumer@{name}.service").setting("User") == "replog"
    with joined.client() as client:
        client.append("hello", topic="mail")
    wait_until(output.exists, "the command has run")
    assert output.read_text().splitlines() == words


def test_instance_backs_up_to_a_directory_with_its_own_files(bare_machine, joined, name, tmp_path):
    etc = tmp_path / "etc/replog@audit"
    directory = tmp_path / "second disk"
    etc.mkdir()
    directory.mkdir()
    shutil.copy(joined.node["a"].config, etc)
    with joined.client() as client:
        client.append(name, w="all")
    run("add", "backup", directory, "--instance", "audit")
    wait_until(lambda: name in invoke("get", "--backup", directory).stdout, "the entry is copied")
    assert run().stdout.splitlines()[-1].split()[:2] == ["replog-backup@audit.timer", "scheduled"]
    assert not list(bare_machine.etc.iterdir())
    run("remove", "backup", code=ExitCode.NOT_FOUND)
    removed = run("remove", "backup", "--instance", "audit")
    assert str(etc / "node.toml") in removed.stderr.partition("consumers delete")[2]
    assert not list(bare_machine.units.glob("replog*"))


def time_out_after_first_round(monkeypatch):
    """End the wait for a backup's start once its first round has a result."""
    read_state = systemd.read_state

    def read_result(unit):
        state = read_state(unit)
        has_result = state.status in {ServiceStatus.WORKING, ServiceStatus.RETRYING}
        return state if has_result or state.activity != "active" else None

    def wait_for_result(unit):
        return wait_until(
            lambda: read_result(unit), "the first round has a result", deadline_s=STARTUP_DEADLINE_S
        )

    monkeypatch.setattr(service, "START_TIMEOUT_S", 0)
    monkeypatch.setattr(systemd, "read_state", wait_for_result)


@pytest.mark.slow
@needs_seaweedfs
def test_bucket_must_be_writable_and_shares_its_token(machine, joined, tmp_path, monkeypatch):
    bucket = ["backup", "s3://logs/orders", "--every", "1s", "--metrics-port", *free_ports(1)]
    directory = tmp_path / "copy"
    directory.mkdir()
    files = machine.files()
    with joined.client() as client:
        client.append("hello")
    with seaweedfs(tmp_path / "s3") as endpoint:
        keys = s3_environment(endpoint)
        with monkeypatch.context() as patch:
            time_out_after_first_round(patch)
            for key in ("unknown", READ_ONLY_ACCESS_KEY):
                run("add", *bucket, env=keys | {"AWS_ACCESS_KEY_ID": key}, code=1)
                assert machine.files() == files
        run("add", *bucket, env=keys)
        run("add", "backup", directory, "--track", "offsite", code=ExitCode.USAGE)
        run("add", "backup", directory)
        process = machine.processes["replog-bucket-backup.service"]
        run("rotate", "backup", directory)
        assert process.poll() is not None
        run("remove", "backup", code=ExitCode.USAGE)
        run("remove", "backup", "s3://logs/orders")
    variables = machine.variables("backup.env")
    assert find_token(joined, variables)
    run("remove", "backup")
    assert find_token(joined, variables) is None


def test_replace_names_its_changes_and_refuses_another_webhooks_secret(machine, webhook, name):
    file = f"consumer-{name}.env"
    own = run("add", *webhook).stdout.strip()
    other = "whsec_" + "E" * 32
    (machine.etc / "consumer-erp.env").write_text(f"{SECRET}={other}\n")
    files = machine.files()
    replace = ["add", *webhook, "--workers", "2", "--replace"]
    assert "replog-consumer@erp" in run(*replace, env={SECRET: other}, code=ExitCode.USAGE).stderr
    assert machine.files() == files

    notes = run(*replace, env={SECRET: f"{other} {own}"}).stderr
    assert re.search(r"\+ ARGUMENTS=.*--workers 2", notes)
    assert f"+ {SECRET} gets a new value" in notes
    assert "whsec_" not in notes
    run(*replace, env={SECRET: other})
    assert machine.variables(file)[SECRET] == other


def test_relay_is_listed_as_failing_while_it_cannot_use_its_database(machine, relay, tmp_path):
    run("add", *relay, "--poll-interval", "0.1s")
    with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as database:
        database.execute("BEGIN EXCLUSIVE")
        wait_for_state("retrying")
        assert f"journalctl -u {RELAY_UNIT}" in run().stderr
    wait_for_state("running")
    assert not run().stderr


# --- a deleted consumer -------------------------------------------------------------------------


@pytest.fixture
def delivered(tmp_path):
    """A file with the messages that `mailer` has processed."""
    path = tmp_path / "delivered"
    path.touch()
    return path


@pytest.fixture
def mailer(name, delivered):
    command = ["sh", "-c", 'awk 1 >>"$0"', delivered]
    return ["consume", name, "--topic", name, "--user", "shop", "--", *command]


@pytest.fixture
def deliver(joined, name, delivered):
    def append_and_wait(message):
        with joined.client() as client:
            entry_id = client.append(message, topic=name).id
        wait_until(lambda: message in delivered.read_text(), f"{message} is delivered")
        return entry_id

    return append_and_wait


def restart(machine, name):
    machine.run("systemctl", "restart", f"replog-consumer@{name}")


def delete_and_restart(machine, cluster, name):
    """Return once the service waits. The restart stands for systemd's, and for a reboot."""
    with cluster.client() as client:
        client.delete_consumer(name)
    restart(machine, name)
    wait_for_state("waiting")


def test_service_of_a_deleted_consumer_waits_until_the_lists_advice_is_followed(
    machine, joined, name, *, mailer, deliver, delivered
):
    run("add", *mailer)
    last_id = deliver("first")
    delete_and_restart(machine, joined, name)
    assert "is waiting" in run("add", *mailer, code=ExitCode.NOT_FOUND).stderr
    run("rotate", "consume", name)
    wait_for_state("waiting")

    [advice] = [line for line in run().stderr.splitlines() if "consumers set" in line]
    define = f'replog() {{ {shlex.quote(sys.executable)} -m replog "$@"; }}'
    script = f"{define}; {advice.replace('POSITION', str(last_id + 1))}"
    subprocess.run(["sh", "-c", script], env=clean_environment(), check=True)
    deliver("second")
    wait_for_state("running")
    assert delivered.read_text().split() == ["first", "second"]


def test_doctor_reports_only_a_waiting_service_of_its_own_cluster(machine, joined, name, mailer):
    unit = f"replog-consumer@{name}.service"

    def findings():
        result = invoke("doctor", "--json", "--config", machine.etc / "node.toml")
        return [item for item in json.loads(result.stdout)["findings"] if unit in item["text"]]

    run("add", *mailer)
    assert findings() == []
    delete_and_restart(machine, joined, name)
    [finding] = findings()
    assert f"replog consumers set {name} --from POSITION" in finding["advice"]

    with (machine.etc / f"consumer-{name}.env").open("a") as settings:
        settings.write("REPLOG_URL=https://127.0.0.1:1\n")
    assert findings() == []


@pytest.mark.slow
def test_waiting_service_fails_only_a_strict_doctor(bare_machine, tmp_path, name, mailer):
    (tmp_path / "cluster").mkdir()
    with JoinedCluster(tmp_path / "cluster") as cluster:
        config = shutil.copy(cluster.node["b"].config, bare_machine.etc)
        run("add", *mailer)
        backup = invoke("backup", tmp_path / "backup", "--track", "local", env=cluster.admin)
        assert backup.exit_code == 0, backup.output
        assert invoke("doctor", "--strict", "--config", config).exit_code == 0
        delete_and_restart(bare_machine, cluster, name)
        assert invoke("doctor", "--config", config).exit_code == 0
        assert invoke("doctor", "--strict", "--config", config).exit_code == 1


@pytest.mark.slow
@pytest.mark.parametrize("login", ["administrator", "node"])
def test_add_resumes_a_limited_service_whose_consumer_another_token_has_set(
    machine, joined, name, login, *, mailer, deliver, delivered
):
    run("add", *mailer)
    last_id = deliver("first")
    delete_and_restart(machine, joined, name)
    words = ["consumers", "set", name, "--from", last_id + 1]
    if login == "node":
        assert invoke(*words, "--config", machine.etc / "node.toml").exit_code == 0
    else:
        assert invoke(*words, env=joined.admin).exit_code == 0
    run("add", *mailer)
    deliver("second")
    assert delivered.read_text().split() == ["first", "second"]


@pytest.mark.slow
@pytest.mark.parametrize("remover", ["replog", "systemctl"])
def test_removed_service_creates_its_deleted_consumer_when_it_is_added_again(
    machine, joined, name, remover, *, mailer, deliver, delivered
):
    run("add", *mailer)
    deliver("first")
    delete_and_restart(machine, joined, name)
    unit = f"replog-consumer@{name}.service"
    process = machine.processes[unit]
    if remover == "replog":
        run("remove", "consume", name)
    else:
        machine.run("systemctl", "disable", "--now", unit)
    assert process.poll() == 128 + signal.SIGTERM
    with joined.client() as client:
        assert name not in [consumer.name for consumer in client.consumers()]
    run("add", *mailer)
    deliver("second")
    assert delivered.read_text().split() == ["first", "first", "second"]


def test_job_fails_instead_of_creating_the_consumer_that_must_exist(joined, name):
    variables = joined.admin | {"REPLOG_EXISTING_CONSUMER": name}
    job = ["--until-now", "--if-new", "now", "--", "true"]
    assert invoke("consume", name, *job, env=variables).exit_code == ExitCode.NOT_FOUND
    assert invoke("consume", f"{name}-other", *job, env=variables).exit_code == ExitCode.OK


# --- tokens -------------------------------------------------------------------------------------


def test_machine_without_a_node_stores_a_token_with_the_right_roles(bare_machine, joined, relay):
    run("add", *relay, code=ExitCode.USAGE)
    run("add", *relay, env=joined.create_token("wrong", "read"), code=ExitCode.USAGE)
    assert not bare_machine.files()
    first = joined.create_token("outbox", "append:order-")
    run("add", *relay, env=first)
    run("rotate", "outbox", code=ExitCode.USAGE)
    second = joined.create_token("outbox", "append")
    assert token_id(first["REPLOG_TOKEN"]) in run("rotate", "outbox", env=second).stderr
    assert second.items() <= bare_machine.variables("outbox.env").items()


def test_administrators_token_is_not_stored(bare_machine, joined, relay):
    run("add", *relay, env=joined.admin)
    assert find_token(joined, bare_machine.variables("outbox.env"))["roles"] == "append"
    assert joined.admin["REPLOG_TOKEN"] not in str(bare_machine.files())


def test_rotation_copies_a_handmade_token_and_leaves_it_valid(machine, joined, name):
    old = joined.create_token("shop", "read,append", "--expires", "90d")
    install_by_hand(machine, name, old | {"MINE": "'a b'"})
    run("rotate", "consume", name)
    variables = machine.variables(f"consumer-{name}.env")
    new = find_token(joined, variables)
    assert new["id"] != find_token(joined, old)["id"]
    assert [new["name"], new["roles"]] == ["shop", find_token(joined, old)["roles"]]
    lifetime = datetime.fromisoformat(new["expires"]) - datetime.now(UTC)
    assert round(lifetime / timedelta(days=1)) == 90
    assert variables["MINE"] == "a b"
    assert not machine.processes, "a stopped service stays stopped"


@pytest.mark.usefixtures("free_tracked_name")
def test_new_token_does_not_start_a_bucket_backup_whose_stop_failed(machine, joined, tmp_path):
    unit = "replog-bucket-backup.service"
    (machine.etc / "bucket.env").write_text("BUCKET_URL=not-a-bucket\n")
    (machine.units / unit).write_text(render_template(unit))
    machine.failed_stops.add(unit)
    (directory := tmp_path / "copy").mkdir()
    run("add", "backup", directory)
    first = machine.variables("backup.env")
    assert f"{unit} stays stopped" in run("rotate", "backup", directory).stderr
    assert unit not in machine.processes
    assert find_token(joined, first) is None
    assert find_token(joined, machine.variables("backup.env"))


def test_token_that_was_copied_to_another_service_stays_valid(machine, joined, relay):
    run("add", *relay)
    shutil.copy(machine.etc / "outbox.env", machine.etc / "second-outbox.env")
    run("remove", "outbox")
    assert find_token(joined, machine.variables("second-outbox.env"))


def remove_variable(path, variable):
    path.write_text(re.sub(rf"(?m)^{variable}=.*\n", "", path.read_text()))


@pytest.mark.parametrize("action", slow_except(["add", "rotate", "remove"], "add"))
def test_copy_on_another_machine_leaves_the_first_machines_token_valid(
    machine, joined, relay, action
):
    run("add", *relay)
    first = machine.variables("outbox.env")
    machine.id_file.write_text("second\n")
    notes = run(action, *(relay if action == "add" else ["outbox"])).stderr
    assert find_token(joined, first)
    assert f"tokens revoke {token_id(first['REPLOG_TOKEN'])}" in notes
    if action != "remove":
        second = machine.variables("outbox.env")
        run("remove", "outbox")
        assert find_token(joined, second) is None, "the second machine has its own token"


def test_machine_with_a_new_host_name_revokes_its_own_token(machine, joined, relay, monkeypatch):
    run("add", *relay)
    first = machine.variables("outbox.env")
    monkeypatch.setattr(socket, "gethostname", lambda: "renamed")
    run("add", *relay)
    assert machine.variables("outbox.env") == first
    run("remove", "outbox")
    assert find_token(joined, first) is None


@pytest.mark.slow
@pytest.mark.parametrize("history", ["original", "copied without its URL"])
def test_token_in_a_file_of_1_11_is_revoked_only_on_its_machine(machine, joined, relay, history):
    run("add", *relay)
    first = machine.variables("outbox.env")
    remove_variable(machine.etc / "outbox.env", "OWN_TOKEN_MACHINE")
    if history == "copied without its URL":
        remove_variable(machine.etc / "outbox.env", "REPLOG_URL")
    run("remove", "outbox")
    assert (find_token(joined, first) is None) == (history == "original")


def test_consumer_that_an_administrator_has_tried_can_be_added(machine, joined, webhook, name):
    assert joined.run(*webhook, "--until-now").returncode == 0
    run("add", *webhook)
    token = find_token(joined, machine.variables(f"consumer-{name}.env"))
    assert "read" in token["roles"].split(",")


def test_file_of_another_cluster_moves_only_without_its_url(machine, joined, webhook, name):
    file = machine.etc / f"consumer-{name}.env"
    saved = f"REPLOG_TOKEN=replog_unknown\n{SECRET}=whsec_{'A' * 32}\n"
    file.write_text(saved + "REPLOG_URL=https://other.example:8000\n")
    run("add", *webhook, "--replace", code=ExitCode.USAGE)
    file.write_text(saved)
    run("add", *webhook)
    assert find_token(joined, machine.variables(file.name))
    assert machine.variables(file.name)[SECRET] in saved


def test_valid_token_without_a_url_is_replaced_with_the_same_roles(machine, joined, webhook, name):
    old = joined.create_token(name, "read,append")
    install_by_hand(machine, name, {"REPLOG_TOKEN": old["REPLOG_TOKEN"]})
    run("add", *webhook, "--replace")
    variables = machine.variables(f"consumer-{name}.env")
    assert variables["REPLOG_URL"] == old["REPLOG_URL"]
    assert find_token(joined, variables)["roles"] == find_token(joined, old)["roles"]
    run("add", *webhook)
    assert machine.variables(f"consumer-{name}.env") == variables


@pytest.mark.slow
def test_token_loses_a_former_topic_once_none_of_its_entries_is_failed(machine, joined, name):
    def add(*options):
        words = ["--topic", name, *options, "--tries", "1", "--user", "shop", "--replace"]
        run("add", "consume", name, *words, "--", "false")
        return find_token(joined, machine.variables(f"consumer-{name}.env"))["roles"]

    def failed():
        return joined.request("b", "GET", f"/consumers/{name}").json().get("failed")

    add("--topic", "former")
    with joined.client() as client:
        client.append("hello", topic="former")
        wait_until(failed, "the entry has failed")
        assert "read:former" in add()
        [entry_id] = failed()
        client.dismiss_failed(name, int(entry_id))
    wait_until(lambda: not failed(), "the entry is dismissed")
    assert add() == f"consume,read:{name}"


def test_removal_without_a_cluster_says_that_the_token_remains(bare_machine):
    [port] = free_ports(1)
    login = {"REPLOG_URL": f"https://127.0.0.1:{port}", "REPLOG_TOKEN": "replog_old"}
    install_by_hand(bare_machine, "crm", login)
    result = run("remove", "consume", "crm", code=ExitCode.NO_NODE_REACHABLE)
    assert token_id("replog_old") in result.stderr
    assert not run().stdout


# --- failures -----------------------------------------------------------------------------------


def test_failed_trial_or_start_leaves_nothing(machine, joined, relay, busy_port):
    files = machine.files()
    tokens = valid_tokens(joined)
    for mistake in (["--table", "missing"], ["--metrics-port", str(busy_port)]):
        assert mistake[1] in run("add", *relay, *mistake, code=ExitCode.ENVIRONMENT).stderr
        assert machine.files() == files
        assert valid_tokens(joined) == tokens
        assert not machine.processes


def test_timer_is_not_started_unless_the_first_backup_works(machine, joined, monkeypatch):
    calls = []

    def record(*words):
        calls.append(words)
        return machine.run(*words)

    monkeypatch.setattr(service, "run", record)
    files = machine.files()
    locked = joined.node["c"].data
    assert "is running in" in run("add", "backup", locked, code=ExitCode.ENVIRONMENT).stderr
    assert ("systemctl", "start", "replog-backup.timer") not in calls
    assert machine.files() == files


def test_failed_changes_leave_the_old_service_working(
    machine, joined, relay, *, busy_port, check_relaying, monkeypatch
):
    run("add", *relay)
    files = machine.files()
    tokens = valid_tokens(joined)

    def check_fails(*words, code=ExitCode.ENVIRONMENT):
        run(*words, code=code)
        assert machine.files() == files
        assert valid_tokens(joined) == tokens
        check_relaying()

    def fill_disk(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    check_fails("add", *relay, "--user", "shop", code=ExitCode.USAGE)
    check_fails("add", *relay, "--user", "shop", "--metrics-port", busy_port, "--replace")
    for action in ("daemon-reload", "stop", "start"):
        machine.failures[action] = CommandError("refused", ExitCode.ENVIRONMENT)
        check_fails("rotate", "outbox")
    monkeypatch.setattr(systemd, "start", lambda _: os.kill(os.getpid(), signal.SIGTERM))
    check_fails("rotate", "outbox", code=ExitCode.INTERRUPTED)
    monkeypatch.setattr(change, "write_secret", fill_disk)
    check_fails("rotate", "outbox")


@pytest.mark.parametrize("backup", layout.backup_services(None), ids=["bucket", "directory"])
def test_slow_first_backup_is_a_success_unless_it_has_met_an_error(backup, monkeypatch):
    def start(status):
        shown = f"ActiveState=active\nJob=1\nStatusText={status}\n"
        monkeypatch.setattr(service, "run", lambda *words: CompletedProcess(words, 0, shown))
        systemd.start(backup)

    monkeypatch.setattr(service, "START_TIMEOUT_S", 0)
    start(ServiceStatus.FIRST_COPY)
    for status in ("", ServiceStatus.RETRYING):
        with pytest.raises(CommandError, match="did not start to work"):
            start(status)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("add notary x", "expected a `backup`"),
        ("add outbox", "DATABASE"),
        ("add outbox sqlite:/a --tabel x", "--tabel"),
        ("add outbox sqlite:/a --init", "leave out --init"),
        ("add outbox sqlite:/a --url https://a.example", "leave out --url"),
        ("add outbox sqlite:/a --instance audit", "--metrics-port"),
        ("add outbox sqlite:/a --instance ../a", "--instance"),
        ("add outbox 'sqlite:/a\nREPLOG_URL=x'", "control character"),
        ("add outbox sqlite:/a --user 'shop\nUser=root'", "--user"),
        ("add outbox sqlite:/a --user missing", "no user"),
        ("add outbox sqlite:/a --writable '/usr\nUser=root'", "absolute path"),
        ("add outbox sqlite:/a --writable /%h", "absolute path"),
        ("add outbox postgresql://app:hunter2@db/shop", "PGPASSWORD"),
        ("add outbox postgresql://a%2Fb:hunter2@db/shop", "PGPASSWORD"),
        ("add outbox mysql://app@db/shop?pass%77ord=hunter2", "MYSQL_PWD"),
        ("add consume ../node --post https://a.example", "name"),
        ("add consume backup:local --post https://a.example", "name"),
        ("add consume a --topic '' --post https://a.example", "empty"),
        ("add consume a --post https://me:hunter2@a.example", "@FILE"),
        ("add consume a --post https://a.example --header 'X-Api-Key: hunter2'", "@FILE"),
        ("add consume a --post https://a.example --header @-", "absolute path"),
        ("add consume a --post https://a.example --header @ROOT/home/h", "outside /home"),
        ("add consume a --post https://a.example --tries 3", SECRET),
        ("add consume a -- true --user shop", "--user"),
        ("add consume a --user root -- true", "--user"),
        ("add consume a --user shop -- /missing", "not executable"),
        ("add backup copy", "absolute path"),
        ("add backup ROOT/missing", "no directory"),
        ("add backup ROOT/data", "belongs to the node"),
        ("add backup ROOT/data --instance audit", "belongs to the node"),
        ("add backup ROOT --follow", "leave out --follow"),
        ("add backup 's3://logs/a b'", "spaces"),
        ("rotate consume ../node", "name"),
        ("remove outbox --replace", "only with `add`"),
        ("upgrade outbox", "no arguments"),
    ],
)
def test_bad_arguments_are_refused_before_anything_is_written(bare_machine, line, cause):
    words = [word.replace("ROOT", str(bare_machine.root)) for word in shlex.split(line)]
    result = run(*words, code=ExitCode.USAGE)
    assert cause in result.stderr
    assert "hunter2" not in result.output
    assert not bare_machine.files()


def test_backup_into_a_directory_of_another_cluster_is_refused(bare_machine):
    directory = bare_machine.root / "secrets@audit"
    directory.mkdir()
    assert "belongs to the node" in run("add", "backup", directory, code=ExitCode.USAGE).stderr


def test_second_run_is_refused_while_one_changes_the_machine(bare_machine):
    with change.exclusive_access():
        run("upgrade", code=ExitCode.ENVIRONMENT)


# --- services that were made by hand ------------------------------------------------------------


def test_list_and_differences_hide_credentials(bare_machine, webhook, name):
    arguments = "--post https://me:hunter2@a.example --header 'Authorization: Bearer hunter2' -x"
    install_by_hand(bare_machine, name, {"ARGUMENTS": arguments})
    for result in (run(), run("add", *webhook, code=ExitCode.USAGE)):
        assert "@a.example --header 'Authorization: ***' -x" in result.output
        assert "hunter2" not in result.output


@pytest.mark.parametrize(("login", "shown"), [("app", "app"), ("app:hunter2", "USER:PASSWORD")])
def test_list_hides_a_database_login_only_if_it_has_a_password(bare_machine, login, shown):
    (bare_machine.etc / "outbox.env").write_text(f"DATABASE_URL=mysql://{login}@db:3306/shop\n")
    bare_machine.run("systemctl", "enable", RELAY_UNIT)
    assert f"outbox mysql://{shown}@db:3306/shop" in run().stdout


@pytest.mark.parametrize("setting", ["User=shop", "ExecStart=/bin/other"])
def test_edit_that_would_override_the_arguments_is_refused(bare_machine, webhook, setting):
    override = bare_machine.units / "replog-consumer@.service.d/override.conf"
    override.parent.mkdir()
    override.write_text(f"[Service]\n{setting}\n")
    assert str(override) in run("add", *webhook, code=ExitCode.ENVIRONMENT).stderr


def test_upgrade_leaves_a_copied_unit_whose_suffix_is_no_instance(bare_machine):
    path = bare_machine.units / "replog-outbox@billing.service"
    path.write_text(render_template(RELAY_UNIT).replace("outbox.env", "billing.env"))
    files = bare_machine.files()
    assert str(path) in run("upgrade").stderr
    assert bare_machine.files() == files


def install_units(machine, release="1.13.0"):
    templates = extract_previous_release(release) / "replog/deploy"
    scripts = sysconfig.get_path("scripts")
    for template in templates.glob("replog*"):
        text = template.read_text().replace("/opt/replog/.venv/bin", scripts)
        (machine.units / template.name).write_text(text)


def test_upgrade_leaves_a_unit_from_before_1_12_0(bare_machine):
    install_units(bare_machine, "1.11.0")
    old = (bare_machine.units / RELAY_UNIT).read_text()
    assert "of 1.13.0 first" in run("upgrade").stderr
    assert (bare_machine.units / RELAY_UNIT).read_text() == old


def test_upgrade_from_another_installation_warns_of_nothing(bare_machine):
    for name in ("replog.service", "replog-backup.service"):
        text = render_template(name).replace(sysconfig.get_path("scripts"), "/opt/other/bin")
        (bare_machine.units / name).write_text(text)
    notes = run("upgrade").stderr
    assert notes.count("updated") == 2
    assert "warning" not in notes


@pytest.mark.parametrize(
    ("setting", "edited"),
    [("ProtectSystem", "#ProtectSystem="), ("ExecStart", "ExecStart=/usr/bin/nice ")],
)
def test_upgrade_names_a_deleted_setting_and_a_wrapped_command(bare_machine, setting, edited):
    install_units(bare_machine)
    path = bare_machine.units / RELAY_UNIT
    path.write_text(path.read_text().replace(f"\n{setting}=", f"\n{edited}"))
    assert f"other values for {setting}." in run("upgrade").stderr


def test_upgrade_names_the_edits(bare_machine):
    bare_machine.etc.with_name("replog@audit").mkdir()
    path = bare_machine.units / "replog-outbox@audit.service"
    current = render_template(RELAY_UNIT, "audit")
    old = current.replace("NotifyAccess=main\n", "")
    edits = "User=shop\nReadWritePaths=/srv/shop\nEnvironment=PGPASSWORD=hunter2"
    path.write_text(old.replace("User=replog", edits))
    foreign = bare_machine.units / "replog-mine.service"
    foreign.write_text("mine")
    words = ["outbox", "sqlite:/a", "--instance", "audit", "--metrics-port", "9102"]
    assert "service upgrade" in run("add", *words, code=ExitCode.ENVIRONMENT).stderr

    result = run("upgrade")
    assert "other values for User, ReadWritePaths, Environment, NotifyAccess." in result.stderr
    assert "hunter2" not in result.output
    assert "delete" not in result.stderr, "the copy is the only record of the lost edit"
    assert path.read_text() == current
    assert foreign.read_text() == "mine"
    [copy] = bare_machine.units.glob("*.old-*")
    assert edits in copy.read_text()
    files = bare_machine.files()
    run("upgrade")
    assert bare_machine.files() == files


def test_upgrade_leaves_a_backup_whose_directory_was_edited(bare_machine):
    install_units(bare_machine)
    path = bare_machine.units / "replog-backup.service"
    edited = path.read_text().replace("/var/lib/replog-backup", "/mnt/copy")
    path.write_text(edited)
    assert f"{path} was not updated" in run("upgrade").stderr
    assert path.read_text() == edited
    assert (bare_machine.units / RELAY_UNIT).read_text() == render_template(RELAY_UNIT)


def test_upgrade_updates_units_with_other_edits_than_a_backups_directory(bare_machine):
    install_units(bare_machine)
    edits = {"replog-backup.service": "Nice=5", CONSUMER_TEMPLATE: "Environment=DIRECTORY=/srv"}
    for unit, edit in edits.items():
        path = bare_machine.units / unit
        path.write_text(path.read_text().replace("User=replog", f"User=replog\n{edit}"))
    run("upgrade")
    for unit in edits:
        assert (bare_machine.units / unit).read_text() == render_template(unit)


# --- the node's secrets -------------------------------------------------------------------------
