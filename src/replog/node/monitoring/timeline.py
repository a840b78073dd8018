"""Recent events and per-second metrics of a node and its links.

Events are derived by comparing successive health reports, so this module does not depend on the
core. Wall-clock times are for display only.
"""

from __future__ import annotations

import time
from bisect import bisect_left, bisect_right
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from typing import Final

from replog.core.types import NO_EPOCH, EntryId
from replog.node.monitoring.status import Health, MetricsSample, NodeEvent, Percentiles, Role
from replog.storage.format.lines import format_time

HISTORY_SECONDS_MAX: Final = 180
EVENTS_MAX: Final = 200

LAG_THRESHOLD_S: Final = 1.0
"""A secondary is reported as behind once its replication lag exceeds this time."""

LOG_GROWTH_SAMPLES_MAX: Final = 1024
SAMPLE_SPACING_TO_AGE_RATIO: Final = 1 / 50
"""Minimum time between two samples of the log's growth, as a fraction of their age.

At this resolution, a year fits into `LOG_GROWTH_SAMPLES_MAX` samples.
"""

_CONNECTED_STATES = frozenset({"streaming", "repairing"})
_DISCONNECTED_STATES = frozenset({"down", "greeting", "diverged", "refused", "alone"})
"""Link states that count as down. A link that is still connecting keeps its previous state."""


_BUCKET_BOUNDS_MS: Final = tuple(0.01 * 1.1**step for step in range(211))
"""The upper bounds of the histogram buckets, from 10 µs to over an hour."""


class LatencyHistogram:
    """A fixed-size histogram of durations, with bucket bounds 10% apart."""

    __slots__ = ("_counts", "total_s")

    def __init__(self) -> None:
        self._counts = [0] * (len(_BUCKET_BOUNDS_MS) + 1)
        self.total_s = 0.0

    def add(self, seconds: float, times: int = 1) -> None:
        self._counts[bisect_left(_BUCKET_BOUNDS_MS, seconds * 1000)] += times
        self.total_s += times * seconds

    def merge(self, other: LatencyHistogram) -> None:
        """Add the counts of `other` to this histogram."""
        self._counts = [
            count + other_count
            for count, other_count in zip(self._counts, other._counts, strict=True)
        ]
        self.total_s += other.total_s

    def cumulative_counts(self, bounds_s: Iterable[float]) -> list[int]:
        """Return the cumulative count for each bound, rounded down to a bucket boundary."""
        return [
            sum(self._counts[: bisect_right(_BUCKET_BOUNDS_MS, 1000 * bound_s)])
            for bound_s in bounds_s
        ]

    @property
    def count(self) -> int:
        return sum(self._counts)

    def percentiles(self) -> Percentiles | None:
        """Return the median and the 99th percentile, or None if the histogram is empty."""
        cumulative = list(accumulate(self._counts))
        if not cumulative[-1]:
            return None
        return Percentiles(*(_percentile_ms(cumulative, quantile) for quantile in (0.5, 0.99)))


def _percentile_ms(cumulative: list[int], quantile: float) -> float:
    index = bisect_left(cumulative, quantile * cumulative[-1])
    return float(f"{_BUCKET_BOUNDS_MS[min(index, len(_BUCKET_BOUNDS_MS) - 1)]:.3g}")


class LogGrowthHistory:
    """Records when the log grew, to measure a secondary's lag in time.

    The samples reach back to the node's start, and older ones are kept at a lower resolution.
    """

    def __init__(self) -> None:
        self._ids: list[EntryId] = []
        self._times: list[float] = []

    def record(self, last_id: EntryId, now: float) -> None:
        """Record that the log ends at `last_id` at the time `now`."""
        if self._ids and self._ids[-1] >= last_id:
            return
        self._ids.append(last_id)
        self._times.append(now)
        if len(self._ids) > LOG_GROWTH_SAMPLES_MAX:
            self._downsample(now)

    def _downsample(self, now: float) -> None:
        samples = list(zip(self._ids, self._times, strict=True))
        self._ids = []
        self._times = []
        for last_id, recorded_at in samples:
            if (
                not self._times
                or recorded_at - self._times[-1]
                >= (now - recorded_at) * SAMPLE_SPACING_TO_AGE_RATIO
            ):
                self._ids.append(last_id)
                self._times.append(recorded_at)

    def lag_s(self, last_id: EntryId, now: float) -> float:
        """Return how long ago the entry after `last_id` was added; 0 if there is none."""
        index = bisect_right(self._ids, last_id)
        return now - self._times[index] if index < len(self._ids) else 0.0


