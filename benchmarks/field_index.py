"""What building the field index costs. `benchmarks.old_log` reports these measurements."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from threading import Event

from benchmarks.events import events, next_request
from benchmarks.load import Round, closed_loop
from benchmarks.machine import process_cpu_s
from benchmarks.nodes import INDEXING_DEADLINE_S, linked_copy, running_node
from benchmarks.peers import BenchmarkError
from benchmarks.report import two_digits
from replog import Client
from tests.support.cluster import MASTER, Node, call

APPEND_PAIRS = 5
APPEND_ROUND_S = 10.0
_WARM_UP_S = 2.0
_FIRST_SEGMENT_DEADLINE_S = 120
_LOG_BYTES_MIN = 400_000_000
"""The build of a smaller log could end during a round of appends."""
_POLL_S = 0.25
_TRICKLE_INTERVAL_S = 0.5


def _metric(node: Node, name: str) -> float:
    text = call("GET", f"{node.url}/metrics").text
    return float(re.findall(rf"^replog_{name} (.+)$", text, re.MULTILINE)[0])


def start_build(node: Node) -> None:
    with Client(node.url, token="") as client:
        list(client.read(where={"request": "r000000001"}, limit=1))


def wait_until_built(node: Node) -> None:
    deadline = time.monotonic() + INDEXING_DEADLINE_S
    while _metric(node, "field_index_pending_entries"):
        if time.monotonic() > deadline:
            raise BenchmarkError(f"the field index is not being built:\n{node.output()}")
        time.sleep(_POLL_S)


def _size(paths: Iterable[Path]) -> int:
    return sum(path.stat().st_size for path in paths)


def _remove_index(directory: Path) -> None:
    for path in (directory / MASTER).glob("index/*fields*"):
        path.unlink()


def first_build(directory: Path) -> dict[str, str]:
    """Build the index of an idle node from nothing."""
    _remove_index(directory)
    with running_node(directory) as node:
        started, cpu_before_s = time.monotonic(), process_cpu_s(node.pid)
        start_build(node)
        wait_until_built(node)
        share = _size(node.data.glob("index/*.fields.index")) / _size(node.segment_files())
        return {
            "First build on an idle node, s": two_digits(time.monotonic() - started),
            "Its CPU time, s": two_digits(process_cpu_s(node.pid) - cpu_before_s),
            "Size, % of the log": two_digits(100 * share),
        }


def build_beside_trickle(directory: Path) -> dict[str, str]:
    """Build the index of a copy from nothing, while a client appends twice a second."""
    with linked_copy(directory) as copy:
        _remove_index(copy)
        with running_node(copy) as node, _trickle(node):
            started = time.monotonic()
            start_build(node)
            wait_until_built(node)
            elapsed_s = time.monotonic() - started
    return {"First build beside two appends a second, s": two_digits(elapsed_s)}


@contextmanager
def _trickle(node: Node) -> Iterator[None]:
    """Append in the background. Leaving the context raises the error of a failed append."""
    stop = Event()

    def append_until_stopped() -> None:
        with Client(node.url, token="") as client:
            for event in events():
                client.append(event.decode())
                if stop.wait(_TRICKLE_INTERVAL_S):
                    return

    with ThreadPoolExecutor(1) as threads:
        appending = threads.submit(append_until_stopped)
        try:
            yield
        finally:
            stop.set()
        appending.result()


def _append(node: Node, seconds: float) -> Round:
    result = asyncio.run(
        closed_loop(
            node.host,
            node.port,
            clients=1,
            seconds=seconds,
            next_request=next_request,
        )
    )
    if result.failures:
        raise BenchmarkError(f"an append failed: {result.first_failure!r}")
    return result


def _append_round(directory: Path, *, is_building: bool) -> Round:
    _remove_index(directory)
    with running_node(directory) as node:
        _append(node, _WARM_UP_S)
        if is_building:
            start_build(node)
            # The builder adjusts its pace to the appends after its first segment.
            deadline = time.monotonic() + _FIRST_SEGMENT_DEADLINE_S
            while not _metric(node, "field_index_entries") and time.monotonic() < deadline:
                _append(node, _WARM_UP_S)
        result = _append(node, APPEND_ROUND_S)
        progress = (_metric(node, f"field_index_{name}") for name in ("entries", "pending_entries"))
        if is_building and not all(progress):
            raise BenchmarkError(f"no build ran throughout the appends:\n{node.output()}")
        return result


def appends_during_build(directory: Path) -> dict[str, str]:
    """Compare one client's appends with and without a build, in alternating rounds on a copy."""
    names = ("p99 of appends during a build, relative to none", "Their rate, relative to none")
    if _size((directory / MASTER / "segments").iterdir()) < _LOG_BYTES_MIN:
        return dict.fromkeys(names, "-")
    p99_ratios, rate_ratios = list[float](), list[float]()
    with linked_copy(directory) as copy:
        for pair in range(APPEND_PAIRS):
            order = (False, True) if pair % 2 else (True, False)
            rounds = {one: _append_round(copy, is_building=one) for one in order}
            p99_ratios.append(rounds[True].percentile_ms(99) / rounds[False].percentile_ms(99))
            rate_ratios.append(rounds[True].per_second / rounds[False].per_second)
    return {
        name: f"{median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})"
        for name, ratios in zip(names, (p99_ratios, rate_ratios), strict=True)
    }
