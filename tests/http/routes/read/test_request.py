"""Parsing the parameters and headers of a read."""

from datetime import UTC, datetime, timedelta
from urllib.parse import urlencode

import pytest

from replog.core.types import EntryId
from replog.http.problems import HttpError
from replog.http.routes.append.options import parse_options
from replog.http.routes.read.request import (
    DEFAULT_READ_HEADERS,
    WHOLE_LOG_REQUEST,
    ResponseFormat,
    negotiate_media_type,
    parse_entry,
    parse_read,
    parse_read_headers,
)
from replog.node.monitoring.status import NO_READ_REQUIREMENTS, ReadRequirements
from replog.storage.search.line_patterns import FieldCondition


def _refused(query):
    with pytest.raises(HttpError) as caught:
        parse_read(query.encode())
    problem = caught.value.problem
    return problem.kind.name, problem.extensions.get("parameter"), problem.detail


def parse_consistency(query):
    return parse_entry(EntryId(1), query).consistency


def test_empty_query_selects_the_whole_log():
    assert parse_read(b"") is WHOLE_LOG_REQUEST
    assert parse_consistency(b"") is NO_READ_REQUIREMENTS


def _parse_since(text):
    return parse_read(f"since={text}".encode()).since_ms


def _ms(moment):
    return (moment - datetime(1970, 1, 1, tzinfo=UTC)) // timedelta(milliseconds=1)


def test_time_is_accepted_in_every_rfc_3339_form():
    noon = _ms(datetime(2026, 11, 22, 12, 0, 0, tzinfo=UTC))
    for text in (
        "2026-11-22T12:00:00Z",
        "2026-11-22t12:00:00z",
        "2026-11-22%2012:00:00Z",
        "2026-11-22T12:00:00.000Z",
        "2026-11-22T14:30:00%2B02:30",
        "2026-11-22T14:30:00+02:30",  # as curl sends it: the plus arrives as a space
        "2026-11-22T04:00:00-08:00",
        "2026-11-22T12:00:00-00:00",
        "2026-11-23T11:59:00%2B23:59",
        "2026-11-22T14:00:00%2B0200",
        "2026-11-22T14:00:00+0200",
        "2026-11-22T12:00Z",
        "2026-11-22%2014:00:00%2B02",  # as PostgreSQL prints it
    ):
        assert _parse_since(text) == noon, text
    assert _parse_since("2026-11-22") == noon - 12 * 3600 * 1000


def test_fraction_of_a_millisecond_is_rounded_up():
    second = _ms(datetime(2026, 11, 22, tzinfo=UTC))
    for fraction, expected in [
        ("1", 100), ("12", 120), ("123", 123), ("1230", 123), ("1231", 124),
        ("123000000000000001", 124), ("999", 999), ("9999", 1000), ("0000001", 1),
    ]:  # fmt: skip
        assert _parse_since(f"2026-11-22T00:00:00.{fraction}Z") == second + expected, fraction
    assert _parse_since("1969-12-31T23:59:59.9995Z") == 0
    assert _parse_since("1969-12-31T23:59:59.999Z") == -1
    assert _parse_since("0001-01-01T00:00:00%2B23:59") is not None
    assert _parse_since("9999-12-31T23:59:59-23:59") is not None


@pytest.mark.parametrize(
    "text",
    [
        "", "now", "2026-11-22T", "2026-11-22T12:00:00", "2026-11-22T12:00", "1795687200",
        "2026-02-30T12:00:00Z", "2026-13-01T12:00:00Z", "2026-11-22T24:00:01Z",
        "2026-11-22T12:00:60Z", "2026-11-22T12:00.5Z", "2026-11-22T12:00:00.Z",
        "2026-11-22T12:00:00%2B2:00",
        "2026-11-22T12:00:00%2B24:00", "2026-11-22T12:00:00%2B02:60", "20261122T120000Z",
        "2026-11-22T12:00:00 Z", "0000-01-01T00:00:00Z", "%D9%A2026-11-22T12:00:00Z",
        "2026-11-22T12:00:00.1234567890123456789Z",
    ],
)  # fmt: skip
def test_invalid_time_is_refused(text):
    name, parameter, detail = _refused(f"since={text}")
    assert (name, parameter) == ("bad-parameter", "since")
    assert "2026-11-22T22:10:00Z" in detail


