"""Parsing batch bodies. Every error identifies the invalid line."""

import json
import tracemalloc

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from replog.core.types import GENESIS, EntryId, Epoch, Head
from replog.http.bodies.media_types import BodyKind
from replog.http.limits import BODY_SLACK_BYTES, ENTRY_LOG_OVERHEAD_BYTES, Limits
from replog.http.problems import HttpError
from replog.http.routes.append import decoding
from replog.http.routes.append.append_request import AppendRequest
from replog.http.routes.append.request import parse_append
from replog.storage.format.batches import encode_batch
from replog.storage.format.lines import KEY_BYTES_MAX, NUMBER_MAX
from replog.storage.format.trailers import TrailerFields

LIMITS = Limits(message_bytes_max=60, batch_entries_max=5)


def parse(body, *, is_ndjson=False, query=b"", headers=()):
    return parse_append(
        body, BodyKind.LINES if is_ndjson else BodyKind.JSON, query, headers, LIMITS
    )


def refused(body, *, is_ndjson=False, query=b""):
    with pytest.raises(HttpError) as caught:
        parse(body, is_ndjson=is_ndjson, query=query)
    return caught.value


# --- valid batches -------------------------------------------------------------------------


@pytest.mark.parametrize("message", [b'"x"', b"[1]"])
@pytest.mark.parametrize("is_ndjson", [False, True])
def test_null_in_an_optional_batch_field_counts_as_absent(message, *, is_ndjson):
    """This also holds for the strict reader, which a backslash tends to select."""
    for other in (b'{"message":"y","key":null}', b'{"message":"\\u0022y"}'):
        entries = [b'{"message":%b,"key":null,"topic":null}' % message, other]
        body = b"\n".join(entries) if is_ndjson else b"[%b]" % b",".join(entries)
        request = parse(body, is_ndjson=is_ndjson)
        assert (request.keys, request.topics) == ((), ())


def _entry_lists(**fields):
    return st.lists(
        st.fixed_dictionaries({"message": st.text(max_size=15), **fields}),
        min_size=1,
        max_size=LIMITS.batch_entries_max,
        unique_by=lambda entry: entry.get("key", object()),
    )


_ENTRIES = _entry_lists() | _entry_lists(key=st.text(min_size=1, max_size=5))


@given(
    entries=_ENTRIES, is_ndjson=st.booleans(), is_ascii=st.booleans(), end=st.sampled_from(" \r\n")
)
def test_messages_and_keys_come_back_as_they_were_sent(entries, end, *, is_ndjson, is_ascii):
    texts = [json.dumps(entry, ensure_ascii=is_ascii) for entry in entries]
    body = "\n".join(texts) + end if is_ndjson else f"[{','.join(texts)}]{end}"
    request = parse(body.encode(), is_ndjson=is_ndjson)
    assert [json.loads(message) for message in request.messages] == [e["message"] for e in entries]
    keys = [entry.get("key") for entry in entries]
    assert request.keys == (() if keys == [None] * len(keys) else tuple(keys))
    assert request.is_batch


def test_batch_key_is_set_on_the_first_and_last_message():
    three = b'[{"message":"a"},{"message":"b"},{"message":"c"}]'
    assert parse(three, query=b"key=k").keys == ("k", None, "k")
    assert parse(b'[{"message":"a"},{"message":"b"}]', query=b"key=k").keys == ("k", "k")
    assert parse(b'[{"message":"a"}]', query=b"key=k").keys == ("k",)
    headers = [(b"idempotency-key", b'"k"'), (b"if-match", b'"7"')]
    request = parse(three, query=b"w=2&timeout=1.5", headers=headers)
    assert (request.keys, request.expect) == (("k", None, "k"), 7)
    assert (request.concern, request.timeout_s) == (2, 1.5)


def test_messages_may_be_any_json_and_are_kept_as_their_compact_text():
    entries = [b'{"message":{"b": 1.10, "a":[1, "x y"]}}', b'{"message":7,"topic":"t"}', GOOD]
    expected = ['{"b":1.10,"a":[1,"x y"]}', "7", "good"]
    for body, is_ndjson in (
        (b"\n".join(entries), True),
        (b"[" + b" , ".join(entries) + b"]", False),
    ):
        request = parse(body, is_ndjson=is_ndjson)
        assert [json.loads(message) for message in request.messages] == expected
        assert request.topics == (None, "t", None)


