"""`replog get -o csv`. tests/console/test_csv.py compares it with the console's download."""

import csv
import io
import json

import pytest

from tests.cli.scripted_node import ScriptedResponse
from tests.support.formulas import GUARDED_CELLS, HARMLESS_TEXTS

HEADER = '\ufeff"Id","Stored (UTC)","Author","Topic","Message"\r\n'


def get_csv(node, messages, *options):
    metadata = {"topic": "orders", "time": "2026-03-14T08:00:01.250Z", "by": "shop"}
    entries = ({"id": n, "message": text, **metadata} for n, text in enumerate(messages, 1))
    body = "".join(json.dumps(entry, separators=(",", ":")) + "\n" for entry in entries)
    node.default_health = b'{"role":"master","status":"ok"}'
    node.responses = [ScriptedResponse(body.encode(), committed=len(messages))]
    return node.run("get", "-o", "csv", *options)


def first_row(result):
    return next(csv.DictReader(io.StringIO(result.stdout.removeprefix("\ufeff"), newline="")))


def test_file_has_a_header_and_a_quoted_row_for_each_entry(node):
    row = '"1","2026-03-14 08:00:01","shop","orders","a,""b""\nc"\r\n'
    assert get_csv(node, ['a,"b"\nc']).output == HEADER + row


def test_empty_result_has_a_header_but_a_refused_read_has_none(node):
    assert get_csv(node, []).output == HEADER
    node.responses = [ScriptedResponse(b"{}", status=403)]
    refused = node.run("get", "-o", "csv")
    assert (refused.exit_code, refused.stdout) == (1, "")


@pytest.mark.parametrize(
    ("path", "cell"),
    [
        ("user.id", "12345678901234567890"),
        ("user", "12345678901234567890, Müller"),
        ("items.sku", "a, null"),
        ("items.0.sku", "a"),
        ("User.id", ""),
    ],
)
def test_column_has_the_values_under_its_path_or_a_note(node, path, cell):
    user = {"id": 12345678901234567890, "name": "Müller"}
    event = json.dumps({"user": user, "items": [{"sku": "a"}, {"sku": None}]})
    result = get_csv(node, [event, "not JSON"], "--column", path)
    assert (first_row(result)[path], "is empty" in result.stderr) == (cell, not cell)


@pytest.mark.parametrize(("text", "cell"), [*GUARDED_CELLS.items(), ("\x1b", "\\u001b")])
def test_no_cell_can_start_a_formula(node, text, cell):
    assert first_row(get_csv(node, [text]))["Message"] == cell
    assert first_row(get_csv(node, [json.dumps({"a": text})], "--column", "a"))["a"] == cell


@pytest.mark.parametrize("text", HARMLESS_TEXTS)
def test_message_without_a_formula_is_unchanged(node, text):
    assert first_row(get_csv(node, [text]))["Message"] == text


@pytest.mark.parametrize("indent", [None, 0, 2, "\t"])
def test_json_stays_valid_if_it_has_formulas(node, indent):
    event = {text: [text, -1] for text in GUARDED_CELLS}
    cell = first_row(get_csv(node, [json.dumps(event, indent=indent)]))["Message"]
    assert [number for _, number in json.loads(cell).values()] == [-1] * len(event)


def test_json_loses_only_its_needless_escapes(node):
    message = r'{"a": "M\u00fcller\/\\u00fc\"\n", "b": "\ud83d"}'
    expected = r'{"a": "Müller/\\u00fc\"\n", "b": "\ud83d"}'
    assert first_row(get_csv(node, [message]))["Message"] == expected


def test_long_cell_is_truncated_with_a_note(node):
    result = get_csv(node, ["x" * 40_000])
    assert first_row(result)["Message"] == "x" * 32_000 + "… [truncated]"
    assert "--json" in result.stderr


@pytest.mark.parametrize(
    "command",
    [
        "get --column a",
        "get -o csv --column=",
        "get -o csv --json",
        "get -o csv --exact",
        "topics -o csv",
    ],
)
def test_options_that_do_not_apply_are_refused(node, command):
    assert (node.run(*command.split()).exit_code, node.requests) == (2, [])
