"""Reads by id, count and time, response formats, compression and caching."""

import gzip
import json
import zlib

import pytest

from replog.core.types import EntryId
from replog.node.status import ReadConsistency
from replog.storage.format import encode_message, entry_line
from tests.http.each import each
from tests.http.served import Served
from tests.support.waiting import wait_until

LONG = "{} " + "lorem ipsum " * 100


def fill(served, count, *, text="entry {}"):
    entries = []
    for place in range(1, count + 1):
        message = text.format(place)
        served.node.lines.append(entry_line(EntryId(place), encode_message(message)))
        served.node.times_ms.append(1000 * place)
        entries.append({"id": place, "message": message})
    return entries


def ask(served, target, headers=None, *, method="GET"):
    return served.request(method, target, None, headers)


@pytest.fixture(scope="module")
def tenfold():
    with Served() as served:
        yield served, fill(served, 10)


@pytest.fixture(params=[0, 1000], ids=["read", "at hand"])
def ten(request, tenfold):
    """Ten entries, served either in chunks or at once."""
    served, _ = tenfold
    served.node.at_hand_entries = request.param
    return served


# --- selecting entries ---------------------------------------------------------------------


@each("last", [0, 1, 3, 10, 11, 10**15 - 1])
@each("limit", [None, 0, 2, 50])
def test_last_counts_from_the_end(ten, tenfold, last, limit):
    answer = ask(ten, f"/logs?last={last}" + ("" if limit is None else f"&limit={limit}"))
    expected = tenfold[1][max(0, 10 - last) :]
    shown = expected if limit is None else expected[:limit]
    assert json.loads(answer.body) == shown
    has_more = bool(limit) and len(shown) < len(expected)
    stop = max(0, 10 - last) + (limit or 0) + 1
    link = f'<logs?from={stop}&limit={limit}>; rel="next"'
    assert answer.headers.get("link") == (link if has_more else None)


@each(
    ("since", "first"),
    [
        ("1970-01-01T00:00:00Z", 1), ("1970-01-01T00:00:01Z", 1), ("1970-01-01T00:00:01.001Z", 2),
        ("1970-01-01T00:00:10Z", 10), ("1970-01-01T00:00:10.001Z", 11),
        ("2026-11-22T22:10:00Z", 11), ("1969-12-31T23:00:00Z", 1),
        ("1970-01-01T02:00:05%2B02:00", 5),
    ],
)  # fmt: skip
def test_since_begins_at_a_time(ten, tenfold, since, first):
    assert json.loads(ask(ten, f"/logs?since={since}").body) == tenfold[1][first - 1 :]
    page = ask(ten, f"/logs?since={since}&limit=2")
    assert json.loads(page.body) == tenfold[1][first - 1 : first + 1]
    link = f'<logs?from={first + 2}&limit=2>; rel="next"' if first < 9 else None
    assert page.headers.get("link") == link


def test_one_entry_is_an_object(ten, tenfold):
    for id in (1, 7, 10):  # noqa: A001 - the word for it
        answer = ask(ten, f"/logs/{id}")
        assert (answer.status, json.loads(answer.body)) == (200, tenfold[1][id - 1])
        assert answer.body == ten.node.lines[id - 1][:-1]
        assert answer.headers["content-length"] == str(len(answer.body))
        lines = ask(ten, f"/logs/{id}", {"Accept": "application/x-ndjson"})
        assert lines.body == ten.node.lines[id - 1]


@each("method", ["GET", "HEAD"])
def test_missing_entry_returns_404_with_the_committed_id(ten, method):
    answer = ask(ten, "/logs/11", method=method)
    assert answer.status == 404
    if method == "GET":
        problem = answer.problem()
        assert (problem["type"], problem["committed"]) == ("/problems/unknown-id", 10)


@each("text", ["0", "-1", "x", "1.0", "01", "+1", "%20", "1e3", "9" * 400, "%FF"])
def test_invalid_entry_id_is_refused(ten, text):
    problem = ask(ten, f"/logs/{text}").problem()
    assert (problem["type"], problem["parameter"]) == ("/problems/bad-parameter", "id")


@each("query", ["from=1", "limit=1", "last=1", "wait=1", "level=", "min_id=x"])
def test_entry_read_refuses_range_parameters(ten, query):
    assert ask(ten, f"/logs/3?{query}").problem()["type"] == "/problems/bad-parameter"


def test_corrupt_entry_returns_an_error(master):
    fill(master, 5)
    master.node.damaged_id = 4
    for target in ("/logs/4", "/logs/5", "/logs?from=3&limit=2", "/logs?from=4&limit=1"):
        assert ask(master, target).problem()["type"] == "/problems/damaged"
    assert ask(master, "/logs/2").status == 200


