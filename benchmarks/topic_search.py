"""The cost of a search within a topic or prefix of an old log, for `benchmarks.old_log`.

Each figure is the node's CPU time for one request, as the median of a few rounds.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

import httpx2

from benchmarks.machine import process_cpu_s
from benchmarks.peers import BenchmarkError
from benchmarks.report import two_digits
from tests.support.cluster import Node
from tests.support.old_log import OldLog

ROUNDS = 3
PREFIXES = ("order-000*", "user-42*", "order-0*", "user-2*", "order-*")
"""These have about 0.01%, 0.4%, 3%, 4% and 50% of the entries."""
SEARCHES = {
    "`contains`": {"contains": "r00000123"},
    "Range": {"where": "user.id<15"},
    "`!=`": {"where": "action!=view"},
}
"""The first two match rarely, and the last matches three entries in four."""


def header(*, has_other: bool) -> list[str]:
    unit = "now / before, ms" if has_other else "ms"
    return ["Topic", "Log", "Share, %", "Read, ms", *(f"{name}, {unit}" for name in SEARCHES)]


def measure(log: OldLog, title: str, nodes: list[Node]) -> Iterator[list[str]]:
    """Yield a row for one topic and for each prefix. Raises: BenchmarkError if the nodes differ."""
    headers = {"Accept": "application/x-ndjson", "Accept-Encoding": "identity"}
    with httpx2.Client(headers=headers, timeout=3600, trust_env=False) as http:
        for topic in (log.entry(2).topic, *PREFIXES):
            count, read = _time(http, nodes[:1], {"topic": topic})
            searches = (_time(http, nodes, {"topic": topic, **one})[1] for one in SEARCHES.values())
            share = f"{100 * count / log.entries:.2g}"
            yield [f"`{topic}`", title, share, read, *searches]


def _time(http: httpx2.Client, nodes: list[Node], query: dict[str, str]) -> tuple[int, str]:
    """Return the number of entries that a query returns, and the milliseconds of each node."""
    counts, times_s = set[int](), [list[float]() for _ in nodes]
    for _ in range(ROUNDS):
        for node, its_times_s in zip(nodes, times_s, strict=True):
            started_s = process_cpu_s(node.pid)
            with http.stream("GET", f"{node.url}/logs", params=query) as response:
                chunks = response.raise_for_status().iter_raw()
                counts.add(sum(chunk.count(b"\n") for chunk in chunks))
            its_times_s.append(process_cpu_s(node.pid) - started_s)
    if len(counts) > 1:
        raise BenchmarkError(f"{query} returned different numbers of entries: {sorted(counts)}")
    return counts.pop(), " / ".join(two_digits(1000 * median(one)) for one in times_s)
