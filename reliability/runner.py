"""Runs cases in separate processes, each in a new directory."""

from __future__ import annotations

import multiprocessing
import shutil
import signal
import tempfile
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from functools import partial
from pathlib import Path

from msgspec import structs

from reliability.harness import Counts, Harness
from reliability.journal import Result
from reliability.registry import HARNESS_BY_NAME
from tests.support.prerequisites import LOOP_MOUNTS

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
    remaining = iter(cases)
    with _pool(workers) as pool:
        running: set[Future[Result]] = set()
        try:
            while True:
                while len(running) < workers and (case := next(remaining, None)) is not None:
                    running.add(pool.submit(run_case, harness.name, case, directory))
                if not running:
                    return
                finished, running = wait(running, return_when=FIRST_COMPLETED)
                for future in finished:
                    result = future.result()
                    yield structs.replace(result, duration_s=result.duration_s / workers)
        finally:
            for future in running:
                future.cancel()


def run_quick_cases(
    harnesses: Sequence[Harness], *, jobs: int, directory: Path | None
) -> Iterator[tuple[Harness, Result]]:
    """Yield the result of each harness's quick case, of which `jobs` run at once.

    The cases that need loop devices run one after another, because one of them uses six devices
    and a container may have eight.
    """
    with _pool(1) as loop_pool, _pool(jobs) as pool:
        futures = {
            harness: (loop_pool if LOOP_MOUNTS in harness.needs else pool).submit(
                run_quick_case, harness.name, directory
            )
            for harness in harnesses
        }
        try:
            for harness, future in futures.items():
                yield harness, future.result()
        finally:
            for future in futures.values():
                future.cancel()


def _pool(workers: int) -> ProcessPoolExecutor:
    context = multiprocessing.get_context("spawn")
    return ProcessPoolExecutor(workers, mp_context=context, initializer=_ignore_ctrl_c)


def _ignore_ctrl_c() -> None:
    """Let the current case finish and clean up when Ctrl-C ends the run."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def run_case(name: str, case: int, parent: Path | None) -> Result:
    """Run one case in a new directory. Any exception counts as a failure of the case."""
    return _run(partial(HARNESS_BY_NAME[name].run, case), f"{name}-{case}", case, parent)


def run_quick_case(name: str, parent: Path | None) -> Result:
    """Like `run_case`, for the quick case of a harness that has one."""
    quick = HARNESS_BY_NAME[name].quick
    assert quick is not None, name
    return _run(quick, f"{name}-quick", 0, parent)


def _run(run: Callable[[Path], Counts], label: str, case: int, parent: Path | None) -> Result:
    directory = Path(tempfile.mkdtemp(prefix=f"replog-{label}-", dir=parent))
    started_at = time.monotonic()
    violation = None
    counts: dict[str, int] = {}
    try:
        counts = dict(run(directory))
    except Exception:  # noqa: BLE001 - the result reports it
        violation = f"{_shorten(traceback.format_exc(limit=-6))}\nfiles kept in: {directory}"
    else:
        shutil.rmtree(directory)
    duration_s = time.monotonic() - started_at
    return Result(case=case, duration_s=duration_s, counts=counts, violation=violation)


def _shorten(trace: str) -> str:
    """Return the start and end of a traceback, which may contain a 64 KiB input."""
    omitted = len(trace) - TRACEBACK_HEAD - TRACEBACK_TAIL
    if omitted <= 0:
        return trace
    return f"{trace[:TRACEBACK_HEAD]} … {omitted:,} characters … {trace[-TRACEBACK_TAIL:]}"
