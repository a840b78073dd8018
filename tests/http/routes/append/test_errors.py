"""Invalid appends get a helpful error, and leave the log, connection and node usable."""

import socket
from contextlib import closing
from http.client import HTTPConnection

import pytest

from replog.http.limits import Limits
from replog.node.monitoring.status import Role
from tests.http.bad_appends import BAD_APPENDS
from tests.http.raw import request_bytes
from tests.http.server_pool import PooledServer
from tests.support.waiting import DEADLINE_S


@pytest.mark.parametrize("bad", BAD_APPENDS)
def test_invalid_append_gets_a_helpful_error_and_has_no_side_effects(master, bad):
    entries = list(master.node.lines)
    with master.connect() as connection:
        response = connection.request("POST", f"/logs{bad.query}", bad.body, bad.headers)
        _assert_problem(response, bad.status, bad.name)
        assert bad.expected_text in str(response.problem()["detail"])
        assert master.node.lines == entries
        after = connection.append(b'{"message":"next"}')
        assert after.status == 200


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Content-Type": "application/x-www-form-urlencoded"},
        {"Content-Type": "application/json; charset=utf-8"},
        {"Content-Type": 'Application/JSON;charset="UTF-8"'},
        {"Content-Type": "application/json; charset=utf-8; profile=x"},
        {"Content-Type": "application/json; profile=x; charset=utf8;"},
        {"Content-Type": "application/json", "Origin": "http://docs.example"},
        {"Content-Encoding": "identity"},
    ],
)
def test_json_is_accepted_with_its_own_type_and_with_the_curl_default(master, headers):
    assert master.request("POST", "/logs", b'{"message":"x"}', headers).status == 200


@pytest.mark.parametrize("unit", ["a", "é", "😀", "\\u0000", "\\ud83d\\ude00", '\\"'])
def test_the_limit_counts_decoded_bytes_and_is_exact(unit):
    size = len(unit.encode()) if not unit.startswith("\\") else {6: 1, 12: 4, 2: 1}[len(unit)]
    with (
        PooledServer(limits=Limits(message_bytes_max=40)) as server,
        server.connect() as connection,
    ):
        exact = unit * (40 // size)
        assert connection.append(f'{{"message":"{exact}"}}'.encode()).status == 200
        response = connection.append(f'{{"message":"{exact}a"}}'.encode())
        _assert_problem(response, 413, "too-large")
        assert response.problem()["limit"] == 40
        assert connection.append(b'{"message":"a"}').status == 200
        assert len(server.node.lines) == 2


def test_message_of_exactly_one_mebibyte_is_accepted(master):
    message = b"x" * (1 << 20)
    with master.connect() as connection:
        response = connection.append(b'{"message":"%b"}' % message)
        assert response.status == 200
        assert message in response.body
        assert connection.append(b'{"message":"%bx"}' % message).status == 413
        assert connection.request("GET", "/logs?limit=0").body == b"[]"


@pytest.mark.parametrize("is_chunked", [False, True])
def test_oversized_body_is_discarded_and_the_connection_stays_open(*, is_chunked):
    body = b'{"message":"%b"}' % (b"x" * (8 << 20))
    limits = Limits(batch_bytes_max=1 << 20)
    with PooledServer(limits=limits) as server, server.connect() as connection:
        if is_chunked:
            connection.send(b"POST /logs HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
            for start in range(0, len(body), 1 << 20):
                chunk = body[start : start + (1 << 20)]
                connection.send(b"%x\r\n%b\r\n" % (len(chunk), chunk))
            connection.send(b"0\r\n\r\n")
        else:
            connection.send(request_bytes("POST", "/logs", body))
        response = connection.read_response()
        _assert_problem(response, 413, "too-large")
        assert "The body is larger" in str(response.problem()["detail"])
        assert connection.request("GET", "/logs").body == b"[]"


def test_body_too_large_to_discard_gets_an_error_and_closes_the_connection(master):
    with master.connect() as connection:
        connection.send(b"POST /logs HTTP/1.1\r\nHost: x\r\nContent-Length: 10000000000\r\n\r\n")
        connection.send(b"x" * 1_000_000)
        response = connection.read_response()
        _assert_problem(response, 413, "too-large")
        assert response.headers["connection"] == "close"
        connection.send(b"x" * 1_000_000)  # The client has not read the response yet.
        connection.socket.shutdown(socket.SHUT_WR)
        assert connection.socket.recv(1) == b"", "the connection is closed gracefully, not reset"
    assert master.request("GET", "/logs").body == b"[]"


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("PUT", "/delay", 413),
        ("POST", "/health", 405),
        ("POST", "/nowhere", 404),
        ("PUT", "/logs/1", 405),
    ],
)
def test_any_error_for_a_huge_body_closes_the_connection(secondary, method, path, status):
    headers = {"Content-Type": "application/json", "Content-Length": "100000000"}
    with secondary.connect() as connection:
        response = connection.request(method, path, None, headers)
        assert (response.status, response.headers.get("connection")) == (status, "close")
        connection.socket.shutdown(socket.SHUT_WR)
        assert connection.is_closed()


def test_client_that_sends_everything_before_reading_gets_the_error(master):
    """Most HTTP libraries do this. After a reset, they would not know the outcome."""
    host, port = master.url.removeprefix("http://").split(":")
    with closing(HTTPConnection(host, int(port), timeout=DEADLINE_S)) as connection:
        connection.request("POST", "/logs", bytes(30_000_000), {"Content-Type": "application/json"})
        assert connection.getresponse().status == 413


def test_an_endless_chunked_body_is_cut_off(master):
    with master.connect() as connection:
        connection.send(b"POST /logs HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        chunk = b"100000\r\n%b\r\n" % (b"x" * (1 << 20))
        with pytest.raises((BrokenPipeError, ConnectionResetError)):
            connection.send_repeatedly(chunk)
    assert master.node.lines == []


def test_server_sends_no_100_continue_for_an_oversized_body(master):
    with master.connect() as connection:
        connection.send(
            b"POST /logs HTTP/1.1\r\nHost: x\r\nContent-Length: 17000000\r\n"
            b"Expect: 100-continue\r\n\r\n"
        )
        _assert_problem(connection.read_response(), 413, "too-large")


@pytest.mark.parametrize("method", ["PUT", "DELETE", "PATCH", "OPTIONS"])
@pytest.mark.parametrize("role", list(Role))
def test_other_methods_at_the_log_are_405_with_allow(method, role):
    with PooledServer(role) as server, server.connect() as connection:
        response = connection.request(method, "/logs", b"{}")
        _assert_problem(response, 405, "method-not-allowed")
        allow = "GET, HEAD, POST" if role is Role.MASTER else "GET, HEAD"
        assert response.headers["allow"] == allow
        assert connection.request("GET", "/logs").body == b"[]"


def _assert_problem(response, status, name):
    problem = response.problem()
    assert (response.status, problem["status"]) == (status, status), problem
    assert problem["type"] == f"/problems/{name}"
    assert problem["title"]
    assert isinstance(problem["retryable"], bool)
    assert len(str(problem["detail"])) > 20
    assert response.headers["cache-control"] == "no-store"
