"""Client operations, step by step: their requests, timeouts and results."""

from collections import deque

import httpx2
import pytest

from replog.client.clients import Client, run_blocking
from replog.client.errors import (
    ClientError,
    InDoubtError,
    NotANodeError,
    NotFreshError,
    UnreachableError,
)
from replog.client.retries.retry import RESPONSE_GRACE_S
from replog.client.wire import (
    STATUS_TIMEOUT_S,
    EntryStreamDecoder,
    NodeRequest,
    NodeResponse,
    Request,
    TransportFailure,
)
from tests.client.fake_cluster import FakeCluster
from tests.client.fake_server import served
from tests.client.stepper import (
    A,
    B,
    NextChunk,
    Open,
    Pause,
    Stepper,
    Stream,
    fields,
    finish,
    health,
    sent,
    step,
)

NOT_MET = b'{"id":7,"required":2,"met":false,"acks":[]}'
STORED = NodeResponse(
    A, 200, {"log-acks": "3/3"}, b'{"status":"success","log":{"id":1,"message":"x"}}'
)
TIMED_OUT = TransportFailure(A, "the request timed out", may_have_arrived=True)
BEHIND = NodeResponse(
    A,
    504,
    {"content-type": "application/problem+json"},
    b'{"type":"/problems/not-fresh","retryable":true,"committed":6}',
)


def test_append_fails_over_when_its_node_hangs():
    stepper = Stepper(A, B)
    operation = stepper.calls.append("x")
    health = Request("GET", "/health")
    assert step(operation) == NodeRequest(A, health, STATUS_TIMEOUT_S)
    assert step(operation, TIMED_OUT) == NodeRequest(B, health, STATUS_TIMEOUT_S)
    append = sent(step(operation, NodeResponse(B, 200, {}, b"{}")))
    assert (append.url, append.request.path) == (B, "/logs")
    assert finish(operation, STORED).id == 1
    assert sent(step(stepper.calls.append("y"))).request.path == "/logs"  # the master is known now


def test_retries_use_the_same_key_and_the_remaining_timeout():
    stepper = Stepper()
    operation = stepper.calls.append("x", timeout=10, expect=4)
    first = sent(step(operation))
    stepper.now = 9.5
    assert isinstance(step(operation, TransportFailure(A, "broken", may_have_arrived=True)), Pause)
    assert sent(step(operation)).request.path == "/health"
    second = sent(step(operation, health(1)))
    stepper.now = 9.9375
    assert step(operation, TransportFailure(A, "broken", may_have_arrived=True)) == Pause(0.0625)
    stepper.now = 10.5
    step(operation)
    third = sent(step(operation, health(1)))
    assert [fields(call)["timeout"] for call in (first, second, third)] == [1, 0.5, 0]
    assert {fields(call)["key"] for call in (first, second, third)} == {"key-1"}
    assert {fields(call)["expect"] for call in (first, second, third)} == {4}
    assert second.read_timeout_s == 0.5 + RESPONSE_GRACE_S  # though it is the only node
    with pytest.raises(InDoubtError):  # the time of the call is up
        step(operation, TransportFailure(A, "broken", may_have_arrived=True))


AWAITING_MAJORITY = NodeResponse(
    A,
    500,
    {"content-type": "application/problem+json"},
    b'{"type":"/problems/outcome-unknown","detail":"no majority has it yet"}',
)


@pytest.mark.parametrize("timeout", [None, 10])
def test_waiting_for_a_majority_does_not_count_as_a_retry(timeout):
    """Each request waits one second. A client without retries still waits for the full time."""
    stepper = Stepper(retry_for_s=0)
    operation = stepper.calls.append("x", timeout=timeout)
    effect = step(operation)
    for second in range(1, 9):
        assert sent(effect).request.path == "/logs"
        stepper.now = second
        assert isinstance(step(operation, AWAITING_MAJORITY), Pause)
        assert sent(step(operation)).request.path == "/health"
        effect = step(operation, health(1))
    assert stepper.retries == []
    assert finish(operation, STORED).id == 1


