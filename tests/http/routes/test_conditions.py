"""Idempotency keys and conditional appends: syntax, replays and errors."""

import json
from dataclasses import dataclass, field

from replog.core.effects import RefusalReason, Refused
from replog.core.types import EntryId
from tests.http.each import each
from tests.http.raw import request_bytes

JSON = {"Content-Type": "application/json"}
LINES = {"Content-Type": "application/x-ndjson"}
TEXT = {"Content-Type": "text/plain"}
X = b'{"message":"x"}'


@dataclass(frozen=True)
class Asked:
    body: bytes
    query: str = ""
    headers: dict[str, str] = field(default_factory=dict)
    type: dict[str, str] = field(default_factory=lambda: JSON)

    def send(self, served):
        headers = {**self.type, **self.headers}
        return served.request("POST", f"/logs{self.query}", self.body, headers)


def key(value):
    return {"Idempotency-Key": value}


def if_match(value):
    return {"If-Match": value}


KEYS = [
    (Asked(X), ()),
    (Asked(b'{"message":"x","key":"k"}'), ("k",)),
    (Asked(b'{"message":"x","key":"\\u0000 \\u00e9"}'), ("\0 é",)),
    (Asked(b'{"message":"x","key":"%b"}' % (b"k" * 255)), ("k" * 255,)),
    (Asked(X, "?key=k"), ("k",)),
    (Asked(X, "?key=%C3%A9%20k"), ("é k",)),
    (Asked(X, headers=key("k")), ("k",)),
    (Asked(X, headers=key('"k"')), ("k",)),
    (Asked(X, headers=key('  "order \\"17\\" \\\\ paid" ')), ('order "17" \\ paid',)),
    (Asked(X, headers=key("order 17; paid, 'é'")), ("order 17; paid, 'é'",)),
    (Asked(X, headers=key('k"k')), ('k"k',)),
    (Asked(X, headers=key("k" * 255)), ("k" * 255,)),
    (Asked(X, headers=key('"' + r"\"" * 255 + '"')), ('"' * 255,)),
    (Asked(b'{"message":"x","key":"k"}', "?key=k", key('"k"')), ("k",)),
    (Asked(b"text", headers=key("k"), type=TEXT), ("k",)),
    (Asked(b"text", "?key=k", type=TEXT), ("k",)),
    (Asked(b"[%b,%b,%b]" % (X, X, X), headers=key("k")), ("k", None, "k")),
    (Asked(X + b"\n" + X, headers=key("k"), type=LINES), ("k", "k")),
    (Asked(b"[%b]" % X, "?key=k"), ("k",)),
    (Asked(b'[{"message":"a","key":"k"},{"message":"b","key":"l"}]'), ("k", "l")),
]


@each(("asked", "keys"), KEYS)
def test_key_is_accepted_in_body_query_and_header_and_for_a_batch(master, asked, keys):
    assert asked.send(master).status == 200
    assert master.node.conditions == [(tuple(keys), None)]


EXPECTED = [
    (Asked(b'{"message":"x","expect":0}'), 0),
    (Asked(X, "?expect=0"), 0),
    (Asked(X, headers=if_match("0")), 0),
    (Asked(X, headers=if_match('"0"')), 0),
    (Asked(b'{"message":"x","expect":0}', "?expect=0", if_match(' "0" ')), 0),
    (Asked(b"text", headers=if_match("0"), type=TEXT), 0),
    (Asked(b"[%b,%b]" % (X, X), "?expect=0"), 0),
    (Asked(X + b"\n" + X, headers=if_match('"0"'), type=LINES), 0),
]


@each(("asked", "expect"), EXPECTED)
def test_expected_id_is_accepted_in_body_query_and_header(master, asked, expect):
    assert asked.send(master).status == 200
    assert master.node.conditions == [((), expect)]
    refused = asked.send(master)
    assert refused.status == 412
    assert refused.problem()["type"] == "/problems/precondition-failed"
    assert refused.problem()["last_id"] == len(master.node.lines)


@each("value", [7, 10**15 - 1])
def test_failed_condition_returns_412_with_the_last_id(master, value):
    for asked in (
        Asked(b'{"message":"x","expect":%d}' % value),
        Asked(X, f"?expect={value}"),
        Asked(X, headers=if_match(f'"{value}"')),
    ):
        answer = asked.send(master)
        assert (answer.status, answer.problem()["last_id"]) == (412, 0)
        assert answer.problem()["retryable"] is False
    assert master.node.lines == []


