"""Idempotency keys and conditional appends: syntax, replays and errors."""

import json
from dataclasses import dataclass, field

import pytest

from replog.core.effects import RefusalReason, Refused
from replog.core.types import EntryId
from tests.http.raw import request_bytes

JSON = {"Content-Type": "application/json"}
LINES = {"Content-Type": "application/x-ndjson"}
TEXT = {"Content-Type": "text/plain"}
BODY = b'{"message":"x"}'


@dataclass(frozen=True)
class AppendCase:
    body: bytes
    query: str = ""
    headers: dict[str, str] = field(default_factory=dict)
    type: dict[str, str] = field(default_factory=lambda: JSON)

    def send(self, server):
        headers = {**self.type, **self.headers}
        return server.request("POST", f"/logs{self.query}", self.body, headers)


def key(value):
    return {"Idempotency-Key": value}


def if_match(value):
    return {"If-Match": value}


KEYS = [
    (AppendCase(BODY), ()),
    (AppendCase(b'{"message":"x","key":"k"}'), ("k",)),
    (AppendCase(b'{"message":"x","key":"\\u0000 \\u00e9"}'), ("\0 é",)),
    (AppendCase(b'{"message":"x","key":"%b"}' % (b"k" * 255)), ("k" * 255,)),
    (AppendCase(BODY, "?key=k"), ("k",)),
    (AppendCase(BODY, "?key=%C3%A9%20k"), ("é k",)),
    (AppendCase(BODY, headers=key("k")), ("k",)),
    (AppendCase(BODY, headers=key('"k"')), ("k",)),
    (AppendCase(BODY, headers=key('  "order \\"17\\" \\\\ paid" ')), ('order "17" \\ paid',)),
    (AppendCase(BODY, headers=key("order 17; paid, 'é'")), ("order 17; paid, 'é'",)),
    (AppendCase(BODY, headers=key('k"k')), ('k"k',)),
    (AppendCase(BODY, headers=key("k" * 255)), ("k" * 255,)),
    (AppendCase(BODY, headers=key('"' + r"\"" * 255 + '"')), ('"' * 255,)),
    (AppendCase(b'{"message":"x","key":"k"}', "?key=k", key('"k"')), ("k",)),
    (AppendCase(b"text", headers=key("k"), type=TEXT), ("k",)),
    (AppendCase(b"text", "?key=k", type=TEXT), ("k",)),
    (AppendCase(b"[%b,%b,%b]" % (BODY, BODY, BODY), headers=key("k")), ("k", None, "k")),
    (AppendCase(BODY + b"\n" + BODY, headers=key("k"), type=LINES), ("k", "k")),
    (AppendCase(b"[%b]" % BODY, "?key=k"), ("k",)),
    (AppendCase(b'[{"message":"a","key":"k"},{"message":"b","key":"l"}]'), ("k", "l")),
]


@pytest.mark.parametrize(("case", "keys"), KEYS)
def test_key_is_accepted_in_body_query_and_header_and_for_a_batch(master, case, keys):
    assert case.send(master).status == 200
    assert master.node.conditions == [(tuple(keys), None)]


EXPECTED = [
    (AppendCase(b'{"message":"x","expect":0}'), 0),
    (AppendCase(BODY, "?expect=0"), 0),
    (AppendCase(BODY, headers=if_match("0")), 0),
    (AppendCase(BODY, headers=if_match('"0"')), 0),
    (AppendCase(b'{"message":"x","expect":0}', "?expect=0", if_match(' "0" ')), 0),
    (AppendCase(b"text", headers=if_match("0"), type=TEXT), 0),
    (AppendCase(b"[%b,%b]" % (BODY, BODY), "?expect=0"), 0),
    (AppendCase(BODY + b"\n" + BODY, headers=if_match('"0"'), type=LINES), 0),
]


@pytest.mark.parametrize(("case", "expect"), EXPECTED)
def test_expected_id_is_accepted_in_body_query_and_header(master, case, expect):
    assert case.send(master).status == 200
    assert master.node.conditions == [((), expect)]
    refused = case.send(master)
    assert refused.status == 412
    assert refused.problem()["type"] == "/problems/precondition-failed"
    assert refused.problem()["last_id"] == len(master.node.lines)


@pytest.mark.parametrize("value", [7, 10**15 - 1])
def test_failed_condition_returns_412_with_the_last_id(master, value):
    for case in (
        AppendCase(b'{"message":"x","expect":%d}' % value),
        AppendCase(BODY, f"?expect={value}"),
        AppendCase(BODY, headers=if_match(f'"{value}"')),
    ):
        response = case.send(master)
        assert (response.status, response.problem()["last_id"]) == (412, 0)
        assert response.problem()["retryable"] is False
    assert master.node.lines == []


