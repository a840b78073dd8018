"""Parsing request heads and chunked bodies, and their size limits."""

from itertools import product

import pytest

from replog.http.problems import HttpError
from replog.http.request_parser import (
    CACHED_HEADS_MAX,
    CHUNKS_PER_CALL_MAX,
    HEAD_BYTES_MAX,
    HEADERS_MAX,
    LINE_BYTES_MAX,
    ChunkedDecoder,
    HeadParser,
    parse_head,
)
from replog.http.server.connection import BUDGET_EXEMPT_BYTES
from tests.http.raw import request_bytes
from tests.support.waiting import wait_until

TOO_MANY_HEADERS = b"GET /livez HTTP/1.1\r\nHost: x\r\n" + b"a:b\r\n" * HEADERS_MAX + b"\r\n"
TOO_LONG_HEAD = b"GET /livez HTTP/1.1\r\nHost: x\r\nX: " + b"x" * HEAD_BYTES_MAX
LARGE_HEADERS = {"X": "x" * BUDGET_EXEMPT_BYTES}


def _head(*lines, first=b"POST /logs HTTP/1.1", host=b"Host: x"):
    return b"\r\n".join([first, *([host] if host else []), *lines, b"", b""])


def test_heads_that_differ_in_length_and_key_are_authorized_once_for_each_token():
    checked = []
    parser = HeadParser(lambda head: checked.append(head.fields[b"authorization"]))

    for token, number in product((b"a", b"b"), (1, 20, 300)):
        lines = b"Idempotency-Key: k%d" % number, b"content-length: %d" % number
        data = _head(*lines, b"Authorization: " + token)
        assert parser.parse(data) == parse_head(data)

    assert checked == [b"a", b"b"]


def test_appends_that_differ_in_their_query_are_authorized_once():
    checked = []
    parser = HeadParser(lambda head: checked.append(head.query))

    for line in (b"POST /logs?topic=%b HTTP/1.1", b"GET /logs?topic=%b HTTP/1.1"):
        for topic in (b"a", b"b%20c&w=1", b"d#e"):
            data = _head(b"Content-Length: 0", first=line % topic)
            assert parser.parse(data) == parse_head(data)

    assert checked == [b"topic=a", b"topic=d", b"topic=a", b"topic=b%20c&w=1", b"topic=d"]
    with pytest.raises(HttpError):
        parser.parse(_head(b"Content-Length: 0", first=b" HTTP/1.1"))


def test_cache_never_changes_the_result_for_a_head():
    def outcome(parse, data):
        try:
            return parse(data)
        except HttpError as error:
            return error.problem.kind.name

    values = b"5", b"0", b"007", b"6 ", b" 8", b"-1", b"1,1", b"x", b"", b"9" * 30, b"\0", b"1\r"
    names = b"Content-Length", b"Idempotency-Key", b"X-Content-Length"
    lines = [b"Transfer-Encoding: chunked", *(b"%b: %b" % pair for pair in product(names, values))]
    parser = HeadParser()
    for pair in product(lines, repeat=2):
        assert outcome(parser.parse, _head(*pair)) == outcome(parse_head, _head(*pair)), pair


def test_head_contains_the_target_and_the_body_framing():
    head = parse_head(_head(b"A:  b \t", b"Content-Length: 7", first=b"POST /l%C3%A9?w=1 HTTP/1.1"))
    assert (head.method, head.path, head.raw_path) == ("POST", "/lé", b"/l%C3%A9")
    assert (head.query, head.version, head.body_size) == (b"w=1", "1.1", 7)
    assert head.headers == [(b"host", b"x"), (b"a", b"b"), (b"content-length", b"7")]
    assert not head.closes_connection
    assert not head.awaits_continue


@pytest.mark.parametrize(
    "host",
    [b"x", b"", b"x:80", b"a.b-c_d:", b"127.0.0.1:8000", b"[::1]", b"[fe80::1]:8000", b"a%20b"],
)
def test_a_host_is_a_name_or_an_address_with_or_without_a_port(host):
    assert parse_head(_head(host=b"Host: " + host)).headers == [(b"host", host)]


@pytest.mark.parametrize(
    ("head", "problem"),
    [
        (_head(host=b""), "bad-request"),
        (_head(b"Host: x"), "bad-request"),
        (_head(b"Host: x", first=b"GET / HTTP/1.0"), "bad-request"),
        (_head(host=b"Host: a b"), "bad-request"),
        (_head(host=b"Host: a/b"), "bad-request"),
        (_head(host=b"Host: a, b"), "bad-request"),
        (_head(host=b"Host: a:b"), "bad-request"),
        (_head(host=b"Host: \xc3\xa9"), "bad-request"),
        (_head(b"Transfer-Encoding: gzip"), "unknown-transfer-coding"),
        (_head(b"Transfer-Encoding: gzip, chunked"), "unknown-transfer-coding"),
        (_head(b"Transfer-Encoding: chunked", first=b"POST / HTTP/1.0"), "bad-request"),
        (_head(b"Transfer-Encoding: chunked", b"Content-Length: 1"), "bad-request"),
        (_head(b"Content-Length: 1", b"Content-Length: 1"), "bad-request"),
        (_head(b"Content-Length: -1"), "bad-request"),
        (_head(b" folded"), "bad-request"),
        (_head(b"A : b"), "bad-request"),
        (_head(b"A: b\nC: d"), "bad-request"),
        (_head(first=b"GET / HTTP/2.0"), "bad-request"),
        (_head(first=b"GET /"), "bad-request"),
        (_head(first=b"CONNECT x:1 HTTP/1.1"), "bad-request"),
        (TOO_MANY_HEADERS, "headers-too-large"),
    ],
)
def test_invalid_head_is_refused(head, problem):
    with pytest.raises(HttpError) as raised:
        parse_head(head)
    assert raised.value.problem.kind.name == problem


