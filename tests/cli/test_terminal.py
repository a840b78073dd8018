"""Client commands as processes: on a terminal, in a pipe, and stopped by Ctrl-C."""

import io
import json
import os
import pty
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from replog.common.terminal import FilteredOutput, find_secrets
from tests.cli import runner
from tests.cli.scripted_node import ScriptedResponse
from tests.support.cluster import clean_environment
from tests.support.launching import launch
from tests.support.waiting import DEADLINE_S, wait_until

END = b"\0"
"""A marker written after the command's output."""


def on_a_terminal(node, *arguments, given=Path(os.devnull), **variables):
    """Run a command that must succeed on a terminal, and return its output."""
    ours, theirs = pty.openpty()
    words = [*arguments, "--url", node.url]
    terminal = Path(os.ttyname(theirs))
    process = launch(
        words, clean_environment(variables), terminal, stdin=given, program=runner.__name__
    )
    exit_code = process.wait(DEADLINE_S)
    os.write(theirs, END)
    shown = b""
    while not shown.endswith(END):
        shown += os.read(ours, 65536)
    os.close(theirs)
    os.close(ours)
    assert exit_code == 0, shown.decode()
    return shown.removesuffix(END).decode().replace("\r\n", "\n")


def test_append_prints_a_check_mark_the_id_the_acks_and_the_duration(node):
    node.script_appended(1042, 1043, acks="2/3")
    shown = on_a_terminal(node, "append", "x", NO_COLOR="1")
    assert shown.startswith("✓ 1042   on 2 of 3 nodes   ")
    assert shown.endswith("s\n")
    assert "\x1b" not in shown
    assert "\x1b[32m✓\x1b[0m" in on_a_terminal(node, "append", "x")


def test_lines_of_stdin_end_in_a_summary(node, tmp_path):
    node.script_batch_appended(5, 7)
    (tmp_path / "lines").write_text("a\nb\nc\n")
    shown = on_a_terminal(node, "append", "-", given=tmp_path / "lines", NO_COLOR="1")
    assert shown.rpartition("\x1b[K")[2].startswith("✓ 5…7   3 lines   ")


def test_status_table_aligns_numbers_to_the_right(node):
    health = {"role": "master", "status": "ok", "epoch": 3, "last_id": 1043, "committed_id": 1043}
    node.responses = [ScriptedResponse(json.dumps(health).encode())]
    head, row = on_a_terminal(node, "status", NO_COLOR="1").splitlines()
    assert head.split() == [
        "NODE",
        "ROLE",
        "HEALTH",
        "EPOCH",
        "LAST",
        "COMMITTED",
        "LAG",
        "LAST",
        "CONTACT",
    ]
    assert row.split() == [node.url, "master", "healthy", "3", "1043", "1043", "-", "-"]
    assert len(head) == len(row)
    assert (
        head.index("COMMITTED") + len("COMMITTED") == row.index("1043  ", row.index("1043") + 4) + 4
    )


class Piped:
    """A command whose stdin and stdout are pipes held by the test."""

    def __init__(self, directory, node, *arguments):
        given, output, self.errors = (directory / name for name in ("given", "output", "errors"))
        for pipe in (given, output):
            os.mkfifo(pipe)
        # Open for reading and writing, so that neither process blocks on opening its end.
        self.stdin, self.stdout = (
            os.fdopen(os.open(pipe, os.O_RDWR), "r+b", buffering=0) for pipe in (given, output)
        )
        self.process = launch(
            [*arguments, "--url", node.url], clean_environment(), output,
            errors=self.errors, stdin=given, program=runner.__name__,
        )  # fmt: skip

    def end(self):
        """Wait for the command, and return its exit code and its stderr."""
        try:
            return self.process.wait(DEADLINE_S), self.errors.read_text()
        finally:
            self.process.kill()
            self.stdin.close()
            self.stdout.close()


def test_closed_output_pipe_is_not_an_error(node, tmp_path):
    entries = "".join(f'{{"id":{id_},"message":"m"}}\n' for id_ in range(1, 20_000))
    node.default_health = b'{"role":"master","status":"ok"}'
    node.responses = [ScriptedResponse(entries.encode(), committed=19_999)]
    command = Piped(tmp_path, node, "get")
    assert command.stdout.readline() == b"1\tm\n"
    command.stdout.close()
    assert command.end() == (0, "")


