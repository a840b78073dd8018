"""A node's events and per-second metrics, derived from health samples and a fake clock."""

from dataclasses import replace

import pytest
from msgspec import structs

from replog.core.types import EntryId, Epoch, Tick
from replog.node.monitoring.status import Role, SecondaryHealth, VotingHealth
from replog.node.monitoring.timeline import (
    EVENTS_MAX,
    HISTORY_SECONDS_MAX,
    LAG_THRESHOLD_S,
    LOG_GROWTH_SAMPLES_MAX,
    LatencyHistogram,
    LogGrowthHistory,
    Timeline,
)
from replog.node.pending_requests import CLOCK_JUMP_THRESHOLD_MS, TickClock
from tests.http.fake_node import HEALTH, URLS

MASTER, ONE, _ = URLS


class SampledMaster:
    """A master with one secondary, and its timeline."""

    def __init__(self):
        self.now = 100.0
        self.last_id = 0
        self.copy = SecondaryHealth(ONE, None, "HEALTHY", "streaming", EntryId(0), 0, 0.0, 0.0)
        self.timeline = Timeline(
            MASTER, clock=lambda: self.now, wall_ms=lambda: round(self.now * 1000)
        )

    def sample(self, after_s=0.05, *, status="ok", **changed):
        self.now += after_s
        self.copy = replace(self.copy, **changed)
        health = replace(
            HEALTH, last_id=EntryId(self.last_id), secondaries=(self.copy,), status=status
        )
        self.timeline.sample(health)

    def new_events(self):
        return [(one.node, one.kind) for one in self.timeline.events_after(0)]


def test_lagging_secondary_is_reported_behind_until_it_catches_up():
    node = SampledMaster()
    node.sample()
    node.last_id = 12
    node.sample()
    node.sample(LAG_THRESHOLD_S / 2)
    assert node.new_events() == [(MASTER, "started"), (ONE, "link-up")]
    node.sample(LAG_THRESHOLD_S)
    assert node.timeline.lag_ms(EntryId(0)) == 1500
    node.sample(0.8, last_id=EntryId(7))
    assert node.new_events()[2:] == [(ONE, "behind")]
    node.sample(last_id=EntryId(12))
    caught_up = node.timeline.events_after(0)[-1]
    assert (caught_up.kind, caught_up.entries) == ("caught-up", 12)
    assert caught_up.seconds == pytest.approx(2.35)
    assert node.timeline.lag_ms(EntryId(12)) == 0


def test_each_state_change_produces_one_event():
    node = SampledMaster()
    for link in ("down", "greeting", "proving", "streaming", "proving", "repairing", "streaming"):
        node.sample(link=link)
        node.sample()
    node.sample(delay_s=1.5)
    node.sample(link="down", status="disk-full")
    node.sample(status="stopping")
    assert node.new_events() == [
        (MASTER, "started"),
        (ONE, "link-up"),
        (ONE, "damage"),
        (ONE, "repaired"),
        (ONE, "delay"),
        (MASTER, "disk-full"),
        (ONE, "link-lost"),
        (MASTER, "stopping"),
    ]


def test_candidate_records_each_election_once():
    timeline = Timeline(ONE)

    def sample(epoch, role, *votes):
        voting = VotingHealth(3, 2, 2, None, votes or None)
        timeline.sample(
            replace(HEALTH, secondaries=(), epoch=Epoch(epoch), role=role, voting=voting)
        )

    sample(1, Role.SECONDARY)
    sample(2, Role.SECONDARY, ONE)
    sample(2, Role.SECONDARY)
    sample(3, Role.SECONDARY, ONE)
    for _ in range(2):
        sample(3, Role.MASTER, ONE, MASTER)
    sample(4, Role.SECONDARY)
    assert [(event.node, event.kind) for event in timeline.events_after(0)] == [
        (ONE, "started"),
        (ONE, "election"),
        (ONE, "election"),
        (MASTER, "vote"),
        (ONE, "elected"),
        (ONE, "deposed"),
    ]