def test_replay_returns_the_original_response_and_is_marked(master):
    for asked, count in (
        (Asked(b'{"message":"x","key":"one"}'), 1),
        (Asked(b"[%b,%b]" % (X, X), headers=key("batch")), 2),
        (Asked(b'{"message":"a","key":"k1"}\n{"message":"b","key":"k2"}', type=LINES), 2),
        (Asked(b"text", headers=key("text"), type=TEXT), 1),
    ):
        before = len(master.node.lines)
        first = asked.send(master)
        assert "idempotency-replayed" not in first.headers
        again = asked.send(master)
        assert again.headers["idempotency-replayed"] == "true"
        assert (again.status, again.body) == (first.status, first.body) == (200, first.body)
        assert len(master.node.lines) == before + count


def test_replay_that_waits_for_more_nodes_returns_202_and_is_marked(master):
    master.node.reachable = 1
    once = Asked(b'{"message":"x","key":"k","w":1}').send(master)
    assert once.status == 200
    again = Asked(b'{"message":"x","key":"k","w":3,"timeout":0}').send(master)
    assert (again.status, again.headers["idempotency-replayed"]) == (202, "true")
    assert json.loads(again.body)["log"] == {"id": 1, "message": "x"}
    batch = Asked(b"[%b,%b]" % (X, X), "?timeout=0&w=3", key("b"))
    assert batch.send(master).status == 202
    assert batch.send(master).headers["idempotency-replayed"] == "true"


@each(
    "other",
    [
        Asked(b'{"message":"y","key":"k"}'),
        Asked(b'[{"message":"x"},{"message":"x"}]', headers=key("k")),
        Asked(b'[{"message":"y","key":"j"},{"message":"x","key":"k"}]'),
        Asked(b"y", "?key=k", type=TEXT),
    ],
)
def test_reused_key_returns_422_with_the_id_of_its_entry(master, other):
    assert Asked(b'{"message":"before"}').send(master).status == 200
    assert Asked(b'{"message":"x","key":"k"}').send(master).status == 200
    answer = other.send(master)
    assert (answer.status, answer.problem()["id"]) == (422, 2)
    assert answer.problem()["type"] == "/problems/idempotency-key-reused"
    assert len(master.node.lines) == 2


def test_refusal_without_ids_omits_the_id_fields(master):
    for reason in (RefusalReason.PRECONDITION_FAILED, RefusalReason.KEY_REUSED):
        master.node.refusal = Refused(reason, "what happened, and what to do")
        problem = Asked(X).send(master).problem()
        assert {"id", "last_id"}.isdisjoint(problem)
    master.node.refusal = Refused(RefusalReason.PRECONDITION_FAILED, "moved", last_id=EntryId(7))
    assert Asked(X).send(master).problem()["last_id"] == 7


# --- invalid keys and ids -------------------------------------------------------------------

