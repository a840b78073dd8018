"""Runs the cases of a harness that have not yet passed, and records their results."""

from __future__ import annotations

import multiprocessing
import shutil
import signal
import tempfile
import traceback
from collections.abc import Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from pathlib import Path

from reliability.harness import Harness
from reliability.journal import Journal, Result
from reliability.registry import HARNESS_BY_NAME

TRACEBACK_HEAD = 1500
TRACEBACK_TAIL = 500
"""The numbers of characters that are kept from the start and the end of a traceback."""


def run_cases(
    harness: Harness, cases: Iterable[int], *, jobs: int, directory: Path | None
) -> Iterator[Result]:
    """Yield the result of each of `cases` as it finishes.

    The cases run in one separate process, or in `jobs` processes if they may run in parallel. The
    directory of a failed case is kept under `directory` and named in the result.
    """
    workers = jobs if harness.is_parallel else 1
    context = multiprocessing.get_context("spawn")
    remaining = iter(cases)
    with ProcessPoolExecutor(workers, mp_context=context, initializer=_ignore_ctrl_c) as pool:
        running: set[Future[Result]] = set()
        try:
            while True:
                while len(running) < workers and (case := next(remaining, None)) is not None:
                    running.add(pool.submit(run_case, harness.name, case, directory))
                if not running:
                    return
                finished, running = wait(running, return_when=FIRST_COMPLETED)
                for future in finished:
                    yield future.result()
        finally:
            for future in running:
                future.cancel()


def _ignore_ctrl_c() -> None:
    """Let the current case finish and clean up when Ctrl-C ends the run."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def run_case(name: str, case: int, parent: Path | None) -> Result:
    """Run one case in a new directory. Any exception counts as a failure of the case."""
    harness = HARNESS_BY_NAME[name]
    directory = Path(tempfile.mkdtemp(prefix=f"replog-{name}-{case}-", dir=parent))
    violation = None
    counts: dict[str, int] = {}
    try:
        counts = dict(harness.run(case, directory))
    except Exception:  # noqa: BLE001 - the result reports it
        violation = f"{_shorten(traceback.format_exc(limit=-6))}\nfiles kept in: {directory}"
    else:
        shutil.rmtree(directory)
    return Result(case=case, counts=counts, violation=violation)


def _shorten(trace: str) -> str:
    """Return the start and end of a traceback, which may contain a 64 KiB input."""
    omitted = len(trace) - TRACEBACK_HEAD - TRACEBACK_TAIL
    if omitted <= 0:
        return trace
    return f"{trace[:TRACEBACK_HEAD]} … {omitted:,} characters … {trace[-TRACEBACK_TAIL:]}"


def remaining_cases(harness: Harness, journal: Journal) -> list[int]:
    """Return the cases of a full run that have not yet passed."""
    return [case for case in range(harness.cases) if case not in journal.passed_cases]
