"""`python -m reliability` runs the harnesses in full, resuming the previous run."""

from __future__ import annotations

import argparse
import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from reliability.harness import Harness
from reliability.journal import ROOT, Journal
from reliability.progress import Progress
from reliability.registry import HARNESS_BY_NAME, HARNESSES
from reliability.report import format_counts, update_document
from reliability.runner import remaining_cases, run_case, run_cases
from tests.support.prerequisites import first_unmet_reason

DOCUMENT = ROOT / "docs/internals/testing.md"


def main(arguments: Sequence[str] | None = None) -> int:
    options = parse(arguments)
    chosen = [harness for harness in HARNESSES if is_selected(harness, options.names)]
    journals = {harness: Journal(harness) for harness in HARNESSES}
    if options.list:
        for harness in chosen:
            print_status(harness, journals[harness])
            if options.names:
                print(f"    {harness.guarantee}: {harness.method}")
        return 0
    if options.counts:
        print(format_counts([(harness, journals[harness]) for harness in chosen]))
        return 0
    if options.case is not None:
        return run_single_case(chosen, options.case, options.directory)
    deadline = None if options.minutes is None else time.monotonic() + 60 * options.minutes
    failed = 0
    try:
        for harness in chosen:
            failed += run_harness(harness, journals[harness], options, deadline)
    except KeyboardInterrupt:
        print("\nstopped; `make prove` resumes from here", file=sys.stderr)
    if options.write:
        text = DOCUMENT.read_text()
        DOCUMENT.write_text(update_document(text, journals))
    for harness in chosen:
        print_status(harness, journals[harness])
    return 1 if failed else 0


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m reliability",
        description="Run the harnesses of docs/internals/testing.md, resuming the previous run.",
        epilog="Results are kept in reliability/results. Failed cases are run again.",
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
    parser.add_argument("--cases", type=int, help="the maximum number of cases to run per harness")
    parser.add_argument("--minutes", type=float, help="start no new case after this many minutes")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count(), help="the number of cases to run in parallel"
    )
    parser.add_argument(
        "--start-over", action="store_true", help="discard the earlier results first"
    )
    parser.add_argument("--directory", type=Path, help="the directory for the files of the cases")
    parser.add_argument(
        "--write", action="store_true", help="write the results of complete runs to the document"
    )
    options = parser.parse_args(arguments)
    rows = {str(harness.row) for harness in HARNESSES}
    unknown = [name for name in options.names if name not in HARNESS_BY_NAME.keys() | rows]
    if unknown:
        known = ", ".join(HARNESS_BY_NAME)
        parser.error(f"unknown harness {', '.join(unknown)}; choose from: {known}")
    if options.case is not None:
        if len(options.names) != 1 or options.names[0] not in HARNESS_BY_NAME:
            parser.error("--case requires exactly one harness name")
        harness = HARNESS_BY_NAME[options.names[0]]
        if options.case not in range(harness.cases):
            parser.error(f"{harness.name} has the cases 0 to {harness.cases - 1}")
    return options


def is_selected(harness: Harness, names: Sequence[str]) -> bool:
    return not names or harness.name in names or str(harness.row) in names


def run_harness(
    harness: Harness, journal: Journal, options: argparse.Namespace, deadline: float | None
) -> int:
    """Run the remaining cases of one harness and return the number that failed."""
    missing = first_unmet_reason(harness.needs)
    if missing is not None:
        print(f"{harness.name}: skipped, {missing}", file=sys.stderr)
        return 0
    if options.start_over:
        journal.clear()
    cases = remaining_cases(harness, journal)[: options.cases]
    progress = Progress(harness, total=len(cases))

    failed = 0
    cases_before_deadline = (
        case for case in cases if deadline is None or time.monotonic() < deadline
    )
    for result in run_cases(
        harness, cases_before_deadline, jobs=options.jobs, directory=options.directory
    ):
        journal.add(result)
        progress.update(result)
        failed += not result.has_passed
    return failed


def run_single_case(chosen: Sequence[Harness], case: int, directory: Path | None) -> int:
    """Run one case without recording its result."""
    [harness] = chosen
    result = run_case(harness.name, case, directory)
    print(result.violation or f"{harness.name} {case} passed: {result.counts}")
    return 0 if result.has_passed else 1


def print_status(harness: Harness, journal: Journal) -> None:
    per_case = harness.per_case
    passed = len(journal.passed_cases)
    failed = len(journal.results) - passed
    print(
        f"{harness.row:>2}  {harness.name}: {passed * per_case:,} of {harness.cases * per_case:,} "
        f"{harness.unit} passed{f', {failed} cases failed' if failed else ''}"
    )


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM):  # background jobs ignore SIGINT
        signal.signal(number, signal.default_int_handler)
    sys.exit(main())
