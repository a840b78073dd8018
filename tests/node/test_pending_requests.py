"""Requests that wait for the core, as a unit: what is asked at once leaves nothing behind."""

import asyncio
from itertools import count

import pytest

from replog.core.effects import AnswerRead, Pending, RefusalReason, Refused, Stored
from replog.core.events import AppendRequested, AppendsRequested, ReadRequested, RequestAbandoned
from replog.core.types import EntryId
from replog.node.pending_requests import GATHERED_ENTRIES_MAX, NodeFailedError, PendingRequests
from replog.node.status import ANY, ReadPoint
from tests.support.waiting import DEADLINE_S


class Core:
    """Answers reads at once, or never."""

    def __init__(self, *, answers):
        self.answers = answers
        self.events = []
        self.clients = PendingRequests(self.handle, measured=lambda seconds, appends: None)

    def handle(self, *events):
        self.events += events
        for event in events:
            if self.answers and isinstance(event, ReadRequested):
                answer = AnswerRead(event.request, EntryId(7), True, True, None)
                self.clients.answer_read(answer)


async def test_a_read_point_at_once_is_the_one_that_is_waited_for():
    core = Core(answers=True)
    point = core.clients.read_point_now()
    assert point == ReadPoint(EntryId(7), has_master=True)
    assert point == await core.clients.read_point(ANY)
    assert [type(event) for event in core.events] == [ReadRequested] * 2


async def test_a_read_that_would_wait_is_taken_back():
    core = Core(answers=False)
    assert core.clients.read_point_now() is None
    asked, left = core.events
    assert isinstance(asked, ReadRequested)
    assert left == RequestAbandoned(asked.request)
    core.clients.answer_read(AnswerRead(asked.request, EntryId(7), True, True, None))


async def test_a_node_that_failed_has_no_read_point():
    core = Core(answers=True)
    core.clients.give_up("a defect")
    assert core.clients.read_point_now() is None
    assert core.events == []
    with pytest.raises(NodeFailedError):
        await core.clients.read_point(ANY)


# --- appends from their arrival to the core and back ------------------------------------

STORED = Stored(EntryId(1), EntryId(1), 3, 3)


class Heard:
    """Stands for the stepper; `appends` are the requests of each event with appends.

    Attributes:
        measured: how many appends were measured as one.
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


def _run(story):
    """Runs the story under a clock that moves 0.1 ms a look, however busy the machine is."""

    async def run():
        looks = count()
        asyncio.get_running_loop().time = lambda: next(looks) / 10_000
        heard = Heard()
        async with asyncio.timeout(DEADLINE_S):
            await story(heard, PendingRequests(heard.handle, measured=heard.take_measure))

    asyncio.run(run())


def _nobody(outcome):
    del outcome


def _begin(clients, answered=_nobody, *, messages=(b'"x"',)):
    return clients.begin_append(
        messages, keys=(), expect=None, concern=None, timeout_s=None, answered=answered
    )


async def _handed_over(heard, events):
    while len(heard.appends) < events:  # noqa: ASYNC110 - there is no event of it
        await asyncio.sleep(0)


def test_appends_that_arrive_together_are_one_event():
    async def story(heard, clients):
        requests = [_begin(clients) for _ in range(3)]
        assert heard.appends == []
        await _handed_over(heard, 1)
        assert heard.appends == [requests]

    _run(story)


def test_those_that_arrive_turn_by_turn_are_waited_for_within_bounds():
    async def story(heard, clients):
        requests = [_begin(clients), _begin(clients)]
        while not heard.appends:
            await asyncio.sleep(0)
            requests.append(_begin(clients))
        assert heard.appends == [requests[:-1]]
        assert len(requests) > 3, "each turn brought one more"
        await _handed_over(heard, 2)
        assert heard.appends[1] == requests[-1:]

    _run(story)


def test_a_lone_client_waits_for_no_empty_turn():
    async def story(heard, clients):
        request = _begin(clients)
        await asyncio.sleep(0)
        assert heard.appends == [[request]]
        second = _begin(clients)  # while the first one waits: it is not alone
        await asyncio.sleep(0)
        assert heard.appends == [[request]]
        await _handed_over(heard, 2)
        for each in (request, second):
            clients.answer_append(each, STORED)
        await asyncio.sleep(0)
        pair = [_begin(clients), _begin(clients)]
        await _handed_over(heard, 3)
        for each in pair:
            clients.answer_append(each, STORED)
        await asyncio.sleep(0)
        _begin(clients)  # alone, but there were two the last time: others may follow
        await asyncio.sleep(0)
        assert heard.appends[2:] == [pair]
        await _handed_over(heard, 4)

    _run(story)


def test_a_long_append_takes_what_came_before_it_along_at_once():
    async def story(heard, clients):
        first = _begin(clients)
        second = _begin(clients, messages=(GATHERED_ENTRIES_MAX + 1) * (b'"x"',))
        assert heard.appends == [[first, second]]
        third = _begin(clients)
        await _handed_over(heard, 2)
        assert heard.appends[1:] == [[third]]

    _run(story)


def test_who_hangs_up_before_the_core_hears_is_not_handed_over():
    async def story(heard, clients):
        gone, stays = _begin(clients), _begin(clients)
        clients.abandon(gone)
        await _handed_over(heard, 1)
        assert heard.appends == [[stays]]
        assert RequestAbandoned(gone) in heard.events

    _run(story)


def test_outcomes_are_told_later_in_order_and_not_to_who_hung_up():
    async def story(heard, clients):
        told = []
        requests = [_begin(clients, lambda _, n=n: told.append(n)) for n in range(4)]
        await _handed_over(heard, 1)
        for request in requests:
            clients.answer_append(request, STORED)
        assert told == []
        clients.abandon(requests[1])
        await asyncio.sleep(0)
        assert told == [0, 2, 3]

    _run(story)


def test_appends_that_are_answered_together_as_stored_are_measured_as_one():
    async def story(heard, clients):
        requests = [_begin(clients) for _ in range(4)]
        await _handed_over(heard, 1)
        receipt = clients.begin_acks(
            EntryId(1), concern=None, timeout_s=None, answered=lambda _: None
        )
        refused = Refused(RefusalReason.DISK_FULL, "planted by the test")
        outcomes = (STORED, refused, Pending(EntryId(1), EntryId(1), 3, ()), STORED, STORED)
        for request, outcome in zip((*requests, receipt), outcomes, strict=True):
            clients.answer_append(request, outcome)
        await asyncio.sleep(0)
        assert heard.measured == [3]

    _run(story)


def test_who_fails_to_take_an_outcome_keeps_it_from_nobody_else():
    async def story(heard, clients):
        said = []
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: said.append(str(context["exception"])))

        def fail(outcome):
            del outcome
            raise RuntimeError("planted by the test")

        told = []
        requests = [_begin(clients, fail), _begin(clients, told.append)]
        await _handed_over(heard, 1)
        for request in requests:
            clients.answer_append(request, STORED)
        while not told:  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert said == ["planted by the test"]

    _run(story)


def test_after_a_defect_nobody_knows_and_who_comes_is_refused():
    async def story(heard, clients):
        told = []
        _begin(clients, told.append)
        clients.give_up("planted by the test")
        _begin(clients, told.append)
        while len(told) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0)
        refused = told[1]
        assert told[0] is None
        assert isinstance(refused, Refused)
        assert refused.reason is RefusalReason.STOPPING
        assert heard.appends == []

    _run(story)
