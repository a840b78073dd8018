"""The parameters `header` and `dedupe`: what is stored, and which requests count as retries."""

import json
from unittest.mock import Mock, patch

import pytest

from replog.http.limits import Limits
from replog.http.routes.ingest import step_budget
from replog.http.routes.ingest.body import parse_batches
from replog.http.routes.ingest.options import (
    WARNING_INTERVAL_S,
    WARNINGS_PER_INTERVAL_MAX,
    NamedHeader,
    OptionWarnings,
)
from replog.query.condition_parser import parse_conditions
from replog.query.json_matching import has_fields
from tests.http.raw import request_bytes

JSON = {"Content-Type": "application/json"}
KIND = {"_headers": {"x-kind": "real"}}


def stored(server):
    return [json.loads(line)["message"] for line in server.node.lines]


def keys(server, target, headers, body=b"[{},{}]"):
    """Send a request, and return the keys that its records get in batches of one."""
    with patch("replog.http.routes.ingest.route.parse_batches", wraps=parse_batches) as parse:
        assert server.request("POST", f"/ingest/{target}", body, JSON | headers).status == 200
    batches = parse_batches(*parse.call_args.args[:2], Limits(batch_entries_max=1))
    return [batch.key for batch in batches]


@pytest.mark.parametrize("padding", [0, 100_000], ids=["fast path", "ASGI"])
def test_named_headers_are_stored_and_repeated_values_are_joined(master, padding):
    target = "/ingest/t?header=X-Kind&header=x-missing&header=X-Event-Key&header=x-kind"
    headers = JSON | {"X-Kind": "a", "x-kind": "b", "X-Event-Key": "", "X-GitHub-Event": "push"}
    with master.connect() as connection:
        connection.send(request_bytes("POST", target, b"{}".ljust(padding), headers | {"X-B": "b"}))
        assert connection.read_response().status == 200
    expected = {"x-github-event": "push", "x-kind": "a, b", "x-event-key": ""}
    assert [*map(json.loads, stored(master))] == [{"_headers": expected}]


@pytest.mark.parametrize(
    ("path", "headers", "body", "expected"),
    [
        ("t", JSON, b'[{"a":1},"b",[2]]', [{"a": 1}, {"message": "b"}, {"message": [2]}]),
        ("t", {"Content-Type": "text/plain"}, b'{"a": 1}\nb', [{"a": 1}, {"message": "b"}]),
        ("t", JSON, b"{}\n{cut\n{}", [{}, {"message": "{cut"}, {}]),
        ("t", {"ce-specversion": "1.0"}, b"{}", [{"specversion": "1.0", "data": {}}]),
        ("t/v1/logs", JSON, b'{"resourceLogs":[{"scopeLogs":[{"logRecords":[{}]}]}]}', [{}]),
    ],
    ids=["JSON", "text", "malformed line", "CloudEvent", "OTLP"],
)
def test_records_of_every_format_get_the_header(master, path, headers, body, expected):
    master.request("POST", f"/ingest/{path}?header=x-kind", body, headers | {"X-Kind": "real"})
    assert [*map(json.loads, stored(master))] == [record | KIND for record in expected]


@pytest.mark.parametrize("headers", [{"X-Kind": "real"}, {}], ids=["sent", "missing"])
@pytest.mark.parametrize(
    "body",
    [
        '{"_headers":{"x-kind":"forged"}}',
        '{"_headers.x-kind":"forged"}',
        '{"@original":{"_headers":{"x-kind":"forged"}}}',
        '{"@original._headers.x-kind":"forged"}',
        r'{"_he\u0061ders":{"x-kind":"forged"},"a":1,"a":2}',
        '[[{"_headers":{"x-kind":"forged"}}]]',
        json.dumps('{"_headers":{"x-kind":"forged"}}'),
    ],
)
def test_body_cannot_forge_a_named_header(master, body, headers):
    master.request("POST", "/ingest/t?header=x-kind", body.encode(), JSON | headers)
    [message] = stored(master)
    found = [
        value
        for value in ("real", "forged")
        if has_fields(message, parse_conditions([f"_headers.x-kind={value}"]))
    ]
    assert found == [*headers.values()]
    assert "forged" in message