# --- headers -------------------------------------------------------------------------------


def test_headers_report_the_served_range_and_its_staleness(ten):
    for target in ("/logs", "/logs?last=2", "/logs/3", "/logs?from=99"):
        headers = ask(ten, target).headers
        assert headers["log-committed"] == "10"
        assert headers["log-head"] == f"10;{ten.node.head.hash.hex()}"
        assert headers["log-first"] == "1"
        assert headers["log-lag"] == "0.000"
        assert headers["log-level"] == "committed"
        assert headers["vary"] == "Accept, Accept-Encoding"
    assert ask(ten, "/logs?level=master").headers["log-level"] == "master"


def test_lag_header_is_omitted_if_the_lag_is_unknown(secondary):
    secondary.node.lag_s = None
    assert "log-lag" not in ask(secondary, "/logs").headers
    secondary.node.lag_s = 1.23456
    assert ask(secondary, "/logs").headers["log-lag"] == "1.235"


@each(
    "target",
    [
        "/logs", "/logs?limit=3", "/logs?from=4&limit=3", "/logs?last=2", "/logs?from=99",
        "/logs?since=1970-01-01T00:00:05Z", "/logs/3", "/logs?limit=0", "/logs?limit=3&wait=0",
    ],
)  # fmt: skip
@each("accept", ["application/json", "application/x-ndjson"])
@each("encoding", ["identity", "gzip"])
def test_head_is_get_without_its_body(ten, target, accept, encoding):
    headers = {"Accept": accept, "Accept-Encoding": encoding}
    with ten.connect() as connection:
        got = connection.request("GET", target, None, headers)
        head = connection.request("HEAD", target, None, headers)
        assert connection.request("GET", target, None, headers).body == got.body
    ignored = {"date", "transfer-encoding"}
    assert {n: v for n, v in head.headers.items() if n not in ignored} == {
        n: v for n, v in got.headers.items() if n not in ignored
    }
    assert (head.status, head.body) == (200, b"")


def test_response_from_memory_equals_the_response_from_disk(master):
    fill(master, 30, text=LONG)
    master.node.chunk_entries = 1000

    def asked(at_hand, target, headers):
        master.node.at_hand_entries = at_hand
        answer = ask(master, target, headers)
        told = {name: value for name, value in answer.headers.items() if name != "date"}
        return answer.status, told, answer.body

    for target in ("/logs", "/logs/3", "/logs/31", "/logs?limit=3", "/logs?last=3", "/logs?from=0"):
        for headers in (
            {},
            {"Accept": "application/x-ndjson"},
            {"Accept": "x/y"},
            {"If-None-Match": "*"},
        ):
            assert asked(0, target, headers) == asked(1000, target, headers), (target, headers)


# --- formats -------------------------------------------------------------------------------


@each("name", ["application/x-ndjson", "application/jsonl", "application/ndjson"])
def test_entries_are_ndjson_if_accept_requests_it(ten, name):
    answer = ask(ten, "/logs?from=3", {"Accept": name})
    assert answer.headers["content-type"] == "application/x-ndjson"
    assert answer.body == b"".join(ten.node.lines[2:])
    empty = ask(ten, "/logs?from=99", {"Accept": name})
    assert (empty.status, empty.body) == (200, b"")


@each("target", ["/logs", "/logs/3", "/logs?from=99"])
def test_unsupported_format_returns_406(ten, target):
    problem = ask(ten, target, {"Accept": "text/html"}).problem()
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


@each("at_hand", [0, 1000])
@each("chunk_entries", [1, 7, 100])
@each("accept", ["application/json", "application/x-ndjson"])
def test_gzip_gives_the_same_bytes(master, at_hand, chunk_entries, accept):
    fill(master, 60, text=LONG)
    master.node.at_hand_entries, master.node.chunk_entries = at_hand, chunk_entries
    for target in ("/logs", "/logs?limit=50", "/logs/7", "/logs?from=59&limit=5"):
        plain = ask(master, target, {"Accept": accept})
        packed = ask(master, target, {"Accept": accept, "Accept-Encoding": "gzip"})
        assert "content-encoding" not in plain.headers
        assert packed.headers["content-encoding"] == "gzip"
        assert gzip.decompress(packed.body) == plain.body
        assert len(packed.body) < len(plain.body)


def test_small_response_is_not_compressed(master):
    fill(master, 3)
    master.node.at_hand_entries = 1000
    for target in ("/logs", "/logs/1", "/logs?from=99"):
        answer = ask(master, target, {"Accept-Encoding": "gzip"})
        assert "content-encoding" not in answer.headers


