"""The age of the oldest row, and the report of a poll that hangs."""

import pytest

from replog.tools.outbox.monitor import SIGHTINGS_MAX, RelayMonitor
from replog.tools.outbox.table import Backlog
from tests.support.waiting import wait_until


class Operator:
    """A monitor with a clock that the test advances, and the lines that it has printed."""

    def __init__(self):
        self.now, self.lines = 0.0, []
        self.monitor = RelayMonitor(self.lines.append, lambda: self.now)

    def age_at(self, now, first_id, last_id):
        self.now = now
        self.monitor.record_backlog(Backlog(last_id - first_id + 1, first_id, last_id))
        return self.monitor.oldest_row_age_s


@pytest.fixture
def operator():
    return Operator()


def test_age_counts_from_when_the_oldest_row_was_first_seen(operator):
    assert operator.monitor.oldest_row_age_s is None
    assert operator.age_at(10, first_id=1, last_id=5) == 0
    assert operator.age_at(20, first_id=1, last_id=9) == 10
    assert operator.age_at(50, first_id=6, last_id=12) == 30


def test_new_row_with_a_reused_id_is_young(operator):
    operator.age_at(10, first_id=1, last_id=5)
    operator.monitor.record_deletion(5)
    assert operator.age_at(20, first_id=1, last_id=1) == 0


def test_age_stays_exact_during_a_long_outage(operator):
    ages = [operator.age_at(now, 1, now + 1) for now in range(2 * SIGHTINGS_MAX)]
    assert ages == [*range(2 * SIGHTINGS_MAX)]


def test_poll_that_hangs_is_reported_as_an_outage(operator, monkeypatch):
    monkeypatch.setattr("replog.tools.outbox.monitor.STALL_S", 0.1)
    operator.monitor.record_success()
    with operator.monitor.watch_for_stalls():
        operator.now = 1.0
        wait_until(lambda: operator.lines, "the stall is reported")
    assert not operator.monitor.is_up
