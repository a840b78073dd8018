"""`replog up`, the parts that start no process."""

import asyncio
import json
import logging
import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from replog.cli.commands.serve import parse_delays
from replog.common.exit_codes import CommandError
from replog.common.observability import JsonFormatter, PlainFormatter
from replog.core.effects import LogEvent
from replog.core.errors import DirectoryLockedError
from replog.core.types import NodeId
from replog.http.server import listener as server
from replog.node.node import STOP_TIMEOUT_S
from replog.server import supervisor
from replog.server.cluster_plan import PlannedNode, plan_nodes
from replog.server.data_directories import fail_if_running, remove_data
from replog.server.defaults import DEFAULT_DATA_DIR
from replog.server.supervisor import (
    bind_node_ports,
    node_environment,
    parse_log_record,
    reasons_not_ready,
    send_signal,
    stop_processes,
)
from replog.storage.files import PosixFilesystem
from replog.storage.node_state import StoredNodeState, store_node_state
from replog.testing import free_ports
from replog.transport.link import CLOSE_TIMEOUT_S
from tests.cli.runner import invoke
from tests.cli.scripted_node import ScriptedResponse, scripted_node, unreachable_node
from tests.support.waiting import DEADLINE_S


def plan(secondaries=2):
    return plan_nodes(
        secondaries=secondaries, port=9000, data_dir="data", delays={2: 1.5}, log_level="warning"
    )


def test_the_master_comes_last_and_knows_every_secondary():
    nodes = plan()
    assert [node.name for node in nodes] == ["secondary-1", "secondary-2", "master"]
    assert [node.url for node in nodes] == [f"http://127.0.0.1:{p}" for p in (9001, 9002, 9000)]
    assert nodes[2].shell_command() == (
        "replog serve --role master --port 9000 --data-dir data/master "
        "--secondary http://127.0.0.1:9001 --secondary http://127.0.0.1:9002"
    )


def test_delay_applies_only_to_the_named_secondary():
    assert ["--delay" in node.arguments for node in plan()] == [False, True, False]
    assert plan()[1].arguments[-2:] == ("--delay", "1.5")


def test_cluster_without_secondaries_has_only_a_master():
    assert [node.name for node in plan(secondaries=0)] == ["master"]


def test_node_settings_in_the_environment_are_not_inherited():
    assert node_environment({"REPLOG_PORT": "1", "PATH": "/bin"}) == {"PATH": "/bin"}


@pytest.mark.parametrize(
    "text", ["1", "0=1", "3=1", "1=-1", "1=x", "=", "1=nan", "1=inf", "1=3600.1"]
)
def test_invalid_delay_is_a_usage_error(text):
    with pytest.raises(CommandError, match="expected N=SECONDS"):
        parse_delays([text], secondaries=2)


def test_delays_are_keyed_by_secondary_number():
    assert parse_delays(["1=2.0", "2=0"], secondaries=2) == {1: 2.0, 2: 0.0}


def test_port_in_use_prints_one_error_and_starts_nothing(tmp_path):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        arguments = ["up", "--secondaries", "0", "--port", str(port), "--data-dir", str(tmp_path)]
        result = invoke(*arguments)
    assert (result.exit_code, result.stdout) == (1, "")
    assert result.stderr.count("\n") == 1
    assert f"port {port} on 127.0.0.1 cannot be used" in result.stderr
    assert result.stderr.endswith(
        f", or choose other ports: replog up --port PORT --secondaries 0 --data-dir {tmp_path}\n"
    )
    assert list(tmp_path.iterdir()) == []


ALREADY_RUNNING = (
    "the cluster in {0} is already running: stop it with Ctrl-C in its terminal, or start a "
    "second one: replog up --failover new --port PORT --data-dir DIR"
)
PARTLY_RUNNING = """the cluster in {0} is partly running (running: secondary-1; stopped: master). \
Start the stopped nodes with:
    replog serve --role master --port {1} --data-dir {0}/master --secondary http://127.0.0.1:{2}
  or stop the running ones, to start all of them here: kill $(lsof -t {0}/secondary-1/lock)"""


@pytest.mark.parametrize(
    ("held", "message"),
    [(["master", "secondary-1"], ALREADY_RUNNING), (["secondary-1"], PARTLY_RUNNING)],
)
def test_up_refuses_a_running_cluster_and_names_the_stopped_nodes(tmp_path, held, message):
    for name in ("master", "secondary-1"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "lock").touch()
    locks = [PosixFilesystem().lock(str(tmp_path / name / "lock")) for name in held]
    arguments = ["up", "--fresh", "--secondaries", "1", "--data-dir", str(tmp_path)]
    port = free_ports(1)[0]
    result = invoke(*arguments, "--port", str(port))
    for lock in locks:
        lock.close()
    assert (result.exit_code, result.stdout) == (1, "")
    assert result.stderr == f"replog: {message.format(tmp_path, port, port + 1)}\n"


