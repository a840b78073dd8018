"""The console and the client read the errors of waiting and blocking entries alike."""

import json
import random
import shutil
import subprocess
from importlib.resources import files

from replog.client.consumer.checkpoint_table import update_statement
from replog.client.consumer.own_checkpoint import (
    OwnCheckpoint,
    describe_own_checkpoint,
    parse_own_checkpoint,
)
from replog.client.consumer.waiting import (
    LIST_FULL_PREFIX,
    describe_waiting,
    group_failed,
    parse_waiting,
)
from replog.core.consumers import FAILED_ENTRIES_MAX
from tests.support.tools import needs

pytestmark = needs("node")

SCRIPT = """
import { readFileSync } from 'node:fs'
import * as checkpoint from './checkpoint.mjs'
import * as waiting from './waiting.mjs'
console.log(JSON.stringify(JSON.parse(readFileSync(0, 'utf8')).map(input => %s)))
"""


def evaluate(directory, expression, inputs):
    """Return the value of a JavaScript expression for each `input`."""
    for name in ("checkpoint", "waiting"):
        shutil.copy(files("replog.http") / "console" / f"{name}.js", directory / f"{name}.mjs")
    (directory / "main.mjs").write_text(SCRIPT % expression)
    command = ["node", directory / "main.mjs"]
    return json.loads(subprocess.check_output(command, input=json.dumps(inputs), text=True))


def test_same_errors_count_as_waiting(tmp_path):
    errors = [
        f"{before}{describe_waiting(entry_id)}{after}"
        for before in ("", LIST_FULL_PREFIX, 2 * LIST_FULL_PREFIX, "ValueError: ", "\n")
        for entry_id in (1, 17, 2**53, 10**16, 0, -1, "017", "٣", "")
        for after in ("", " ", "\n", "x")
    ]
    expected = list(map(parse_waiting, errors))
    assert set(expected) == {None, 1, 17, 2**53}
    assert evaluate(tmp_path, "waiting.parseWaiting(input)", errors) == expected


def test_same_entries_form_a_group(tmp_path):
    rng = random.Random(1)
    lists = [
        {
            entry_id: rng.choice(["", "status 400", describe_waiting(rng.randint(1, entry_id))])
            for entry_id in rng.sample(range(1, 15), rng.randint(0, 12))
        }
        for _ in range(300)
    ]
    expected = list(map(group_failed, lists))
    assert any(len(group) > 2 for groups in expected for group in groups)
    expression = "waiting.groupFailed(input).map(group => [group.id, ...group.waitingIds])"
    assert evaluate(tmp_path, expression, lists) == expected


def test_limit_of_the_list_is_that_of_the_nodes(tmp_path):
    assert evaluate(tmp_path, "waiting.FAILED_ENTRIES_MAX", [None]) == [FAILED_ENTRIES_MAX]


ROW_VALUES = ("", "41", "000000000000041-1f3a9c2b")


def test_same_errors_report_an_own_checkpoint(tmp_path):
    errors = [
        before + describe_own_checkpoint(value, error)
        for before in ("", "ValueError: ", "\n")
        for value in (None, *ROW_VALUES, "1" * 25, "4'1", "41\n", "٣", "A")
        for error in ("", "KeyError: 'a'; b\nc", "own checkpoint; x")
    ]
    expected = list(map(parse_own_checkpoint, errors))
    assert {report.row_value for report in expected if report} == {None, *ROW_VALUES}
    parsed = evaluate(tmp_path, "checkpoint.parseOwnCheckpoint(input)", errors)
    reports = [report and OwnCheckpoint(report["rowValue"], report["error"]) for report in parsed]
    assert reports == expected


def test_same_statement_skips_an_entry(tmp_path):
    expected = [update_statement("stock", old=value, new="1042") + ";" for value in ROW_VALUES]
    assert (
        evaluate(tmp_path, "checkpoint.skipStatement('stock', 1042, input)", ROW_VALUES) == expected
    )