@each("what", ["damage", "early end", "stop"])
def test_aborted_gzip_response_has_no_valid_end(master, what):
    fill(master, 400, text=LONG)
    if what == "damage":
        master.node.damaged_id = 300
    elif what == "early end":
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
        assert len(json.loads(gzip.decompress(connection.answer().body))) == 12


# --- ETags ---------------------------------------------------------------------------------


@each("target", ["/logs/3", "/logs?limit=3", "/logs?from=8&limit=3"])
@each("method", ["GET", "HEAD"])
def test_immutable_response_has_an_etag_and_can_return_304(ten, target, method):
    first = ask(ten, target, method=method)
    tag = first.headers["etag"]
    assert tag.startswith(f'"{ten.node.log_id}.')
    assert first.headers["cache-control"] == "no-cache"
    for known in (tag, f"W/{tag}", f'"x", {tag}', "*"):
        again = ask(ten, target, {"If-None-Match": known}, method=method)
        assert (again.status, again.body) == (304, b"")
        assert again.headers["etag"] == tag
        assert again.headers["cache-control"] == "no-cache"
        assert again.headers["vary"] == "Accept, Accept-Encoding"
    for unknown in ('"x"', tag[:-2] + '"', tag.strip('"')):
        assert ask(ten, target, {"If-None-Match": unknown}, method=method).status == 200


def test_connection_stays_usable_after_304(ten):
    with ten.connect() as connection:
        for _ in range(3):
            answer = connection.request("GET", "/logs/3", None, {"If-None-Match": "*"})
            assert answer.status == 304


@each(
    "target",
    [
        "/logs", "/logs?from=3", "/logs?limit=11", "/logs?from=9&limit=3", "/logs?last=3",
        "/logs?last=3&limit=3", "/logs?from=99&limit=3", "/logs?limit=0", "/logs?limit=3&wait=1",
    ],
)  # fmt: skip
def test_response_that_may_grow_has_no_etag(ten, target):
    """`If-None-Match: *` still matches, because a representation exists."""
    for known, status in (('"x"', 200), ("*", 304)):
        answer = ask(ten, target, {"If-None-Match": known})
        assert answer.status == status
        assert "etag" not in answer.headers
        assert answer.headers["cache-control"] == "no-store"


PAGES = ("/logs?from=2&limit=1", "/logs?from=2&limit=2")
"""The first page ends at the same id as another page with an earlier start."""


def test_etag_depends_on_log_range_format_and_coding(master):
    fill(master, 30, text=LONG)
    master.node.at_hand_entries = 1000
    tags = [
        ask(master, target, {"Accept": accept, "Accept-Encoding": encoding}).headers["etag"]
        for target in ("/logs/1", "/logs?limit=1", "/logs?limit=2", *PAGES)
        for accept in ("application/json", "application/x-ndjson")
        for encoding in ("identity", "gzip")
    ]
    assert len(set(tags)) == len(tags)
    master.node.lines[0] = master.node.lines[0].replace(b"lorem", b"merol")
    other = ask(master, "/logs?from=2&limit=2").headers["etag"]
    assert other not in tags, "another history below it is another log"


def test_etag_matches_in_any_coding_that_the_client_accepts(master):
    """The tag is compared with that of the selected representation (RFC 9110, section 13.1.2)."""
    fill(master, 30, text=LONG)
    gzip_ = {"Accept-Encoding": "gzip"}
    for master.node.at_hand_entries in (0, 1000):
        for target in ("/logs?limit=9", "/logs/1"):
            packed = ask(master, target, gzip_).headers["etag"]
            plain = ask(master, target).headers["etag"]
            for known, takes, status in (
                (packed, {}, 200),
                (plain, {}, 304),
                (packed, gzip_, 304),
                (plain, gzip_, 304),
                ("*", {}, 304),
                ("*", gzip_, 304),
            ):
                again = ask(master, target, {"If-None-Match": known, **takes})
                assert again.status == status, (target, known, takes)
                sent = {packed, plain} if known == "*" else {known}
                assert (again.headers["etag"] in sent) is (status == 304)


# --- read consistency ----------------------------------------------------------------------


@each("path", ["/logs", "/logs/1"])
def test_consistency_parameters_reach_the_node(secondary, path):
    fill(secondary, 2)
    for query, freshness in [
        ("", ReadConsistency()),
        ("min_id=2", ReadConsistency(EntryId(2), timeout_s=10.0)),
        ("level=master&timeout=0.5", ReadConsistency(is_linearizable=True, timeout_s=0.5)),
        ("max_lag_ms=250&timeout=0", ReadConsistency(max_lag_s=0.25, timeout_s=0.0)),
    ]:
        assert ask(secondary, f"{path}?{query}").status == 200
        assert secondary.node.freshness[-1] == freshness


