"""Which requests the `Combiner` groups, and what each caller gets. The network is a function.

The first request of a burst is sent alone. test_combining.py uses a client and a real node.
"""

import asyncio
import json
from uuid import uuid4

import pytest

from replog.client.errors import ClosedError
from replog.client.network.combining import (
    GROUP_BYTES_MAX,
    GROUP_REQUESTS_MAX,
    Combiner,
    can_combine,
)
from replog.client.wire import (
    HEALTH_REQUEST,
    AppendParameters,
    NodeRequest,
    NodeResponse,
    Request,
    TransportFailure,
    Watch,
    append_request,
)
from tests.client.stepper import A, B
from tests.support.virtual_time import new_event_loop

ALONE = NodeResponse(A, 200, {}, b"the response to a single request")
HEALTH = NodeRequest(A, HEALTH_REQUEST, 10)


@pytest.fixture
def anyio_backend():
    """In virtual time, a test fails at once if a caller would wait forever."""
    return "asyncio", {"loop_factory": new_event_loop}


def append(*, url=A, message="x", key=None, read_timeout_s=10, watch=None, **options):
    request = append_request(message, key or uuid4().hex, AppendParameters(**options))
    return NodeRequest(url, request, read_timeout_s, watch=watch)


def appends(count):
    return [append() for _ in range(count)]


def entry_count(call):
    body = json.loads(call.request.body or b"{}")
    return len(body) if isinstance(body, list) else 1


class Network:
    """Gives each batch the ids from 11 on, or else `outcome`.

    Attributes:
        is_open: a batch waits until this is set.
        batch_tasks: receives the task that sends a batch.
    """

    def __init__(self, outcome=None):
        self.outcome = outcome
        self.calls = []
        self.is_open = asyncio.Event()
        self.is_open.set()
        self.batch_tasks = asyncio.Queue()
        self.combiner = Combiner(self._fetch)

    async def _fetch(self, call):
        self.calls.append(call)
        await asyncio.sleep(0)
        if (count := entry_count(call)) == 1:
            return ALONE
        self.batch_tasks.put_nowait(asyncio.current_task())
        await self.is_open.wait()
        if isinstance(self.outcome, Exception):
            raise self.outcome
        body = json.dumps({"first": 11, "last": 10 + count}).encode()
        return self.outcome or NodeResponse(call.url, 200, {}, body)

    @property
    def sizes(self):
        return [entry_count(call) for call in self.calls]

    def start(self, calls):
        """Start a burst after one request that goes alone, and return the tasks of `calls`."""
        self.tasks = [asyncio.create_task(self.combiner.fetch(call)) for call in [append(), *calls]]
        return self.tasks[1:]

    async def outcomes(self):
        return (await asyncio.gather(*self.tasks, return_exceptions=True))[1:]

    async def send(self, calls):
        self.start(calls)
        return await self.outcomes()


def ids(outcomes):
    return [json.loads(outcome.body)["log"]["id"] for outcome in outcomes]


# --- forming groups ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, True),
        ({"w": 2}, True),
        ({"w": "majority"}, True),
        ({"w": "2"}, False),
        ({"expect": 0}, False),
        ({"retry_after_id": 0}, False),
    ],
    ids=str,
)
def test_append_can_be_combined_only_if_it_means_the_same_in_a_batch(options, expected):
    assert can_combine(append(**options)) == expected


def test_health_requests_are_the_only_reads_that_can_be_combined():
    assert can_combine(HEALTH)
    assert not can_combine(NodeRequest(A, Request("GET", "/logs"), 10))


async def test_each_burst_sends_its_first_append_at_once_and_the_others_together():
    network = Network()
    for _ in range(2):
        assert ids(await network.send(appends(3))) == [11, 12, 13]
    assert network.sizes == [1, 3, 1, 3]


async def test_append_without_a_companion_is_sent_unchanged():
    network, call = Network(), append()
    assert await network.send([call]) == [ALONE]
    assert network.calls[1:] == [call]


async def test_health_requests_share_one_response():
    network = Network()
    assert await network.send([HEALTH] * 3) == [ALONE] * 3
    assert network.calls[1:] == [HEALTH]