@pytest.mark.parametrize(
    ("query", "parameter"),
    [
        ("from=0", "from"), ("from=-1", "from"), ("from=1.0", "from"), ("from=", "from"),
        ("from=x", "from"), ("from=01", "from"), ("from=%D9%A2", "from"),
        ("from=" + "9" * 5000, "from"), ("limit=-1", "limit"), ("limit=all", "limit"),
        ("from=1&from=1", "from"), ("form=1", "form"), ("w=1", "w"),
        ("last=-1", "last"), ("last=all", "last"), ("last=1.5", "last"), ("last=", "last"),
        ("min_id=-1", "min_id"), ("min_id=x", "min_id"), ("min_id=", "min_id"),
        ("max_lag_ms=0.5", "max_lag_ms"), ("max_lag_ms=-1", "max_lag_ms"),
        ("level=", "level"), ("level=Master", "level"), ("level=quorum", "level"),
        ("timeout=-1", "timeout"), ("timeout=3601", "timeout"), ("timeout=1e4", "timeout"),
        ("timeout=01", "timeout"), ("timeout=1e999", "timeout"),
        ("timeout=inf", "timeout"), ("timeout=nan", "timeout"), ("timeout=", "timeout"),
        ("timeout=.5", "timeout"), ("wait=301", "wait"), ("wait=-0", "wait"), ("wait=", "wait"),
        ("wait=1,5", "wait"), ("wait=%D9%A2", "wait"),
        ("since=2026-11-22T22:10:00Z&from=1", "since"),
        ("last=1&wait=1", "last"),
        ("since=2026-11-22T22:10:00Z&wait=1", "since"),
        ("min_id=1&min_id=1", "min_id"), ("minid=1", "minid"), ("maxlag=1", "maxlag"),
    ],
)  # fmt: skip
def test_invalid_read_parameter_is_refused_by_name(query, parameter):
    name, named, detail = _refused(query)
    assert (name, named) == ("bad-parameter", parameter)
    assert parameter in detail


@pytest.mark.parametrize(
    ("query", "code"),
    [
        ("form=1", "unknown"), ("from=1&from=2", "repeated"), ("from=x", "invalid"),
        ("where=a", "invalid"), ("last=1&wait=1", "invalid"), ("from=%FF", "invalid"),
    ],
)  # fmt: skip
def test_refused_parameter_has_a_code_and_the_text_that_released_clients_match(query, code):
    with pytest.raises(HttpError) as caught:
        parse_read(query.encode())
    problem = caught.value.problem
    assert problem.extensions["code"] == code
    assert ("is unknown: this call takes" in problem.detail) == (code == "unknown")


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("0", 0.0), ("1.50", 1.5), ("2e2", 200.0), ("2E%2B2", 200.0), ("1e-400", 0.0),
        ("1.", None), (".5", None), ("01", None), ("+1", None), ("-0", None), ("1e", None),
        ("0x1", None), ("1_0", None), ("1e999", None), ("%D9%A2", None), ("", None),
    ],
)  # fmt: skip
def test_seconds_are_json_numbers_for_reads_and_appends(text, value):
    query = f"timeout={text}&min_id=1".encode()
    append = f"timeout={text}".encode()
    if value is None:
        for refused in (lambda: parse_consistency(query), lambda: parse_options({}, append)):
            with pytest.raises(HttpError) as caught:
                refused()
            assert caught.value.problem.extensions == {"parameter": "timeout", "code": "invalid"}
    else:
        assert parse_consistency(query).timeout_s == value
        assert parse_options({}, append).timeout_s == value


def test_next_page_link_is_a_valid_request():
    link = parse_read(b"limit=1&min_id=1&timeout=1e%2B2").next_link(2).decode()
    query = link[link.index("?") + 1 : link.index(">")].encode()
    assert parse_read(query).consistency == ReadRequirements(EntryId(1), timeout_s=100.0)


