"""Single flows, each step performed by hand: what leaves with which time, and how it ends."""

from collections import deque

import httpx2
import pytest

from replog.client.clients import Client, run
from replog.client.errors import (
    ClientError,
    InDoubtError,
    NotANodeError,
    NotFreshError,
    UnreachableError,
)
from replog.client.retry import SILENCE_S_MIN
from replog.client.wire import (
    STATUS_WITHIN_S,
    Answer,
    Call,
    Failed,
    Lines,
    Request,
)
from tests.client.fake_cluster import FakeCluster
from tests.client.fake_server import served
from tests.client.table import (
    A,
    B,
    More,
    Open,
    Pause,
    Stream,
    Table,
    end,
    fields,
    health,
    sent,
    step,
)

NOT_MET = b'{"id":7,"required":2,"met":false,"acks":[]}'
STORED = Answer(A, 200, {"log-acks": "3/3"}, b'{"status":"success","log":{"id":1,"message":"x"}}')
SILENT = Failed(A, "no answer in time", has_left=True)
BEHIND = Answer(
    A,
    504,
    {"content-type": "application/problem+json"},
    b'{"type":"/problems/not-fresh","retryable":true,"committed":6}',
)


def test_an_append_goes_on_elsewhere_where_its_node_hangs():
    table = Table(A, B)
    flow = table.calls.append("x")
    health = Request("GET", "/health")
    assert step(flow) == Call(A, health, STATUS_WITHIN_S)
    assert step(flow, SILENT) == Call(B, health, STATUS_WITHIN_S)
    append = sent(step(flow, Answer(B, 200, {}, b"{}")))
    assert (append.url, append.request.path) == (B, "/logs")
    assert end(flow, STORED).id == 1
    assert sent(step(table.calls.append("y"))).request.path == "/logs"  # it is known by now


def test_every_try_has_the_same_key_and_what_is_left_of_the_time():
    table = Table()
    flow = table.calls.append("x", timeout=10, expect=4)
    first = sent(step(flow))
    table.now = 9.5
    assert isinstance(step(flow, Failed(A, "broken", has_left=True)), Pause)
    assert sent(step(flow)).request.path == "/health"
    second = sent(step(flow, health(1)))
    table.now = 9.9375
    assert step(flow, Failed(A, "broken", has_left=True)) == Pause(0.0625)
    table.now = 10.5
    step(flow)
    third = sent(step(flow, health(1)))
    assert [fields(call)["timeout"] for call in (first, second, third)] == [1, 0.5, 0]
    assert {fields(call)["key"] for call in (first, second, third)} == {"key-1"}
    assert {fields(call)["expect"] for call in (first, second, third)} == {4}
    assert second.answer_within_s == 0.5 + SILENCE_S_MIN  # though it is the only node
    with pytest.raises(InDoubtError):  # the time of the call is up
        step(flow, Failed(A, "broken", has_left=True))


UNDECIDED = Answer(
    A,
    500,
    {"content-type": "application/problem+json"},
    b'{"type":"/problems/outcome-unknown","detail":"no majority has it yet"}',
)


@pytest.mark.parametrize("timeout", [None, 10])
def test_waiting_for_a_majority_is_no_failure(timeout):
    """A request waits for a second alone, and a client without retries for as long as another."""
    table = Table(retry_for_s=0)
    flow = table.calls.append("x", timeout=timeout)
    wanted = step(flow)
    for second in range(1, 9):
        assert sent(wanted).request.path == "/logs"
        table.now = second
        assert isinstance(step(flow, UNDECIDED), Pause)
        assert sent(step(flow)).request.path == "/health"
        wanted = step(flow, health(1))
    assert table.retries == []
    assert end(flow, STORED).id == 1


@pytest.mark.parametrize("timeout", [None, 10])
def test_an_append_that_no_majority_takes_stays_in_doubt(timeout):
    table = Table(retry_for_s=0)
    with pytest.raises(InDoubtError, match="no majority"):
        wait_in_vain(table, table.calls.append("x", timeout=timeout))
    assert table.now < (60 if timeout is None else 14)


def wait_in_vain(table, flow):
    """Perform an append for 100 s, while no majority takes it."""
    wanted = step(flow)
    while table.now < 100:
        table.now += 1
        is_append = isinstance(wanted, Call) and wanted.request.path == "/logs"
        wanted = step(flow, UNDECIDED if is_append else health(1))


def let_hang(table, flow):
    """Perform a flow to its end, while no node answers."""
    wanted = step(flow)
    while True:
        if isinstance(wanted, Pause):
            table.now += wanted.seconds
            wanted = step(flow)
        else:
            table.now += sent(wanted).answer_within_s or 0.0
            wanted = step(flow, SILENT)


@pytest.mark.parametrize("count", [1, 3, 5])
def test_a_timeout_is_kept_to_ten_seconds_though_every_node_hangs(count):
    table = Table(*(f"http://{number}" for number in range(count)))
    calls = table.calls
    for flow in (
        calls.append("x", timeout=1),
        calls.get(7, timeout=1),
        calls.wait_for(7, timeout=1),
    ):
        table.now = 0.0
        with pytest.raises(ClientError):
            let_hang(table, flow)
        assert table.now < 12