class Timeline:
    """The recent events and per-second metrics of one node.

    Attributes:
        append_latencies, fsync_latencies: append and fsync latencies since start, up to the last
            full second.
        entries: the number of entries added since start.
        epoch_changes: the number of epoch changes since start.
    """

    def __init__(
        self,
        url: str,
        *,
        clock: Callable[[], float] = time.monotonic,
        wall_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
    ) -> None:
        """`url` is the node's own URL."""
        self.append_latencies = LatencyHistogram()
        self.fsync_latencies = LatencyHistogram()
        self.entry_count = self.epoch_changes = 0
        self._epoch = NO_EPOCH
        self._current_appends = LatencyHistogram()
        self._current_fsyncs = LatencyHistogram()
        self._current_replications: defaultdict[str, LatencyHistogram] = defaultdict(
            LatencyHistogram
        )
        self._url = url
        self._clock = clock
        self._wall_ms = wall_ms
        self._second = wall_ms() // 1000
        self._last_id: EntryId | None = None
        self._growth = LogGrowthHistory()
        self._active_states: set[tuple[str, str]] = set()
        """The ongoing conditions, as pairs of a node's URL and the event kind that began them."""
        self._fell_behind: dict[str, tuple[EntryId, float]] = {}
        self._delays: dict[str, float] = {}
        self._candidate_epoch = NO_EPOCH
        self._was_master = False
        self._election_events: set[tuple[str, str]] = set()
        self._seconds: deque[MetricsSample] = deque(maxlen=HISTORY_SECONDS_MAX)
        self._events: deque[NodeEvent] = deque(maxlen=EVENTS_MAX)
        self._record_event(url, "started")

    def seconds_after(self, t: int) -> list[MetricsSample]:
        """Return the metrics of each completed second after the time `t`, oldest first."""
        return _select_newer(self._seconds, lambda second: second.t > t)

    def events_after(self, seq: int) -> list[NodeEvent]:
        """Return the events with a sequence number above `seq`, oldest first."""
        return _select_newer(self._events, lambda event: event.seq > seq)

    def lag_ms(self, last_id: EntryId | None) -> int | None:
        """Return the lag in milliseconds of a secondary whose log ends at `last_id`.

        The result is 0 if the lag is below the sampling interval, and None if `last_id` is None.
        """
        if last_id is None:
            return None
        return round(self._growth.lag_s(last_id, self._clock()) * 1000)

    # --- measuring ----------------------------------------------------------------------

    def record_appends(self, seconds: float, appends: int) -> None:
        """Record a group of acknowledged appends, with the latency of the first one."""
        self._current_appends.add(seconds, appends)

    def record_fsync(self, seconds: float) -> None:
        """Record the duration of an fsync. This is called in the disk thread."""
        self._current_fsyncs.add(seconds)

    def record_replication(self, url: str, seconds: float) -> None:
        """Record the time from sending a batch to its acknowledgement by `url`."""
        self._current_replications[url].add(seconds)

    # --- sampling -----------------------------------------------------------------------

    @property
    def has_second_ended(self) -> bool:
        """Whether `sample` is due, because it completes the metrics of each second."""
        return self._wall_ms() // 1000 != self._second

    def sample(self, health: Health) -> None:
        """Record the events since the last health sample. Call this 1 to 20 times a second."""
        now = self._clock()
        self._growth.record(health.last_id, now)
        if self._last_id is None:
            self._last_id = health.last_id
        if health.epoch > self._epoch:
            if self._epoch != NO_EPOCH:
                self.epoch_changes += 1
            self._epoch = health.epoch
        self._track_state(self._url, "damage", "repaired", is_active=bool(health.damage))
        self._track_state(self._url, "disk-full", None, is_active=health.status == "disk-full")
        self._track_state(self._url, "stopping", None, is_active=health.status == "stopping")
        self._track_delay(self._url, health.delay_s)
        self._track_election(health)
        if health.master is not None and health.master.url is not None:
            self._track_link(health.master.url, health.master.link)
        for secondary in health.secondaries:
            self._track_link(secondary.url, secondary.link)
            self._track_state(
                secondary.url, "damage", "repaired", is_active=secondary.link == "repairing"
            )
            self._track_delay(secondary.url, secondary.delay_s)
            if secondary.last_id is not None:
                self._track_lag(secondary.url, secondary.last_id, now)
        second = self._wall_ms() // 1000
        if second != self._second:
            self._end_second(health.last_id)
            self._second = second

    def _track_election(self, health: Health) -> None:
        """Record the events of an election in which this node is the candidate."""
        is_master = health.role is Role.MASTER
        if self._was_master and not is_master:
            self._record_event(self._url, "deposed")
        self._was_master = is_master
        votes = None if health.voting is None else health.voting.votes
        if votes is None:
            return
        if health.epoch != self._candidate_epoch:
            self._candidate_epoch = health.epoch
            self._election_events.clear()
        events = [(self._url, "election"), *((url, "vote") for url in votes[1:])]
        if health.role is Role.MASTER:
            events.append((self._url, "elected"))
        for event in events:
            if event not in self._election_events:
                self._election_events.add(event)
                self._record_event(*event)

    def _track_link(self, url: str, state: str) -> None:
        if state in _CONNECTED_STATES or state in _DISCONNECTED_STATES:
            self._track_state(url, "link-up", "link-lost", is_active=state in _CONNECTED_STATES)

    def _track_lag(self, url: str, last_id: EntryId, now: float) -> None:
        lag_s = self._growth.lag_s(last_id, now)
        if url not in self._fell_behind:
            if lag_s > LAG_THRESHOLD_S:
                self._fell_behind[url] = last_id, now - lag_s
                self._record_event(url, "behind")
        elif not lag_s:
            previous_id, since = self._fell_behind.pop(url)
            self._record_event(
                url, "caught-up", entries=last_id - previous_id, seconds=round(now - since, 3)
            )

    def _track_delay(self, url: str, delay_s: float | None) -> None:
        if delay_s is not None and delay_s != self._delays.get(url, 0.0):
            self._delays[url] = delay_s
            self._record_event(url, "delay", seconds=delay_s)

    def _track_state(
        self, url: str, start_kind: str, end_kind: str | None, *, is_active: bool
    ) -> None:
        """Record a `start_kind` event when a state begins, and an `end_kind` event when it ends."""
        state = (url, start_kind)
        if is_active == (state in self._active_states):
            return
        if is_active:
            self._active_states.add(state)
            self._record_event(url, start_kind)
            return
        self._active_states.remove(state)
        if end_kind is not None:
            self._record_event(url, end_kind)

    def _record_event(
        self, url: str, kind: str, *, entries: int | None = None, seconds: float | None = None
    ) -> None:
        now_ms = self._wall_ms()
        seq = max(now_ms, self._events[-1].seq + 1 if self._events else 0)
        recorded_at = format_time(now_ms).decode()
        self._events.append(NodeEvent(seq, recorded_at, url, kind, entries, seconds))

    def _end_second(self, last_id: EntryId) -> None:
        appends = self._current_appends
        syncs = self._current_fsyncs
        replications = self._current_replications
        # The disk thread may still add an fsync to the old histogram; that sample is lost.
        self._current_appends = LatencyHistogram()
        self._current_fsyncs = LatencyHistogram()
        self._current_replications = defaultdict(LatencyHistogram)
        previous_id = self._last_id
        self._last_id = last_id
        assert previous_id is not None, "`sample` sets the last id before it ends a second"
        self.entry_count += max(0, last_id - previous_id)
        self.append_latencies.merge(appends)
        self.fsync_latencies.merge(syncs)
        self._seconds.append(
            MetricsSample(
                t=self._second,
                appends=appends.count,
                entries=max(0, last_id - previous_id),
                batches=syncs.count,
                append_ms=appends.percentiles(),
                sync_ms=syncs.percentiles(),
                copy_ms=_medians(replications),
            )
        )


def _medians(replications: Mapping[str, LatencyHistogram]) -> dict[str, float]:
    by_url = {url: durations.percentiles() for url, durations in replications.items()}
    return {url: percentiles.p50 for url, percentiles in by_url.items() if percentiles is not None}


def _select_newer[Item](items: Iterable[Item], is_newer: Callable[[Item], bool]) -> list[Item]:
    return [item for item in items if is_newer(item)]
