"""Reads by id, count and time, response formats, compression and caching."""

import gzip
import json
import zlib

import pytest

from replog.core.types import EntryId
from replog.node.monitoring.status import ReadRequirements
from replog.storage.format.lines import encode_message, entry_line
from tests.http.fake_node import LOG_PREFIX
from tests.http.server_pool import PooledServer
from tests.support.waiting import wait_until

LONG = "{} " + "lorem ipsum " * 100


def fill(server, count, *, text="entry {}"):
    entries = []
    for entry_id in range(1, count + 1):
        message = text.format(entry_id)
        server.node.lines.append(entry_line(EntryId(entry_id), encode_message(message)))
        server.node.times_ms.append(1000 * entry_id)
        entries.append({"id": entry_id, "message": message})
    return entries


def get(server, target, headers=None, *, method="GET"):
    return server.request(method, target, None, headers)


@pytest.fixture(scope="module")
def ten_entries():
    with PooledServer() as server:
        yield server, fill(server, 10)


@pytest.fixture(params=[0, 1000], ids=["from disk", "from memory"])
def ten_entry_server(request, ten_entries):
    """Ten entries, served either in chunks or at once."""
    server, _ = ten_entries
    server.node.in_memory_entries = request.param
    return server


# --- selecting entries ---------------------------------------------------------------------


@pytest.mark.parametrize("last", [0, 1, 3, 10, 11, 10**15 - 1])
@pytest.mark.parametrize("limit", [None, 0, 2, 50])
def test_last_counts_from_the_end(ten_entry_server, ten_entries, last, limit):
    response = get(
        ten_entry_server, f"/logs?last={last}" + ("" if limit is None else f"&limit={limit}")
    )
    expected = ten_entries[1][max(0, 10 - last) :]
    page = expected if limit is None else expected[:limit]
    assert json.loads(response.body) == page
    has_more = bool(limit) and len(page) < len(expected)
    stop = max(0, 10 - last) + (limit or 0) + 1
    link = f'<logs?from={stop}-{LOG_PREFIX}&limit={limit}>; rel="next"'
    assert response.headers.get("link") == (link if has_more else None)


@pytest.mark.parametrize(
    ("since", "first"),
    [
        ("1970-01-01T00:00:00Z", 1), ("1970-01-01T00:00:01Z", 1), ("1970-01-01T00:00:01.001Z", 2),
        ("1970-01-01T00:00:10Z", 10), ("1970-01-01T00:00:10.001Z", 11),
        ("2026-11-22T22:10:00Z", 11), ("1969-12-31T23:00:00Z", 1),
        ("1970-01-01T02:00:05%2B02:00", 5),
    ],
)  # fmt: skip
def test_since_begins_at_a_time(ten_entry_server, ten_entries, since, first):
    assert (
        json.loads(get(ten_entry_server, f"/logs?since={since}").body)
        == ten_entries[1][first - 1 :]
    )
    page = get(ten_entry_server, f"/logs?since={since}&limit=2")
    assert json.loads(page.body) == ten_entries[1][first - 1 : first + 1]
    link = f'<logs?from={first + 2}-{LOG_PREFIX}&limit=2>; rel="next"' if first < 9 else None
    assert page.headers.get("link") == link


def test_one_entry_is_an_object(ten_entry_server, ten_entries):
    for id in (1, 7, 10):  # noqa: A001 - the name of the path parameter
        response = get(ten_entry_server, f"/logs/{id}")
        assert (response.status, json.loads(response.body)) == (200, ten_entries[1][id - 1])
        assert response.body == ten_entry_server.node.lines[id - 1][:-1]
        assert response.headers["content-length"] == str(len(response.body))
        lines = get(ten_entry_server, f"/logs/{id}", {"Accept": "application/x-ndjson"})
        assert lines.body == ten_entry_server.node.lines[id - 1]


@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_missing_entry_returns_404_with_the_committed_id(ten_entry_server, method):
    response = get(ten_entry_server, "/logs/11", method=method)
    assert response.status == 404
    if method == "GET":
        problem = response.problem()
        assert (problem["type"], problem["committed"]) == ("/problems/unknown-id", 10)