# --- invalid batches and error positions ----------------------------------------------------

GOOD = b'{"message":"good"}'
BAD_ENTRIES = [
    (b"", "malformed-json", ""),
    (b"5", "malformed-json", "it is a number, not an object"),
    (b'"message"', "malformed-json", "it is a string, not an object"),
    (b"null", "malformed-json", "it is null, not an object"),
    (b"[]", "malformed-json", "it is an array, not an object"),
    (b"{", "malformed-json", "not JSON"),
    (b"x", "malformed-json", "not JSON"),
    (b'{"message":"a\x00b"}', "malformed-json", "not JSON"),
    (b'{"message":"\\x41"}', "malformed-json", "not JSON"),
    (b"{'message':'x'}", "malformed-json", "not JSON"),
    (b'{"message":"x",}', "malformed-json", "not JSON"),
    (b'\xef\xbb\xbf{"message":"x"}', "malformed-json", "not JSON"),
    (b'{"message":"\xff"}', "malformed-json", "byte 0xff at offset"),
    (b'{"message":"\xed\xa0\x80"}', "malformed-json", "not UTF-8"),
    (b'{"message":"\\ud800"}', "malformed-json", "lone surrogate"),
    (b'{"message":NaN}', "malformed-json", "NaN"),
    (b'{"key":1' + b"0" * 5000 + b"}", "malformed-json", "5001 digits"),
    (b'{"message":"a","message":"b"}', "malformed-json", '"message" is given twice'),
    (b'{"message":"a","mess\\u0061ge":"b"}', "malformed-json", '"message" is given twice'),
    (b'{"message":"a","key":"k","key":"k"}', "malformed-json", '"key" is given twice'),
    (b"[" * 50_000, "malformed-json", "it is an array, not an object"),
    (b'{"message":[' + b"{}," * 50_000, "too-large", "limit of 60 bytes"),
    (b'{"key":{"k":0}}', "bad-field", '"key" is an object'),
    (b"{}", "bad-field", '"message" is missing'),
    (b'{"key":"k"}', "bad-field", '"message" is missing'),
    (b'{"message":["\\ud800"]}', "malformed-json", "lone surrogate"),
    (b'{"message":[1],"message":[2]}', "malformed-json", '"message" is given twice'),
    (b'{"message":"x","w":1}', "bad-field", '"w" is unknown'),
    (b'{"message":"x","expect":1}', "bad-field", '"expect" is unknown'),
    (b'{"message":"x","id":1}', "bad-field", '"id" is unknown'),
    (b'{"message":"x","key":""}', "bad-field", '"key" is empty'),
    (b'{"message":"x","key":7}', "bad-field", '"key" is a number'),
    (b'{"message":"x","key":"\\ud800"}', "bad-field", '"key" contains a lone surrogate'),
    (b'{"message":"x","key":"' + b"k" * 256 + b'"}', "bad-field", "256 bytes"),
    (b'{"message":"' + b"x" * 61 + b'"}', "too-large", "61 bytes of UTF-8"),
]


@pytest.mark.parametrize("line", [1, 2, 3])
@pytest.mark.parametrize("is_ndjson", [False, True])
@pytest.mark.parametrize(("bad", "name", "expected_text"), BAD_ENTRIES)
def test_one_invalid_entry_rejects_the_batch_and_is_identified(
    bad, name, expected_text, line, *, is_ndjson
):
    entries = [GOOD] * 4
    entries[line - 1] = bad
    body = b"\n".join(entries) if is_ndjson else b"[" + b",".join(entries) + b"]"
    problem = refused(body, is_ndjson=is_ndjson).problem
    assert problem.kind.name == name, problem
    assert problem.extensions["line"] == line
    assert expected_text in problem.detail
    assert f"{'line' if is_ndjson else 'entry'} {line}" in problem.detail


