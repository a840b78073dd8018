"""Unit tests for the requests that wait for the core."""

import asyncio
from itertools import count
from unittest.mock import Mock

import pytest

from replog.common.observability import REPEATS_MAX, RepeatFilter
from replog.core.effects import AnswerRead, AppendPending, RefusalReason, Refused, Stored
from replog.core.events import AppendRequested, AppendsRequested, ReadRequested, RequestAbandoned
from replog.core.types import EntryId
from replog.node.monitoring.status import NO_READ_REQUIREMENTS, ReadPoint
from replog.node.pending_requests import (
    GROUPED_APPEND_ENTRIES_MAX,
    AppendCommand,
    NodeFailedError,
    PendingRequests,
)
from tests.support.waiting import DEADLINE_S


class Core:
    """A fake core that responds to reads immediately or never."""

    def __init__(self, *, answers):
        self.answers = answers
        self.events = []
        self.clients = PendingRequests(self.handle, record_latency=lambda seconds, appends: None)

    def handle(self, *events):
        self.events += events
        for event in events:
            if self.answers and isinstance(event, ReadRequested):
                answer = AnswerRead(event.request, EntryId(7), True, True, None)
                self.clients.answer_read(answer)


async def test_immediate_read_point_equals_the_awaited_one():
    core = Core(answers=True)
    point = core.clients.read_point_now()
    assert point == ReadPoint(EntryId(7), has_master=True)
    assert point == await core.clients.read_point(NO_READ_REQUIREMENTS)
    assert [type(event) for event in core.events] == [ReadRequested] * 2


async def test_immediate_read_is_abandoned_if_it_would_wait():
    core = Core(answers=False)
    assert core.clients.read_point_now() is None
    requested, abandoned = core.events
    assert isinstance(requested, ReadRequested)
    assert abandoned == RequestAbandoned(requested.request)
    core.clients.answer_read(AnswerRead(requested.request, EntryId(7), True, True, None))


async def test_a_node_that_failed_has_no_read_point():
    core = Core(answers=True)
    core.clients.fail_all("a defect")
    assert core.clients.read_point_now() is None
    assert core.events == []
    with pytest.raises(NodeFailedError):
        await core.clients.read_point(NO_READ_REQUIREMENTS)


# --- appends from arrival to outcome ----------------------------------------------------

STORED = Stored(EntryId(1), EntryId(1), 3, 3)


class EventRecorder:
    """Replaces the core driver. `appends` lists the requests of each append event.

    Attributes:
        measured: The number of appends in each measurement.
    """

    def __init__(self):
        self.events = []
        self.measured = []

    def take_measure(self, seconds, appends):
        assert 0 <= seconds < DEADLINE_S
        self.measured.append(appends)

    def handle(self, *events):
        self.events += events

    @property
    def appends(self):
        found = []
        for event in self.events:
            if isinstance(event, AppendRequested):
                found.append([event.request])
            elif isinstance(event, AppendsRequested):
                found.append([append.request for append in event.appends])
        return found


def _run(scenario):
    """Run the scenario with a clock that advances 0.1 ms per reading, regardless of load."""

    async def run():
        looks = count()
        asyncio.get_running_loop().time = lambda: next(looks) / 10_000
        recorder = EventRecorder()
        async with asyncio.timeout(DEADLINE_S):
            await scenario(
                recorder, PendingRequests(recorder.handle, record_latency=recorder.take_measure)
            )

    asyncio.run(run())


def _ignore_outcome(outcome):
    del outcome


def _begin(clients, answered=_ignore_outcome, *, messages=(b'"x"',)):
    return clients.begin_append(AppendCommand(messages), None, answered)


async def _submitted(recorder, events):
    while len(recorder.appends) < events:  # noqa: ASYNC110 - there is no event of it
        await asyncio.sleep(0)


def test_appends_that_arrive_together_are_one_event():
    async def scenario(recorder, clients):
        requests = [_begin(clients) for _ in range(3)]
        assert recorder.appends == []
        await _submitted(recorder, 1)
        assert recorder.appends == [requests]

    _run(scenario)


def test_appends_in_consecutive_loop_iterations_are_batched_up_to_a_limit():
    async def scenario(recorder, clients):
        requests = [_begin(clients), _begin(clients)]
        while not recorder.appends:
            await asyncio.sleep(0)
            requests.append(_begin(clients))
        assert recorder.appends == [requests[:-1]]
        assert len(requests) > 3, "each loop iteration added one append"
        await _submitted(recorder, 2)
        assert recorder.appends[1] == requests[-1:]

    _run(scenario)


