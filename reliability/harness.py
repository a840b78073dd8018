"""The definition of a harness: numbered cases that pass or report a violated guarantee.

PURE.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from tests.support.prerequisites import Prerequisite

Counts = Mapping[str, int]
"""How often each event occurred in a case, such as acknowledged appends or faults."""

NOT_REACHED = "cases whose fault was not reached"
"""The count by which a case reports that it tested nothing. The results leave it out."""


class Mode(StrEnum):
    """How the cluster of a case gets its master."""

    FAILOVER = "failover"
    FIXED = "a fixed master"
    NO_CLUSTER = "no cluster"


def mode_of(case: int) -> Mode:
    """Return the usual mode of a case: failover, except in every fifth case.

    Five is coprime with the periods by which harnesses cycle through their faults, so every fault
    occurs in both modes.
    """
    return Mode.FIXED if case % 5 == 4 else Mode.FAILOVER


def always(mode: Mode) -> Callable[[int], Mode]:
    """Return the `mode_of` of a harness that has only one mode."""
    return lambda _: mode


class Violation(AssertionError):
    """A guarantee was violated. The message says which one, how, and how to reproduce it."""


@dataclass(frozen=True, slots=True)
class Harness:
    """One kind of fault, and the guarantee that must hold under it.

    Attributes:
        name: The hyphenated name, as in `python -m reliability power-cuts`.
        row: The number that orders and selects related harnesses, as `--list` shows it.
        guarantee: The guarantee that is tested, in a few words.
        method: The method, in one sentence.
        unit: What is counted, in the plural, such as "cuts" or "histories".
        cases: The number of cases in a full run. They are numbered from 0.
        per_case: The number of `unit` in one case.
        run: Runs one case in an empty directory, which is removed if the case passes. The case
            number seeds every choice. A failure raises AssertionError (Violation).
        quick: Runs a short case that has no bound on wall-clock time, for `--quick`. If its
            checks need the master to stay, it has a fixed one, because a stall causes an election.
        mode_of: Returns the mode in which `run` runs a case.
        minutes: The harness's share of a run that takes an hour.
        needs: The prerequisites of every case.
        is_parallel: Whether cases measure no times and may run concurrently.
        family: The name under which the results of several harnesses are added up, if any.
        has_counterpart: Whether another harness runs the same test in the other mode.
    """

    name: str
    row: int
    guarantee: str
    method: str
    unit: str
    cases: int
    run: Callable[[int, Path], Counts]
    quick: Callable[[Path], Counts] | None
    mode_of: Callable[[int], Mode] = mode_of
    minutes: float = 1.0
    per_case: int = 1
    needs: tuple[Prerequisite, ...] = ()
    is_parallel: bool = False
    family: str = ""
    has_counterpart: bool = False