def test_read_without_consistency_parameters_does_not_wait():
    assert parse_read(b"timeout=3").consistency is NO_READ_REQUIREMENTS
    assert parse_read(b"level=committed").consistency is NO_READ_REQUIREMENTS


def test_consistency_parameters_are_parsed_into_freshness():
    assert parse_read(b"min_id=7").consistency == ReadRequirements(EntryId(7), timeout_s=10.0)
    assert parse_read(b"max_lag_ms=1500&timeout=0").consistency == ReadRequirements(
        max_lag_s=1.5, timeout_s=0.0
    )
    assert parse_consistency(b"min_id=7&timeout=935.9707244882246").timeout_s == 935.9707244882246
    assert parse_consistency(b"level=master&timeout=2.5") == ReadRequirements(
        is_linearizable=True, timeout_s=2.5
    )
    with pytest.raises(HttpError, match='"from" is unknown'):
        parse_consistency(b"from=1")


@pytest.mark.parametrize("query", [b"", b"&min_id=3"])
def test_previous_page_link_names_the_log(query):
    link = parse_read(b"last=5&contains=x" + query).previous_link(2, 7, "9-1f3a9c2b")
    assert link == b'<logs?last=2&to=7&min_id=9-1f3a9c2b&contains=x>; rel="prev"'


def test_next_page_link_keeps_the_parameters_that_still_apply():
    request = parse_read(b"since=2026-11-22T22:10:00Z&limit=5&max_lag_ms=100&min_id=3&level=master")
    assert request.next_link("6-1f3a9c2b") == (
        b'<logs?from=6-1f3a9c2b&limit=5&max_lag_ms=100&min_id=3&level=master>; rel="next"'
    )
    assert (
        parse_read(b"last=9&limit=5").next_link("6-1f3a9c2b")
        == b'<logs?from=6-1f3a9c2b&limit=5>; rel="next"'
    )


@pytest.mark.parametrize(
    ("query", "is_repeatable"),
    [
        ("limit=5", True), ("from=3&limit=5", True), ("from=3&limit=5&level=master", True),
        ("since=2026-11-22T22:10:00Z&limit=5", True), ("limit=0", False), ("from=3", False),
        ("last=5", False), ("last=5&limit=5", False), ("limit=5&wait=1", False),
    ],
)  # fmt: skip
def test_a_page_with_a_limit_is_cacheable_unless_it_counts_from_the_end(query, is_repeatable):
    assert parse_read(query.encode()).is_cacheable is is_repeatable


REFUSED = "not-acceptable"

# --- headers -------------------------------------------------------------------------------


def _negotiated_format(accept):
    try:
        return parse_read_headers([(b"accept", accept.encode())]).format
    except HttpError as error:
        return error.problem.kind.name


@pytest.mark.parametrize(
    ("accept", "form"),
    [
        ("*/*", ResponseFormat.JSON), ("", ResponseFormat.JSON),
        ("application/json", ResponseFormat.JSON),
        ("application/*", ResponseFormat.JSON), ("application/x-ndjson", ResponseFormat.LINES),
        ("application/jsonl", ResponseFormat.LINES), ("application/ndjson", ResponseFormat.LINES),
        ("APPLICATION/X-NDJSON", ResponseFormat.LINES),
        ("application/json;q=0.5, application/x-ndjson", ResponseFormat.LINES),
        ("application/x-ndjson;q=0.5, */*;q=0.4", ResponseFormat.LINES),
        ("application/x-ndjson;q=0.5, */*;q=0.6", ResponseFormat.JSON),
        ("application/json;q=0, */*", ResponseFormat.LINES),
        ("text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8", ResponseFormat.JSON),
        ("text/html", REFUSED), ("application/json;q=0", REFUSED), ("*/*;q=0", REFUSED),
        ("x", REFUSED),
    ],
)  # fmt: skip
def test_accept_selects_the_response_format(accept, form):
    assert _negotiated_format(accept) == form