@pytest.mark.parametrize(
    "text", ["0", "-1", "x", "1.0", "01", "+1", "%20", "1e3", "9" * 400, "%FF"]
)
def test_invalid_entry_id_is_refused(ten_entry_server, text):
    problem = get(ten_entry_server, f"/logs/{text}").problem()
    assert (problem["type"], problem["parameter"]) == ("/problems/bad-parameter", "id")


@pytest.mark.parametrize("query", ["from=1", "limit=1", "last=1", "wait=1", "level=", "min_id=x"])
def test_entry_read_refuses_range_parameters(ten_entry_server, query):
    assert get(ten_entry_server, f"/logs/3?{query}").problem()["type"] == "/problems/bad-parameter"


def test_corrupt_entry_returns_an_error(master):
    fill(master, 5)
    master.node.damaged_id = 4
    for target in ("/logs/4", "/logs/5", "/logs?from=3&limit=2", "/logs?from=4&limit=1"):
        assert get(master, target).problem()["type"] == "/problems/damaged"
    assert get(master, "/logs/2").status == 200


# --- headers -------------------------------------------------------------------------------


def test_headers_report_the_served_range_and_its_staleness(ten_entry_server):
    for target in ("/logs", "/logs?last=2", "/logs/3", "/logs?from=99"):
        headers = get(ten_entry_server, target).headers
        assert headers["log-committed"] == "10"
        assert headers["log-head"] == f"10;{ten_entry_server.node.head.hash.hex()}"
        assert headers["log-first"] == "1"
        assert headers["log-lag"] == "0.000"
        assert headers["log-level"] == "committed"
        assert headers["vary"] == "Accept, Accept-Encoding"
    assert get(ten_entry_server, "/logs?level=master").headers["log-level"] == "master"


def test_lag_header_is_omitted_if_the_lag_is_unknown(secondary):
    secondary.node.lag_s = None
    assert "log-lag" not in get(secondary, "/logs").headers
    secondary.node.lag_s = 1.23456
    assert get(secondary, "/logs").headers["log-lag"] == "1.235"


@pytest.mark.parametrize(
    "target",
    [
        "/logs", "/logs?limit=3", "/logs?from=4&limit=3", "/logs?last=2", "/logs?from=99",
        "/logs?since=1970-01-01T00:00:05Z", "/logs/3", "/logs?limit=0", "/logs?limit=3&wait=0",
    ],
)  # fmt: skip
@pytest.mark.parametrize("accept", ["application/json", "application/x-ndjson"])
@pytest.mark.parametrize("encoding", ["identity", "gzip"])
def test_head_is_get_without_its_body(ten_entry_server, target, accept, encoding):
    headers = {"Accept": accept, "Accept-Encoding": encoding}
    with ten_entry_server.connect() as connection:
        actual = connection.request("GET", target, None, headers)
        head = connection.request("HEAD", target, None, headers)
        assert connection.request("GET", target, None, headers).body == actual.body
    ignored = {"date", "transfer-encoding"}
    assert {n: v for n, v in head.headers.items() if n not in ignored} == {
        n: v for n, v in actual.headers.items() if n not in ignored
    }
    assert (head.status, head.body) == (200, b"")


def test_response_from_memory_equals_the_response_from_disk(master):
    fill(master, 30, text=LONG)
    master.node.chunk_entries = 1000

    def fetch(in_memory, target, headers):
        master.node.in_memory_entries = in_memory
        response = get(master, target, headers)
        stable_headers = {name: value for name, value in response.headers.items() if name != "date"}
        return response.status, stable_headers, response.body

    for target in ("/logs", "/logs/3", "/logs/31", "/logs?limit=3", "/logs?last=3", "/logs?from=0"):
        for headers in (
            {},
            {"Accept": "application/x-ndjson"},
            {"Accept": "x/y"},
            {"If-None-Match": "*"},
        ):
            assert fetch(0, target, headers) == fetch(1000, target, headers), (target, headers)


# --- formats -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "name", ["application/x-ndjson", "application/jsonl", "application/ndjson"]
)
def test_entries_are_ndjson_if_accept_requests_it(ten_entry_server, name):
    response = get(ten_entry_server, "/logs?from=3", {"Accept": name})
    assert response.headers["content-type"] == "application/x-ndjson"
    assert response.body == b"".join(ten_entry_server.node.lines[2:])
    empty = get(ten_entry_server, "/logs?from=99", {"Accept": name})
    assert (empty.status, empty.body) == (200, b"")


