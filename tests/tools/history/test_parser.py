"""The parser rejects an invalid history with a line number and a reason."""

import json

import pytest

from replog.tools.history.checker import check_history
from replog.tools.history.parser import HistoryError
from tests.tools.history.builder import S1, HistoryBuilder, M

FIRST = json.dumps({"op": "nodes", "format": 1, "nodes": [M, S1]})
APPEND = {
    "op": "append", "client": 1, "invoked": 1, "returned": 2, "outcome": "ok", "messages": ["a"],
    "w": 1, "first_id": 1,
}  # fmt: skip
READ = {
    "op": "read", "client": 1, "invoked": 1, "returned": 2, "outcome": "ok", "node": M,
    "messages": [],
}  # fmt: skip
DISK = {"op": "disk", "at": 1, "snapshot": "end", "node": M, "messages": []}


def refusal(*lines):
    texts = [line if isinstance(line, str) else json.dumps(line) for line in lines]
    with pytest.raises(HistoryError) as raised:
        check_history(line.encode() for line in texts)
    return str(raised.value)


def test_parser_accepts_the_documented_example():
    check_history(line.encode() for line in (FIRST, json.dumps(APPEND), json.dumps(READ)))


def test_parser_accepts_a_history_saved_on_windows():
    marked = b"\xef\xbb\xbf" + FIRST.encode() + b"\r\n"
    assert (
        check_history([marked, json.dumps(APPEND).encode(), b"\r\n", b" \n"]).counts["appends"] == 1
    )
    with pytest.raises(HistoryError, match=r"line 1: 'utf-8' codec can't decode"):
        check_history(FIRST.encode("utf-16").splitlines())


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        ([], "line 1: the `nodes` record is missing"),
        ([APPEND], "line 1: a history begins with"),
        (['{"op":"nodes","format":2,"nodes":["a"]}'], "line 1: the history has format 2"),
        (
            ['{"op":"nodes","nodes":["a","a"]}'],
            "line 1: the field `nodes` must list each node exactly once",
        ),
        (
            ['{"op":"nodes","nodes":[]}'],
            "line 1: the field `nodes` must list each node exactly once",
        ),
        ([FIRST, FIRST], "line 2: a `nodes` record is allowed only on the first line"),
        ([FIRST, "", APPEND], "line 2: the line is empty"),
        ([FIRST, "{"], "line 2: "),
        ([FIRST, '{"x":' + "[" * 100_000], "line 2: "),  # too deep or truncated
        ([FIRST, '{"op":"delete"}'], "line 2: Invalid value 'delete' - at `$.op`"),
        ([FIRST, APPEND | {"value": 1}], "line 2: Object contains unknown field `value`"),
        ([FIRST, APPEND | {"w": 0}], "line 2: Expected `int` >= 1 - at `$.w`"),
        ([FIRST, APPEND | {"messages": []}], "line 2: Expected `array` of length >= 1"),
        (
            [FIRST, APPEND | {"messages": ["a", "a"]}],
            "line 2: the messages of an append must all be different",
        ),
        (
            [FIRST, APPEND | {"first_id": None}],
            'line 2: an append with outcome "ok" must have the field first_id',
        ),
        (
            [FIRST, APPEND | {"returned": None}],
            'line 2: an append with outcome "ok" must have the field returned',
        ),
        (
            [FIRST, APPEND | {"returned": 0}],
            "line 2: the operation returned at 0.0, before it was invoked at 1.0",
        ),
        ([FIRST, APPEND, APPEND], "line 3: 'a' was also appended on line 2"),
        (
            [FIRST, READ | {"node": "x"}],
            "line 2: node x is not listed in the `nodes` record on the first line",
        ),
        (
            [FIRST, READ | {"returned": None}],
            'line 2: a read with outcome "ok" must have the field returned',
        ),
        ([FIRST, READ | {"returned": 0}], "line 2: the operation returned at 0.0"),
        (
            [FIRST, READ | {"messages": None}],
            (
                "line 2: the record must have either the field `messages` "
                "or the fields `sha256` and `last`"
            ),
        ),
        (
            [FIRST, READ | {"sha256": "0", "last": 0}],
            (
                "line 2: the record must have either the field `messages` "
                "or the fields `sha256` and `last`"
            ),
        ),
        (
            [FIRST, READ | {"messages": None, "sha256": "0", "last": 3, "first": 5}],
            "line 2: the field `last` must be 4 or more, got 3",
        ),
        (
            [FIRST, APPEND, READ | {"messages": None, "sha256": "0", "last": 2}],
            "line 3: the field `sha256` covers id 2, but no other line gives its message",
        ),
        (
            [FIRST, APPEND, DISK | {"messages": None, "sha256": "0", "last": 2}],
            "line 3: the field `sha256` covers id 2, but no other line gives its message",
        ),
        (
            [FIRST, DISK | {"node": "x"}],
            "line 2: node x is not listed in the `nodes` record on the first line",
        ),
        (
            [FIRST, DISK | {"messages": None}],
            (
                "line 2: the record must have either the field `messages` "
                "or the fields `sha256` and `last`"
            ),
        ),
        ([FIRST, DISK, DISK], f"line 3: there is a second disk record for {M} in snapshot 'end'"),
        (
            [FIRST, {"op": "fault", "at": 1, "what": "kill", "node": "x"}],
            "line 2: node x is not listed in the `nodes` record on the first line",
        ),
    ],
)
def test_error_gives_the_line_number_and_the_reason(lines, reason):
    assert refusal(*lines).startswith(reason)


def test_parser_rejects_a_message_that_is_not_strict_json():
    assert refusal(FIRST, json.dumps(APPEND | {"messages": ["\ud800"]})).startswith("line 2: ")


def test_parser_rejects_invalid_utf8():
    with pytest.raises(HistoryError, match="line 2: "):
        check_history([FIRST.encode(), b'{"op":"append","client":"\xff"}'])


def test_only_retries_may_repeat_a_message():
    history = HistoryBuilder()
    history.unknown("a", key="k")
    history.append("a", id=1, key="k")
    history.check()
    history.unknown("a", key="another")
    with pytest.raises(HistoryError, match="line 4: 'a' was also appended on line 2"):
        history.check()
