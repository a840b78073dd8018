"""`GET /logs` and `HEAD /logs`: the JSON array, paging, headers and aborted responses."""

import json

import pytest

from replog.core.types import EntryId
from replog.storage.format.lines import encode_message, entry_line
from tests.http.fake_node import LOG_PREFIX
from tests.http.server_pool import PooledServer
from tests.support.waiting import wait_until


def _fill(server, count, *, text="entry {} \n ,[]\u2028"):
    entries = []
    for entry_id in range(1, count + 1):
        message = text.format(entry_id)
        server.node.lines.append(entry_line(EntryId(entry_id), encode_message(message)))
        entries.append({"id": entry_id, "message": message})
    return entries


def test_an_empty_log_is_an_empty_array(secondary):
    response = secondary.request("GET", "/logs")
    assert (response.status, response.body) == (200, b"[]")
    assert response.headers["content-type"] == "application/json"
    assert response.headers["cache-control"] == "no-store"
    assert response.headers["log-committed"] == "0"
    assert "log-master" not in response.headers


@pytest.mark.parametrize("count", [1, 2, 3, 4, 5, 101])
@pytest.mark.parametrize("chunk_entries", [1, 2, 100])
def test_the_array_holds_every_entry_however_it_is_chunked(master, count, chunk_entries):
    entries = _fill(master, count)
    master.node.chunk_entries = chunk_entries
    with master.connect() as connection:
        response = connection.request("GET", "/logs")
        assert json.loads(response.body) == entries
        assert response.body == b"[" + b",".join(line[:-1] for line in master.node.lines) + b"]"
        assert ("content-length" in response.headers) is (chunk_entries >= count)
        assert connection.request("GET", "/logs").body == response.body


@pytest.mark.parametrize("first", [None, 1, 2, 5, 9, 10, 11, 500])
@pytest.mark.parametrize("limit", [None, 0, 1, 2, 3, 9, 10, 11, 10**15 - 1])
def test_from_and_limit_give_a_part_of_the_array(ten_entries, first, limit):
    server, entries = ten_entries
    params = {"from": first, "limit": limit}
    query = "&".join(f"{name}={value}" for name, value in params.items() if value is not None)
    expected = entries[(first or 1) - 1 :]
    expected = expected if limit is None else expected[:limit]
    response = server.request("GET", f"/logs?{query}")
    assert json.loads(response.body) == expected
    stop = (first or 1) + (limit or 0)
    has_more = bool(limit) and stop <= 10
    link = f'<logs?from={stop}-{LOG_PREFIX}&limit={limit}>; rel="next"'
    assert response.headers.get("link") == (link if has_more else None)


@pytest.fixture(scope="module")
def ten_entries():
    with PooledServer() as server:
        yield server, _fill(server, 10)


def test_secondary_without_a_master_reports_it_in_a_header(secondary):
    secondary.node.has_master = False
    with secondary.connect() as connection:
        assert connection.request("GET", "/logs").headers["log-master"] == "unreachable"
        assert connection.request("HEAD", "/logs").headers["log-master"] == "unreachable"


def test_corruption_before_the_first_byte_returns_an_error(master):
    _fill(master, 5)
    master.node.damaged_id = 1
    with master.connect() as connection:
        response = connection.request("GET", "/logs")
        assert response.status == 503
        problem = response.problem()
        assert problem["type"] == "/problems/damaged"
        assert "byte offset 4711" in str(problem["detail"])
        assert json.loads(connection.request("GET", "/logs?from=3").body)[0]["id"] == 3


@pytest.mark.parametrize(
    "path", ["/logs", "/logs/2", "/logs?since=1999-01-01T00:00:00Z", "/logs?from=1&limit=2"]
)
def test_temporarily_unreadable_log_is_not_an_internal_error(master, path):
    _fill(master, 5)
    master.node.unreadable = "cannot open 00000000000000000001.ndjson: Too many open files"
    response = master.request("GET", path)
    assert (response.status, response.problem()["type"]) == (503, "/problems/not-ready")
    assert "Too many open files" in str(response.problem()["detail"])


@pytest.mark.parametrize("what", ["damage", "early end"])
def test_failed_read_is_aborted_instead_of_returning_a_shorter_array(master, what, caplog):
    _fill(master, 9)
    if what == "damage":
        master.node.damaged_id = 6
    else:
        master.node.ends_early_at = 5
    with master.connect() as connection:
        connection.send(b"GET /logs HTTP/1.1\r\nHost: x\r\n\r\n")
        received = connection.read_to_end()
    assert b'{"id":4,' in received
    assert b'{"id":6,' not in received
    assert not received.endswith(b"0\r\n\r\n")
    assert b"]\r\n" not in received
    wait_until(
        lambda: any("aborted partway" in r.getMessage() for r in caplog.records),
        "the aborted read is logged",
    )
    assert not any(r.exc_info for r in caplog.records)
    assert master.request("GET", "/logs?limit=2").status == 200


def test_read_interrupted_by_shutdown_returns_a_retryable_error(master):
    _fill(master, 3)
    master.on_loop(master.node.stopping.set)
    response = master.request("GET", "/logs")
    assert (response.status, response.headers["retry-after"]) == (503, "2")
    assert response.problem()["type"] == "/problems/stopping"


def test_stalled_reader_applies_backpressure_until_it_disconnects(master):
    _fill(master, 160, text="{} " + "x" * 50_000)  # 80 pieces, far beyond the sockets' buffers
    with master.connect(receive_buffer=65536) as connection:
        for _ in range(2):
            connection.send(b"GET /logs HTTP/1.1\r\nHost: x\r\n\r\n")
            wait_until(lambda: master.node.open_reads == 1, "the read begins")
            before = master.node.chunks_read
            with master.connect() as other:  # These requests give the stream time to run.
                for _ in range(20):
                    assert other.request("GET", "/logs?limit=1").status == 200
            read = master.node.chunks_read - before - 20
            assert read < 70, "the node read the log ahead of its reader"
            if before < 80:
                assert len(json.loads(connection.read_response().body)) == 160
    wait_until(lambda: master.node.open_reads == 0, "the read ends")
    assert master.node.chunks_read < 80 + 40 + 70


def test_http_1_0_response_is_unchunked_and_ends_with_the_connection(master):
    entries = _fill(master, 9)
    with master.connect() as connection:
        connection.send(b"GET /logs HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        head, _, body = connection.read_to_end().partition(b"\r\n\r\n")
    assert b"transfer-encoding" not in head
    assert b"connection: close" in head
    assert json.loads(body) == entries


def test_corruption_leaves_an_http_1_0_client_with_invalid_json(master):
    _fill(master, 9)
    master.node.damaged_id = EntryId(8)
    with master.connect() as connection:
        connection.send(b"GET /logs HTTP/1.0\r\n\r\n")
        _, _, body = connection.read_to_end().partition(b"\r\n\r\n")
    with pytest.raises(json.JSONDecodeError):
        json.loads(body)


@pytest.mark.parametrize("accept", ["application/json", "application/x-ndjson"])
def test_aborted_http_1_0_response_resets_the_connection(master, accept):
    """Truncated NDJSON is still valid NDJSON, so only a reset can signal the failure."""
    _fill(master, 9)
    master.node.damaged_id = EntryId(8)
    with master.connect() as connection:
        connection.send(f"GET /logs HTTP/1.0\r\nAccept: {accept}\r\n\r\n".encode())
        with pytest.raises(ConnectionResetError):
            connection.socket.makefile("rb").read()