def test_replay_returns_the_original_response_and_is_marked(master):
    for case, count in (
        (AppendCase(b'{"message":"x","key":"one"}'), 1),
        (AppendCase(b"[%b,%b]" % (BODY, BODY), headers=key("batch")), 2),
        (AppendCase(b'{"message":"a","key":"k1"}\n{"message":"b","key":"k2"}', type=LINES), 2),
        (AppendCase(b"text", headers=key("text"), type=TEXT), 1),
    ):
        before = len(master.node.lines)
        first = case.send(master)
        assert "idempotency-replayed" not in first.headers
        again = case.send(master)
        assert again.headers["idempotency-replayed"] == "true"
        assert (again.status, again.body) == (first.status, first.body) == (200, first.body)
        assert len(master.node.lines) == before + count


def test_replay_that_waits_for_more_nodes_returns_202_and_is_marked(master):
    master.node.reachable = 1
    once = AppendCase(b'{"message":"x","key":"k","w":1}').send(master)
    assert once.status == 200
    again = AppendCase(b'{"message":"x","key":"k","w":3,"timeout":0}').send(master)
    assert (again.status, again.headers["idempotency-replayed"]) == (202, "true")
    assert json.loads(again.body)["log"] == {"id": 1, "message": "x"}
    batch = AppendCase(b"[%b,%b]" % (BODY, BODY), "?timeout=0&w=3", key("b"))
    assert batch.send(master).status == 202
    assert batch.send(master).headers["idempotency-replayed"] == "true"


@pytest.mark.parametrize(
    "other",
    [
        AppendCase(b'{"message":"y","key":"k"}'),
        AppendCase(b'[{"message":"x"},{"message":"x"}]', headers=key("k")),
        AppendCase(b'[{"message":"y","key":"j"},{"message":"x","key":"k"}]'),
        AppendCase(b"y", "?key=k", type=TEXT),
    ],
)
def test_reused_key_returns_422_with_the_id_of_its_entry(master, other):
    assert AppendCase(b'{"message":"before"}').send(master).status == 200
    assert AppendCase(b'{"message":"x","key":"k"}').send(master).status == 200
    response = other.send(master)
    assert (response.status, response.problem()["id"]) == (422, 2)
    assert response.problem()["type"] == "/problems/idempotency-key-reused"
    assert len(master.node.lines) == 2


def test_refusal_without_ids_omits_the_id_fields(master):
    for reason in (RefusalReason.PRECONDITION_FAILED, RefusalReason.KEY_REUSED):
        master.node.refusal = Refused(reason, "what happened, and what to do")
        problem = AppendCase(BODY).send(master).problem()
        assert {"id", "last_id"}.isdisjoint(problem)
    master.node.refusal = Refused(RefusalReason.PRECONDITION_FAILED, "moved", last_id=EntryId(7))
    assert AppendCase(BODY).send(master).problem()["last_id"] == 7


# --- invalid keys and ids -------------------------------------------------------------------

