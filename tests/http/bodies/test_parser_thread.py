"""No body silences the event loop: large ones are parsed in a thread that keeps pausing."""

import asyncio
import json
import sys
import threading
from contextlib import suppress
from functools import partial
from unittest.mock import Mock, patch
from urllib.parse import urlencode

import msgspec
import pytest

from replog.http.bodies import json_fields as scanner
from replog.http.bodies import json_pieces, json_text, parser_thread
from replog.http.bodies.media_types import BodyKind
from replog.http.bodies.parser_thread import (
    INLINE_BYTES_MAX,
    SMALL_BYTES_MAX,
    ParserThread,
    checkpoint,
)
from replog.http.limits import Limits
from replog.http.problems import HttpError
from replog.http.routes.append.request import parse_append
from replog.http.routes.ingest.body import PROTOBUF_MEDIA_TYPE, Delivery, inflate, parse_batches
from replog.http.routes.ingest.truncation import truncate
from tests.http.raw import request_bytes
from tests.support.waiting import DEADLINE_S, wait_until

# --- the work between two checkpoints ---------------------------------------------------------

PIECE_BYTES = 1000
BODY_BYTES = 64 * PIECE_BYTES
"""Bodies and pieces are scaled down alike: a body of the maximum size also has 64 pieces."""

CALLS_MAX = 4000
"""About two milliseconds of work. Reading a whole body takes several times as many calls."""