def test_own_headers_field_is_renamed_only_if_the_node_stores_headers(master):
    for headers in ({}, {"X-GitHub-Event": "push"}):
        master.request("POST", "/ingest/t", b'{"_headers":1}', JSON | headers)
    renamed = '{"__headers":1,"_headers":{"x-github-event":"push"}}'
    assert stored(master) == ['{"_headers":1}', renamed]


@pytest.mark.parametrize("parameter", ["header", "dedupe"])
def test_credentials_and_invalid_names_are_refused(master, parameter):
    for name in (
        *("Authorization", "proxy-authorization", "COOKIE", "Set-Cookie", "X-Gitlab-Token"),
        *("X-Api-Key", "apikey", "x_api_key", "X-Amz-Firehose-Access-Key", "X-Hook-Secret"),
        *("X-Registry-Auth", "Cf-Access-Jwt-Assertion", "%41uthorization"),
        *("", "a,b", "a%20b", "a:", "%C3%A9", "a%0A"),
    ):
        problem = master.request("POST", f"/ingest/t?{parameter}={name}", b"{}", JSON).problem()
        assert (problem["status"], problem["parameter"]) == (400, parameter), name
    assert stored(master) == []


@pytest.mark.parametrize(
    ("query", "body"),
    [
        ("split=a.b", b'{%b"k":1}' % (b'"k":1,' * 100)),
        ("split=a.b", b'{"a":[%b0]}' % (b"0," * 100)),
        ("split=a.0.0.0.0.b", b'{"a":[[[["%b"]]]]}' % (b"x" * 5000)),
        ("split=a.b", b'{"k":1}\n{cut\n' * 101),
        ("header=x-kind", b'{"_headers":1}\n' * 101),
    ],
    ids=["fields", "elements", "repeated scans", "lines", "own _headers"],
)
def test_body_that_makes_an_option_too_slow_is_refused(master, monkeypatch, query, body):
    monkeypatch.setattr(step_budget, "STEPS_MAX", 100)
    assert master.request("POST", f"/ingest/t?{query}", body, JSON).problem()["status"] == 413
    assert stored(master) == []
    assert master.request("POST", "/ingest/t", body, JSON).status == 200


def test_names_that_only_resemble_credentials_are_accepted(master):
    names = "X-Event-Key", "Idempotency-Key", "I-Twilio-Idempotency-Token", "X-Author"
    query = "&".join(f"header={name}" for name in names)
    assert master.request("POST", f"/ingest/t?{query}", b"{}", JSON).status == 200


def test_retry_has_the_same_topic_id_and_body_whatever_its_other_headers(master):
    query, first = "?dedupe=X-Id&header=X-Attempt", {"X-Id": "1", "X-Attempt": "1"}
    original = keys(master, f"t{query}", first)
    assert keys(master, f"t{query}", first | {"X-Attempt": "2", "webhook-id": "a"}) == original
    others = [
        *keys(master, f"u{query}", first),
        *keys(master, f"t{query}", first | {"X-Id": "2"}),
        *keys(master, f"t{query}", first | {"x-id": "1"}),
        *keys(master, f"t{query}", first, b'[{},{"a":1}]'),
        *keys(master, f"t{query}&split=a", first),
        *keys(master, "t?dedupe=X-Attempt", first),
    ]
    assert len({*original, *others}) == 14


@pytest.mark.parametrize("query", ["dedupe=X-Id", "dedupe=body", ""])
def test_other_body_with_the_same_id_and_length_is_not_taken_for_a_retry(master, query):
    target, headers = f"t?{query}", {"X-Id": "1", "webhook-id": "1"}
    assert keys(master, target, headers, b'{"a":1}') != keys(master, target, headers, b'{"a":2}')


@pytest.mark.parametrize("headers", [{}, {"X-Id": ""}], ids=["missing", "empty"])
def test_request_without_its_id_is_never_taken_for_a_retry(master, headers, caplog):
    with patch.object(master.app.log_routes.ingest, "_option_warnings", OptionWarnings()):
        assert keys(master, "t?dedupe=X-Id", headers) == [None, None]
    assert "x-id" in caplog.text