@pytest.mark.parametrize(
    ("body", "expected_text"),
    [
        (b"[]", "without entries"),
        (b" [ \n ] ", "without entries"),
        (b"[" + GOOD, "entry 1: it is not followed by a comma"),
        (b"[" + GOOD + b"}", "entry 1: it is not followed by a comma"),
        (b"[" + GOOD + b",]", "entry 2: it is not JSON"),
        (b"[" + GOOD + b" " + GOOD + b"]", "entry 1: it is not followed by a comma"),
        (b"[" + GOOD + b"] []", "entry 1: it is not followed by a comma"),
        (b"[" + GOOD + b"]\xff", "entry 1: it is not followed by a comma"),
        (b"[,]", "entry 1: it is not JSON"),
        (b"[", "entry 1: it is not JSON"),
    ],
)
def test_malformed_array_is_refused(body, expected_text):
    problem = refused(body).problem
    assert problem.kind.name == "malformed-json"
    assert expected_text in problem.detail


@pytest.mark.parametrize("body", [b"", b"\n", b" \r\n\t\n"])
def test_lines_without_an_entry_are_refused(body):
    assert "contains no entries" in refused(body, is_ndjson=True).problem.detail


@pytest.mark.parametrize(
    ("body", "line", "expected_text"),
    [
        (GOOD + b"\n\n" + GOOD, 2, "is empty"),
        (b"\n" + GOOD, 1, "is empty"),
        (GOOD + b"\n \t\r\n" + GOOD, 2, "is empty"),
        (GOOD + GOOD, 1, "more data after column 18 (curl keeps line ends with --data-binary"),
        (GOOD + b"," + GOOD, 1, "more data after column 18"),
        (GOOD + b",\n" + GOOD, 1, "more data after column 18"),
        (b'{"message":\n"x"}', 1, "not JSON"),
        (b'{"message":"a"\n,"key":"b"},{"message":"c"}', 1, "not JSON"),
        (b"[" + GOOD + b"]", 1, "it is an array, not an object"),
    ],
)
def test_a_line_is_exactly_one_object(body, line, expected_text):
    problem = refused(body, is_ndjson=True).problem
    assert problem.extensions["line"] == line
    assert expected_text in problem.detail


@pytest.mark.parametrize("is_ndjson", [False, True])
@pytest.mark.parametrize("entries", [6, 21, 100])
def test_more_entries_than_the_limit_are_too_large(entries, *, is_ndjson):
    exact = [GOOD] * 5
    body = b"\n".join(exact) if is_ndjson else b"[" + b",".join(exact) + b"]"
    assert len(parse(body, is_ndjson=is_ndjson).messages) == 5
    more = [GOOD] * entries
    body = b"\n".join(more) if is_ndjson else b"[" + b",".join(more) + b"]"
    problem = refused(body, is_ndjson=is_ndjson).problem
    assert (problem.kind.name, problem.extensions) == ("too-large", {"limit": 5})
    assert "more than 5 entries" in problem.detail


def test_oversized_array_is_refused_before_entries_are_built(monkeypatch):
    """16 MiB of the shortest entries would be a million objects."""

    def fail(body):
        raise AssertionError(f"{len(body)} bytes were read at once")

    monkeypatch.setattr(decoding, "_decode_array", fail)
    problem = refused(b"[" + b",".join([b'{"message":""}'] * 1000) + b"]").problem
    assert (problem.kind.name, problem.extensions) == ("too-large", {"limit": 5})


def test_keys_are_given_to_each_entry_or_to_none():
    """On a retry, another entry with the same message could be mistaken for the keyless one."""
    problem = refused(b'[{"message":"a","key":"k"},{"message":"b"}]').problem
    assert (problem.kind.name, problem.extensions) == ("bad-field", {"field": "key", "line": 2})
    assert "is missing, but entry 1 has one: give a key to every entry or to none" in problem.detail


