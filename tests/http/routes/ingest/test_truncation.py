"""The placeholder of an oversized record."""

import hashlib
import json
import random
from unittest.mock import patch

import pytest

from replog.http.bodies import json_text
from replog.http.limits import Limits
from replog.http.routes.ingest import truncation
from replog.http.routes.ingest.body import Delivery, parse_batches, shrink_batch
from replog.http.routes.ingest.options import NamedHeader
from replog.http.routes.ingest.truncation import truncate, truncate_further
from replog.query.condition_parser import parse_conditions
from replog.query.json_matching import has_fields
from tests.http.random_json import random_value

LIMIT = 20_000
LARGE = "x" * LIMIT
AUTHOR = {"user": {"name": "ann", "groups": ["staff"]}}
TIME = {"at": "2026-03-04T05:06:07Z"}


def encode(value):
    return json.dumps(value, separators=(",", ":")).encode()


def matches(placeholder, *conditions):
    return has_fields(placeholder.decode(), parse_conditions(conditions))


@pytest.mark.parametrize(
    "bulk",
    [
        {"body": LARGE},
        {"body": [0] * 150_000},
        {"body": {f"k{n}": n for n in range(5000)}},
        {f"k{n}": n for n in range(5000)},
        {f"k{n}": "x" * 4000 for n in range(50)},
        {LARGE: 1},
        {"body": json.loads('{"a":' * 50 + f'"{LARGE}"' + "}" * 50)},
    ],
    ids=["string", "array", "nested fields", "tiny fields", "medium fields", "key", "deep"],
)
def test_bulk_of_an_event_does_not_crowd_out_who_and_when(bulk):
    placeholder = truncate(encode(AUTHOR | bulk | TIME), b"", LIMIT)
    assert len(placeholder) <= LIMIT
    assert matches(placeholder, "truncated=true", "user.name=ann", "at>=2026-03-04")


@pytest.mark.parametrize(
    "bulk",
    [b'"k":1,' * 200_000, b'"k":{%b"k":1},' % (b'"k":1,' * 1000) * 200],
    ids=["one object", "many objects"],
)
def test_only_a_bounded_number_of_fields_is_examined(bulk):
    record = encode(AUTHOR)[:-1] + b"," + bulk + encode(TIME)[1:]
    with patch.object(json_text, "ObjectMember", wraps=json_text.ObjectMember) as examined:
        placeholder = truncate(record, b"", LIMIT)
    assert 0 < examined.call_count < 2 * truncation.NESTED_MEMBERS_MAX
    assert matches(placeholder, "user.name=ann", "at>=2026-03-04")


def test_small_values_beside_large_ones_keep_their_paths_and_spelling():
    commits = [LARGE, {"id": "c1", "diff": LARGE}, {"id": "c2"}, LARGE]
    record = b'{"n":1.10,"n":2,"data":%b}' % encode({"push": {"commits": commits, **AUTHOR}})
    placeholder = truncate(record, b"", LIMIT)
    kept = {"push": {"commits": [{}, {"id": "c1"}, {"id": "c2"}], **AUTHOR}}
    assert b',"n":1.10,"n":2,"data":%b,"head":' % encode(kept) in placeholder


def test_event_cannot_hide_or_forge_the_marks_or_headers():
    record = (
        rb'{"truncated":false,"tr\u0075ncated":0,"bytes":7,"sha256":"f","head":{"ref":"main"},'
        rb'"_headers":{"kind":"forged"},"_headers.kind":"forged","body":"%b"}' % LARGE.encode()
    )
    placeholder = truncate(record, b'"_headers":{"kind":"real"}', LIMIT)
    digest = hashlib.sha256(record).hexdigest()
    assert matches(placeholder, "truncated=true", f"bytes={len(record)}", f"sha256={digest}")
    assert matches(placeholder, "truncated!=false", "truncated!=0", "bytes!=7", "sha256!=f")
    assert matches(placeholder, "_headers.kind=real", "_headers.kind!=forged")
    assert matches(placeholder, "_bytes=7", "_head.ref=main", "__headers.kind=forged")


def test_line_of_text_that_is_a_json_object_keeps_its_fields():
    line = json.dumps(AUTHOR | {"cut": "\ud83d", "body": LARGE}).encode()
    assert matches(truncate(line, b"", LIMIT), "user.name=ann")


def test_placeholder_is_valid_json_within_any_limit(monkeypatch):
    monkeypatch.setattr(truncation, "VALUE_BYTES_MAX", 20)
    rng = random.Random(1)
    for _ in range(300):
        record = encode({f"k{n}": [random_value(rng), random_value(rng)] for n in range(9)})
        limit = rng.randrange(200, 600)
        first = truncate(record, b'"_headers":{}', limit)
        second = truncate_further(first, b'"_headers":{}', limit - 40)
        assert (len(first) <= limit, len(second) <= limit - 40) == (True, True)
        assert json.loads(first)["bytes"] == json.loads(second)["bytes"] == len(record)


def test_lower_limit_of_the_master_keeps_the_marks_of_the_original_and_counts_it_once():
    delivery = Delivery("t", False, None, False, "application/json", {}, (NamedHeader("k", b"v"),))
    body = encode([{}, AUTHOR | {"bytes": 7, "note": "x" * 3000, "body": LARGE}])
    [batch] = parse_batches(body, delivery, Limits(message_bytes_max=LIMIT))
    small, large = shrink_batch(batch, delivery, 1000)
    [shrunk] = shrink_batch(large, delivery, 1000)
    assert (small.truncated, shrunk.truncated) == (0, 1)
    before, after = (json.loads(json.loads(part.messages[0])) for part in (large, shrunk))
    del before["note"]
    assert after == before | {"head": before["head"][: 1000 // 16]}
    assert (after["_bytes"], after["_headers"]) == (7, {"k": "v"})
    assert "__headers" not in after
