"""`order_per_topic` at a receiver with rate limits, with the real client in a simulated cluster."""

from itertools import pairwise
from math import ceil, inf

import pytest

from replog.client.consumer.options import RetryAfterError
from replog.core.consumers import FailedEntryAction, ResolveFailedEntry
from replog.core.types import TICK_S
from tests.client.consumer.handlers import Handler, fill, is_over
from tests.support.variants import slow_except


class LimitedReceiver(Handler):
    """Accepts `allowance` entries in `window_s`, either in total or of each topic.

    There are three exceptions. Topics named `refused-*` always meet a limit, those named
    `healthy-*` have none, and those named `broken-*` fail for another reason.
    """

    def __init__(self, world, allowance=5, window_s=2, *, is_shared=True, refused_for_s=3):
        super().__init__(world)
        self.allowance = allowance
        self.window_s = window_s
        self.is_shared = is_shared
        self.refused_for_s = refused_for_s
        self.windows = {}
        self.accepted = []

    async def __call__(self, entry):
        await super().__call__(entry)
        if entry.topic.startswith("refused"):
            raise RetryAfterError("429", self.refused_for_s, is_rate_limit=True)
        if entry.topic.startswith("broken"):
            raise RetryAfterError("500")
        if not entry.topic.startswith("healthy"):
            self.count_request(None if self.is_shared else entry.topic)
        self.accepted.append(entry)

    def count_request(self, key):
        now = self.world.now * TICK_S
        ends_at, used = self.windows.get(key, (-inf, 0))
        if now >= ends_at:
            ends_at = now + self.window_s
            used = 0
        if used == self.allowance:
            raise RetryAfterError("429", ceil(ends_at - now), is_rate_limit=True)
        self.windows[key] = (ends_at, used + 1)

    def seconds_until_accepted(self, count):
        started = self.world.now
        self.world.run_until(lambda: len(self.accepted) == count, within_s=60)
        return (self.world.now - started) * TICK_S

    def pauses(self, entry_id):
        times = [at for at, called_id in self.calls if called_id == entry_id]
        return [round(later - at) for at, later in pairwise(times)]


def fill_topics(world, prefix, topic_count, entries_per_topic=1):
    topics = [f"{prefix}-{number}" for number in range(topic_count)]
    fill(world, topic_count * entries_per_topic, *topics)


def start(receiver, **options):
    return receiver.world.run_process(receiver, order_per_topic=True, **options)


@pytest.mark.parametrize("workers", slow_except([1, 4], 1))
@pytest.mark.parametrize("topic_count", slow_except([6, 30], 6))
def test_backlog_arrives_in_order_at_nearly_the_rate_of_a_shared_limit(world, workers, topic_count):
    fill_topics(world, "order", topic_count, 60 // topic_count)
    receiver = LimitedReceiver(world, 5, window_s=2)
    start(receiver, workers=workers)
    assert receiver.seconds_until_accepted(60) <= 1.25 * 24
    assert len(receiver.calls) <= 140
    for topic in {entry.topic for entry in receiver.accepted}:
        ids = [entry.id for entry in receiver.accepted if entry.topic == topic]
        assert ids == sorted(set(ids))


def test_topic_that_catches_up_ends_the_backoff_of_another(world):
    fill_topics(world, "early", 1)
    receiver = LimitedReceiver(world, allowance=0, window_s=1)
    start(receiver)
    world.run_until(lambda: receiver.pauses(1) == [1, 2, 4])
    fill_topics(world, "late", 1)
    world.run_until(lambda: 2 in receiver.ids)
    receiver.allowance = 5
    assert receiver.seconds_until_accepted(2) < 3


def test_separate_limits_add_up(world):
    fill_topics(world, "customer", 6, 5)
    receiver = LimitedReceiver(world, 1, window_s=5, is_shared=False)
    start(receiver)
    assert receiver.seconds_until_accepted(30) <= 1.25 * 20


def test_refused_customers_do_not_slow_one_with_a_limit_of_its_own(world):
    fill_topics(world, "refused", 10)
    fill_topics(world, "customer", 1, 5)
    receiver = LimitedReceiver(world, 1, window_s=5, is_shared=False)
    start(receiver)
    assert receiver.seconds_until_accepted(5) <= 1.25 * 20


def test_rate_limits_delay_neither_new_entries_nor_other_retries(world):
    fill_topics(world, "broken", 1)
    fill_topics(world, "refused", 3)
    fill_topics(world, "order", 5, 4)
    receiver = LimitedReceiver(world, 1)
    start(receiver)
    for _ in range(6):
        world.run(2.3)
        fill_topics(world, "healthy", 1)
        world.run(0.5)
        assert len(world.committed_entries) in receiver.ids
    assert receiver.pauses(1) == [1, 2, 4, 8]


def test_retry_after_holds_while_other_topics_catch_up_unless_an_operator_retries(world):
    fill_topics(world, "refused", 1)
    fill_topics(world, "order", 12)
    receiver = LimitedReceiver(world, refused_for_s=300)
    start(receiver)
    assert receiver.seconds_until_accepted(12) < 8
    world.run(5.0)
    assert receiver.ids.count(1) == 1
    world.send_as_operator(ResolveFailedEntry(1, FailedEntryAction.RETRY))
    world.run(5.0)
    assert receiver.ids.count(1) == 2


def test_until_now_ends_although_a_customer_is_always_refused(world):
    fill_topics(world, "refused", 1)
    fill_topics(world, "order", 12)
    process = start(LimitedReceiver(world), until_now=True, tries=3)
    world.run_until(lambda: is_over(process))
    assert world.consumer.failed.keys() == {1}


def test_until_now_keeps_the_limit_on_attempts_while_other_topics_catch_up(world):
    fill_topics(world, "refused", 1)
    fill_topics(world, "order", 12)
    receiver = LimitedReceiver(world)
    process = start(receiver, until_now=True, tries=3)
    world.run_until(lambda: is_over(process))
    assert receiver.ids.count(1) == 3
    assert len(receiver.accepted) == 12


def test_without_the_option_a_refused_entry_occupies_only_its_worker(world):
    fill_topics(world, "refused", 1)
    fill_topics(world, "healthy", 20)
    receiver = LimitedReceiver(world, refused_for_s=60)
    world.run_process(receiver, workers=4)
    assert receiver.seconds_until_accepted(20) < 2