def test_duplicate_key_or_entry_key_with_a_batch_key_is_refused():
    twice = b'[{"message":"a","key":"k"},{"message":"b"},{"message":"a","key":"k"}]'
    problem = refused(twice).problem
    assert (problem.kind.name, problem.extensions) == ("bad-field", {"field": "key", "line": 3})
    assert 'is "k", but entry 1 already has that key' in problem.detail
    with_batch_key = refused(b'[{"message":"a"},{"message":"b","key":"k"}]', query=b"key=k").problem
    assert (with_batch_key.kind.name, with_batch_key.extensions["line"]) == ("bad-field", 2)
    assert "the whole batch also has an idempotency key" in with_batch_key.detail


# --- size in the storage format -------------------------------------------------------------


def _largest_in_log(request):
    """Return the size that the batch would have in the log at the highest possible ids."""
    after = Head(Epoch(NUMBER_MAX), EntryId(NUMBER_MAX - len(request.messages)), GENESIS.hash)
    keys = {
        EntryId(after.last_id + index): key
        for index, key in enumerate(request.keys, start=1)
        if key is not None
    }
    batch = encode_batch(
        after=after,
        messages=request.messages,
        epoch=after.epoch,
        committed_id=EntryId(after.last_id),
        time_ms=0,
        header=b"h" * 1024,
        fields=TrailerFields(keys=keys),
    )
    return len(batch.payload)


@given(entries=_ENTRIES, is_ascii=st.booleans())
@example(entries=[{"message": "", "key": str(n)} for n in range(5)], is_ascii=True)
@example(entries=[{"message": "\0\x7f\u2028\ud7ff"}], is_ascii=False)
def test_accepted_batch_grows_less_in_the_log_than_the_limits_assume(entries, *, is_ascii):
    """`Limits` relies on this bound to guarantee that an accepted batch fits the format."""
    body = json.dumps(entries, ensure_ascii=is_ascii, separators=(",", ":")).encode()
    in_log = _largest_in_log(parse(body))
    assert in_log <= len(body) + len(entries) * ENTRY_LOG_OVERHEAD_BYTES + BODY_SLACK_BYTES
    of_batch = parse(json.dumps([{"message": e["message"]} for e in entries]).encode())
    longest = AppendRequest(of_batch.messages, keys=("\0" * KEY_BYTES_MAX,))
    assert (
        _largest_in_log(longest) <= len(body) + len(entries) * ENTRY_LOG_OVERHEAD_BYTES + 64 * 1024
    )


# --- memory use -----------------------------------------------------------------------------

MANY = 300_000
HUGE_ENTRIES = {
    "unknown field": lambda: b'{"other":[' + b"{}," * MANY + b"0]}",
    "array as key": lambda: b'{"message":"\\ud800","key":[' + b"{}," * MANY + b"0]}",
    "repeated field": lambda: b'{"message":"x"' + b',"key":""' * MANY + b"}",
    "many fields": lambda: b"{" + b",".join(b'"%d":1' % i for i in range(MANY)) + b"}",
    "array": lambda: b"[" + b"{}," * MANY + b"0]",
}
"""The entries are built on demand, because every worker imports this module."""


@pytest.mark.slow
@pytest.mark.parametrize("is_ndjson", [False, True])
@pytest.mark.parametrize("kind", HUGE_ENTRIES)
def test_invalid_entry_is_refused_without_building_its_objects(kind, *, is_ndjson):
    """As Python objects, 4 MiB of such JSON need 100 MB and block the event loop for 0.4 s."""
    entry = HUGE_ENTRIES[kind]()
    body = entry if is_ndjson else b"[" + entry + b"]"
    assert _peak_allocation(lambda: refused(body, is_ndjson=is_ndjson)) < 3 * len(body)


@pytest.mark.parametrize("is_ndjson", [False, True])
def test_large_json_message_is_read_without_building_its_objects(*, is_ndjson):
    entry = b'{"message":[' + b"{}," * MANY + b"0]}"
    body = entry if is_ndjson else b"[" + entry + b"]"
    assert _peak_allocation(lambda: refused(body, is_ndjson=is_ndjson)) < 6 * len(body)


def _peak_allocation(call):
    """Return the peak memory allocated while `call` ran."""
    tracemalloc.start()
    try:
        call()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
