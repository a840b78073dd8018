"""What the node's log and `replog doctor` say about refused appends."""

import json
import logging
from unittest.mock import Mock, patch

import pytest

from replog.core.effects import RefusalReason, Refused
from replog.credentials.tokens import generate_token
from replog.http.problems import http_error
from replog.http.refused_appends import (
    GROUPS_MAX,
    REFUSED_EVENT,
    REPORT_FOR_S,
    WARNING_INTERVAL_S,
    AppendSource,
    RefusedAppends,
    topic_in_body,
)
from replog.http.responses import problem_response
from tests.http.raw import request_bytes

JSON = {"Content-Type": "application/json"}
TOO_LARGE = problem_response(http_error("too-large", "The body is too large.").problem)
MALFORMED = problem_response(http_error("malformed-json", "The body is not JSON.").problem)


@pytest.fixture
def refused(master):
    """The refusals of this test at the fake master."""
    with patch.object(master.app.log_routes.appends, "refused", RefusedAppends()) as refused:
        yield refused


def logged_warnings(caplog):
    return [
        (record.topic, record.status)
        for record in caplog.records
        if record.levelno == logging.WARNING and getattr(record, "event", "") == REFUSED_EVENT
    ]


def listed(refused):
    return [warning.text + warning.admin_detail for warning in refused.warnings()]


UNSENT_BODY = JSON | {"Content-Length": "99000000"}
LONG_MESSAGE = json.dumps({"message": "x" * 1_100_000, "topic": "pay"}).encode()
REQUESTS = {
    "unread ingestion": (("POST", "/ingest/pay", None, UNSENT_BODY), 413),
    "unread append": (("POST", "/logs?topic=pay", None, UNSENT_BODY), 413),
    "long message": (("POST", "/logs", LONG_MESSAGE, JSON), 413),
    "malformed record": (("POST", "/ingest/pay/", b'{"a":', JSON), 400),
    "unknown parameter": (("POST", "/ingest/pay?user=1", b"{}", JSON), 400),
    "invalid field": (("POST", "/logs", b'[{"topic":"pay","message":"x","key":2}]', JSON), 400),
    "write concern": (("POST", "/logs?w=9", b'{"topic":"pay","message":"x"}', JSON), 400),
    "media type": (("POST", "/ingest/pay", b"A=1", {"Content-Type": "image/png"}), 415),
    "OTLP": (("POST", "/ingest/pay/v1/logs", b"{", JSON), 400),
    "method": (("PUT", "/ingest/pay", b"{}", JSON), 405),
}


@pytest.mark.parametrize(("request_parts", "status"), REQUESTS.values(), ids=REQUESTS)
def test_refusal_is_reported_once_with_its_topic(master, refused, caplog, request_parts, status):
    assert master.request(*request_parts).status == status
    [text] = listed(refused)
    assert f"refused 1 append attempt with {status} " in text
    assert 'topic "pay"' in text
    assert logged_warnings(caplog) == [("pay", status)]


@pytest.mark.parametrize("size", [0, 100_000], ids=["fast path", "ASGI"])
@pytest.mark.parametrize(
    ("combined", "reason", "reports"),
    [
        ("1", RefusalReason.KEY_REUSED, 0),
        ("0", RefusalReason.KEY_REUSED, 1),
        ("1", RefusalReason.DISK_FULL, 1),
    ],
)
def test_refused_batch_is_reported_unless_its_appends_are_resent_alone(
    master, refused, *, combined, reason, reports, size
):
    master.node.refusal = Refused(reason, "It is refused.")
    body = b'[{"message":"x","key":"a"},{"message":"y","key":"b"}]'.ljust(size)
    response = master.request("POST", "/logs", body, JSON | {"Replog-Combined": combined})
    assert (response.problem()["type"], len(listed(refused))) == (
        f"/problems/{reason.value}",
        reports,
    )


def test_refusal_by_the_server_itself_is_reported(master, refused, caplog):
    headers = JSON | {"Transfer-Encoding": "chunked"}
    with master.connect() as connection:
        connection.send(request_bytes("POST", "/ingest/pay", None, headers) + b"no size\r\n")
        assert connection.read_response().status == 400
    assert (len(listed(refused)), logged_warnings(caplog)) == (1, [("pay", 400)])


