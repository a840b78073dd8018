"""The performance goals, as absolute values or ratios within a run, and their evaluation.

PURE.
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median

from benchmarks.peers.figures import Figures, Quantity
from benchmarks.peers.rows import (
    appends,
    batches,
    catch_up,
    growth,
    history,
    lookups,
    starts,
    stopped,
    visible,
)
from benchmarks.peers.systems import baseline, etcd, nats, ours

SAME = 1.1
"""What counts as the same, of figures that are to be: a tenth."""


@dataclass(frozen=True, slots=True)
class Reference:
    """A value to compare against. `text` is the name printed after "×"."""

    quantity: Quantity
    system: str
    text: str


@dataclass(frozen=True, slots=True)
class Goal:
    """A bound on one of our results, or on its ratio to another system's.

    Attributes:
        least, most: The lower or the upper bound.
    """

    quantity: Quantity
    least: float | None = None
    most: float | None = None
    against: Reference | None = None

    def text(self) -> str:
        unit = f" × {self.against.text}" if self.against else ""
        return f"≤ {self.most:,g}{unit}" if self.least is None else f"≥ {self.least:,g}{unit}"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The outcome of a goal. `value` is None if it was not measured."""

    goal: Goal
    value: float | None

    @property
    def is_missed(self) -> bool:
        least, most, value = self.goal.least, self.goal.most, self.value
        return value is not None and (
            (least is not None and value < least) or (most is not None and value > most)
        )

    def text(self) -> str:
        if self.value is None:
            return "not measured"
        return "MISSED" if self.is_missed else "met"

    def value_text(self) -> str:
        if self.value is None:
            return ""
        if self.goal.against is not None:
            return f"{self.value:.2f} ×"
        return f"{self.value:,.{self.goal.quantity.digits}f}"


def judge(goal: Goal, figures: Figures) -> Verdict:
    """Compare the bound with the median, or with the median ratio of adjacent rounds.

    Using adjacent rounds keeps a gradual slowdown of the machine out of the ratios.
    """
    own = figures.of(goal.quantity, ours.NAME)
    if goal.against is None:
        return Verdict(goal, median(own) if own else None)
    others = figures.of(goal.against.quantity, goal.against.system)
    ratios = [one / other for one, other in zip(own, others, strict=False)]
    return Verdict(goal, median(ratios) if ratios else None)


def _of(quantity: Quantity, system: str) -> Reference:
    return Reference(quantity, system, system)


def _goals_of_appends() -> list[Goal]:
    one, many, most = appends.p50_ms(1), appends.per_second(32), appends.per_second(256)
    return [
        Goal(one, most=0.6, against=_of(one, etcd.NAME)),
        Goal(appends.BY_MAJORITY_P50_MS, most=1.1, against=_of(one, etcd.NAME)),
        Goal(many, least=3, against=_of(many, etcd.NAME)),
        Goal(many, least=1.0, against=_of(many, nats.NAME)),
        Goal(many, least=30, against=_of(many, baseline.NAME)),
        Goal(most, least=3, against=_of(most, etcd.NAME)),
    ]


def _goals_of_batches() -> list[Goal]:
    published = Reference(batches.PRODUCED, nats.NAME, "JetStream's asynchronous publishing")
    return [
        Goal(batches.BATCHED, least=350_000),
        Goal(batches.BATCHED, least=20, against=published),
        Goal(batches.PRODUCED, least=200_000),
        Goal(batches.PRODUCED, least=20, against=published),
    ]


def _goals_of_history() -> list[Goal]:
    goals = []
    for batch_entries, mb_per_second in ((1_000, 350), (1, 150)):
        speed, peak = history.mb_per_second(batch_entries), history.peak_mb(batch_entries)
        short = Reference(history.short_peak_mb(batch_entries), ours.NAME, "a tenth of the log's")
        goals += [
            Goal(speed, least=mb_per_second),
            Goal(history.first_byte_ms(batch_entries), most=5),
            Goal(peak, most=SAME, against=short),
        ]
    return goals


def _goals_of_starts() -> list[Goal]:
    goals = []
    for batch_entries in (1_000, 1):
        small, large = starts.SMALL_ENTRIES, starts.LARGE_ENTRIES
        for quantity, most in ((starts.ready_s, 1.0), (starts.memory_mb, 100.0)):
            smaller = Reference(quantity(small, batch_entries), ours.NAME, "at 1 million")
            goals += [
                Goal(quantity(large, batch_entries), most=most),
                Goal(quantity(large, batch_entries), most=SAME, against=smaller),
            ]
    return goals


def all_goals() -> list[Goal]:
    """Return every goal, in the order of the rows."""

    def own(quantity: Quantity, text: str) -> Reference:
        return Reference(quantity, ours.NAME, text)

    copy = Reference(catch_up.MB_PER_SECOND, catch_up.COPY, "a copy with SHA-256 and fdatasync")
    append_p50 = own(visible.APPEND_P50_MS, "the append's")
    append_p99 = own(visible.APPEND_P99_MS, "the append's")
    return [
        *_goals_of_appends(),
        *_goals_of_batches(),
        *_goals_of_history(),
        Goal(lookups.ENTRY_READS, least=8_000),
        Goal(lookups.PAGE_READS, least=3_000),
        Goal(visible.VISIBLE_P50_MS, most=2, against=append_p50),
        Goal(visible.VISIBLE_P99_MS, most=4, against=append_p99),
        Goal(catch_up.MB_PER_SECOND, least=0.5, against=copy),
        *_goals_of_starts(),
        Goal(stopped.ONE_STOPPED, least=1.0, against=own(stopped.ALL_UP, "all up")),
        Goal(growth.LONG, least=0.95, against=own(growth.SHORT, "at 10 thousand")),
    ]