def test_commands_for_missing_nodes_use_the_stored_member_ports(tmp_path):
    """The options of this call are ignored. A master on other ports would run unreplicated."""
    running = tmp_path / "secondary-1"
    running.mkdir()
    members = tuple(f"http://127.0.0.1:{port}" for port in (9700, 9701, 9702))
    state = StoredNodeState(node_id=NodeId("a"), members=members)
    store_node_state(PosixFilesystem(), str(running / "node.json"), state)
    lock = PosixFilesystem().lock(str(running / "lock"))
    arguments = ["up", "--port", "8010", "--secondaries", "1", "--data-dir", str(tmp_path)]
    result = invoke(*arguments)
    lock.close()
    assert result.exit_code == 1
    assert "".join(result.stderr.splitlines(keepends=True)[1:3]) == (
        f"    replog serve --role secondary --port 9702 --data-dir {tmp_path}/secondary-2\n"
        f"    replog serve --role master --port 9700 --data-dir {tmp_path}/master "
        "--secondary http://127.0.0.1:9701 --secondary http://127.0.0.1:9702\n"
    )


def test_two_running_nodes_are_named_in_one_line(tmp_path):
    nodes = [PlannedNode(name, 1, str(tmp_path / name), ()) for name in ("a", "b", "c")]
    for node in nodes:
        Path(node.data_dir).mkdir()
    locks = [PosixFilesystem().lock(f"{node.data_dir}/lock") for node in nodes[:2]]
    with pytest.raises(CommandError, match=r"\(running: a and b; stopped: c\)\. Start"):
        fail_if_running(nodes, "data")
    for lock in locks:
        lock.close()
    fail_if_running(nodes, "data")


def test_printed_commands_use_the_venv_path_when_replog_is_not_on_the_path(monkeypatch, tmp_path):
    monkeypatch.setattr("sys.argv", [".venv/bin/replog", "up"])
    monkeypatch.setenv("PATH", str(tmp_path))
    assert plan()[0].shell_command().startswith(".venv/bin/replog serve --role secondary ")
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        node = PlannedNode("master", taken.getsockname()[1], "", ())
        cluster = supervisor.Supervisor(
            [node, node, node], data_dir=DEFAULT_DATA_DIR, is_fresh=False, failover="new"
        )
        with pytest.raises(
            CommandError, match=r": \.venv/bin/replog up --failover new --port PORT$"
        ):
            cluster.run()
    (tmp_path / "replog").touch(mode=0o755)
    # The command may be on this shell's PATH but not on that of the next shell.
    assert plan()[0].shell_command().startswith(".venv/bin/replog serve --role secondary ")
    monkeypatch.setattr("sys.argv", ["/somewhere/else/bin/replog", "up"])
    assert plan()[0].shell_command().startswith("replog serve --role secondary ")


@pytest.mark.slow
def test_command_run_through_a_symlink_prints_the_invoked_path(tmp_path):
    command = tmp_path / "bin" / "replog"
    command.parent.mkdir()
    command.symlink_to(Path(sys.executable).with_name("replog"))
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        arguments = ["up", "--port", str(taken.getsockname()[1])]
        done = subprocess.run(
            [command, *arguments], cwd=tmp_path, env={"PATH": "/usr/bin:/bin"},
            capture_output=True, text=True, check=False,
        )  # fmt: skip
    assert done.returncode == 1
    assert done.stderr.endswith(": bin/replog up --port PORT\n"), done.stderr


def test_ports_are_bound_all_or_none():
    with socket.socket() as occupied:
        occupied.bind(("127.0.0.1", 0))
        occupied.listen()
        free, taken = free_ports(1)[0], occupied.getsockname()[1]
        first, second = PlannedNode("a", free, "", ()), PlannedNode("b", taken, "", ())
        with pytest.raises(CommandError):
            bind_node_ports([first, second], "")
    listeners = bind_node_ports([first, second], "")
    assert [listener.getsockname()[1] for listener in listeners.values()] == [free, taken]
    for listener in listeners.values():
        listener.close()


@pytest.mark.parametrize(
    "arguments",
    [
        ["--port", "65535"],
        ["--secondaries", "-1"],
        ["--log-level", "loud"],
        ["--write-concern", "most"],
        ["--write-concern", "4"],
        ["--failover", "maybe"],
        ["--lab", "--port", "65500"],
        ["--lab", "--room", "0.0.0.0"],
        ["--room", "127.0.0.1"],
        ["--late", "0"],
        ["--late", "3"],
        ["--lab", "--late", "2"],
        ["--quorum", "all"],
        ["--append-log", "none"],
    ],
)
def test_invalid_flags_are_a_usage_error(arguments):
    assert invoke("up", *arguments).exit_code == 2