def test_events_are_paged_by_sequence_number_when_the_clock_stands_still():
    node = SampledMaster()
    for number in range(1, EVENTS_MAX + 50):
        node.sample(0.0, delay_s=float(number))
    events = node.timeline.events_after(0)
    assert len(events) == EVENTS_MAX
    numbers = [event.seq for event in events]
    assert numbers == sorted(set(numbers))
    assert node.timeline.events_after(numbers[-3]) == events[-2:]


def test_metrics_are_per_second_and_only_recent_seconds_are_kept():
    node = SampledMaster()
    node.sample()
    node.timeline.record_appends(0.002, 3)
    node.timeline.record_appends(0.04, 1)
    node.timeline.record_fsync(0.001)
    node.timeline.record_replication(ONE, 0.003)
    node.sample(1.0)
    [second] = node.timeline.seconds_after(0)
    assert (second.t, second.appends, second.batches) == (100, 4, 1)
    assert second.append_ms is not None
    assert second.append_ms.p50 == pytest.approx(2, rel=0.11)
    assert second.append_ms.p99 == pytest.approx(40, rel=0.11)
    assert second.copy_ms == {ONE: pytest.approx(3, rel=0.11)}
    node.last_id = 7
    for _ in range(HISTORY_SECONDS_MAX + 5):
        node.sample(1.0)
    seconds = node.timeline.seconds_after(0)
    assert len(seconds) == HISTORY_SECONDS_MAX
    assert structs.replace(seconds[-1], t=0) == structs.replace(seconds[-2], t=0)
    assert node.timeline.seconds_after(seconds[-1].t - 1) == seconds[-1:]


def test_each_second_counts_only_its_new_entries():
    node = SampledMaster()
    node.last_id = 1000
    for last_id in (1000, 1007, 1007, 1010):
        node.last_id = last_id
        node.sample(1.0)
    assert [one.entries for one in node.timeline.seconds_after(0)] == [0, 7, 0, 3]


def test_growth_history_covers_the_whole_run_in_bounded_memory():
    growth = LogGrowthHistory()
    for number in range(100_000):
        growth.record(EntryId(number * 3), float(number))
    assert len(growth._ids) <= LOG_GROWTH_SAMPLES_MAX
    for held in (0, 150_000, 290_000, 299_000, 299_990):
        expected = 99_999 - (held // 3 + 1)
        assert growth.lag_s(EntryId(held), 99_999.0) == pytest.approx(expected, rel=0.03, abs=2)
    assert growth.lag_s(EntryId(299_997), 99_999.0) == 0


@pytest.mark.parametrize("seconds", [0.0, 0.000_02, 0.5, 3600.0, 1e9])
def test_histogram_has_a_bucket_for_any_duration(seconds):
    durations = LatencyHistogram()
    assert durations.percentiles() is None
    durations.add(seconds)
    found = durations.percentiles()
    assert found is not None
    assert found.p50 == found.p99
    if 0.000_01 < seconds < 4000:
        assert found.p50 == pytest.approx(seconds * 1000, rel=0.11)


# --- times of day in receipts -----------------------------------------------------------

TICK = Tick(50)


def reported_times(samples):
    """Return the timestamp reported for `TICK` at each (tick, wall-clock time) pair."""
    wall = iter([wall_ms for _, wall_ms in samples])
    times = TickClock(lambda: next(wall))
    return [times.format_tick(TICK, now=Tick(now)) for now, _ in samples]


def test_event_timestamp_is_stable_when_ticks_are_late():
    """Real time passes between ticks, and ticks arrive late on a busy node."""
    reported = reported_times(
        [(100, 10_003), (100, 10_009), (117, 10_180), (300, 12_090), (310, 13_002)]
    )
    assert set(reported) == {"1970-01-01T00:00:09.503Z"}


@pytest.mark.parametrize("set_by_ms", [-3_600_000, CLOCK_JUMP_THRESHOLD_MS + 1, 3_600_000])
def test_event_timestamps_follow_a_clock_adjustment(set_by_ms):
    noon_ms = 12 * 3_600_000
    before, after, again = reported_times(
        [(100, noon_ms), (200, noon_ms + 1000 + set_by_ms), (300, noon_ms + 2007 + set_by_ms)]
    )
    assert before == "1970-01-01T11:59:59.500Z"
    assert after == again != before