@pytest.mark.parametrize("timeout", [None, 10])
def test_append_stays_in_doubt_when_no_majority_stores_it(timeout):
    stepper = Stepper(retry_for_s=0)
    with pytest.raises(InDoubtError, match="no majority"):
        run_without_majority(stepper, stepper.calls.append("x", timeout=timeout))
    assert stepper.now < (60 if timeout is None else 14)


def run_without_majority(stepper, operation):
    """Run an append for 100 s while no majority accepts it."""
    effect = step(operation)
    while stepper.now < 100:
        stepper.now += 1
        is_append = isinstance(effect, NodeRequest) and effect.request.path == "/logs"
        effect = step(operation, AWAITING_MAJORITY if is_append else health(1))


def run_without_responses(stepper, operation):
    """Run an operation to its end while every request times out."""
    effect = step(operation)
    while True:
        if isinstance(effect, Pause):
            stepper.now += effect.seconds
            effect = step(operation)
        else:
            stepper.now += sent(effect).read_timeout_s or 0.0
            effect = step(operation, TIMED_OUT)


@pytest.mark.parametrize("count", [1, 3, 5])
def test_timeout_overruns_by_about_ten_seconds_at_most_when_all_nodes_hang(count):
    stepper = Stepper(*(f"http://{number}" for number in range(count)))
    calls = stepper.calls
    for operation in (
        calls.append("x", timeout=1),
        calls.get(7, timeout=1),
        calls.wait_for(7, timeout=1),
    ):
        stepper.now = 0.0
        with pytest.raises(ClientError):
            run_without_responses(stepper, operation)
        assert stepper.now < 12


def test_timeout_applies_to_connect_read_and_write():
    times = []

    def response(request):
        times.append(request.extensions["timeout"])
        return httpx2.Response(200)

    with Client(A, transport=httpx2.MockTransport(response)) as client:
        run_blocking(
            client.connections.fetch(NodeRequest(A, Request("POST", "/logs", body=b"x"), 3.0))
        )
    assert times == [{"connect": 3.0, "read": 3.0, "write": 3.0, "pool": None}]


def test_a_large_body_arrives_whole(make_client):
    cluster = FakeCluster()
    texts = ["x" * 1_000_000, "y" * 1_000_000]
    with served(cluster) as url, make_client(url) as client:
        assert list(client.append_many(texts).ids) == [1, 2]
    assert cluster.messages == texts


def test_append_with_retry_for_outlasts_its_timeout_and_reports_retries():
    stepper = Stepper(retry_for_s=0.0)
    operation = stepper.calls.append("x", timeout=1, retry_for=30)
    step(operation)
    stepper.now = 11.0
    assert isinstance(step(operation, TIMED_OUT), Pause)
    assert [str(error) for error in stepper.retries] == ["http://a: the request timed out"]
    step(operation)
    again = sent(step(operation, health(1)))
    assert fields(again)["timeout"] == 0
    stepper.now = 42.0
    with pytest.raises(InDoubtError):
        step(operation, TIMED_OUT)


def test_retry_for_does_not_apply_to_a_node_that_was_never_reached():
    stepper = Stepper(retry_for_s=0.0)
    stepper.calls.nodes.last_appended_id = None
    operation = stepper.calls.append("x", retry_for=30)
    step(operation)
    with pytest.raises(UnreachableError):
        step(operation, TransportFailure(A, "refused", may_have_arrived=False))


def test_wait_for_polls_until_its_timeout_expires():
    stepper = Stepper()
    operation = stepper.calls.wait_for(7, w=2, timeout=40)
    assert sent(step(operation)).request.path == "/logs/7/acks?w=2&wait=30.0"
    stepper.now = 30.0
    assert (
        sent(step(operation, NodeResponse(A, 200, {}, NOT_MET))).request.path
        == "/logs/7/acks?w=2&wait=10.0"
    )
    stepper.now = 40.0
    assert not finish(operation, NodeResponse(A, 200, {}, NOT_MET)).is_met


