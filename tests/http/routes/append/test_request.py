"""Parsing the body and query of an append."""

import json
import tracemalloc

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from replog.core.errors import ConfigurationError
from replog.http.api_schema import QUERY_BYTES_MAX, parse_query
from replog.http.bodies.json_body import decode_object
from replog.http.bodies.media_types import BodyKind
from replog.http.limits import MESSAGE_BYTES_MAX, Limits
from replog.http.problems import PROBLEMS, HttpError
from replog.http.routes.append.append_request import AppendRequest
from replog.http.routes.append.decoding import APPEND_FIELDS
from replog.http.routes.append.options import KEY_HEADER
from replog.http.routes.append.request import parse_append
from replog.storage.format.lines import BATCH_BYTES_MAX, KEY_BYTES_MAX

LIMITS = Limits(message_bytes_max=200)


def parse(body, query=b""):
    return parse_append(body, BodyKind.JSON, query, (), LIMITS)


@given(text=st.text(max_size=60), is_ascii=st.booleans())
def test_a_message_comes_back_as_it_was_sent(text, *, is_ascii):
    body = json.dumps({"message": text}, ensure_ascii=is_ascii).encode()
    if len(text.encode()) > LIMITS.message_bytes_max:
        with pytest.raises(HttpError, match="limit is 200"):
            parse(body)
        return
    request = parse(body)
    assert json.loads(request.messages[0]) == text
    assert b"\n" not in request.messages[0]
    assert request == AppendRequest((request.messages[0],))


@pytest.mark.parametrize("name", [name for name in APPEND_FIELDS if name != "message"])
def test_null_in_an_optional_field_counts_as_absent(name):
    for message in ('"x"', "[1]"):
        body = f'{{"message":{message},"{name}":null}}'
        assert parse(body.encode()) == parse(f'{{"message":{message}}}'.encode())


def test_unknown_field_is_refused_even_if_null():
    entry = b'{"message":"x","topik":null,"key":"k"}'
    for body in (entry, LONG + entry, b"[%b]" % entry):
        with pytest.raises(HttpError, match='"topik" is unknown'):
            parse(body)


_VALUES = st.one_of(
    st.none(), st.booleans(), st.integers(), st.floats(), st.text(max_size=5), st.just([1])
)
_PAIRS = st.lists(st.tuples(st.sampled_from([*APPEND_FIELDS, "other"]), _VALUES), max_size=4)


@given(_PAIRS, st.sampled_from([b"", b"w=2", b"timeout=1", b"w=2&timeout=3", b"x=1"]))
@example([("message", "x"), ("w", None)], b"w=2")
def test_any_body_is_accepted_or_refused_and_no_field_is_ignored(pairs, query):
    body = "{" + ",".join(f"{json.dumps(k)}:{json.dumps(v)}" for k, v in pairs) + "}"
    keys = [key for key, _ in pairs]
    try:
        request = parse(body.encode(), query)
    except HttpError as error:
        _assert_status(error, 400, 413)
        with pytest.raises(HttpError):
            parse(LONG + body.encode(), query)
        return
    assert parse(LONG + body.encode(), query) == request
    assert len(set(keys)) == len(keys), "a key given twice was let through"
    assert set(keys) <= set(APPEND_FIELDS), "an unknown field was let through"
    fields = dict(pairs)
    text = json.loads(request.messages[0])
    assert (text if isinstance(fields["message"], str) else json.loads(text)) == fields["message"]
    given_keys = [key for key in fields if fields[key] is not None]  # null counts as absent
    concerns = [fields[key] for key in ("w", "write_concern", "writeConcern") if key in given_keys]
    assert len(concerns) <= 1
    if concerns:
        assert request.concern == concerns[0]
        assert type(request.concern) is type(concerns[0])
    else:
        assert request.concern == (2 if b"w=2" in query else None)


@given(st.binary(max_size=40))
def test_any_bytes_decode_to_an_object_or_raise_a_problem(body):
    try:
        members = decode_object(body, example="{}")
    except HttpError as error:
        _assert_status(error, PROBLEMS["malformed-json"].status)
    else:
        assert members == json.loads(body)


@given(st.binary(max_size=40))
def test_any_query_is_accepted_or_raises_a_problem(query):
    try:
        parse(b'{"message":"x"}', query)
    except HttpError as error:
        _assert_status(error, 400)


@pytest.mark.parametrize(
    "wrong",
    [
        {"message_bytes_max": 0},
        {"message_bytes_max": MESSAGE_BYTES_MAX + 1},
        {"request_bytes_max": 1024 * 1024},
        {"waiting_appends_max": 0},
        {"batch_entries_max": 0},
        {"batch_bytes_max": 0},
        {"batch_bytes_max": BATCH_BYTES_MAX},
        {"batch_entries_max": 300_000},
    ],
)
def test_impossible_limits_are_a_configuration_error(wrong):
    with pytest.raises(ConfigurationError, match="limit"):
        Limits(**wrong)


def test_the_highest_message_limit_fits_into_a_batch():
    assert Limits(message_bytes_max=MESSAGE_BYTES_MAX).body_bytes_max <= BATCH_BYTES_MAX


def _assert_status(error, *statuses):
    assert error.problem.status in statuses, error


@pytest.mark.parametrize(
    ("sent", "description"), [("-1", "-1"), ('"1"', '"1"'), ("true", "a boolean")]
)
def test_the_detail_of_a_bad_timeout_names_what_was_sent(sent, description):
    with pytest.raises(
        HttpError, match=f'The field "timeout" is {description}, and must be a number'
    ):
        parse(f'{{"message":"m","timeout":{sent}}}'.encode())