@pytest.mark.parametrize("size", [0, 100_000], ids=["fast path", "ASGI"])
@pytest.mark.parametrize(("target", "status"), [("/ingest/pay", 503), ("/logs?topic=pay", 507)])
def test_full_disk_is_reported(master, refused, target, status, size):
    master.node.refusal = Refused(RefusalReason.DISK_FULL, "The disk is full.")
    assert master.append(b'{"message":"x"}'.ljust(size), target).status == status
    [text] = listed(refused)
    assert f"1 append attempt with {status} disk-full" in text
    assert 'topic "pay"' in text


def warning_after(problem, detail):
    refused = RefusedAppends()
    source = AppendSource("pay", None, is_ingested=True)
    refused.record(source, problem_response(http_error(problem, detail).problem))
    [warning] = refused.warnings()
    return warning


@pytest.mark.parametrize("problem", ["disk-full", "not-ready", "overloaded", "rate-limited"])
def test_state_that_may_have_ended_is_described_only_in_the_nodes_log(problem, caplog):
    warning = warning_after(problem, "The node is in trouble.")
    assert problem in warning.text
    assert "in trouble" not in repr(warning)
    assert warning.advice.startswith("if this continues")
    assert "Unless the sender has retried" in warning.advice
    assert "in trouble" in caplog.text


@pytest.mark.parametrize("problem", ["outcome-unknown", "no-answer", "internal-error"])
def test_append_that_may_be_stored_is_not_listed_as_refused(problem):
    warning = warning_after(problem, "Send it again.")
    assert "refused" not in warning.text
    assert "may have been stored" in warning.advice
    assert "again" not in repr(warning)


def test_stored_appends_and_lost_races_are_not_reported(master, refused, caplog):
    for target, status in ("/logs", 200), ("/ingest/pay", 200), ("/logs?expect=7", 412):
        assert master.append(b'{"message":"x"}', target).status == status
    assert (listed(refused), logged_warnings(caplog)) == ([], [])


def test_restart_is_reported_only_for_senders_that_may_not_retry(master, refused):
    master.node.refusal = Refused(RefusalReason.STOPPING, "The node is stopping.")
    for target in ("/logs?topic=client", "/ingest/webhook"):
        assert master.append(b'{"message":"x"}', target).status == 503
    [text] = listed(refused)
    assert 'topic "webhook"' in text


def test_retry_loop_gives_one_finding_and_one_warning_per_interval(caplog):
    clock = Mock(return_value=0)
    refused = RefusedAppends(clock)
    for topic in ["loop"] * 100 + ["other"]:
        refused.record(AppendSource(topic, "shipper"), TOO_LARGE)
    assert logged_warnings(caplog) == [("loop", 413), ("other", 413)]
    assert ["100 append attempts" in text for text in listed(refused)] == [False, True]

    clock.return_value = WARNING_INTERVAL_S
    refused.record(AppendSource("loop", "shipper"), TOO_LARGE)
    assert len(logged_warnings(caplog)) == 3
    clock.return_value = REPORT_FOR_S
    assert ["101 append attempts" in text for text in listed(refused)] == [True]


def test_sender_with_many_topics_displaces_only_its_own_refusals_of_that_kind():
    refused = RefusedAppends()
    refused.record(AppendSource("quiet", "other"), TOO_LARGE)
    refused.record(AppendSource("rare", "shipper"), MALFORMED)
    for number in range(3 * GROUPS_MAX):
        refused.record(AppendSource(f"t{number}", "shipper"), TOO_LARGE)
    texts = listed(refused)
    assert len(texts) == GROUPS_MAX
    assert f'"t{3 * GROUPS_MAX - 1}"' in texts[0]
    assert ('"rare"' in texts[-2], '"quiet"' in texts[-1]) == (True, True)


def test_topic_can_neither_leak_a_token_nor_forge_or_swell_a_record(caplog):
    refused, token = RefusedAppends(), generate_token()
    refused.record(AppendSource(f'{token}"\n\ud800{"x" * 5000}', None), TOO_LARGE)
    for text in (*listed(refused), *caplog.messages):
        assert r'topic "TOKEN\"\n?xxx' in text
        assert len(text.encode()) < 1000


@pytest.mark.parametrize(
    ("body", "topic"),
    [
        (b'{"message":1,"topic":"a"}', "a"),
        (b'[{"topic":"a"},7]', "a"),
        (b'{"topic":"a"}\n{"topic":', "a"),
        *((body, None) for body in (b"", b"[]", b'{"topic":1}', b'{"topic":"\xff"}', b"text")),
        pytest.param(b'{"a":' + b"[" * 100_000, None, id="deep"),
    ],
)
def test_topic_of_an_invalid_body_is_found_if_it_is_readable(body, topic):
    assert topic_in_body(body) == topic