@pytest.mark.parametrize(
    ("encoding", "may_gzip"),
    [
        ("", False), ("gzip", True), ("GZIP", True), ("x-gzip", True), ("*", True),
        ("gzip, deflate, br, zstd", True), ("br;q=1.0, gzip;q=0.8", True), ("gzip;q=0", False),
        ("gzip; q=0.0", False), ("*;q=0", False), ("identity", False), ("deflate, br", False),
        ("identity;q=1, gzip;q=0.5", False), ("identity;q=0.5, gzip;q=0.6", True),
        ("gzip;q=0, *", False), ("gzip;q=x", False), ("notgzip", False),
        ("gzip" + 1021 * ",", False),
        ("gzip;q=1e0", False), ("gzip;q=inf", False), ("gzip;x=y;q=0", False),
    ],
)  # fmt: skip
def test_accept_encoding_decides_about_gzip(encoding, may_gzip):
    assert parse_read_headers([(b"accept-encoding", encoding.encode())]).may_gzip is may_gzip


def test_repeated_read_headers_are_combined():
    read_headers = parse_read_headers(
        [
            (b"accept", b"text/html"),
            (b"accept", b"application/x-ndjson"),
            (b"accept-encoding", b"br"),
            (b"accept-encoding", b"gzip"),
            (b"if-none-match", b'"a", W/"b"'),
            (b"if-none-match", b'"c"'),
        ]
    )
    assert read_headers.format is ResponseFormat.LINES
    assert read_headers.may_gzip
    assert read_headers.if_none_match == (b'"a"', b'"b"', b'"c"')
    assert parse_read_headers([(b"if-none-match", b" * ")]).if_none_match == (b"*",)
    assert parse_read_headers([(b"host", b"x"), (b"accept", b"*/*")]) is DEFAULT_READ_HEADERS


OFFERED = ("application/json", "application/x-ndjson", "text/event-stream")
JSON, LINES, EVENTS = OFFERED


@pytest.mark.parametrize(
    ("accept", "chosen"),
    [
        (None, JSON),
        (b"", JSON),
        (b"*/*", JSON),
        (b"application/x-ndjson" + b"," * 1004, LINES),
        (b"application/x-ndjson" + b"," * 1005, JSON),
        (b"application/*", JSON),
        (b"text/*", EVENTS),
        (b"text/html, */*;q=0.1", JSON),
        (b"application/x-ndjson", LINES),
        (b"Application/X-NDJSON", LINES),
        (b"application/json;q=0.5, application/x-ndjson", LINES),
        (b"application/json ; q=0.5 , application/x-ndjson;q=0.6", LINES),
        (b"application/json;q=0, */*", LINES),
        (b"application/*;q=0.9, application/json;q=0.1", LINES),
        (b"*/*;q=0.2, text/event-stream", EVENTS),
        (b"text/event-stream;charset=utf-8", EVENTS),
        (b"application/json;q=1.000", JSON),
        (b"text/html", None),
        (b"*/*;q=0", None),
        (b"application/json;q=2", None),
        (b"application/json;q=", None),
        (b";;,", None),
        (b"\xff\xfe", None),
    ],
)
def test_negotiation_returns_the_offered_type_with_the_highest_weight(accept, chosen):
    assert negotiate_media_type(accept, OFFERED) == chosen


@pytest.mark.parametrize(
    "path",
    [
        *("a!!", "a!>", "a||", "a~", "a ", " a", "a !", "!", ".a", "$.a", "'a'", "a->>b"),
        *("a[0].b", "a[].b", "a[*].b", "a[-1]", 'a["b"]', "a.*.b", "*"),
    ],
)
def test_condition_in_the_syntax_of_a_query_language_is_refused_unless_quoted(path):
    kind, parameter, detail = _refused(urlencode({"where": f"{path}=1"}))
    assert (kind, parameter) == ("bad-parameter", "where")
    assert "PATH=VALUE" in detail
    for operator in ("=", "|=", "!=", "^=", ">=", "<"):
        [condition] = parse_read(_where(f'"{path}"{operator}1').encode()).search.where
        assert (condition.path, condition.operator.value) == (path, operator.removeprefix("|"))


