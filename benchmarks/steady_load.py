"""`python -m benchmarks.steady_load` measures the cost of a steady load on three nodes.

Appends arrive at a fixed rate, as from many independent clients, instead of as fast as the nodes
respond.
"""

from __future__ import annotations

import argparse
import asyncio
import time

import uvloop

from benchmarks.appends import MESSAGE
from benchmarks.load import HttpExchange, Round
from benchmarks.versions import THIS_CHECKOUT, start_cluster
from tests.support.connection import append_request

MILLIONS_PER_DAY = (1, 10, 100, 1000)
CLIENTS_MAX = 256
REQUEST = append_request(MESSAGE)


async def append_steadily(port: int, *, per_second: float, seconds: float) -> Round:
    """Append at a fixed rate. A client that falls behind continues without a pause."""
    clients = min(CLIENTS_MAX, max(4, round(per_second / 20)))
    result, start = Round(), time.perf_counter()
    exchange = HttpExchange(lambda: REQUEST)

    async def append(number: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        due_at = start + (number + 1) / per_second
        while due_at < start + seconds:
            await asyncio.sleep(due_at - time.perf_counter())
            sent_at, response = time.perf_counter(), b""
            writer.write(REQUEST)
            while not exchange.response_end(response):
                response += await reader.read(65536)
            assert exchange.is_success(response), response
            result.latencies_s.append(time.perf_counter() - sent_at)
            due_at = max(due_at + clients / per_second, time.perf_counter())
        writer.close()

    await asyncio.gather(*map(append, range(clients)))
    result.elapsed_s = time.perf_counter() - start
    return result


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.steady_load", description=__doc__)
    parser.add_argument("--seconds", type=float, default=10, help="the duration of each rate")
    options = parser.parse_args()
    print("millions/day  target/s  actual/s  CPU cores of all nodes     p50 ms    p99 ms")
    with start_cluster(THIS_CHECKOUT, "--failover", "new") as nodes:
        for millions in MILLIONS_PER_DAY:
            per_second, before_s = millions * 1e6 / 86_400, nodes.cpu_s()
            result = uvloop.run(
                append_steadily(nodes.port, per_second=per_second, seconds=options.seconds)
            )
            cores = (nodes.cpu_s() - before_s) / result.elapsed_s
            print(
                f"{millions:13,}  {per_second:7,.0f}  {result.per_second:8,.0f}  {cores:23.2f}"
                f"  {result.percentile_ms(50):8.2f}  {result.percentile_ms(99):8.2f}",
                flush=True,
            )


if __name__ == "__main__":
    main()