def test_same_body_with_another_named_header_is_another_event(master):
    target = "t?dedupe=body&header=X-Kind"
    created, again, deleted = (keys(master, target, {"X-Kind": kind}, b"{}") for kind in "aab")
    assert created == again != deleted


@pytest.mark.parametrize(
    ("query", "headers", "body", "expected"),
    [
        ("?dedupe=body", {}, b"[1,2]", "d9ae4a6fd29dbd7255816bcee8a5056f"),
        ("", {"webhook-id": "1"}, b"[1,2]", "5302c7a168a83cd00a44aee983713197"),
        (
            "",
            {"x-github-event": "a", "x-github-delivery": "1"},
            b"{}",
            "79fe616f21d1dbad6e943692279ced13",
        ),
        ("?dedupe=body", {"ce-specversion": "1.0"}, b"{}", "3f9243d42dd9a15f28e15ec072efb372"),
    ],
)
def test_keys_are_those_that_nodes_of_version_1_7_compute(master, query, headers, body, expected):
    assert keys(master, f"t{query}", headers, body)[-1] == f"ingest-{expected}"


def test_warnings_about_options_without_effect_are_bounded(caplog):
    clock = Mock(return_value=0)
    warnings = OptionWarnings(clock)
    warnings.check("t", "data.events", NamedHeader("x-id", b"1"))
    assert caplog.messages == []
    for _ in range(3):
        warnings.check("t", "$.events[*]", None)
    assert len(caplog.messages) == 1
    for number in range(100):
        warnings.check(f"t{number}", None, NamedHeader("x-id", None))
    assert len(caplog.messages) == WARNINGS_PER_INTERVAL_MAX
    clock.return_value = WARNING_INTERVAL_S
    warnings.check("t", "$.events[*]", None)
    assert len(caplog.messages) == WARNINGS_PER_INTERVAL_MAX + 1


@pytest.mark.parametrize("template", ['{"a":%s}', '{"a":[%s]}'], ids=["objects", "arrays"])
def test_split_follows_ten_levels_and_refuses_eleven(master, template):
    body = '{"a":[1,2]}'
    for _ in range(9):
        body = template % body
    target = "/ingest/t?split=a" + ".a" * 9
    problem = master.request("POST", f"{target}.a", (template % body).encode(), JSON).problem()
    assert (problem["status"], problem["parameter"]) == (400, "split")
    assert master.request("POST", target, body.encode(), JSON).status == 200
    assert stored(master) == ["1", "2"]


def cloud_event(**fields):
    return {"specversion": "1.0", "id": "9", "source": "/shop", "type": "paid"} | fields


@pytest.mark.parametrize("query", ["", "?header=X-Attempt", "?split=data"])
@pytest.mark.parametrize("mode", ["cloudevents", "cloudevents-batch"])
def test_retried_cloud_event_is_stored_once_without_a_header(master, mode, query):
    def deliver(attempt, topic="t", **fields):
        event = cloud_event(**{"data": ["cut \ud83d"]} | fields)
        body = [event, cloud_event(id="last")] if mode == "cloudevents-batch" else event
        headers = {"Content-Type": f"application/{mode}+json", "X-Attempt": attempt}
        response = master.request(
            "POST", f"/ingest/{topic}{query}", json.dumps(body).encode(), headers
        )
        return json.loads(response.body)["first"]

    assert deliver("1") == deliver("2") == 1
    assert len(stored(master)) == (2 if mode == "cloudevents-batch" else 1)
    others = [
        deliver("1", id="10"),
        deliver("1", source="/till"),
        deliver("1", data=[2]),
        deliver("1", topic="u"),
    ]
    assert len({1, *others}) == 5


@pytest.mark.parametrize(
    ("media_type", "body"),
    [
        ("application/json", cloud_event()),
        ("application/cloudevents+json", {"type": "tick", "data": {"id": "1"}}),
        ("application/cloudevents+json", cloud_event(id="")),
        ("application/cloudevents-batch+json", [cloud_event(id=None)]),
        ("application/cloudevents-batch+json", [7]),
    ],
)
def test_body_without_the_id_of_a_cloud_event_is_never_taken_for_a_retry(master, media_type, body):
    assert keys(master, "t", {"Content-Type": media_type}, json.dumps(body).encode()) == [None]
