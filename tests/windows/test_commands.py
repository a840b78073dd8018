"""The commands on Windows give the same results as on Linux."""

import json
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from tests.support.cluster import clean_environment
from tests.windows.wine import PROGRAM_DEADLINE_S, windows_path

MESSAGE = "Zoë 日本\nline\r\n\x1a end"
"""Text mode would change its line endings, and stop reading at its Ctrl-Z."""

WITH_CLOSED_PIPE = """
import os, subprocess, sys
reader, writer = os.pipe()
os.close(reader)
sys.exit(subprocess.call([sys.executable, "-m", "replog", *sys.argv[1:]], stdout=writer))
"""


def messages(client, topic):
    return [entry.message for entry in client.read(topic=topic)]


def on_linux(windows, *arguments):
    """Return the output of a command on Linux, in the same directory."""
    return subprocess.check_output(
        [sys.executable, "-m", "replog", *arguments],
        cwd=windows.directory,
        env=clean_environment(windows.settings),
        timeout=PROGRAM_DEADLINE_S,
    )


def test_help_loads_every_command(windows):
    assert b"consume" in windows.replog("--help").stdout


@pytest.mark.parametrize("command", ["status", "top --interval 0.1"])
def test_cluster_overview_lists_every_node(windows, cluster, command):
    output = windows.replog(*command.split()).stdout.decode()
    assert all(str(node.port) in output for node in cluster.node.values())


@pytest.mark.parametrize("command", ["serve", "up", "join"])
def test_command_for_nodes_refuses_in_one_sentence(windows, command):
    [line] = windows.replog(command, status=1).stderr.splitlines()
    assert line.endswith(b"run it in WSL or Docker")
    assert not list(windows.directory.iterdir())


@pytest.mark.parametrize("output", ["raw", "csv"])
def test_get_prints_the_same_bytes_as_on_linux(windows, client, output):
    client.append(MESSAGE, topic=output)
    arguments = "get", "--topic", output, "-o", output
    printed = windows.replog(*arguments).stdout
    assert "日本".encode() in printed
    assert printed == on_linux(windows, *arguments)


def test_message_topic_and_condition_are_not_expanded(windows, client):
    windows.settings["SECRET"] = "hunter2"
    (windows.directory / "literal.csv").touch()
    message = '{"a": "*$SECRET%SECRET%"}'
    windows.replog("append", message, "--topic", "literal")
    assert messages(client, "literal") == [message]
    done = windows.replog("get", "--topic", "lit*", "--where", "a=*$SECRET%SECRET%", "-o", "raw")
    assert done.stdout.decode() == f"{message}\n"


def test_append_sends_each_line_before_the_pipe_ends(windows, client):
    with windows.start_python("-m", "replog", "append", "-", "--topic", "lines") as process:
        process.stdin.write("é\x1a\r\n".encode())
        process.stdin.flush()
        assert process.stdout.readline(), process.stderr.read()
        assert messages(client, "lines") == ["é\x1a"]
        process.communicate(b"last", PROGRAM_DEADLINE_S)
    assert (process.returncode, messages(client, "lines")) == (0, ["é\x1a", "last"])


@pytest.mark.parametrize("command", ["tail", "topics"])
def test_closed_pipe_ends_a_command_quietly(windows, client, command):
    client.append("unread", topic="unread")
    assert windows.python("-c", WITH_CLOSED_PIPE, command).stderr == b""


def test_import_expands_wildcards_in_order_and_only_once(windows, client):
    for month in "07", "01":
        rows = f"user,at\r\nZoë,2025-{month}-15 08:30:00\r\n"
        (windows.directory / f"[old] {month}.csv").write_bytes(rows.encode())
    options = (
        "--topic",
        "logins",
        "--state",
        "state",
        "--time",
        "at",
        "--time-zone",
        "Europe/Berlin",
    )

    assert b"*.json" in windows.replog("import", "*.csv", "*.json", *options, status=2).stderr
    assert messages(client, "logins") == []

    windows.replog("import", "[old] *.csv", *options)
    windows.replog("import", f"Z:{windows.directory}/*.csv", *options)
    times = [json.loads(message)["@timestamp"][:16] for message in messages(client, "logins")]
    assert times == ["2025-01-15T07:30", "2025-07-15T06:30"]


def test_consume_runs_a_batch_file_but_refuses_a_script_without_its_interpreter(windows, client):
    client.append("job", topic="jobs")
    (windows.directory / "script.py").write_text("print()")
    (windows.directory / "handler.cmd").write_bytes(b"@echo handled %REPLOG_TOPIC%\r\n")
    consume = "consume", "worker", "--topic", "jobs", "--until-now", "--"
    assert b"interpreter" in windows.replog(*consume, "script.py", status=2).stderr
    assert windows.replog(*consume, "handler").stdout == b"handled jobs\r\n"


def test_outbox_relays_from_sqlite(windows, client):
    path = windows.directory / "app.db"
    on_linux(windows, "outbox", "sqlite:app.db", "--init")
    with closing(sqlite3.connect(path)) as database, database:
        database.execute(
            "INSERT INTO replog_outbox (topic, message) VALUES ('relayed', ?)", [MESSAGE]
        )
    windows.replog("outbox", f"sqlite:///{windows_path(path)}", "--until-empty")
    assert messages(client, "relayed") == [MESSAGE]


def test_created_token_works_on_linux(windows, client):
    lines = windows.replog("tokens", "create", "laptop", "append").stdout.decode()
    windows.settings.update(line.split("=", 1) for line in lines.split("\n") if line)
    on_linux(windows, "append", "hello", "--topic", "laptop")
    assert [entry.by for entry in client.read(topic="laptop", details=True)] == ["laptop"]


def test_export_and_proof_are_verified_on_both_systems(windows, cluster, client):
    client.append(MESSAGE)
    signed = cluster.run("notary", windows.directory / "notary", "--once")
    key = (signed.stdout + signed.stderr).split("verifier key: ")[1].split()[0]

    windows.replog("export", windows_path(windows.directory / "export"), "--notary", "notary")
    proof = windows.replog("prove", "1", "--notary", "notary").stdout

    assert proof == on_linux(windows, "prove", "1", "--notary", "notary")
    on_linux(windows, "verify", "export", "--key", key)
    windows.replog("verify", "export", "--key", key)


def test_incremental_backup_is_verified_and_read_on_both_systems(windows, client):
    path = windows.directory / "backup"
    for _ in range(2):
        for _ in range(9):  # The second run completes a segment, and starts another.
            client.append("x" * 1_000_000)
        client.append(MESSAGE, topic="saved")
        windows.replog("backup", windows_path(path))
    assert len(list((path / "segments").iterdir())) > 1
    on_linux(windows, "verify", "backup")
    windows.replog("verify", "backup")
    done = windows.replog("get", "--backup", windows_path(path), "--topic", "saved", "-o", "raw")
    assert done.stdout.decode() == f"{MESSAGE}\n" * 2


def test_directory_cannot_be_locked_twice(windows):
    code = """
from replog.storage.files import PosixFilesystem
PosixFilesystem().lock("lock").close()
held = PosixFilesystem().lock("lock")
print("locked")
PosixFilesystem().lock("lock")
"""
    done = windows.python("-c", code, status=1)
    assert done.stdout.strip() == b"locked"
    assert b"DirectoryLockedError" in done.stderr.splitlines()[-1]