def test_failure_does_not_extend_the_timeout_of_wait_for():
    stepper = Stepper()
    operation = stepper.calls.wait_for(7, timeout=2)
    assert sent(step(operation)).request.path == "/logs/7/acks?wait=2.0"
    stepper.now = 1.5
    step(operation, TransportFailure(A, "broken", may_have_arrived=True))
    again = sent(step(operation))
    assert again.request.path == "/logs/7/acks?wait=0.5"
    assert again.read_timeout_s == 0.5 + RESPONSE_GRACE_S
    stepper.now = 1.75
    last = sent(step(operation, NodeResponse(A, 200, {}, NOT_MET)))  # the node responds early
    assert last.request.path == "/logs/7/acks?wait=0.25"
    stepper.now = 2.5
    with pytest.raises(UnreachableError):  # the timeout is not extended
        step(operation, TransportFailure(A, "broken", may_have_arrived=True))


def test_fresh_read_sends_the_remaining_timeout():
    stepper = Stepper()
    operation = stepper.calls.get(7, min_id=7, timeout=5, max_lag=0.25, level="master")
    query = "with=all&min_id=7&max_lag_ms=250&level=master&timeout="
    assert sent(step(operation)).request.path == f"/logs/7?{query}5.0"
    stepper.now = 3.0
    assert isinstance(step(operation, BEHIND), Pause)
    assert sent(step(operation)).request.path == f"/logs/7?{query}2.0"
    stepper.now = 5.0
    with pytest.raises(NotFreshError):
        step(operation, BEHIND)


@pytest.mark.parametrize(
    ("max_lag", "level", "query"),
    [
        (0.25, None, "max_lag_ms=250&timeout=0.5"),
        (None, "master", "level=master&timeout=0.5"),
        (None, "committed", None),
        (None, None, None),
    ],
)
def test_every_freshness_option_sends_the_timeout(max_lag, level, query):
    calls = Stepper().calls
    operation = calls.get(7, details=False, min_id=0, max_lag=max_lag, level=level, timeout=0.5)
    assert sent(step(operation)).request.path == (
        "/logs/7" if query is None else f"/logs/7?{query}"
    )


def url_and_timeout(call):
    return call.url, call.request.path.rpartition("timeout=")[2]


def test_read_tries_the_next_node_after_a_silent_one_and_then_prefers_it():
    stepper = Stepper(A, B)
    operation = stepper.calls.get(7, min_id=7, timeout=2)
    assert sent(step(operation)).url == A
    stepper.now = 10.25
    assert url_and_timeout(
        sent(step(operation, TransportFailure(A, "no answer", may_have_arrived=True)))
    ) == (B, "0.25")
    again = stepper.calls.get(7, min_id=7, timeout=2)
    assert sent(step(again)).url == B


def test_fresh_read_shares_its_timeout_between_nodes():
    stepper = Stepper(A, B)
    operation = stepper.calls.get(7, min_id=7, timeout=2)
    requests = [sent(step(operation))]
    for now, node in [(0.25, B), (0.5, A), (1.0, B), (1.5, A), (2.0, B)]:
        stepper.now = now
        effect = step(operation, BEHIND)
        requests.append(sent(step(operation) if isinstance(effect, Pause) else effect))
        assert requests[-1].url == node
    assert list(map(url_and_timeout, requests)) == [
        (A, "0.25"), (B, "0.25"), (A, "0.5"), (B, "0.5"), (A, "0.5"), (B, "0.0"),
    ]  # fmt: skip
    assert requests[0].read_timeout_s == 2 + RESPONSE_GRACE_S
    with pytest.raises(NotFreshError):
        step(operation, BEHIND)


def test_long_retry_after_from_one_node_does_not_delay_the_others():
    operation = Stepper(A, B).calls.get(7)
    step(operation)
    step(operation, TransportFailure(A, "refused", may_have_arrived=False))
    assert step(operation, NodeResponse(B, 503, {"retry-after": "25"}, b"")) == Pause(2.0)


@pytest.mark.parametrize("retry_for_s", [0.0, 0.1])
def test_waiting_for_freshness_does_not_use_up_the_retry_budget(retry_for_s):
    stepper = Stepper(A, B, retry_for_s=retry_for_s)
    operation = stepper.calls.get(7, min_id=7)
    effect = step(operation)
    assert url_and_timeout(sent(effect))[1] == "0.25"
    while True:
        stepper.now += float(url_and_timeout(sent(effect))[1])
        if stepper.now >= 10.0:
            break
        effect = step(operation, BEHIND)
        if isinstance(effect, Pause):
            effect = step(operation)
    with pytest.raises(NotFreshError):
        deque(iter(lambda: step(operation, BEHIND), None))