@pytest.mark.parametrize(
    ("other", "sizes"),
    [
        ({"url": B}, [1, 2, 1]),
        ({"w": 1}, [1, 2, 1]),
        ({"timeout_s": 1}, [1, 2, 1]),
        ({"read_timeout_s": 11}, [1, 2, 1]),
        ({"read_timeout_s": None}, [1, 2, 1]),
        ({"key": "k"}, [1, 2, 1]),
        ({"read_timeout_s": 10.001}, [1, 3]),
    ],
    ids=str,
)
async def test_appends_share_a_request_only_with_equal_settings_and_distinct_keys(other, sizes):
    network = Network()
    await network.send([append(key="k"), append(), append(**other)])
    assert network.sizes == sizes


async def test_full_group_is_followed_by_another():
    network = Network()
    await network.send(appends(GROUP_REQUESTS_MAX + 2))
    assert network.sizes == [1, GROUP_REQUESTS_MAX, 2]


async def test_group_stays_within_its_size_in_bytes():
    message = "x" * (GROUP_BYTES_MAX // 4 - len(append(message="").request.body))
    network = Network()
    await network.send([append(message=message) for _ in range(6)])
    assert network.sizes == [1, 4, 2]


# --- outcomes ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "outcome",
    [
        TransportFailure(A, "broken off", may_have_arrived=True),
        NodeResponse(A, 503, {}, b"{}"),
        NodeResponse(A, 200, {}, b'{"first": 11, "last": 11}'),
        LookupError("no mock matches"),
    ],
    ids=["lost", "unavailable", "too few ids", "exception"],
)
async def test_failure_of_the_shared_request_reaches_every_caller(outcome):
    network = Network(outcome)
    assert await network.send(appends(2)) == [outcome] * 2
    assert network.sizes == [1, 2]


@pytest.mark.parametrize("outcome", [NodeResponse(A, 422, {}, b"{}"), ClosedError("closed")])
async def test_appends_are_sent_alone_if_their_batch_stored_nothing(outcome):
    assert await Network(outcome).send(appends(2)) == [ALONE] * 2


@pytest.mark.parametrize("may_last_leave", [True, False, None])
async def test_request_leaves_a_lost_node_only_if_every_append_may(may_last_leave):
    """None stands for an append without a watch."""

    def watched(may_leave):
        watch = Watch(lambda: asyncio.sleep(0, may_leave), after_s=1)
        return append(watch=None if may_leave is None else watch)

    network = Network()
    network.is_open.clear()
    network.start([watched(True), watched(may_last_leave)])
    await network.batch_tasks.get()
    assert await network.calls[-1].watch.is_lost() == bool(may_last_leave)
    network.is_open.set()
    await network.outcomes()


# --- cancelling -------------------------------------------------------------------------------


@pytest.mark.parametrize("others", [1, 2])
async def test_append_that_is_cancelled_before_the_request_is_left_out(others):
    network = Network()
    cancelled, *_ = network.start(appends(1 + others))
    asyncio.get_running_loop().call_soon(cancelled.cancel)
    await network.outcomes()
    assert network.sizes == [1, others]
    assert cancelled.cancelled()


async def test_other_callers_keep_their_ids_if_one_is_cancelled():
    network = Network()
    network.is_open.clear()
    cancelled, *_ = network.start(appends(3))
    await network.batch_tasks.get()
    cancelled.cancel()
    await asyncio.wait([cancelled])
    network.is_open.set()
    assert ids((await network.outcomes())[1:]) == [12, 13]


async def test_shared_task_is_cancelled_once_with_its_last_callers():
    """A second cancellation could interrupt the task while it closes its connection."""
    network = Network()
    network.is_open.clear()
    callers = network.start(appends(2))
    task = await network.batch_tasks.get()
    for caller in callers:
        caller.cancel()
    await network.outcomes()
    assert task.cancelling() == 1
    await asyncio.wait([task])


async def test_appends_may_have_arrived_if_the_application_cancels_the_shared_task():
    network = Network()
    network.is_open.clear()
    network.start(appends(2))
    (await network.batch_tasks.get()).cancel()
    assert [failure.may_have_arrived for failure in await network.outcomes()] == [True, True]