@pytest.mark.parametrize("target", ["/logs", "/logs/3", "/logs?from=99"])
def test_unsupported_format_returns_406(ten_entry_server, target):
    problem = get(ten_entry_server, target, {"Accept": "text/html"}).problem()
    assert problem["type"] == "/problems/not-acceptable"
    assert "application/x-ndjson" in str(problem["detail"])


def test_failed_ndjson_read_is_aborted(master):
    fill(master, 9)
    master.node.damaged_id = 6
    with master.connect() as connection:
        connection.send(b"GET /logs HTTP/1.1\r\nHost: x\r\nAccept: application/x-ndjson\r\n\r\n")
        received = connection.read_to_end()
    assert b'{"id":4,' in received
    assert b'{"id":6,' not in received
    assert not received.endswith(b"0\r\n\r\n")


# --- gzip ----------------------------------------------------------------------------------


@pytest.mark.parametrize("in_memory", [0, 1000])
@pytest.mark.parametrize("chunk_entries", [1, 7, 100])
@pytest.mark.parametrize("accept", ["application/json", "application/x-ndjson"])
def test_gzip_gives_the_same_bytes(master, in_memory, chunk_entries, accept):
    fill(master, 60, text=LONG)
    master.node.in_memory_entries, master.node.chunk_entries = in_memory, chunk_entries
    for target in ("/logs", "/logs?limit=50", "/logs/7", "/logs?from=59&limit=5"):
        plain = get(master, target, {"Accept": accept})
        compressed = get(master, target, {"Accept": accept, "Accept-Encoding": "gzip"})
        assert "content-encoding" not in plain.headers
        assert compressed.headers["content-encoding"] == "gzip"
        assert gzip.decompress(compressed.body) == plain.body
        assert len(compressed.body) < len(plain.body)


def test_small_response_is_not_compressed(master):
    fill(master, 3)
    master.node.in_memory_entries = 1000
    for target in ("/logs", "/logs/1", "/logs?from=99"):
        response = get(master, target, {"Accept-Encoding": "gzip"})
        assert "content-encoding" not in response.headers


@pytest.mark.parametrize("failure", ["damage", "early end", "stop"])
def test_aborted_gzip_response_has_no_valid_end(master, failure):
    fill(master, 400, text=LONG)
    if failure == "damage":
        master.node.damaged_id = 300
    elif failure == "early end":
        master.node.ends_early_at = 300
    else:
        master.node.stops_at = 301
    with master.connect() as connection:
        connection.send(b"GET /logs HTTP/1.0\r\nAccept-Encoding: gzip\r\n\r\n")
        _, _, body = connection.read_to_end().partition(b"\r\n\r\n")
    decompressor = zlib.decompressobj(31)
    received = decompressor.decompress(body)
    assert not decompressor.eof
    assert b'{"id":300,' not in received
    with pytest.raises(EOFError):
        gzip.decompress(body)


def test_compressing_large_chunks_does_not_block_the_event_loop(master):
    fill(master, 12, text="{} " + "x y z " * 100_000)
    master.node.chunk_entries = 3
    before = master.node.chunks_read
    with master.connect() as connection:
        connection.send(b"GET /logs HTTP/1.1\r\nHost: x\r\nAccept-Encoding: gzip\r\n\r\n")
        wait_until(lambda: master.node.chunks_read > before, "the read begins")
        assert master.request("GET", "/livez").status == 200
        assert len(json.loads(gzip.decompress(connection.read_response().body))) == 12


# --- ETags ---------------------------------------------------------------------------------


@pytest.mark.parametrize("target", ["/logs/3", "/logs?limit=3", "/logs?from=8&limit=3"])
@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_immutable_response_has_an_etag_and_can_return_304(ten_entry_server, target, method):
    first = get(ten_entry_server, target, method=method)
    tag = first.headers["etag"]
    assert tag.startswith(f'"{ten_entry_server.node.log_id}.')
    assert first.headers["cache-control"] == "no-cache"
    for known in (tag, f"W/{tag}", f'"x", {tag}', "*"):
        again = get(ten_entry_server, target, {"If-None-Match": known}, method=method)
        assert (again.status, again.body) == (304, b"")
        assert again.headers["etag"] == tag
        assert again.headers["cache-control"] == "no-cache"
        assert again.headers["vary"] == "Accept, Accept-Encoding"
    for unknown in ('"x"', tag[:-2] + '"', tag.strip('"')):
        assert (
            get(ten_entry_server, target, {"If-None-Match": unknown}, method=method).status == 200
        )