def test_a_node_that_takes_nothing_is_silent():
    times = []

    def answer(request):
        times.append(request.extensions["timeout"])
        return httpx2.Response(200)

    with Client(A, transport=httpx2.MockTransport(answer)) as client:
        run(client.connections.ask(Call(A, Request("POST", "/logs", body=b"x"), 3.0)))
    assert times == [{"connect": 3.0, "read": 3.0, "write": 3.0, "pool": None}]


def test_a_large_body_arrives_whole(make_client):
    cluster = FakeCluster()
    texts = ["x" * 1_000_000, "y" * 1_000_000]
    with served(cluster) as url, make_client(url) as client:
        assert list(client.append_many(texts).ids) == [1, 2]
    assert cluster.messages == texts


def test_with_a_time_for_retries_an_append_outlives_its_timeout_and_tells_of_them():
    table = Table(retry_for_s=0.0)
    flow = table.calls.append("x", timeout=1, retry_for=30)
    step(flow)
    table.now = 11.0
    assert isinstance(step(flow, SILENT), Pause)
    assert [str(error) for error in table.retries] == ["http://a: no answer in time"]
    step(flow)
    again = sent(step(flow, health(1)))
    assert fields(again)["timeout"] == 0
    table.now = 42.0
    with pytest.raises(InDoubtError):
        step(flow, SILENT)


def test_a_time_for_retries_is_not_spent_on_a_node_that_was_never_there():
    table = Table(retry_for_s=0.0)
    table.calls.nodes.log_at = None
    flow = table.calls.append("x", retry_for=30)
    step(flow)
    with pytest.raises(UnreachableError):
        step(flow, Failed(A, "refused", has_left=False))


def test_waiting_asks_again_until_it_is_met_or_late():
    table = Table()
    flow = table.calls.wait_for(7, w=2, timeout=40)
    assert sent(step(flow)).request.path == "/logs/7/acks?w=2&wait=30.0"
    table.now = 30.0
    assert (
        sent(step(flow, Answer(A, 200, {}, NOT_MET))).request.path == "/logs/7/acks?w=2&wait=10.0"
    )
    table.now = 40.0
    assert not end(flow, Answer(A, 200, {}, NOT_MET)).is_met


def test_a_wait_that_meets_a_failure_is_not_longer_for_it():
    table = Table()
    flow = table.calls.wait_for(7, timeout=2)
    assert sent(step(flow)).request.path == "/logs/7/acks?wait=2.0"
    table.now = 1.5
    step(flow, Failed(A, "broken", has_left=True))
    again = sent(step(flow))
    assert again.request.path == "/logs/7/acks?wait=0.5"
    assert again.answer_within_s == 0.5 + SILENCE_S_MIN
    table.now = 1.75
    last = sent(step(flow, Answer(A, 200, {}, NOT_MET)))  # a node that answers before its time
    assert last.request.path == "/logs/7/acks?wait=0.25"
    table.now = 2.5
    with pytest.raises(UnreachableError):  # no second more from there
        step(flow, Failed(A, "broken", has_left=True))


def test_a_read_asks_for_what_is_left_of_its_time_to_be_fresh():
    table = Table()
    flow = table.calls.get(7, min_id=7, timeout=5, max_lag=0.25, level="master")
    query = "min_id=7&max_lag_ms=250&level=master&timeout="
    assert sent(step(flow)).request.path == f"/logs/7?{query}5.0"
    table.now = 3.0
    assert isinstance(step(flow, BEHIND), Pause)
    assert sent(step(flow)).request.path == f"/logs/7?{query}2.0"
    table.now = 5.0
    with pytest.raises(NotFreshError):
        step(flow, BEHIND)


@pytest.mark.parametrize(
    ("max_lag", "level", "query"),
    [
        (0.25, None, "max_lag_ms=250&timeout=0.5"),
        (None, "master", "level=master&timeout=0.5"),
        (None, None, None),
    ],
)
def test_every_kind_of_freshness_is_waited_for_as_long_as_the_timeout_says(max_lag, level, query):
    flow = Table().calls.get(7, min_id=0, max_lag=max_lag, level=level, timeout=0.5)
    assert sent(step(flow)).request.path == ("/logs/7" if query is None else f"/logs/7?{query}")


def asked_of(call):
    return call.url, call.request.path.rpartition("timeout=")[2]


def test_a_node_behind_a_silent_one_has_its_time_and_is_asked_first_from_then_on():
    table = Table(A, B)
    flow = table.calls.get(7, min_id=7, timeout=2)
    assert sent(step(flow)).url == A
    table.now = 10.25
    assert asked_of(sent(step(flow, Failed(A, "no answer", has_left=True)))) == (B, "0.25")
    again = table.calls.get(7, min_id=7, timeout=2)
    assert sent(step(again)).url == B


