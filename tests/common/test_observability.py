"""Log output: one line per record, plain or JSON, coloured only on a terminal."""

import io
import json
import logging
import re

import pytest

from replog.common.observability import PER_REQUEST, REPEATS_MAX, repeat_filter, set_up_logging


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture(autouse=True)
def _logging_as_before():
    root, ours = logging.getLogger(), logging.getLogger("replog")
    before = root.handlers[:], root.level, ours.level, logging.raiseExceptions
    yield
    root.handlers[:], level, ours_level, logging.raiseExceptions = before
    root.setLevel(level)
    ours.setLevel(ours_level)
    logging.captureWarnings(capture=False)


def logged(text, *, to, is_json=False, no_color=""):
    set_up_logging(
        level=logging.INFO,
        is_json=is_json,
        node="master",
        url="http://a:1",
        stream=to,
        environment={"NO_COLOR": no_color},
    )
    logging.getLogger("replog.node").warning("%s", text)
    return to.getvalue()


def test_a_plain_line_has_time_level_node_and_text():
    line = logged("link to http://b:1 is up", to=io.StringIO())
    assert re.fullmatch(
        r"\d\d:\d\d:\d\d\.\d{3} WARNING master  link to http://b:1 is up\n", line
    ), line


def test_only_a_terminal_without_no_color_gets_colours():
    assert "\x1b[33mWARNING\x1b[0m" in logged("x", to=Terminal())
    assert "\x1b" not in logged("x", to=Terminal(), no_color="1")
    assert "\x1b" not in logged("x", to=io.StringIO())


def test_control_characters_in_a_message_are_escaped():
    line = logged("a\nb\x1b[2J\u2028", to=Terminal(), no_color="1")
    assert line.endswith("a\\nb\\x1b[2J\\u2028\n")
    assert line.count("\n") == 1


def test_json_format_writes_one_object_per_line():
    line = logged('a "quote"\n', to=io.StringIO(), is_json=True)
    members = json.loads(line)
    assert line.count("\n") == 1
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", members.pop("time"))
    assert members == {
        "level": "warning",
        "node": "master",
        "url": "http://a:1",
        "logger": "replog.node",
        "message": 'a "quote"\n',
    }


def test_record_extras_become_fields_without_overwriting_standard_ones():
    stream = io.StringIO()
    set_up_logging(level=logging.INFO, is_json=True, node="n", url="http://a:1", stream=stream)
    extra = {"entry_id": 7, "files": ["a", "b"], "url": "http://b:1", "odd": {1}}
    logging.getLogger("replog.node").warning("cut off", extra=extra)
    members = json.loads(stream.getvalue())
    assert members.pop("time")
    assert members == {
        "level": "warning",
        "node": "n",
        "url": "http://a:1",
        "logger": "replog.node",
        "message": "cut off",
        "entry_id": 7,
        "files": ["a", "b"],
        "odd": "{1}",
    }


@pytest.mark.parametrize("is_json", [False, True])
def test_exception_is_logged_with_its_traceback(is_json):
    stream = io.StringIO()
    set_up_logging(level=logging.INFO, is_json=is_json, node="n", url="u", stream=stream)
    try:
        divmod(1, 0)
    except ZeroDivisionError:
        logging.getLogger("replog.node").exception("a defect")
    assert "ZeroDivisionError: " in stream.getvalue()


def test_libraries_log_only_warnings_and_above():
    stream = io.StringIO()
    set_up_logging(level=logging.DEBUG, is_json=False, node="n", url="u", stream=stream)
    logging.getLogger("uvicorn.error").info("startup")
    logging.getLogger("replog.node").debug("an entry")
    logging.getLogger("uvicorn.error").warning("odd")
    assert [line.rpartition("  ")[2] for line in stream.getvalue().splitlines()] == [
        "an entry",
        "odd",
    ]


def test_records_that_requests_cause_are_limited_by_kind_in_each_interval():
    repeat_filter.end_interval()
    for _ in range(2):
        logged("started", to=(stream := io.StringIO()), is_json=True)
        http = logging.getLogger("replog.http")
        for number in range(50):
            http.info("refused %d", number, extra={"reason": "loop"})
            http.info("expired", extra={PER_REQUEST: False})
            logging.getLogger("replog.node").info("elected")
        http.info("refused %d", 99, extra={"reason": "rare"})
        repeat_filter.end_interval()

        *records, rare, rest = map(json.loads, stream.getvalue().splitlines()[1:])
        assert (len(records), rare["reason"]) == (REPEATS_MAX + 100, "rare")
        assert rest.items() >= {"event": "repeats", "reason": "loop", "count": 40}.items()
        assert PER_REQUEST not in stream.getvalue()