def test_connection_stays_usable_after_304(ten_entry_server):
    with ten_entry_server.connect() as connection:
        for _ in range(3):
            response = connection.request("GET", "/logs/3", None, {"If-None-Match": "*"})
            assert response.status == 304


@pytest.mark.parametrize(
    "target",
    [
        "/logs", "/logs?from=3", "/logs?limit=11", "/logs?from=9&limit=3", "/logs?last=3",
        "/logs?last=3&limit=3", "/logs?from=99&limit=3", "/logs?limit=0", "/logs?limit=3&wait=1",
    ],
)  # fmt: skip
def test_response_that_may_grow_has_no_etag(ten_entry_server, target):
    """`If-None-Match: *` still matches, because a representation exists."""
    for known, status in (('"x"', 200), ("*", 304)):
        response = get(ten_entry_server, target, {"If-None-Match": known})
        assert response.status == status
        assert "etag" not in response.headers
        assert response.headers["cache-control"] == "no-store"


PAGES = ("/logs?from=2&limit=1", "/logs?from=2&limit=2")
"""The first page ends at the same id as another page with an earlier start."""


def test_etag_depends_on_log_range_format_and_coding(master):
    fill(master, 30, text=LONG)
    master.node.in_memory_entries = 1000
    tags = [
        get(master, target, {"Accept": accept, "Accept-Encoding": encoding}).headers["etag"]
        for target in ("/logs/1", "/logs?limit=1", "/logs?limit=2", *PAGES)
        for accept in ("application/json", "application/x-ndjson")
        for encoding in ("identity", "gzip")
    ]
    assert len(set(tags)) == len(tags)
    master.node.lines[0] = master.node.lines[0].replace(b"lorem", b"merol")
    other = get(master, "/logs?from=2&limit=2").headers["etag"]
    assert other not in tags, "a change to an earlier entry changes the ETag"


def test_etag_matches_in_any_coding_that_the_client_accepts(master):
    """The tag is compared with that of the selected representation (RFC 9110, section 13.1.2)."""
    fill(master, 30, text=LONG)
    gzip_ = {"Accept-Encoding": "gzip"}
    for master.node.in_memory_entries in (0, 1000):
        for target in ("/logs?limit=9", "/logs/1"):
            compressed = get(master, target, gzip_).headers["etag"]
            plain = get(master, target).headers["etag"]
            for known, accept_headers, status in (
                (compressed, {}, 200),
                (plain, {}, 304),
                (compressed, gzip_, 304),
                (plain, gzip_, 304),
                ("*", {}, 304),
                ("*", gzip_, 304),
            ):
                again = get(master, target, {"If-None-Match": known, **accept_headers})
                assert again.status == status, (target, known, accept_headers)
                sent = {compressed, plain} if known == "*" else {known}
                assert (again.headers["etag"] in sent) is (status == 304)


# --- read consistency ----------------------------------------------------------------------


@pytest.mark.parametrize("path", ["/logs", "/logs/1"])
def test_consistency_parameters_reach_the_node(secondary, path):
    fill(secondary, 2)
    for query, freshness in [
        ("", ReadRequirements()),
        ("min_id=2", ReadRequirements(EntryId(2), timeout_s=10.0)),
        ("level=master&timeout=0.5", ReadRequirements(is_linearizable=True, timeout_s=0.5)),
        ("max_lag_ms=250&timeout=0", ReadRequirements(max_lag_s=0.25, timeout_s=0.0)),
    ]:
        assert get(secondary, f"{path}?{query}").status == 200
        assert secondary.node.freshness[-1] == freshness