def test_no_node_takes_the_time_in_which_another_one_may_be_fresh():
    table = Table(A, B)
    flow = table.calls.get(7, min_id=7, timeout=2)
    asked = [sent(step(flow))]
    for now, node in [(0.25, B), (0.5, A), (1.0, B), (1.5, A), (2.0, B)]:
        table.now = now
        wanted = step(flow, BEHIND)
        asked.append(sent(step(flow) if isinstance(wanted, Pause) else wanted))
        assert asked[-1].url == node
    assert list(map(asked_of, asked)) == [
        (A, "0.25"), (B, "0.25"), (A, "0.5"), (B, "0.5"), (A, "0.5"), (B, "0.0"),
    ]  # fmt: skip
    assert asked[0].answer_within_s == 2 + SILENCE_S_MIN
    with pytest.raises(NotFreshError):
        step(flow, BEHIND)


def test_a_node_that_asks_for_a_long_pause_holds_up_no_other():
    flow = Table(A, B).calls.get(7)
    step(flow)
    step(flow, Failed(A, "refused", has_left=False))
    assert step(flow, Answer(B, 503, {"retry-after": "25"}, b"")) == Pause(2.0)


@pytest.mark.parametrize(("retry_for_s", "asked_first"), [(0.0, "10.0"), (0.1, "0.25")])
def test_waiting_for_a_node_to_be_fresh_is_no_failure(retry_for_s, asked_first):
    table = Table(A, B, retry_for_s=retry_for_s)
    flow = table.calls.get(7, min_id=7)
    wanted = step(flow)
    assert asked_of(sent(wanted))[1] == asked_first
    while True:
        table.now += float(asked_of(sent(wanted))[1])
        if table.now >= 10.0:
            break
        wanted = step(flow, BEHIND)
        if isinstance(wanted, Pause):
            wanted = step(flow)
    with pytest.raises(NotFreshError):
        deque(iter(lambda: step(flow, BEHIND), None))


def test_entries_are_the_same_wherever_the_stream_is_cut():
    data = '\n{"id":1,"message":"a\\n"}\n\n{"id":2,"message":"ы"}\n{"id":3,"message":""}\n'.encode()
    for size in range(1, 40):
        lines = Lines()
        cuts = [data[at : at + size] for at in range(0, len(data), size)]
        found = [(entry.id, entry.message) for cut in cuts for entry in lines.feed(cut)]
        assert found == [(1, "a\n"), (2, "ы"), (3, "")], size


def test_a_line_that_is_no_entry_is_refused():
    with pytest.raises(NotANodeError):
        Lines().feed(b'{"id":"1"}\n')


# --- following ----------------------------------------------------------------------------------

HEALTH = Answer(A, 200, {}, b'{"role":"master","status":"ok","log_id":"one"}')
REFUSED = Failed(A, "refused", has_left=False)


class Following:
    """A follower whose steps are performed by hand."""

    def __init__(self, table, *, retry_for=None):
        self.table = table
        self.entries = table.calls.follow(1, retry_for=retry_for)
        self.stream = Stream()
        self._go_on()

    def _go_on(self):
        self._next = self.entries.__anext__()
        self.wanted = self._next.send(None)

    def send(self, outcome):
        self.wanted = self._next.send(outcome)
        return self.wanted

    def take(self, line):
        """Let the stream bring `line`; return how many entries come of it."""
        with pytest.raises(StopIteration) as ended:
            self._next.send(line)
        self._go_on()
        return len(ended.value.value)

    def open(self):
        assert isinstance(self.wanted, Call)
        assert isinstance(self.send(HEALTH), Open)
        self.stream = Stream()
        assert isinstance(self.send(self.stream), More)

    def break_off(self):
        """End the stream; return the pause after it, over already."""
        seconds = self.pass_pause(b"")
        assert self.stream.is_closed
        return seconds

    def fail(self):
        assert isinstance(self.wanted, Call)
        return self.pass_pause(REFUSED)

    def pass_pause(self, outcome):
        pause = self.send(outcome)
        assert isinstance(pause, Pause)
        self.table.now += pause.seconds
        self.send(None)
        return pause.seconds


def test_a_follower_that_reached_a_node_once_goes_on_for_ever():
    following = Following(Table(retry_for_s=1.0))
    following.open()
    following.break_off()
    for _ in range(20):
        following.table.now += 1000
        following.fail()


def test_a_follower_gives_up_after_its_own_time_without_any_node():
    following = Following(Table(retry_for_s=1.0), retry_for=60.0)
    following.open()
    following.table.now += 1000  # heartbeats alone: it is alive
    following.break_off()
    following.table.now += 59
    following.fail()
    following.table.now += 60
    with pytest.raises(UnreachableError):
        following.send(REFUSED)


def test_entries_make_the_pauses_of_a_follower_short_again():
    following = Following(Table())
    pauses = [following.fail() for _ in range(4)]
    following.open()
    pauses.append(following.break_off())
    following.open()
    assert following.take(b'{"id":1,"message":""}\n') == 1
    assert isinstance(following.wanted, More)
    pauses.append(following.break_off())
    assert pauses == [0.05, 0.1, 0.2, 0.4, 0.8, 0.05]
