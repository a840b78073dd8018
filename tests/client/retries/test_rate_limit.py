"""How an append waits when its token has reached the append limit."""

import json
import time
from types import SimpleNamespace

import httpx2
import pytest

from replog import Client, ClosedError, InDoubtError, RateLimitedError
from replog.client.retries.backoff import BACKOFF_S_MAX
from replog.client.wire import PROBLEM_JSON, NodeResponse
from tests.client.append_responses import BROKEN
from tests.client.stepper import A, B, Pause, Stepper, fields, health

STORED = NodeResponse(
    A, 200, {"log-acks": "3/3"}, b'{"status":"success","log":{"id":1,"message":"x"}}'
)


def problem(name, status, after_s=0):
    body = json.dumps({"type": f"/problems/{name}", "retryable": status in (429, 503)}).encode()
    return NodeResponse(
        A, status, {"content-type": PROBLEM_JSON, "retry-after": str(after_s)}, body
    )


def limited(after_s):
    return problem("rate-limited", 429, after_s)


def append(client, responses, *, last_id=0, **options):
    """Run an append whose attempts get these responses, and return the attempts."""
    call, outcome, attempts = client.calls.append("x", **options), None, []
    while True:
        try:
            effect = call.send(outcome)
        except StopIteration:
            return attempts
        if isinstance(effect, Pause):
            client.now, outcome = client.now + effect.seconds, None
        elif effect.request.body is None:
            outcome = health(last_id)
        else:
            outcome = responses[len(attempts)]
            attempts.append(effect)


def test_append_waits_at_one_node_with_one_key_for_longer_than_retry_for():
    client = Stepper(A, B, retry_for_s=5)
    attempts = append(client, [limited(70), limited(40), limited(10), STORED])

    assert client.now == 70
    assert [(call.url, fields(call)["key"]) for call in attempts] == [(A, "key-1")] * 4
    assert [type(error) for error in client.retries] == [RateLimitedError] * 3


@pytest.mark.parametrize(("retry_for_s", "timeout"), [(0, None), (30, 9)])
def test_append_that_cannot_wait_fails_at_once(retry_for_s, timeout):
    client = Stepper(A, B, retry_for_s=retry_for_s)
    with pytest.raises(RateLimitedError) as raised:
        append(client, [limited(10)], timeout=timeout)
    assert (client.now, raised.value.problem.retry_after_s) == (0, 10)


def test_first_append_with_its_own_retry_time_survives_a_failover_during_the_wait():
    client = Stepper(A, retry_for_s=0)
    client.calls.nodes.last_appended_id = None
    responses = [limited(20), problem("no-master", 503), STORED]
    assert len(append(client, responses, retry_for=5)) == 3


def test_closing_the_client_ends_the_wait(monkeypatch):
    def respond(request):
        if request.method == "GET":
            return httpx2.Response(200, content=health(0).body)
        response = limited(3600)
        return httpx2.Response(429, headers=response.headers, content=response.body)

    def close_while_sleeping(seconds):
        pauses.append(seconds)
        client.close()

    pauses, client = [], Client(A, transport=httpx2.MockTransport(respond))
    clock = SimpleNamespace(**vars(time) | {"sleep": close_while_sleeping})
    monkeypatch.setattr("replog.client.network.connections.time", clock)
    with pytest.raises(ClosedError):
        client.append("x")
    assert 0 < sum(pauses) <= 2


@pytest.mark.parametrize(
    "refusals", [[limited(10)], [limited(1), limited(10)], [limited(1), problem("too-large", 413)]]
)
def test_refused_retry_leaves_the_append_in_doubt(refusals):
    with pytest.raises(InDoubtError):
        append(Stepper(A), [problem("no-answer", 502), *refusals], timeout=5)


def test_append_with_its_own_retry_time_keeps_its_timeout_for_the_write_concern():
    attempts = append(Stepper(A, retry_for_s=0), [limited(20), STORED], timeout=1, retry_for=5)
    assert fields(attempts[1])["timeout"] == 1


def test_wait_for_the_limit_counts_towards_the_timeout():
    attempts = append(Stepper(A), [limited(20), STORED], timeout=20.5)
    assert fields(attempts[1])["timeout"] == 0.5


def test_append_pauses_even_if_the_node_names_no_time():
    client = Stepper(A)
    append(client, [limited(0), STORED])
    assert client.now == BACKOFF_S_MAX


@pytest.mark.parametrize(
    ("failures", "expected"),
    [([limited(1), BROKEN], "500"), ([BROKEN, limited(1)], "0")],
    ids=["not in doubt", "in doubt"],
)
def test_wait_renews_the_id_that_a_retry_names_only_if_nothing_may_be_stored(failures, expected):
    *_, retry = append(Stepper(A), [*failures, STORED], last_id=500)
    assert dict(retry.request.headers)["Replog-Retry-After-Id"] == expected