def test_single_client_is_submitted_without_a_batching_delay():
    async def scenario(recorder, clients):
        request = _begin(clients)
        await asyncio.sleep(0)
        assert recorder.appends == [[request]]
        second = _begin(clients)  # the first is still pending, so there are two clients
        await asyncio.sleep(0)
        assert recorder.appends == [[request]]
        await _submitted(recorder, 2)
        for each in (request, second):
            clients.answer_append(each, STORED)
        await asyncio.sleep(0)
        pair = [_begin(clients), _begin(clients)]
        await _submitted(recorder, 3)
        for each in pair:
            clients.answer_append(each, STORED)
        await asyncio.sleep(0)
        _begin(clients)  # the last batch had two appends, so more may follow
        await asyncio.sleep(0)
        assert recorder.appends[2:] == [pair]
        await _submitted(recorder, 4)

    _run(scenario)


def test_large_append_flushes_earlier_appends_immediately():
    async def scenario(recorder, clients):
        first = _begin(clients)
        second = _begin(clients, messages=(GROUPED_APPEND_ENTRIES_MAX + 1) * (b'"x"',))
        assert recorder.appends == [[first, second]]
        third = _begin(clients)
        await _submitted(recorder, 2)
        assert recorder.appends[1:] == [[third]]

    _run(scenario)


def test_append_abandoned_before_submission_is_not_submitted():
    async def scenario(recorder, clients):
        gone, stays = _begin(clients), _begin(clients)
        clients.abandon(gone)
        await _submitted(recorder, 1)
        assert recorder.appends == [[stays]]
        assert RequestAbandoned(gone) in recorder.events

    _run(scenario)


def test_outcomes_are_delivered_in_order_except_to_abandoned_requests():
    async def scenario(recorder, clients):
        outcomes = []
        requests = [_begin(clients, lambda _, n=n: outcomes.append(n)) for n in range(4)]
        await _submitted(recorder, 1)
        for request in requests:
            clients.answer_append(request, STORED)
        assert outcomes == []
        clients.abandon(requests[1])
        await asyncio.sleep(0)
        assert outcomes == [0, 2, 3]

    _run(scenario)


def test_outcome_is_delivered_once_when_it_is_requested_before_the_next_iteration():
    async def scenario(recorder, clients):
        outcomes = []
        request = _begin(clients, outcomes.append)
        await _submitted(recorder, 1)
        clients.answer_append(request, STORED)
        clients.deliver_outcomes()
        assert outcomes == [STORED]
        await asyncio.sleep(0)
        assert outcomes == [STORED]

    _run(scenario)


def test_appends_answered_together_produce_one_measurement():
    async def scenario(recorder, clients):
        requests = [_begin(clients) for _ in range(4)]
        await _submitted(recorder, 1)
        receipt = clients.begin_ack_wait(
            EntryId(1), concern=None, timeout_s=None, on_outcome=lambda _: None
        )
        refused = Refused(RefusalReason.DISK_FULL, "planted by the test")
        outcomes = (STORED, refused, AppendPending(EntryId(1), EntryId(1), 3, ()), STORED, STORED)
        for request, outcome in zip((*requests, receipt), outcomes, strict=True):
            clients.answer_append(request, outcome)
        await asyncio.sleep(0)
        assert recorder.measured == [3]

    _run(scenario)


def test_failing_callback_does_not_block_other_outcomes():
    async def scenario(recorder, clients):
        errors = []
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: errors.append(str(context["exception"])))

        def fail(outcome):
            del outcome
            raise RuntimeError("planted by the test")

        outcomes = []
        requests = [_begin(clients, fail), _begin(clients, outcomes.append)]
        await _submitted(recorder, 1)
        for request in requests:
            clients.answer_append(request, STORED)
        while not outcomes:  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert errors == ["planted by the test"]

    _run(scenario)


def test_internal_error_leaves_pending_outcomes_unknown_and_refuses_new_appends():
    async def scenario(recorder, clients):
        outcomes = []
        _begin(clients, outcomes.append)
        clients.fail_all("planted by the test")
        _begin(clients, outcomes.append)
        while len(outcomes) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0)
        refused = outcomes[1]
        assert outcomes[0] is None
        assert isinstance(refused, Refused)
        assert refused.reason is RefusalReason.STOPPING
        assert recorder.appends == []

    _run(scenario)


async def test_refusals_for_a_full_disk_are_logged_only_a_few_times_per_interval(caplog):
    clients = Core(answers=False).clients
    for request in range(100):
        clients.answer_append(request, Refused(RefusalReason.DISK_FULL, "no space"))
    assert sum(map(RepeatFilter().filter, caplog.records)) == REPEATS_MAX


@pytest.mark.parametrize(
    ("reason", "level"),
    [("stopping", "INFO"), ("not-ready", "INFO"), ("superseded", "INFO"), ("disk-full", "WARNING")],
)
async def test_refusal_is_a_warning_unless_a_restart_can_cause_it(caplog, reason, level):
    caplog.set_level("INFO", "replog")
    requests = PendingRequests(Mock(), record_latency=Mock())
    requests.answer_append(1, Refused(RefusalReason(reason), "why"))
    assert [record.levelname for record in caplog.records] == [level]