@pytest.mark.parametrize(
    ("path", "value"),
    [("a[0]", "1"), ("a", "=1"), ("a", '"1"'), *((f"a{end}", "1") for end in "!<>^|")],
)
def test_literal_syntax_takes_a_condition_as_written_on_every_page(path, value):
    request = parse_read(urlencode({"where": f"{path}={value}", "syntax": "literal"}).encode())
    assert request.search.where == (FieldCondition(path, value, exact=frozenset([value])),)
    assert parse_read(request.next_link_query[1:].encode()).search == request.search
    key = path if path[-1] in "a]" else f'"{path}"'
    repeated = parse_read(urlencode(2 * [("where", f"{key}={value}")]).encode())
    assert repeated.search == request.search
    assert parse_read(repeated.next_link_query[1:].encode()).search == request.search


def _where(*texts):
    return urlencode([("where", text) for text in texts])


@pytest.mark.parametrize("operator", ["=", "|=", "!=", "^=", "!^=", "<=", ">="])
@pytest.mark.parametrize("value", ["b!=c", "b>1", "!b", "b^=c", "b\nc", "b&where=c"])
def test_value_never_becomes_an_operator(operator, value):
    request = parse_read(_where(f"a{operator}{value}").encode())
    [condition] = request.search.where
    assert (condition.path, condition.values) == ("a", (value,))
    assert condition.operator.value == operator.removeprefix("|")
    assert parse_read(request.next_link_query[1:].encode()).search == request.search


@pytest.mark.parametrize("text", ["a^=GET ", "a^==b", "a= ", "a==", 'a="', 'a="b" c'])
def test_space_sign_or_quote_that_belongs_to_a_value_is_not_removed(text):
    [condition] = parse_read(_where(text).encode()).search.where
    assert condition.values == (text.partition("=")[2],)


@pytest.mark.parametrize(
    ("texts", "advice"),
    [
        *((text, "!= (not)") for text in ("a<>1", "1<a<5", "a>>1", "a!>1", "a>b!=c", "a~=b")),
        *((text, "!^= (not the prefix)") for text in ("a^!=b", "a!!^=b")),
        *((text, "a>=400") for text in ("a>=", "a>= 400", "a>==400", 'a>="400"')),
        ("a>", "a>400"),
        ("a > 1", "space"),
        ("a->b", "keys and dots"),
        ("a[0]>1", "brackets"),
        (">=1", "status>=400"),
        ("a", "error^="),
        *((text, "once for each") for text in ("a>=1 AND a<5", "a>1 and b=2", "a<1||b=2")),
        *((text, "once for each") for text in ("a>=1&&a<5", "a>=<5")),
        *((text, "Give it once") for text in ("a|=1,a|=1,a|=2", "a>=1,a>=1", "a!=1,a!=1")),
        ("a>='2026-02-01'", "a>=2026-02-01"),
        *((text, "no wildcards") for text in ("a!=b*", "a!=*b", "a!=b*c", "a!^=b*")),
        *((text, "as in a^=b, or") for text in ("a=b*", "a==b* ", "a^=b*", "a=b**")),
        ("a|=c,a|=b*", "Use ^= for a prefix, in a separate search for each, or put the value in"),
        ("a=*", "as in a^=, or"),
        ("a!=b*", "as in a!^=b, or"),
        ('"a!"=b*', 'as in "a!"^=b, or'),
        ("a=*b*", "Use ^= for a prefix, or put the value in double quotes"),
    ],
)
def test_senseless_condition_is_refused_with_the_correct_spelling(texts, advice):
    kind, parameter, detail = _refused(_where(*texts.split(",")))
    assert (kind, parameter) == ("bad-parameter", "where")
    assert advice in detail