BAD_KEYS = [
    (AppendCase(b'{"message":"x","key":""}'), "bad-field", "is empty"),
    (AppendCase(b'{"message":"x","key":7}'), "bad-field", "is a number"),
    (AppendCase(b'{"message":"x","key":["k"]}'), "bad-field", "is an array"),
    (AppendCase(b'{"message":"x","key":"\\ud800"}'), "bad-field", "lone surrogate"),
    (AppendCase(b'{"message":"x","key":"%b"}' % (b"k" * 256)), "bad-field", "256 bytes"),
    (AppendCase(b'{"message":"x","key":"%s"}' % ("é" * 128).encode()), "bad-field", "256 bytes"),
    (AppendCase(b'{"message":"x","Key":"k"}'), "bad-field", '"Key" is unknown'),
    (AppendCase(BODY, "?key="), "bad-parameter", "is empty"),
    (AppendCase(BODY, "?key=" + "k" * 256), "bad-parameter", "256 bytes"),
    (AppendCase(BODY, "?key=k&key=k"), "bad-parameter", "given twice"),
    (AppendCase(BODY, "?key=%FF"), "bad-parameter", "not UTF-8"),
    (AppendCase(b'{"message":"x","key":"k"}', "?key=l"), "bad-parameter", "body says key"),
    (AppendCase(BODY, headers=key("")), "bad-header", "is empty"),
    (AppendCase(BODY, headers=key('""')), "bad-header", "is empty"),
    (AppendCase(BODY, headers=key('"k')), "bad-header", "begins with a quote"),
    (AppendCase(BODY, headers=key('"k" ; x=1')), "bad-header", "begins with a quote"),
    (AppendCase(BODY, headers=key('"k"k"')), "bad-header", "begins with a quote"),
    (AppendCase(BODY, headers=key('"k\\k"')), "bad-header", "begins with a quote"),
    (AppendCase(BODY, headers=key('"')), "bad-header", "begins with a quote"),
    (AppendCase(BODY, headers=key("k\tk")), "bad-header", "unprintable"),
    (AppendCase(BODY, headers=key("k\u202ek")), "bad-header", "unprintable"),
    (AppendCase(BODY, headers=key("k" * 256)), "bad-header", "256 bytes"),
    (AppendCase(BODY, headers=key("k") | {"idempotency-key": "k"}), "bad-header", "given twice"),
    (AppendCase(BODY, "?key=l", key("k")), "bad-header", 'is "k", and "key" is "l"'),
    (AppendCase(b'{"message":"x","key":"l"}', headers=key("k")), "bad-header", 'is "k", and "key"'),
    (AppendCase(b"[%b]" % BODY, "?key=l", key("k")), "bad-header", 'is "k", and "key"'),
    (AppendCase(b'[{"message":"x","key":"l"}]', headers=key("k")), "bad-field", "whole batch also"),
]

BAD_EXPECTED = [
    (AppendCase(b'{"message":"x","expect":%b}' % value), "bad-field", '"expect" is')
    for value in (b"-1", b"1.0", b'"1"', b"true", b"[1]", b"1e0", b"1" + b"0" * 15)
]
BAD_EXPECTED += [
    (AppendCase(BODY, f"?expect={value}"), "bad-parameter", "expect is")
    for value in ("-1", "1.0", "", "x", "01", "%2B1", "1" + "0" * 15)
]
BAD_EXPECTED += [
    (AppendCase(BODY, headers=if_match(value)), "bad-header", "must be the expected last id")
    for value in ("", 'W/"1"', '"1', '1"', '"1", "2"', "1, 2", "-1", '"x"', "01", "1" + "0" * 15)
]
BAD_EXPECTED += [
    (AppendCase(BODY, headers=if_match("1") | {"if-match": "1"}), "bad-header", "given twice"),
    (AppendCase(BODY, "?expect=1", if_match("2")), "bad-header", 'is 2, and "expect" is 1'),
    (AppendCase(b'{"message":"x","expect":1}', "?expect=2"), "bad-parameter", "body says expect 1"),
    (AppendCase(b'{"message":"x","expect":1}', headers=if_match("2")), "bad-header", "is 2, and"),
    (AppendCase(b"[%b]" % BODY, "?expect=1", if_match("2")), "bad-header", "is 2, and"),
]


@pytest.mark.parametrize(("case", "name", "expected_text"), BAD_KEYS + BAD_EXPECTED)
def test_invalid_key_or_condition_is_refused_by_name(master, case, name, expected_text):
    before = list(master.node.lines)
    response = case.send(master)
    problem = response.problem()
    assert (response.status, problem["type"]) == (400, f"/problems/{name}"), problem
    assert expected_text in str(problem["detail"])
    if name == "bad-header":
        assert problem["header"] in ("Idempotency-Key", "If-Match")
    if name == "bad-field":
        assert problem["field"] in ("key", "expect", "Key")
    assert master.node.lines == before
    assert AppendCase(BODY).send(master).status == 200


def test_repeated_content_headers_are_refused_every_time(master):
    """Otherwise JSON could be stored as text. The second request hits the cache of parsed heads."""
    types = {"Content-Type": "application/json", "content-type": "text/plain"}
    with master.connect() as connection:
        for _ in range(3):
            response = connection.request("POST", "/logs", b'{"message":"x"}', types)
            assert (response.status, response.problem()["type"]) == (400, "/problems/bad-header")


def test_a_header_that_is_not_utf8_is_refused(master):
    head = request_bytes("POST", "/logs", BODY).replace(
        b"Host: x", b"Host: x\r\nIdempotency-Key: \xff"
    )
    with master.connect() as connection:
        connection.send(head)
        response = connection.read_response()
        assert (response.status, response.problem()["header"]) == (400, "Idempotency-Key")
        assert "not UTF-8" in str(response.problem()["detail"])
