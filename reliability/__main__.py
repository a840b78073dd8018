"""`python -m reliability` runs the harnesses for a limited time, resuming the previous run."""

from __future__ import annotations

import argparse
import math
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from reliability.harness import Harness
from reliability.journal import RESULTS, ROOT, Journal, current_commit
from reliability.progress import Progress
from reliability.registry import HARNESS_BY_NAME, HARNESSES
from reliability.report import format_counts, tested_units, update_document
from reliability.runner import run_case, run_cases, run_quick_cases
from reliability.schedule import allowance_s, due_cases
from tests.support.prerequisites import first_unmet_reason
from tests.support.skips import REQUIRE_FAULTS

DOCUMENT = ROOT / "docs/internals/testing.md"
DEFAULT_MINUTES = 60


def main(arguments: Sequence[str] | None = None) -> int:
    options = parse(arguments)
    chosen = [harness for harness in HARNESSES if is_selected(harness, options.names)]
    if options.case is not None:
        return run_single_case(chosen, options.case, options.directory)
    if options.quick:
        return run_quick(chosen, options)
    commit = current_commit()
    journals = {harness: Journal(harness, RESULTS / str(commit)) for harness in HARNESSES}
    if options.list:
        for harness in chosen:
            print_status(harness, journals[harness])
            if options.names:
                print(f"    {harness.guarantee}: {harness.method}")
        return 0
    if commit is None:
        sys.exit("results belong to a git commit: commit your changes, or use --case or --quick")
    if options.counts:
        print(format_counts([(harness, journals[harness]) for harness in chosen]))
        return 0
    try:
        run_harnesses(chosen, journals, commit, options)
    except KeyboardInterrupt:
        print("\nstopped; the same command resumes from here", file=sys.stderr)
        return 130
    if options.write:
        DOCUMENT.write_text(update_document(DOCUMENT.read_text(), commit, journals))
    for harness in chosen:
        print_status(harness, journals[harness])
    return 1 if any(journals[harness].failed_cases for harness in chosen) else 0


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m reliability",
        description="Run the harnesses of docs/internals/testing.md, resuming the previous run.",
        epilog="Results are kept in reliability/results, separately for each commit.",
    )
    parser.add_argument(
        "names", nargs="*", metavar="HARNESS", help="harness names or row numbers (default: all)"
    )
    parser.add_argument(
        "--list",
        action="store_true",
        help="list the harnesses and their progress, and describe the named ones",
    )
    parser.add_argument("--counts", action="store_true", help="print the recorded event counts")
    parser.add_argument(
        "--case", type=int, help="run only this case of one harness, without recording the result"
    )
    parser.add_argument(
        "--quick", action="store_true", help="run one short, untimed case of each harness"
    )
    parser.add_argument(
        "--minutes",
        type=float,
        help="the total time for these harnesses, including earlier runs of this commit "
        f"(default: their share of {DEFAULT_MINUTES})",
    )
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count(), help="the number of cases to run in parallel"
    )
    parser.add_argument(
        "--start-over", action="store_true", help="discard the earlier results first"
    )
    parser.add_argument("--directory", type=Path, help="the directory for the files of the cases")
    parser.add_argument(
        "--write", action="store_true", help="write this commit's results to the document"
    )
    options = parser.parse_args(arguments)
    rows = {str(harness.row) for harness in HARNESSES}
    unknown = [name for name in options.names if name not in HARNESS_BY_NAME.keys() | rows]
    if unknown:
        known = ", ".join(HARNESS_BY_NAME)
        parser.error(f"unknown harness {', '.join(unknown)}; choose from: {known}")
    if options.minutes is not None and not 0 < options.minutes < math.inf:
        parser.error("--minutes must be a positive number")
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    if options.case is not None:
        if len(options.names) != 1 or options.names[0] not in HARNESS_BY_NAME:
            parser.error("--case requires exactly one harness name")
        harness = HARNESS_BY_NAME[options.names[0]]
        if options.case not in range(harness.cases):
            parser.error(f"{harness.name} has the cases 0 to {harness.cases - 1}")
    return options


def is_selected(harness: Harness, names: Sequence[str]) -> bool:
    return not names or harness.name in names or str(harness.row) in names


def runnable(harnesses: Sequence[Harness]) -> list[Harness]:
    """Return the harnesses whose needs this machine meets, and report the others."""
    reasons = {harness: first_unmet_reason(harness.needs) for harness in harnesses}
    for harness, reason in reasons.items():
        if reason is not None:
            print(f"{harness.name}: skipped, {reason}", file=sys.stderr)
    return [harness for harness, reason in reasons.items() if reason is None]


def run_harnesses(
    chosen: Sequence[Harness],
    journals: Mapping[Harness, Journal],
    commit: str,
    options: argparse.Namespace,
) -> None:
    """Give each harness its share of the time. Earlier runs of the commit count towards it."""
    harnesses = runnable(chosen)
    if options.start_over:
        for harness in harnesses:
            journals[harness].clear()
    share = sum(one.minutes for one in chosen) / sum(one.minutes for one in HARNESSES)
    left_s = 60 * (options.minutes or DEFAULT_MINUTES * share)
    for index, harness in enumerate(harnesses):
        journal, allowed_s = journals[harness], allowance_s(harnesses[index:], left_s=left_s)
        cases = due_cases(harness, journal, allowed_s=allowed_s)
        progress = Progress(harness, journal, allowed_s=allowed_s)
        for result in run_cases(harness, cases, jobs=options.jobs, directory=options.directory):
            if current_commit() != commit:
                sys.exit(f"\nthe code no longer equals commit {commit}, so the run has ended")
            journal.add(result)
            progress.update(result)
        progress.clear()
        left_s -= journal.spent_s


def run_quick(chosen: Sequence[Harness], options: argparse.Namespace) -> int:
    """Run the quick case of each harness that has one, without recording the results."""
    wanted = [harness for harness in chosen if harness.quick is not None]
    harnesses = runnable(wanted)
    has_failed = not harnesses or (REQUIRE_FAULTS and harnesses != wanted)
    results = run_quick_cases(harnesses, jobs=options.jobs, directory=options.directory)
    for harness, result in results:
        outcome = "passed" if result.has_passed else f"failed:\n{result.violation}"
        print(f"{harness.name} ({result.duration_s:.0f} s) {outcome}", flush=True)
        has_failed |= not result.has_passed
    if not harnesses:
        print("none of these harnesses has a quick case that can run here", file=sys.stderr)
    return int(has_failed)


def run_single_case(chosen: Sequence[Harness], case: int, directory: Path | None) -> int:
    """Run one case without recording its result."""
    [harness] = chosen
    result = run_case(harness.name, case, directory)
    print(
        result.violation
        or f"{harness.name} {case} passed with {harness.mode_of(case)}: {result.counts}"
    )
    return 0 if result.has_passed else 1


def print_status(harness: Harness, journal: Journal) -> None:
    units = tested_units(harness, journal)
    modes = ", ".join(f"{count:,} with {mode}" for mode, count in sorted(units.items()))
    failed = f"; failed cases: {journal.failed_cases}" if journal.failed_cases else ""
    total = f"{harness.cases * harness.per_case:,} {harness.unit}"
    print(f"{harness.row:>2}  {harness.name}: {modes or 'none'}, out of {total}{failed}")


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM):  # background jobs ignore SIGINT
        signal.signal(number, signal.default_int_handler)
    sys.exit(main())