@pytest.mark.parametrize("path", ["/logs", "/logs/1"])
def test_stale_node_reports_why_it_cannot_serve_the_read(secondary, path):
    fill(secondary, 2)
    problem = get(secondary, f"{path}?min_id=3&level=master").problem()
    assert (problem["status"], problem["type"]) == (504, "/problems/not-fresh")
    assert (problem["committed"], problem["retryable"]) == (2, True)
    secondary.node.is_fresh = False
    secondary.node.lag_s = 1.5
    both = get(secondary, f"{path}?level=master&max_lag_ms=1").problem()
    assert (both["type"], both["lag_ms"]) == ("/problems/too-far-behind", 1500)
    response = get(secondary, f"{path}?level=master")
    assert (response.status, response.headers["retry-after"]) == (503, "1")
    assert response.problem()["type"] == "/problems/no-master"
    secondary.node.lag_s = 1.5
    problem = get(secondary, f"{path}?max_lag_ms=1").problem()
    assert (problem["type"], problem["lag_ms"]) == ("/problems/too-far-behind", 1500)
    secondary.node.lag_s = None
    problem = get(secondary, f"{path}?max_lag_ms=1&min_id=2").problem()
    assert (problem["type"], problem["lag_ms"]) == ("/problems/too-far-behind", None)
    assert get(secondary, path).status == 200


def test_trimmed_log_reports_its_first_id():
    with PooledServer() as server, server.connect() as connection:
        server.node.lines = [b'{"id":%d,"message":"a"}\n' % number for number in range(1, 6)]
        server.node.first_id = EntryId(3)
        for target in ("/logs", "/logs?last=9", "/logs?from=3", "/logs?wait=0", "/logs?from=1"):
            response = connection.request("GET", target)
            assert response.headers["log-first"] == "3"
            assert [entry["id"] for entry in json.loads(response.body)] == [3, 4, 5]
        server.node.has_missing_segments = True
        for target in (
            *("/logs?from=2", "/logs/1", "/logs/2", "/logs/2/acks", "/logs/stream?from=2"),
            *("/logs?from=1", "/logs/stream?from=1"),  # another node may have them
        ):
            response = connection.request("GET", target)
            problem = response.problem()
            assert (response.status, problem["type"]) == (410, "/problems/trimmed"), target
            assert problem["first"] == 3


# --- segments -----------------------------------------------------------------------------------


LINES = [b'{"id":1,"message":"a"}\n', b'{"id":2,"message":"b"}\n']
ALL = b"".join(LINES)


@pytest.mark.parametrize(
    ("byte_range", "start", "stop"),
    [
        ("bytes=5-", 5, 46),
        ("bytes=5-9", 5, 10),
        ("Bytes=5-999", 5, 46),
        ("bytes=-6", 40, 46),
        ("bytes=45-45", 45, 46),
    ],
)
def test_segment_range_returns_only_those_bytes(master, byte_range, start, stop):
    master.node.lines = LINES
    response = master.request("GET", "/segments/1", None, {"Range": byte_range})
    assert (response.status, response.body) == (206, ALL[start:stop])
    assert response.headers["content-range"] == f"bytes {start}-{stop - 1}/46"


@pytest.mark.parametrize(
    "byte_range", ["", "bytes=-", "bytes=9-5", "bytes=1-2,4-5", "lines=1-", "bytes=x-", "bytes=-99"]
)
def test_unsupported_range_returns_the_whole_segment(master, byte_range):
    master.node.lines = LINES
    response = master.request("GET", "/segments/1", None, {"Range": byte_range})
    assert (response.status, response.body) == (200, ALL)
    assert "content-range" not in response.headers


@pytest.mark.parametrize("byte_range", ["bytes=46-", "bytes=-0", "bytes=99-100"])
def test_range_past_the_end_reports_the_segment_size(master, byte_range):
    master.node.lines = LINES
    response = master.request("GET", "/segments/1", None, {"Range": byte_range})
    assert response.status == 416
    assert response.headers["content-range"] == "bytes */46"


@pytest.mark.parametrize("byte_range", ["bytes=5-9", "bytes=99-"])
def test_head_of_a_segment_ignores_the_range(master, byte_range):
    """Ranges are defined only for GET (RFC 9110, section 14.2)."""
    master.node.lines = LINES
    response = master.request("HEAD", "/segments/1", None, {"Range": byte_range})
    assert (response.status, response.headers["content-length"]) == (200, str(len(ALL)))