def repeat(start, unit, end, size=BODY_BYTES):
    return start + unit * (size // len(unit)) + end


def append(body, kind=BodyKind.JSON):
    return partial(parse_append, body, kind, b"", (), Limits())


def ingest(body, media_type="application/json", *, split=None, is_otlp=False, fields=None):
    return partial(
        parse_batches,
        body,
        Delivery("t", is_otlp, split, False, media_type, fields or {}),
        Limits(),
    )


SERIES = repeat(b"[", b"[[0],1],", b"0]")
MANY_KEYS = repeat(b"{", b'"a":{},', b'"b":0}')
FORM = urlencode({"payload": MANY_KEYS}).encode()
KEYED_LINES = b"".join(b'{"message":1,"key":"%d"}\n' % n for n in range(3000))
OTLP = b'{"resourceLogs":[{"scopeLogs":[{"logRecords":[%b]}]}]}'
ATTRIBUTES = repeat(b'{"attributes":[', b"{},", b"{}]}", 3000)
EMPTY_GZIP_MEMBER = b"\x1f\x8b\x08" + bytes(7) + b"\x03" + bytes(9)
PARSERS = {
    "one huge message": append(b'{"message":%b}' % SERIES),
    "many keys": append(b'{"message":%b}' % MANY_KEYS),
    "invalid after a huge message": append(b'[{"message":%b,"w":1}]' % SERIES),
    "unclosed message": append(b'{"message":%b' % MANY_KEYS[:-1]),
    "array": append(repeat(b"[", b'{"message":[1]},', b'{"message":1}]')),
    "invalid array": append(repeat(b"[", b'{"message":[1]},', b"1]", 8000)),
    "lines": append(repeat(b"", b'{"message":1,"topic":"\xc3\xa9"}\n', b""), BodyKind.LINES),
    "keys": append(KEYED_LINES, BodyKind.LINES),
    "ingested value": ingest(MANY_KEYS),
    "ingested array": ingest(SERIES),
    "ingested text": ingest(repeat(b"", b"line\n", b""), "text/plain"),
    "other charset": ingest(
        repeat(b"", b"\x81\xfc\n", b""), "text/plain", fields={b"content-type": b";charset=cp1252"}
    ),
    "ingested empty lines": ingest(repeat(b"", b"\n", b""), "text/plain"),
    "malformed lines": ingest(repeat(b"", b"[1,nan]\n", b"", 20_000), "application/x-ndjson"),
    "GitHub form": ingest(FORM, "", fields={b"x-github-event": b"a"}),
    "concatenated values": ingest(repeat(b"", b"[[1],2] ", b"")),
    "lone surrogates": ingest(repeat(b"[", b'"\\ud83d",', b"0]")),
    "split": ingest(b'{"a":%b}' % SERIES, split="a"),
    "split into nothing": ingest(repeat(b"[", b'{"a":[]},', b"0]"), split="a"),
    "split by a path": ingest(repeat(b'{"a":[', b'{"c":[]},', b'{"b":[]}]}'), split="a.b"),
    "renamed _headers": ingest(b'{"_headers":0,' + MANY_KEYS[1:], fields={b"x-github-event": b"a"}),
    "indented text": ingest(b"[\n" + SERIES[1:], "text/plain"),
    "truncated object": partial(truncate, MANY_KEYS, b"", BODY_BYTES // 2),
    "truncated array": partial(truncate, b'{"a":%b}' % SERIES, b"", BODY_BYTES // 2),
    "OTLP records": ingest(OTLP % repeat(b"", b"{},", b"{}", 1000), is_otlp=True),
    "OTLP attributes": ingest(OTLP % ATTRIBUTES, is_otlp=True),
    "OTLP string": ingest(OTLP % repeat(b'{"severityText":"', b"\xff", b'"}'), is_otlp=True),
    "protobuf": ingest(repeat(b"", b"\x0a\0", b"", 6000), PROTOBUF_MEDIA_TYPE, is_otlp=True),
    "gzip members": partial(inflate, repeat(b"", EMPTY_GZIP_MEMBER, b""), "gzip", BODY_BYTES),
}  # fmt: skip


def calls_between_checkpoints(parse):
    counts = [0]

    def count(frame, event, _):
        if event == "call" and frame.f_code is checkpoint.__code__:
            counts.append(0)
        elif event in ("call", "c_call"):
            counts[-1] += 1

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        with suppress(HttpError):
            parse()
    finally:
        sys.setprofile(previous)
    return counts


@pytest.mark.slow
@pytest.mark.parametrize("name", PARSERS)
def test_work_between_two_checkpoints_is_bounded(name, monkeypatch):
    monkeypatch.setattr(json_pieces, "PIECE_BYTES", PIECE_BYTES)
    monkeypatch.setattr(json_pieces, "_WHOLE_VALUE_BYTES_MAX", PIECE_BYTES)
    monkeypatch.setattr(json_text, "_CHUNK_BYTES", PIECE_BYTES // 4)
    monkeypatch.setattr(scanner, "PIECE_BYTES", PIECE_BYTES)
    sizes = [0]

    def record_size(function):
        def spy(*arguments, **options):
            sizes.append(len(arguments[-1]))
            return function(*arguments, **options)

        return spy

    # These are the C functions that are too slow to be given a whole body.
    validator = scanner._JSON_SYNTAX_VALIDATOR
    monkeypatch.setattr(validator, "raw_decode", record_size(validator.raw_decode))
    monkeypatch.setattr(msgspec.json, "format", record_size(msgspec.json.format))
    monkeypatch.setattr(json_pieces, "_decode_string", record_size(json_pieces._decode_string))
    monkeypatch.setattr(json_pieces, "accumulate", record_size(json_pieces.accumulate))

    assert max(calls_between_checkpoints(PARSERS[name])) < CALLS_MAX
    assert max(sizes) < 2 * PIECE_BYTES


# --- the thread -------------------------------------------------------------------------------


def test_event_loop_runs_between_two_turns_of_a_parser(monkeypatch):
    monkeypatch.setattr(parser_thread, "TURN_S", 0)
    monkeypatch.setattr(parser_thread, "_PAUSE_S_MAX", DEADLINE_S)
    events = []

    def parse(loop):
        for _ in range(20):
            events.append("parser")
            loop.call_soon_threadsafe(events.append, "loop")
            checkpoint()

    async def run():
        await ParserThread("test").run(partial(parse, asyncio.get_running_loop()))

    asyncio.run(run())
    assert events == ["parser", "loop"] * 20


def test_bodies_of_one_loop_iteration_share_one_turn_on_the_loop(monkeypatch):
    monkeypatch.setattr(parser_thread, "monotonic", clock := Mock(return_value=0.0))

    async def run():
        parser = ParserThread("test")
        assert not parser.may_parse_inline(INLINE_BYTES_MAX + 1)
        assert parser.may_parse_inline(INLINE_BYTES_MAX)
        assert parser.may_parse_inline(INLINE_BYTES_MAX)
        clock.return_value += parser_thread.TURN_S
        assert not parser.may_parse_inline(SMALL_BYTES_MAX + 1)
        assert parser.may_parse_inline(SMALL_BYTES_MAX)
        await asyncio.sleep(0)
        assert parser.may_parse_inline(INLINE_BYTES_MAX)

    asyncio.run(run())


# --- the route --------------------------------------------------------------------------------

LARGE_BATCH = json.dumps([{"message": "x" * INLINE_BYTES_MAX}] * 2).encode()


def test_node_serves_appends_while_it_parses_a_large_batch_until_its_client_leaves(master):
    has_started, has_ended, is_test_over = threading.Event(), threading.Event(), threading.Event()

    def parse_endlessly(body, *arguments):
        if body != LARGE_BATCH:
            return parse_append(body, *arguments)
        has_started.set()
        try:
            while not is_test_over.wait(0.001):
                checkpoint()
        finally:
            has_ended.set()
        return None

    budget = master.app.log_routes.appends.body_budget
    with patch("replog.http.routes.append.route.parse_append", parse_endlessly):
        try:
            with master.connect() as connection:
                connection.send(request_bytes("POST", "/logs", LARGE_BATCH))
                assert has_started.wait(DEADLINE_S)
                assert master.append(b'{"message":[1]}').status == 200
                assert budget.reserved_bytes == len(LARGE_BATCH)
            assert has_ended.wait(DEADLINE_S)
        finally:
            is_test_over.set()
    wait_until(lambda: budget.reserved_bytes == 0, "the body is released")
    assert json.loads(master.append(LARGE_BATCH).body)["first"] == 2