MALFORMED_BOUNDS = [
    "1,000", "12,400.00", "1.200,50", "1'200.50", "1_000", "-36,99", "$500", "-$5.00", "R$5",
    "36,99€", "500.00-", "(500.00)", "\u22125", "500EUR", "50 EUR", "1k", "1.5M", "1.2.0", "7d",
    "-7d", "1h30m", "7days", "now", "now-1d", "yesterday", "2026/02/01", "15.02.2026", "2026-2-1",
    "2026-02-31", "2026-13", "2026-02-01T25:00", "2026-02-01+01:00", "20260201T25",
    "Fri, 01 Jan 2027 00:00:00 GMT",
]  # fmt: skip


@pytest.mark.parametrize("bound", MALFORMED_BOUNDS)
def test_malformed_amount_or_time_as_a_bound_is_refused_unless_quoted(bound):
    assert _refused(_where(f"a>={bound}"))[:2] == ("bad-parameter", "where")
    [condition] = parse_read(_where(f'a>="{bound}"').encode()).search.where
    assert condition.values == (bound,)


@pytest.mark.parametrize(
    ("bound", "number"),
    {
        "12,400.00": "12400.00", "1,000": "1000", "1.200,50": "1200.50", "1.234.567 €": "1234567",
        "1'200.50": "1200.50", "1 200,5 €": "1200.5", "1,23,456.7": "123456.7", "0,125": "0.125",
        "-36,99": "-36.99", "$500": "500", "-$5.00": "-5.00", "(500.00)": "-500.00",
        "500.00-": "-500.00", "\u22125": "-5", "50 EUR": "50", "USD 1,000": "1000", "50%": "50",
    }.items(),
)  # fmt: skip
def test_formatted_amount_as_a_bound_is_refused_with_its_plain_number(bound, number):
    detail = _refused(_where(f"a>={bound}"))[2]
    assert f'such as "a>={number}"' in detail
    assert "quotes" not in detail


@pytest.mark.parametrize(
    "query",
    [
        *('where=a="b*"', 'where=a|="b*"', 'where=a^="b*"', "where=a=b*&where=a=b*"),
        *("where=a=b*&syntax=literal", "where=a<=b*"),
    ],
)
def test_final_star_is_text_where_no_wildcard_can_be_meant(query):
    [condition] = parse_read(query.encode()).search.where
    assert condition.test("b*")
    assert not condition.test("bc")


@pytest.mark.parametrize("value", ["*b", "b*c", "10.0.0.0/8"])
def test_other_star_or_a_network_is_text(value):
    [condition] = parse_read(_where(f"a={value}").encode()).search.where
    assert condition.values == (value,)


@pytest.mark.parametrize(
    "bound",
    [
        *("2026-0042", "2026/0042", "10115-1234", "15-A", "2026-W05", "4815162a", "INV-1001"),
        *("v1.10", "08:30", "m", "Van Dyke", "1b4e28ba-2fa1-11d2-883f-0016d3cca427"),
    ],
)
def test_ordinary_code_as_a_bound_needs_no_quotes(bound):
    [condition] = parse_read(_where(f"a>={bound}").encode()).search.where
    assert condition.values == (bound,)


@pytest.mark.parametrize("value", ["a,b", "a, b", "a|b"])
def test_lone_choice_that_may_be_a_list_is_refused(value):
    assert _refused(_where(f"t|={value}"))[:2] == ("bad-parameter", "where")
    for texts in ([f't|="{value}"'], [f"t={value}"], [f"t|={value}", "t|=c"]):
        [condition] = parse_read(_where(*texts).encode()).search.where
        assert value in condition.values


@pytest.mark.parametrize("others", ["", "&where=a=b", "&by=ann", "&topic=a"])
def test_ignoring_the_case_is_refused_without_a_text(others):
    assert _refused(f"case=ignore{others}")[:2] == ("bad-parameter", "case")
    for text in ("contains=a", "words=a"):
        assert parse_read(f"case=ignore&{text}{others}".encode()).search.ignores_case


def test_copy_that_asks_for_exact_text_does_not_count_towards_the_limit():
    texts = [f"k{number}=1" for number in range(17)]
    assert len(parse_read(_where(*2 * texts[:16]).encode()).search.where) == 16
    assert _refused(_where(*texts))[:2] == ("bad-parameter", "where")