@pytest.mark.parametrize(
    ("head", "is_last"),
    [
        (_head(), False),
        (_head(b"Connection: Close"), True),
        (_head(b"Connection: TE, close"), True),
        (_head(b"Connection: keep-alive", first=b"GET / HTTP/1.0"), True),
    ],
)
def test_head_marks_the_last_request_when_the_client_asks_to_close(head, *, is_last):
    assert parse_head(head).closes_connection is is_last


def test_repeated_heads_come_from_a_bounded_cache():
    heads = HeadParser()
    first = heads.parse(_head())
    assert heads.parse(_head()) is first
    for number in range(CACHED_HEADS_MAX):
        heads.parse(_head(b"A: %d" % number))
    assert heads.parse(_head()) is not first


# --- on a connection ---------------------------------------------------------------------------


@pytest.mark.parametrize("head", [TOO_MANY_HEADERS, TOO_LONG_HEAD, TOO_LONG_HEAD + b"\r\n\r\n"])
def test_a_head_that_is_too_large_is_refused(master, head):
    with master.connect() as connection:
        connection.send(head)
        response = connection.read_response()
        assert (response.status, response.problem()["type"]) == (431, "/problems/headers-too-large")
        assert connection.is_closed()


@pytest.mark.parametrize("size", [10, 50_000])
@pytest.mark.parametrize("missing", [1, 2, 3, 4, 20])
def test_body_is_received_wherever_the_head_is_split(master, missing, size):
    body = b'{"message":"%b"}' % (b"x" * size)
    request = request_bytes("POST", "/logs", body, {"Content-Type": "application/json"})
    cut = len(request) - len(body) - missing
    with master.connect() as connection:
        connection.send(request[:cut])
        wait_until(
            lambda: (
                [len(connection_state._input) for connection_state in master.state.connections]
                == [cut]
            ),
            "the server has read the first part",
        )
        connection.send(request[cut:])
        assert connection.read_response().status == 200


def test_head_limit_applies_after_a_chunked_body(master):
    body = b"7\r\n" + b"message" + b"\r\n0\r\n\r\n"
    head = request_bytes("POST", "/logs", None, {"Transfer-Encoding": "chunked"})
    with master.connect() as connection:
        connection.send(head + body + TOO_LONG_HEAD + b":\r\n\r\n")
        assert connection.read_response().status == 400
        assert connection.read_response().status == 431


def test_an_idle_connection_holds_nothing_of_its_last_request(master):
    with master.connect() as connection:
        for path, status in (("/livez", 200), ("/logs", 200), ("/none", 404)):
            assert connection.request("GET", path, b"x" * 10, LARGE_HEADERS).status == status
            wait_until(
                lambda: (
                    [connection_state.is_idle for connection_state in master.state.connections]
                    == [True]
                ),
                "the connection is idle",
            )
            assert master.state.buffer_budget.size == 0


# --- chunked bodies -----------------------------------------------------------------------------


CHUNKED_BODY = b"5;a=b\r\nhello\r\n00a \t;x\r\n\r\n world\r\n\r\n0\r\nA: b\r\n\r\n"


def _decode_in_pieces(data, size):
    """Return the body, what was left over, and whether the body ended."""
    chunks, body, buffered = ChunkedDecoder(), b"", b""
    for start in range(0, len(data), size):
        buffered += data[start : start + size]
        while not chunks.has_ended:
            chunk, stop = chunks.decode(buffered, 0)
            body, buffered = body + chunk, buffered[stop:]
            if not stop:
                break
    return body, buffered, chunks.has_ended


@pytest.mark.parametrize("size", [1, 2, 3, 7, 1000])
def test_chunked_body_decodes_the_same_wherever_it_is_split(size):
    assert _decode_in_pieces(CHUNKED_BODY + b"GET /", size) == (
        b"hello\r\n world\r\n",
        b"GET /",
        True,
    )
    assert _decode_in_pieces(CHUNKED_BODY[:-1], size)[2] is False


@pytest.mark.parametrize(
    "data",
    [
        b"x\r\n",
        b"\r\n",
        b"-1\r\n",
        b"0x1\r\n",
        b" 1\r\n",
        b"1\n\r\n",
        b"1;a\nb\r\n",
        b"1" * 17 + b"\r\n",
        b"1\r\nab\r\n",
        b"1\r\na\n0\r\n\r\n",
        b"0\r\na: b\n\r\n",
        b"1" * LINE_BYTES_MAX,
        b"0\r\n" + b"a: b\r\n" * 10_000,
        b"1\r\nx\r\n" * 10_000,
    ],
)
def test_invalid_chunked_body_is_refused(data):
    with pytest.raises(HttpError) as raised:
        _decode_in_pieces(data, len(data))
    assert raised.value.problem.kind.name == "bad-request"


def test_decoder_limits_the_chunks_per_call():
    data = b"3\r\nabc\r\n" * 100 * CHUNKS_PER_CALL_MAX
    body, stop = ChunkedDecoder().decode(data, 0)
    assert 0 < len(body) <= 3 * CHUNKS_PER_CALL_MAX
    assert stop < len(data)
