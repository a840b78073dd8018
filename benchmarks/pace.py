"""`python -m benchmarks.pace` measures the cost of a steady load on three nodes.

Appends arrive at a fixed rate, as from many independent clients, instead of as fast as they are
answered.
"""

from __future__ import annotations

import argparse
import asyncio
import time

import uvloop

from benchmarks.appends import MESSAGE
from benchmarks.load import HttpExchange, Round
from benchmarks.versions import HERE, running
from tests.support.connection import append_request

MILLIONS_A_DAY = (1, 10, 100, 1000)
CLIENTS_MAX = 256
REQUEST = append_request(MESSAGE)


async def append_steadily(port: int, *, per_second: float, seconds: float) -> Round:
    """Append at a fixed rate. A client that falls behind continues without a pause."""
    clients = min(CLIENTS_MAX, max(4, round(per_second / 20)))
    result, start = Round(), time.perf_counter()
    exchange = HttpExchange(lambda: REQUEST)

    async def append(number: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        due = start + (number + 1) / per_second
        while due < start + seconds:
            await asyncio.sleep(due - time.perf_counter())
            sent_at, answer = time.perf_counter(), b""
            writer.write(REQUEST)
            while not exchange.end_of_answer(answer):
                answer += await reader.read(65536)
            assert exchange.is_good(answer), answer
            result.latencies_s.append(time.perf_counter() - sent_at)
            due = max(due + clients / per_second, time.perf_counter())
        writer.close()

    await asyncio.gather(*map(append, range(clients)))
    result.elapsed_s = time.perf_counter() - start
    return result


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pace", description=__doc__)
    parser.add_argument("--seconds", type=float, default=10, help="for each load (%(default)s)")
    options = parser.parse_args()
    print("million a day  asked/s     got/s  processors of all nodes    p50 ms    p99 ms")
    with running(HERE, "--failover", "new") as nodes:
        for millions in MILLIONS_A_DAY:
            per_second, before_s = millions * 1e6 / 86_400, nodes.processor_s()
            result = uvloop.run(
                append_steadily(nodes.port, per_second=per_second, seconds=options.seconds)
            )
            processors = (nodes.processor_s() - before_s) / result.elapsed_s
            print(
                f"{millions:13,}  {per_second:7,.0f}  {result.per_second:8,.0f}  {processors:23.2f}"
                f"  {result.percentile_ms(50):8.2f}  {result.percentile_ms(99):8.2f}",
                flush=True,
            )


if __name__ == "__main__":
    main()
