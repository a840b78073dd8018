"""Pipelined requests are served in order and in bounded memory."""

import json

import pytest

from tests.http.raw import request_bytes
from tests.support.waiting import wait_until

READ = request_bytes("GET", "/logs?limit=0")
TEXT = {"Content-Type": "text/plain"}


def _append(message):
    return request_bytes("POST", "/logs", json.dumps({"message": message}).encode())


def _chunked(message):
    head = request_bytes("POST", "/logs", None, {**TEXT, "Transfer-Encoding": "chunked"})
    return head + b"%x\r\n%b\r\n0\r\n\r\n" % (len(message), message)


def _messages(server):
    return [json.loads(line)["message"] for line in server.node.lines]


@pytest.mark.parametrize(
    ("size", "length"), [(1, 90), (3, 90), (5, 90), (1000, 90_000), (1_000_000, 90_000)]
)
def test_mixed_pipelined_requests_are_served_in_order(master, size, length):
    """Some bodies contain the bytes that end a head. `size` is the size of each write."""
    texts = ["a", "two\r\n\r\nempty\r\n\r\nlines\r\n\r\n", "in\r\n\r\nchunks", "x" * length, "z"]
    requests = [
        READ,
        _append(texts[0]),
        request_bytes("POST", "/logs", texts[1].encode(), TEXT),
        _chunked(texts[2].encode()),
        request_bytes("POST", "/logs", texts[3].encode(), TEXT),
        request_bytes("GET", "/nowhere"),
        READ,
        _append(texts[4]),
    ]
    data = b"".join(requests)
    with master.connect() as connection:
        for start in range(0, len(data), size):
            connection.send(data[start : start + size])
        statuses = [connection.read_response().status for _ in requests]
    assert statuses == [200, 200, 200, 200, 200, 404, 200, 200]
    assert _messages(master) == texts


def test_thousands_of_pipelined_requests_are_served_one_at_a_time(master):
    with master.connect() as connection:
        connection.send((READ + _append("x")) * 600)
        for _ in range(600):
            assert connection.read_response().body == b"[]"
            assert connection.read_response().status == 200
        assert master.state.buffer_budget.size == 0


def test_arriving_body_does_not_count_against_the_pipelining_budget(master):
    """The body has its own limits, and none of it may be dropped."""
    with master.connect() as connection:
        assert connection.request("GET", "/livez").status == 200
        master.state.buffer_budget.limit = 100_000
        headers = {"Content-Type": "application/json", "Transfer-Encoding": "chunked"}
        head = request_bytes("POST", "/logs", None, headers)
        # The response is much shorter.
        pieces = [b'{"message":"', *[rb"\u0078" * 100] * 400, b'"}']
        chunks = b"".join(b"%x\r\n%b\r\n" % (len(chunk), chunk) for chunk in pieces)
        connection.send(head + chunks + b"0\r\n\r\n")
        assert connection.read_response().status == 200
    assert _messages(master) == ["x" * 40_000]


# --- declined upgrades --------------------------------------------------------------------------


OFFER = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AAMAAABk"}
LINK = {"Connection": "Upgrade", "Upgrade": "replog-link/1"}
OFFERED_TEXT = {**OFFER, "Content-Type": "text/plain"}
INNER = request_bytes("POST", "/logs", b'{"message":"smuggled"}')


def messages(server):
    return [json.loads(line)["message"] for line in server.node.lines]


def test_a_read_that_offers_an_upgrade_is_answered(master):
    assert master.request("GET", "/logs", None, OFFER).body == b"[]"


@pytest.mark.parametrize("size", [1, 7, 100_000])
@pytest.mark.parametrize("offer", [OFFER, LINK])
def test_an_append_that_offers_an_upgrade_keeps_its_body(master, size, offer):
    request = request_bytes("POST", "/logs", b'{"message":"x"}', offer)
    with master.connect() as connection:
        for start in range(0, len(request), size):
            connection.send(request[start : start + size])
        assert connection.read_response().status == 200
        assert connection.append(b'{"message":"y"}').status == 200
    assert messages(master) == ["x", "y"]


@pytest.mark.parametrize("is_apart", [True, False])
def test_body_after_a_declined_upgrade_is_never_parsed_as_a_request(master, *, is_apart):
    request = request_bytes("POST", "/logs", INNER, OFFERED_TEXT)
    split = request.index(b"\r\n\r\n") + 4 if is_apart else len(request)
    with master.connect() as connection:
        connection.send(request[:split])
        connection.send(request[split:])
        assert connection.read_response().status == 200
        assert connection.request("GET", "/logs?limit=0").body == b"[]"
    assert messages(master) == [INNER.decode()]


def test_chunked_body_after_a_declined_upgrade_is_decoded(master):
    head = request_bytes("POST", "/logs", None, {**OFFERED_TEXT, "Transfer-Encoding": "chunked"})
    with master.connect() as connection:
        connection.send(head + b"%x\r\n%b\r\n0\r\n\r\n" % (len(INNER), INNER))
        assert connection.read_response().status == 200
    assert messages(master) == [INNER.decode()]


def test_requests_after_a_declined_upgrade_are_served_in_order(master):
    offers = [request_bytes("POST", "/logs", b'{"message":"%d"}' % i, OFFER) for i in range(200)]
    with master.connect() as connection:
        connection.send(b"".join(offers) + request_bytes("GET", "/logs?limit=0"))
        for entry_id in range(1, 201):
            assert json.loads(connection.read_response().body)["log"]["id"] == entry_id
        assert connection.read_response().body == b"[]"
    assert messages(master) == [str(i) for i in range(200)]


def test_an_offered_upgrade_in_http_1_0_is_answered_and_closed(master):
    request = request_bytes("POST", "/logs", b'{"message":"x"}', OFFER)
    with master.connect() as connection:
        connection.send(request.replace(b"HTTP/1.1", b"HTTP/1.0"))
        assert connection.read_response().status == 200
        assert connection.is_closed()


def test_limits_apply_to_a_body_after_a_declined_upgrade(master):
    with master.connect() as connection:
        connection.send(
            request_bytes("POST", "/logs", None, {**OFFER, "Content-Length": "99999999"})
        )
        assert connection.read_response().problem()["type"] == "/problems/too-large"


@pytest.mark.parametrize("uses_fast_path", [False, True])
def test_pipelined_upgrade_starts_after_the_waiting_append_completes(master, *, uses_fast_path):
    with master.waiting_append(uses_fast_path=uses_fast_path) as connection:
        connection.send(request_bytes("GET", "/replication", None, LINK))
        master.on_loop(master.node.release)
        assert connection.read_response().status == 200
        assert connection.read_response(is_head=True).status == 101
        wait_until(
            lambda: master.on_loop(lambda: master.node.links) == 1,
            "the replication connection is established",
        )