def test_values_of_one_path_are_one_condition_on_every_page():
    texts = [f"k{number}=1" for number in range(15)] + [f"a|={number}" for number in range(400)]
    request = parse_read(_where(*texts).encode())
    assert len(request.search.where) == 16
    assert parse_read(request.next_link_query[1:].encode()).search == request.search
    assert _refused(_where(*texts, "b|=1", "b|=2"))[:2] == ("bad-parameter", "where")


@pytest.mark.parametrize("value", ["n|=1", "s%7C%3Da+b", "a%3E%3D%C3%BC", "a^=/x:y@z"])
def test_link_is_no_longer_than_the_conditions_of_its_request(value):
    assert parse_read(f"&where={value}&&limit=1".encode()).next_link_query == f"&where={value}"


def test_link_escapes_what_would_end_it():
    request = parse_read(b'where=a>="b,c;d"')
    assert request.next_link_query == "&where=a%3E=%22b%2Cc%3Bd%22"


TRICKY_TEXTS = ("1.10", "1.1", '"1.10"', "", '"', '""', " a", "a", "=a", "a*", "a,b", "'a'", "null")


@pytest.mark.parametrize("operator", ["=", "|=", "!="])
@pytest.mark.parametrize("value", TRICKY_TEXTS)
def test_strict_syntax_finds_only_the_text_between_the_quotes(operator, value):
    query = urlencode({"where": f'a{operator}"{value}"', "syntax": "strict"})
    [condition] = parse_read(query.encode()).search.where
    assert list(filter(condition.test, [*TRICKY_TEXTS, None])) == [value]


def test_strict_syntax_compares_a_bare_number_by_value_and_trims_nothing():
    query = _where("a|=1.10", "a|= a") + "&syntax=strict"
    [condition] = parse_read(query.encode()).search.where
    assert list(filter(condition.test, TRICKY_TEXTS)) == ["1.10", "1.1", " a"]


@pytest.mark.parametrize(
    ("time", "zone", "expected"),
    [
        ("2026-06-02", "America/Los_Angeles", "2026-06-02T07:00Z"),
        ("2026-12-02T09:30", "America/Los_Angeles", "2026-12-02T17:30Z"),
        ("2026-12-02T09:30:00.250", "UTC", "2026-12-02T09:30:00.250Z"),
        ("2026-12-02T09:30Z", "America/Los_Angeles", "2026-12-02T09:30Z"),
        ("2026-12-02T09:30-01:00", "America/Los_Angeles", "2026-12-02T10:30Z"),
        *(("2026-06-02", zone, "2026-06-01T16:00Z") for zone in ("%2B08:00", "+08:00", "+08")),
        ("2026-06-02", "-0330", "2026-06-02T03:30Z"),
    ],
)
def test_zone_applies_to_a_period_that_has_none_on_every_page(time, zone, expected):
    request = parse_read(f"since={time}&until={time}&zone={zone}&where=a=2026-06".encode())
    assert request.since_ms == request.until_ms == _ms(datetime.fromisoformat(expected))
    next_page = parse_read(request.next_link_query[1:].encode())
    assert (next_page.until_ms, next_page.search) == (request.until_ms, request.search)


@pytest.mark.parametrize(
    "zone", ["", "8", "%2B8", "UTC%2B8", "%2B24:00", "CET", "Mars/Base", "../x"]
)
def test_unknown_or_ambiguous_zone_is_refused(zone):
    assert _refused(f"zone={zone}")[:2] == ("bad-parameter", "zone")


def test_literal_syntax_refuses_a_range_without_an_equals_sign():
    assert _refused("where=a>1&syntax=literal")[:2] == ("bad-parameter", "where")


@pytest.mark.parametrize(
    "path", ["@timestamp", "$id", "first name", "user[name]", "a:b", "ok?", "a>b"]
)
def test_condition_may_have_an_unusual_key(path):
    [condition] = parse_read(urlencode({"where": f"{path}=1"}).encode()).search.where
    assert condition.path == path
