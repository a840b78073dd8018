"""`python -m benchmarks.client_cpu` measures the CPU time of a single append in the Python clients.

The clients take turns on one cluster without TLS, and each figure is the median of the rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.nodes import running_cluster
from benchmarks.report import markdown_table, two_digits
from replog import AsyncClient, Client

MESSAGE = "x" * 400
TASK_COUNTS = (1, 32, 256)


def _client_cpu_s(url: str, appends: int) -> float:
    with Client(url) as client:
        client.append(MESSAGE)  # This opens the connection before the measurement.
        started_s = time.process_time()
        for _ in range(appends):
            client.append(MESSAGE)
        return time.process_time() - started_s


async def _append_concurrently(client: AsyncClient, appends: int, tasks: int) -> None:
    remaining = iter(range(appends))

    async def append_until_done() -> None:
        for _ in remaining:
            await client.append(MESSAGE)

    await asyncio.gather(*(append_until_done() for _ in range(tasks)))


async def _async_client_cpu_s(url: str, appends: int, tasks: int) -> float:
    async with AsyncClient(url) as client:
        # One append for each task opens the connections before the measurement.
        await _append_concurrently(client, appends=tasks, tasks=tasks)
        started_s = time.process_time()
        await _append_concurrently(client, appends, tasks)
        return time.process_time() - started_s


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.client_cpu", description=__doc__)
    parser.add_argument("--appends", type=int, default=1000, help="the appends of each round")
    parser.add_argument("--rounds", type=int, default=5, help="how often each client is measured")
    options = parser.parse_args(arguments)
    if options.appends < max(TASK_COUNTS):
        parser.error(f"--appends must be at least {max(TASK_COUNTS)}, so that every task has work")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    samples_s: dict[str, list[float]] = defaultdict(list)
    with (
        TemporaryDirectory(prefix="replog-client-cpu-") as directory,
        running_cluster(Path(directory)) as cluster,
    ):
        url = cluster.master.url
        for _ in range(options.rounds):
            samples_s["`Client`"].append(_client_cpu_s(url, options.appends))
            for tasks in TASK_COUNTS:
                cpu_s = asyncio.run(_async_client_cpu_s(url, options.appends, tasks))
                samples_s[f"`AsyncClient`, {tasks} in flight"].append(cpu_s)
    rows = [
        [title, two_digits(1000 * median(rounds_s) / options.appends)]
        for title, rounds_s in samples_s.items()
    ]
    print(markdown_table(["Client", "CPU time per append, ms"], rows))


if __name__ == "__main__":
    main()