def test_stream_parser_is_independent_of_chunk_boundaries():
    data = '\n{"id":1,"message":"a\\n"}\n\n{"id":2,"message":"ы"}\n{"id":3,"message":""}\n'.encode()
    for size in range(1, 40):
        lines = EntryStreamDecoder()
        cuts = [data[at : at + size] for at in range(0, len(data), size)]
        found = [(entry.id, entry.message) for cut in cuts for entry in lines.feed(cut)]
        assert found == [(1, "a\n"), (2, "ы"), (3, "")], size


def test_stream_parser_rejects_a_line_that_is_not_an_entry():
    with pytest.raises(NotANodeError):
        EntryStreamDecoder().feed(b'{"id":"1"}\n')


# --- following ----------------------------------------------------------------------------------

HEALTH = NodeResponse(A, 200, {}, b'{"role":"master","status":"ok","log_id":"one"}')
REFUSED = TransportFailure(A, "refused", may_have_arrived=False)


class Subscriber:
    """A subscriber that is driven step by step."""

    def __init__(self, stepper, *, retry_for=None):
        self.table = stepper
        self.entries = stepper.calls.follow(1, retry_for=retry_for)
        self.stream = Stream()
        assert finish(anext(self.entries), None).position == 1
        self._advance()

    def _advance(self):
        self._next = self.entries.__anext__()
        self.wanted = self._next.send(None)

    def send(self, outcome):
        self.wanted = self._next.send(outcome)
        return self.wanted

    def take(self, line, *, busy_s=0):
        """Feed `line` to the stream and return the number of entries that it yields."""
        with pytest.raises(StopIteration) as ended:
            self._next.send(line)
        self.table.now += busy_s
        self._advance()
        return len(ended.value.value)

    def open(self):
        assert isinstance(self.wanted, NodeRequest)
        assert isinstance(self.send(HEALTH), Open)
        self.stream = Stream()
        assert isinstance(self.send(self.stream), NextChunk)

    def break_off(self):
        """End the stream and return the backoff, which has then elapsed."""
        seconds = self.pass_pause(b"")
        assert self.stream.is_closed
        return seconds

    def fail(self):
        assert isinstance(self.wanted, NodeRequest)
        return self.pass_pause(REFUSED)

    def pass_pause(self, outcome):
        pause = self.send(outcome)
        assert isinstance(pause, Pause)
        self.table.now += pause.seconds
        self.send(None)
        return pause.seconds


def test_follow_retries_forever_once_it_has_reached_a_node():
    following = Subscriber(Stepper(retry_for_s=1.0))
    following.open()
    following.break_off()
    for _ in range(20):
        following.table.now += 1000
        following.fail()


def test_follow_gives_up_after_retry_for_without_a_node():
    following = Subscriber(Stepper(retry_for_s=1.0), retry_for=60.0)
    following.open()
    following.table.now += 1000  # Only heartbeats arrive, which show that the node is alive.
    following.break_off()
    following.table.now += 59
    following.fail()
    following.table.now += 60
    with pytest.raises(UnreachableError):
        following.send(REFUSED)


@pytest.mark.parametrize("pauses", [[16], [1] * 16])
def test_follow_blames_a_node_that_dropped_a_slow_caller_only_if_reconnecting_fails(pauses):
    following = Subscriber(Stepper(), retry_for=0)
    following.open()
    for entry_id, busy_s in enumerate(pauses, 1):
        following.take(b'{"id":%d,"message":""}\n' % entry_id, busy_s=busy_s)
    assert isinstance(following.send(b""), NodeRequest)
    with pytest.raises(UnreachableError, match="refused"):
        following.send(REFUSED)


def test_follow_resets_its_backoff_after_receiving_entries():
    following = Subscriber(Stepper())
    pauses = [following.fail() for _ in range(4)]
    following.open()
    pauses.append(following.break_off())
    following.open()
    assert following.take(b'{"id":1,"message":""}\n') == 1
    assert isinstance(following.wanted, NextChunk)
    pauses.append(following.break_off())
    assert pauses == [0.05, 0.1, 0.2, 0.4, 0.8, 0.05]