def ready(node):
    port = int(node.url.rpartition(":")[2])
    return asyncio.run(reasons_not_ready(PlannedNode("master", port, "data", ())))


@pytest.mark.parametrize(
    ("response", "reasons"),
    [
        (ScriptedResponse(b'{"status":"ready"}'), ""),
        (
            ScriptedResponse(json.dumps({"reasons": ["no log", "x"]}).encode(), status=503),
            "no log, x",
        ),
        (ScriptedResponse(json.dumps({"detail": "Wait."}).encode(), status=503), "Wait."),
        (ScriptedResponse(b"<html>", status=500), "is not ready"),
    ],
)
def test_readiness_is_taken_from_the_response_of_the_node(response, reasons):
    with scripted_node() as node:
        node.responses = [response]
        assert ready(node) == reasons


def test_unreachable_node_is_not_ready():
    node = unreachable_node()
    assert ready(node) == "unreachable"


@pytest.mark.parametrize("is_stuck", [False, True])
def test_slow_startup_prints_one_notice_with_reasons_only_if_stuck(monkeypatch, capfd, is_stuck):
    monkeypatch.setattr(supervisor, "STUCK_STARTUP_THRESHOLD_S", -1 if is_stuck else 3600)
    monkeypatch.setattr(supervisor, "SLOW_STARTUP_THRESHOLD_S", -1)
    with scripted_node() as node:
        no_log = ScriptedResponse(json.dumps({"reasons": ["no log"]}).encode(), status=503)
        node.responses = [no_log, no_log, ScriptedResponse(b'{"status":"ready"}')]
        node.health = [ScriptedResponse(b'{"role":"master"}')]
        port = int(node.url.rpartition(":")[2])
        planned = PlannedNode("master", port, "data", ())
        cluster = supervisor.Supervisor([planned], data_dir="data", is_fresh=False)
        asyncio.run(cluster._wait_until_ready())
    assert capfd.readouterr().err == (
        f"not ready yet: {node.url}: no log\n" if is_stuck else "starting…\n"
    )


def test_failing_node_is_restarted_a_few_times_and_then_left_stopped(monkeypatch, tmp_path, capfd):
    paused = []

    async def pause(node, status, seconds):
        assert status == 1
        paused.append(seconds)

    monkeypatch.setattr(sys, "executable", shutil.which("false"))  # a node that ends at once
    [node] = plan_nodes(
        secondaries=0, port=free_ports(1)[0], data_dir=str(tmp_path), delays={}, log_level="error"
    )
    monkeypatch.setattr(supervisor, "RESTART_DELAYS_S", (60.0, 70.0))
    cluster = supervisor.Supervisor([node], data_dir=str(tmp_path), is_fresh=False)
    monkeypatch.setattr(cluster, "_wait_before_restart", pause)

    async def scenario():
        cluster._listeners = bind_node_ports([node], "")
        cluster._is_ready = True
        await cluster._start(node)
        await cluster._supervise(node)

    asyncio.run(scenario())
    assert paused == [60.0, 70.0]
    message = capfd.readouterr().err
    assert message.count("Start it again, in another terminal, with:\n    replog serve") == 1


def test_death_of_the_master_explains_the_effect_on_appends(capfd):
    node = PlannedNode("master", free_ports(1)[0], "data", ())
    cluster = supervisor.Supervisor([node], data_dir="data", is_fresh=False)
    asyncio.run(cluster._wait_before_restart(node, -signal.SIGKILL, 0.1))
    assert capfd.readouterr().err == (
        f"✗ {node.url} was killed by SIGKILL, and will be restarted in 0 s; "
        "until then, appends are rejected after a few seconds and reads continue\n"
    )


STOPS_ON_SIGTERM = "import time; print('ready', flush=True); time.sleep(600)"
IGNORES_SIGTERM = (
    f"import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); {STOPS_ON_SIGTERM}"
)


def exit_statuses(*codes, within_s):
    """Start a process for each code, end them all, and return their exit statuses."""

    async def scenario():
        processes = {}
        for number, code in enumerate(codes):
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-c", code, stdout=asyncio.subprocess.PIPE
            )
            processes[f"node {number}"] = process
            assert process.stdout is not None
            assert await process.stdout.readline() == b"ready\n"
        await stop_processes(processes, within_s=within_s)
        return [process.returncode for process in processes.values()]

    return asyncio.run(scenario())


def test_processes_are_stopped_with_sigterm(capfd):
    assert exit_statuses(STOPS_ON_SIGTERM, STOPS_ON_SIGTERM, within_s=DEADLINE_S) == [-15, -15]
    assert exit_statuses(within_s=DEADLINE_S) == []
    assert capfd.readouterr().err == ""


