"""Habits from other tools work, or get a pointer to the right command."""

import json

import pytest

from replog.cli.help import POINTERS
from tests.cli.runner import COMMAND, invoke
from tests.cli.scripted_node import ScriptedResponse

ENTRY = b'{"id":3,"message":"c"}'


@pytest.fixture
def node(node):
    node.default_health = b'{"role":"master","status":"ok","log_id":"log"}'
    return node


@pytest.mark.parametrize(
    ("flags", "output"), [([], "3\tc\n"), (["--exact"], "c"), (["--json"], f"{ENTRY.decode()}\n")]
)
def test_get_with_an_id_prints_that_entry(node, flags, output):
    node.responses = [ScriptedResponse(ENTRY)]
    assert node.run("get", "3", *flags).output == output
    assert node.requests[0][0].partition("?")[0] == "GET /logs/3"


@pytest.mark.parametrize(("status", "problem"), [(404, "unknown-id"), (410, "trimmed")])
def test_get_of_a_missing_entry_exits_3_without_output(node, status, problem):
    body = json.dumps({"type": f"/problems/{problem}", "detail": "It is missing.", "first": 9})
    node.responses = [ScriptedResponse(body.encode(), status=status)]
    result = node.run("get", "3", "-o", "json")
    assert (result.exit_code, result.stdout) == (3, "")


@pytest.mark.parametrize(
    ("status", "problem", "command"),
    [
        (404, "unknown-id", "tail --from 3 --limit 1 -o raw"),
        (410, "trimmed", "get --backup LOCATION --from 3 --limit 1 --exact"),
    ],
)
def test_suggestion_for_a_missing_entry_prints_only_its_message(node, status, problem, command):
    body = json.dumps({"type": f"/problems/{problem}", "detail": "It is missing.", "first": 9})
    node.responses = [ScriptedResponse(body.encode(), status=status)]
    assert command in node.run("get", "3", "--exact").stderr


@pytest.mark.parametrize(("last_id", "end"), [(7, "ends at entry 7"), (0, "is empty")])
def test_get_beyond_the_end_names_the_end_and_a_command_that_waits(node, last_id, end):
    problem = {"type": "/problems/unknown-id", "detail": "Give min_id=99.", "committed": last_id}
    node.responses = [ScriptedResponse(json.dumps(problem).encode(), status=404)]
    message = node.run("get", "99").stderr
    assert end in message
    assert message.endswith(f"replog tail --from 99 --limit 1 --url {node.url}\n")
    assert "min_id" not in message


@pytest.mark.parametrize(
    ("flags", "first"), [(["-f"], 91), (["-fn", "3"], 98), (["--follow", "-n0"], 101)]
)
def test_tail_accepts_the_flags_of_unix_tail(node, flags, first):
    entry = f'{{"id":{first},"message":"m"}}\n\n'.encode()
    node.responses = [ScriptedResponse(b"", committed=100), ScriptedResponse(entry)]
    assert node.run("tail", *flags, "--limit", "1").stdout == f"{first}\tm\n"
    assert node.requests[-1][0] == f"GET /logs/stream?from={first}"


@pytest.mark.parametrize(
    ("words", "command"),
    [([], []), (["help"], []), (["get"], ["get"]), (["tokens", "create"], ["tokens"])],
)
def test_help_command_prints_the_help(words, command):
    result = invoke("help", *words)
    assert (result.exit_code, result.stdout) == (0, invoke(*command, "--help").stdout)


@pytest.mark.parametrize(
    ("arguments", "pointer"),
    [
        (["list"], "`replog get`"),
        (["search", "refund"], "replog get --contains"),
        (["help", "search"], "replog get --contains"),
        (["get", "refund"], "--contains"),
        (["get", "0"], "1 or more"),
        (["get", "3", "--limit", "5"], "--from 3"),
        (["tail", "-n", "3", "--from", "1"], "only one"),
        (["append", "order", "17", "-w", "1", "paid"], "'order 17 paid'"),
        (["export"], "replog get --json"),
        (["export", "out"], "replog get --json"),
    ],
)
def test_other_habit_gets_a_pointer_and_sends_nothing(node, arguments, pointer):
    result = node.run(*arguments)
    assert (result.exit_code, result.stdout, node.requests) == (2, "", [])
    assert pointer in result.stderr


def test_no_pointer_hides_a_command():
    assert {name for names in POINTERS for name in names}.isdisjoint(COMMAND.commands)