MUST_BE = "must be a whole number from 1 to the number of nodes"


@pytest.mark.parametrize(
    ("w", "query", "expected_text"),
    [
        ('"2"', b"", f'"w" is "2", and {MUST_BE}, "majority" or "all": 2 without quotes.'),
        ('"two"', b"", f'"w" is "two", and {MUST_BE}, "majority" or "all".'),
        ("0", b"", f'"w" is 0, and {MUST_BE}, "majority" or "all".'),
        (None, b"w=%222%22", f'w is ""2"", and {MUST_BE}, majority or all: 2 without quotes.'),
        (None, b"w=020", f'w is "020", and {MUST_BE}, majority or all.'),
        ("2", b"w=3", "The body says w 2, but the query says w 3. Give it once."),
        ("2", b"writeConcern=2", "is given as w and as writeConcern. Give it once, as w."),
    ],
)
def test_the_detail_of_a_bad_write_concern_says_what_is_wrong_with_it(w, query, expected_text):
    body = '{"message":"m"}' if w is None else f'{{"message":"m","w":{w}}}'
    with pytest.raises(HttpError) as caught:
        parse(body.encode(), query)
    assert caught.value.problem.detail.endswith(expected_text)


LONG = b" " * 65_536
"""White space that pads a body to a large size."""


@pytest.mark.parametrize("before", [b"", LONG])
@pytest.mark.parametrize(
    ("body", "name", "expected_text"),
    [
        (b'{"message":["x"],"other":1}', "bad-field", "unknown"),
        (b'{"w":[],"message":"x"}', "bad-write-concern", '"w" is an array'),
        (b'{"timeout":{}}', "bad-field", '"timeout" is an object'),
        (b'{"other":1,"message":"x"}', "bad-field", '"other" is unknown'),
        (b'{"w":2}', "bad-field", '"message" is missing'),
        (b"{}", "bad-field", '"message" is missing'),
        (b"5", "malformed-json", "is a number, not an object"),
        (b'{"w":2,"w":2,"message":"x"}', "malformed-json", '"w" is given twice'),
        (b'{"message":"x"}}', "malformed-json", "Extra data"),
        (b'{"message":"x', "malformed-json", "Unterminated string starting at line 1, column "),
        (b'{"message":"x"', "malformed-json", "Expecting ',' delimiter"),
        (b'{"message" "x"}', "malformed-json", "Expecting ':' delimiter"),
        (b'{"message":}', "malformed-json", "Expecting value"),
        (b"{message:1}", "malformed-json", "quotes are missing"),
        (b'{"message":NaN}', "malformed-json", "NaN"),
        (b"", "malformed-json", ""),
    ],
)
def test_large_invalid_body_gets_the_same_error_as_a_small_one(before, body, name, expected_text):
    with pytest.raises(HttpError) as caught:
        parse(before + body)
    problem = caught.value.problem
    assert problem.kind.name == name, problem
    assert expected_text in problem.detail


@pytest.mark.parametrize(
    "body", [b'{"other":[' + b"{}," * 300_000 + b"0]}", b"{" + b'"w":1,' * 300_000 + b'"w":1}']
)
def test_invalid_body_is_refused_without_building_its_objects(body):
    tracemalloc.start()
    try:
        with pytest.raises(HttpError):
            parse(body)
        assert tracemalloc.get_traced_memory()[1] < 3 * len(body)
    finally:
        tracemalloc.stop()


# --- long values --------------------------------------------------------------------------------


def test_a_query_is_read_up_to_its_limit():
    value = "a" * (QUERY_BYTES_MAX - len("key="))
    assert parse_query(f"key={value}".encode(), known_names=("key",)) == {"key": value}
    with pytest.raises(HttpError, match="The query is 8193 bytes, but the limit is 8192"):
        parse_query(f"key={value}a".encode(), known_names=("key",))


def test_a_quoted_key_is_read_however_it_is_escaped():
    longest = r"\"" * KEY_BYTES_MAX
    assert KEY_HEADER.parse_or_raise(f'"{longest}"') == '"' * KEY_BYTES_MAX
    with pytest.raises(
        HttpError, match="is 513 bytes with its quotes, but a key is limited to 255"
    ):
        KEY_HEADER.parse_or_raise(f'"{longest}a"')


@pytest.mark.parametrize("event", ['{"user":"ü","n":1.10}', '{"message":"x","tags":[{}]}'])
@pytest.mark.parametrize(
    ("kind", "layout"),
    [(BodyKind.JSON, " %s"), (BodyKind.JSON, '[{"message":1}, %s]'), (BodyKind.LINES, "%s\n")],
)
def test_event_without_an_envelope_gets_the_request_that_stores_it(event, kind, layout):
    with pytest.raises(HttpError) as caught:
        parse_append((layout % event).encode(), kind, b"", (), LIMITS)
    corrected = caught.value.problem.detail.partition(", send ")[2].partition(", or post")[0]
    request = parse_append((layout % corrected).encode(), kind, b"", (), LIMITS)
    assert json.loads(request.messages[-1]) == event


@pytest.mark.parametrize("value", [b"1" * 5000, b"[" * 5000, b"NaN", b'"\\ud83d"'])
def test_long_or_invalid_event_is_not_repeated_in_the_error(value):
    with pytest.raises(HttpError) as caught:
        parse(b'{"user":1,"other":%b}' % value)
    assert '{"message": {…}}' in caught.value.problem.detail