def test_a_process_that_ends_between_two_signals_keeps_its_exit_status(monkeypatch):
    def signal_and_wait(process, number):
        send_signal(process, number)
        if number is signal.SIGTERM:  # the process has exited but is not reaped yet
            with suppress(ChildProcessError):  # an asyncio thread may have reaped it
                os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)

    monkeypatch.setattr(supervisor, "send_signal", signal_and_wait)
    assert exit_statuses(STOPS_ON_SIGTERM, STOPS_ON_SIGTERM, within_s=DEADLINE_S) == [-15, -15]


def test_processes_that_ignore_sigterm_are_killed_and_named(capfd):
    assert exit_statuses(IGNORES_SIGTERM, IGNORES_SIGTERM, within_s=0.1) == [-9, -9]
    message = [f"node {number} did not stop within 0.1 s: killed" for number in (0, 1)]
    assert capfd.readouterr().err.splitlines() == message


def test_supervisor_stop_timeout_exceeds_that_of_a_node():
    parts = (server.STOP_GRACE_S, server._ABORT_TIMEOUT_S, CLOSE_TIMEOUT_S, STOP_TIMEOUT_S)
    assert sum(parts) < supervisor.STOP_TIMEOUT_S < 1, parts


# --- --fresh --------------------------------------------------------------------------------------


def test_fresh_deletes_the_directories_of_nodes_and_nothing_else(tmp_path):
    for name in ("master", "secondary-1", "secondary-12", "secondary-x", "photos", "7"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "node.json").touch()
    (tmp_path / "secondary-2").mkdir()
    (tmp_path / "secondary-2" / "thesis.txt").touch()
    (tmp_path / "master-plan.txt").touch()
    assert remove_data(str(tmp_path)) == 3
    left = sorted(path.name for path in tmp_path.iterdir())
    assert left == ["7", "master-plan.txt", "photos", "secondary-2", "secondary-x"]


def test_fresh_deletes_nothing_while_a_node_runs_on_it(tmp_path):
    for name in ("master", "secondary-1"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "node.json").touch()
    held = PosixFilesystem().lock(str(tmp_path / "secondary-1" / "lock"))
    with pytest.raises(DirectoryLockedError, match="secondary-1"):
        remove_data(str(tmp_path))
    held.close()
    assert (tmp_path / "master" / "node.json").exists()
    remove_data(str(tmp_path))
    assert list(tmp_path.iterdir()) == []


def test_fresh_deletes_nothing_when_a_node_directory_is_a_symlink(tmp_path):
    for name in ("data/master", "disk"):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "node.json").touch()
    (tmp_path / "data" / "secondary-1").symlink_to(tmp_path / "disk")
    with pytest.raises(
        CommandError, match=r"secondary-1 is a link .*/disk\)\. Nothing was deleted"
    ):
        remove_data(str(tmp_path / "data"))
    assert (tmp_path / "data" / "master" / "node.json").exists()
    (tmp_path / "disk" / "node.json").unlink()
    assert remove_data(str(tmp_path / "data")) == 1


def test_fresh_succeeds_without_an_earlier_run(tmp_path):
    assert remove_data(str(tmp_path / "none")) == 0


def test_a_json_record_keeps_its_event_and_is_printed_like_a_plain_one():
    record = logging.makeLogRecord(
        {
            "msg": "any\ttext",
            "levelname": "ERROR",
            "event": LogEvent.ELECTED,
            "exc_info": (OSError, OSError("disk"), None),
        }
    )
    parsed = parse_log_record(JsonFormatter(node="a:1", url="http://a:1").format(record))
    assert (parsed.level, parsed.event) == ("ERROR", "elected")
    assert parsed.text == PlainFormatter(node="a:1", is_coloured=False).format(record)


def test_output_that_is_not_a_log_record_is_not_parsed():
    for line in ("Traceback (most recent call last):", "", "42", '{"time": "now"}'):
        assert parse_log_record(line) is None


@pytest.mark.parametrize(
    ("level", "event", "text", "is_shown"),
    [
        ("INFO", LogEvent.LINK_LOST, "the connection to b was lost: reset", True),
        ("INFO", LogEvent.PEER_HEALTH_CHANGED, "b is reachable again", True),
        ("INFO", LogEvent.PEER_HEALTH_CHANGED, "b is reachable", False),
        ("WARNING", LogEvent.ELECTED, "this node is the master in epoch 2", False),
    ],
)
def test_network_faults_and_their_end_are_shown_by_default(level, event, text, is_shown):
    nodes = plan_nodes(secondaries=2, port=9000, data_dir="data", delays={}, log_level=None)
    running = supervisor.Supervisor(nodes, data_dir="data", is_fresh=True)
    assert running._should_print(nodes[0], supervisor.LogRecord(level, event, text)) is is_shown