BAD_KEYS = [
    (Asked(b'{"message":"x","key":""}'), "bad-field", "is empty"),
    (Asked(b'{"message":"x","key":7}'), "bad-field", "is a number"),
    (Asked(b'{"message":"x","key":["k"]}'), "bad-field", "is an array"),
    (Asked(b'{"message":"x","key":"\\ud800"}'), "bad-field", "lone surrogate"),
    (Asked(b'{"message":"x","key":"%b"}' % (b"k" * 256)), "bad-field", "256 bytes"),
    (Asked(b'{"message":"x","key":"%s"}' % ("é" * 128).encode()), "bad-field", "256 bytes"),
    (Asked(b'{"message":"x","Key":"k"}'), "bad-field", '"Key" is unknown'),
    (Asked(X, "?key="), "bad-parameter", "is empty"),
    (Asked(X, "?key=" + "k" * 256), "bad-parameter", "256 bytes"),
    (Asked(X, "?key=k&key=k"), "bad-parameter", "given twice"),
    (Asked(X, "?key=%FF"), "bad-parameter", "not UTF-8"),
    (Asked(b'{"message":"x","key":"k"}', "?key=l"), "bad-parameter", "body says key"),
    (Asked(X, headers=key("")), "bad-header", "is empty"),
    (Asked(X, headers=key('""')), "bad-header", "is empty"),
    (Asked(X, headers=key('"k')), "bad-header", "begins with a quote"),
    (Asked(X, headers=key('"k" ; x=1')), "bad-header", "begins with a quote"),
    (Asked(X, headers=key('"k"k"')), "bad-header", "begins with a quote"),
    (Asked(X, headers=key('"k\\k"')), "bad-header", "begins with a quote"),
    (Asked(X, headers=key('"')), "bad-header", "begins with a quote"),
    (Asked(X, headers=key("k\tk")), "bad-header", "unprintable"),
    (Asked(X, headers=key("k\u202ek")), "bad-header", "unprintable"),
    (Asked(X, headers=key("k" * 256)), "bad-header", "256 bytes"),
    (Asked(X, headers=key("k") | {"idempotency-key": "k"}), "bad-header", "given twice"),
    (Asked(X, "?key=l", key("k")), "bad-header", 'is "k", and "key" is "l"'),
    (Asked(b'{"message":"x","key":"l"}', headers=key("k")), "bad-header", 'is "k", and "key"'),
    (Asked(b"[%b]" % X, "?key=l", key("k")), "bad-header", 'is "k", and "key"'),
    (Asked(b'[{"message":"x","key":"l"}]', headers=key("k")), "bad-field", "whole batch also"),
]

BAD_EXPECTED = [
    (Asked(b'{"message":"x","expect":%b}' % value), "bad-field", '"expect" is')
    for value in (b"-1", b"1.0", b'"1"', b"true", b"[1]", b"1e0", b"1" + b"0" * 15)
]
BAD_EXPECTED += [
    (Asked(X, f"?expect={value}"), "bad-parameter", "expect is")
    for value in ("-1", "1.0", "", "x", "01", "%2B1", "1" + "0" * 15)
]
BAD_EXPECTED += [
    (Asked(X, headers=if_match(value)), "bad-header", "must be the expected last id")
    for value in ("", 'W/"1"', '"1', '1"', '"1", "2"', "1, 2", "-1", '"x"', "01", "1" + "0" * 15)
]
BAD_EXPECTED += [
    (Asked(X, headers=if_match("1") | {"if-match": "1"}), "bad-header", "given twice"),
    (Asked(X, "?expect=1", if_match("2")), "bad-header", 'is 2, and "expect" is 1'),
    (Asked(b'{"message":"x","expect":1}', "?expect=2"), "bad-parameter", "body says expect 1"),
    (Asked(b'{"message":"x","expect":1}', headers=if_match("2")), "bad-header", "is 2, and"),
    (Asked(b"[%b]" % X, "?expect=1", if_match("2")), "bad-header", "is 2, and"),
]


@each(("asked", "name", "says"), BAD_KEYS + BAD_EXPECTED)
def test_invalid_key_or_condition_is_refused_by_name(master, asked, name, says):
    before = list(master.node.lines)
    answer = asked.send(master)
    problem = answer.problem()
    assert (answer.status, problem["type"]) == (400, f"/problems/{name}"), problem
    assert says in str(problem["detail"])
    if name == "bad-header":
        assert problem["header"] in ("Idempotency-Key", "If-Match")
    if name == "bad-field":
        assert problem["field"] in ("key", "expect", "Key")
    assert master.node.lines == before
    assert Asked(X).send(master).status == 200


def test_repeated_content_headers_are_refused_every_time(master):
    """Otherwise JSON could be stored as text. The second request hits the cache of parsed heads."""
    types = {"Content-Type": "application/json", "content-type": "text/plain"}
    with master.connect() as connection:
        for _ in range(3):
            answer = connection.request("POST", "/logs", b'{"message":"x"}', types)
            assert (answer.status, answer.problem()["type"]) == (400, "/problems/bad-header")


def test_a_header_that_is_not_utf8_is_refused(master):
    head = request_bytes("POST", "/logs", X).replace(
        b"Host: x", b"Host: x\r\nIdempotency-Key: \xff"
    )
    with master.connect() as connection:
        connection.send(head)
        answer = connection.answer()
        assert (answer.status, answer.problem()["header"]) == (400, "Idempotency-Key")
        assert "not UTF-8" in str(answer.problem()["detail"])