def test_idle_tail_exits_when_its_output_pipe_closes(node, tmp_path):
    node.health = [ScriptedResponse(b'{"role":"master","status":"ok","log_id":"one"}')] * 100
    heartbeats = [ScriptedResponse(b"\n", waits=True)] * 100
    node.responses = [ScriptedResponse(b'{"id":1,"message":"m"}\n'), *heartbeats]
    command = Piped(tmp_path, node, "tail", "--from", "1")
    assert command.stdout.readline() == b"1\tm\n"
    wait_until(
        lambda: sum("/stream" in request for request, _ in node.requests) == 2,
        "the command has reconnected for entry 2",
    )
    command.stdout.close()
    node.release()
    code, stderr = command.end()
    assert (code, stderr.count("reconnecting"), stderr.count("\n")) == (0, 1, 1)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_stop_signal_reports_the_last_stored_line_and_how_to_resume(node, tmp_path, number):
    node.script_batch_appended(5, 6)
    command = Piped(tmp_path, node, "append", "-")
    command.stdin.write(b"a\nb\n")
    assert [command.stdout.readline() for _ in range(2)] == [b"5\n", b"6\n"]
    command.process.send_signal(number)  # with more input still to come
    code, stderr = command.end()
    assert code == (130 if number == signal.SIGINT else -number)
    assert stderr.startswith("stopped: the last stored line is 2, with id 6; to resume")
    assert "keep an earlier `tail`" in stderr
    assert stderr.endswith(f"tail -n +3 FILE | replog append - --url {node.url}\n")


def test_stop_signal_lets_the_batch_in_flight_finish(node, tmp_path):
    node.script_batch_appended(5, 6)
    node.responses = [replace(node.responses[0], waits=True)]
    command = Piped(tmp_path, node, "append", "-")
    command.stdin.write(b"a\nb\n")
    wait_until(lambda: node.requests, "the batch has arrived")
    command.process.send_signal(signal.SIGTERM)
    node.release()
    assert "tail -n +3 FILE" in command.end()[1]


def test_ctrl_c_while_an_append_waits_leaves_no_traceback(node, tmp_path):
    # The scripted node promises more bytes than it has, and so never finishes its response.
    node.default_health = b'{"role":"master","status":"ok"}'
    node.responses = [ScriptedResponse(b"{", size=10, hangs=True)]
    command = Piped(tmp_path, node, "append", "x")
    wait_until(lambda: bool(node.requests), "the append was sent")
    command.process.send_signal(signal.SIGINT)
    code, stderr = command.end()
    node.release()
    assert (code, "Traceback" in stderr) == (130, False)


def test_append_stores_all_lines_after_its_output_pipe_closes(node, tmp_path):
    """As in `seq 3000 | replog append - | head -1`."""
    for first in (1, 1001, 2001):
        node.script_batch_appended(first, first + 999)
    node.responses[1] = replace(node.responses[1], waits=True)
    command = Piped(tmp_path, node, "append", "-")
    command.stdin.write(b"line\n" * 3000)
    assert command.stdout.readline() == b"1\n"
    command.stdin.close()
    command.stdout.close()
    node.release()
    assert (command.end(), len(node.requests)) == ((0, ""), 3)


@pytest.mark.parametrize("output_format", ["table", "raw", "json", "jsonl"])
def test_control_characters_in_an_entry_reach_a_terminal_as_text(node, output_format):
    entries = [{"id": 1, "message": "a\x1b[2J\x9b\r\x07\u202eb"}]
    node.health = [ScriptedResponse(b'{"role":"master","status":"ok","log_id":"log"}')] * 10
    node.responses = [ScriptedResponse(json.dumps(entries[0]).encode() + b"\n\n")]
    shown = on_a_terminal(node, "tail", "--from", "1", "--limit", "1", "-o", output_format)
    assert "[2J" in shown
    assert shown.replace("\t", "").replace("\n", "").isprintable()
    if output_format == "jsonl":
        assert json.loads(shown.splitlines()[0]) == entries[0]


@pytest.mark.parametrize(
    "url",
    [
        "http://x:secret-password@host:port", "http:/x:secret-password@host",
        "x:secret-password@host", "http//secret-password@host", "http://x:secret-password",
        "nats://x:a/secret-password\n@host", "postgres://host/db?password=secret-password",
        "http://a:1,http://x:secret-password@b",
    ],
)  # fmt: skip
def test_credentials_are_masked_however_a_message_quotes_a_url(url):
    for masks in (find_secrets([f"--url={url}"], {}), find_secrets([], {"REPLOG_URL": url})):
        shown = io.StringIO()
        FilteredOutput(shown, masks, is_escaped=True).write(f"got {url} or {url!r}")
        assert "got " in shown.getvalue()
        assert "secret" not in shown.getvalue()


def test_usage_error_shows_neither_a_password_nor_the_token(tmp_path):
    token = "token-0123456789"
    words = ["status", "--url", "not a URL", "http://x:secret@127.0.0.1:1", token]
    environment = clean_environment({"REPLOG_TOKEN": token})
    assert (
        launch(words, environment, tmp_path / "output", program=runner.__name__).wait(DEADLINE_S)
        == 2
    )
    assert "http://USER:PASSWORD@127.0.0.1:1 ***" in (tmp_path / "output").read_text()
