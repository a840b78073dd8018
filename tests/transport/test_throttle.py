"""Catch-up traffic yields to appends, but always catches up at any append rate."""

from replog.core.events import RequestId
from replog.transport.link import THROTTLE_DELAY_S, SendThrottle


def delays(throttle, *behind, appends_come=True, waiting=None):
    longest = None if waiting is None else RequestId(waiting)
    found = [
        throttle.next_delay_s(lag=each, has_active_appends=appends_come, oldest_append=longest)
        for each in behind
    ]
    assert set(found) <= {0.0, THROTTLE_DELAY_S}
    return [rest_s > 0 for rest_s in found]


def test_frames_are_delayed_while_they_reduce_the_lag():
    assert delays(SendThrottle(), 100, 80, 79, 1) == [True] * 4


def test_frames_are_not_delayed_without_appends():
    throttle = SendThrottle()
    assert delays(throttle, 100, 80, appends_come=False) == [False] * 2
    assert delays(throttle, 80, 79) == [False, True]


def test_frames_are_not_delayed_while_the_lag_is_above_its_minimum():
    behind = (100, 100, 120, 110, 100, 99, 99, 150, 98)
    assert delays(SendThrottle(), *behind) == [bool(n) for n in (1, 0, 0, 0, 0, 1, 0, 0, 1)]


def test_follower_that_caught_up_once_is_never_throttled_again():
    assert delays(SendThrottle(), 0, 0, 5, 4, 3, 0, 1) == [False] * 7


def test_frames_are_not_delayed_while_an_append_may_be_waiting_for_them():
    throttle = SendThrottle()
    assert delays(throttle, 100, waiting=1) == [True]
    assert delays(throttle, 90, waiting=2) == [True]
    assert delays(throttle, 80, 70, waiting=2) == [False] * 2
    assert delays(throttle, 60, waiting=3) == [True]
    assert delays(throttle, 50, 40, waiting=None) == [True] * 2


def test_follower_catches_up_when_appends_outpace_throttled_frames():
    """A frame has 10 entries. While it is sent, 8 more arrive, or 14 if it is throttled."""
    throttle, behind, steps = SendThrottle(), 1000, 0
    while behind > 10:
        behind += (14 if delays(throttle, behind) == [True] else 8) - 10
        steps += 1
        assert steps < 2000, behind