@each("path", ["/logs", "/logs/1"])
def test_stale_node_reports_why_it_cannot_serve_the_read(secondary, path):
    fill(secondary, 2)
    problem = ask(secondary, f"{path}?min_id=3&level=master").problem()
    assert (problem["status"], problem["type"]) == (504, "/problems/not-fresh")
    assert (problem["committed"], problem["retryable"]) == (2, True)
    secondary.node.is_fresh = False
    secondary.node.lag_s = 1.5
    both = ask(secondary, f"{path}?level=master&max_lag_ms=1").problem()
    assert (both["type"], both["lag_ms"]) == ("/problems/too-far-behind", 1500)
    answer = ask(secondary, f"{path}?level=master")
    assert (answer.status, answer.headers["retry-after"]) == (503, "1")
    assert answer.problem()["type"] == "/problems/no-master"
    secondary.node.lag_s = 1.5
    problem = ask(secondary, f"{path}?max_lag_ms=1").problem()
    assert (problem["type"], problem["lag_ms"]) == ("/problems/too-far-behind", 1500)
    secondary.node.lag_s = None
    problem = ask(secondary, f"{path}?max_lag_ms=1&min_id=2").problem()
    assert (problem["type"], problem["lag_ms"]) == ("/problems/too-far-behind", None)
    assert ask(secondary, path).status == 200


def test_trimmed_log_reports_its_first_id():
    with Served() as served, served.connect() as connection:
        served.node.lines = [b'{"id":%d,"message":"a"}\n' % number for number in range(1, 6)]
        served.node.first_id = EntryId(3)
        for target in ("/logs", "/logs?last=9", "/logs?from=3", "/logs?wait=0", "/logs?from=1"):
            answer = connection.request("GET", target)
            assert answer.headers["log-first"] == "3"
            assert [entry["id"] for entry in json.loads(answer.body)] == [3, 4, 5]
        served.node.has_missing_segments = True
        for target in (
            *("/logs?from=2", "/logs/1", "/logs/2", "/logs/2/acks", "/logs/stream?from=2"),
            *("/logs?from=1", "/logs/stream?from=1"),  # another node may have them
        ):
            answer = connection.request("GET", target)
            problem = answer.problem()
            assert (answer.status, problem["type"]) == (410, "/problems/trimmed"), target
            assert problem["first"] == 3


# --- segments -----------------------------------------------------------------------------------


LINES = [b'{"id":1,"message":"a"}\n', b'{"id":2,"message":"b"}\n']
ALL = b"".join(LINES)


@each(
    ("asked", "start", "stop"),
    [
        ("bytes=5-", 5, 46),
        ("bytes=5-9", 5, 10),
        ("Bytes=5-999", 5, 46),
        ("bytes=-6", 40, 46),
        ("bytes=45-45", 45, 46),
    ],
)
def test_segment_range_returns_only_those_bytes(master, asked, start, stop):
    master.node.lines = LINES
    answer = master.request("GET", "/segments/1", None, {"Range": asked})
    assert (answer.status, answer.body) == (206, ALL[start:stop])
    assert answer.headers["content-range"] == f"bytes {start}-{stop - 1}/46"


@each("asked", ["", "bytes=-", "bytes=9-5", "bytes=1-2,4-5", "lines=1-", "bytes=x-", "bytes=-99"])
def test_unsupported_range_returns_the_whole_segment(master, asked):
    master.node.lines = LINES
    answer = master.request("GET", "/segments/1", None, {"Range": asked})
    assert (answer.status, answer.body) == (200, ALL)
    assert "content-range" not in answer.headers


@each("asked", ["bytes=46-", "bytes=-0", "bytes=99-100"])
def test_range_past_the_end_reports_the_segment_size(master, asked):
    master.node.lines = LINES
    answer = master.request("GET", "/segments/1", None, {"Range": asked})
    assert answer.status == 416
    assert answer.headers["content-range"] == "bytes */46"


@each("asked", ["bytes=5-9", "bytes=99-"])
def test_head_of_a_segment_ignores_the_range(master, asked):
    """Ranges are defined only for GET (RFC 9110, section 14.2)."""
    master.node.lines = LINES
    answer = master.request("HEAD", "/segments/1", None, {"Range": asked})
    assert (answer.status, answer.headers["content-length"]) == (200, str(len(ALL)))
