"""Single appends, where each client sends one message and waits for its acknowledgement.

Each round restarts each system in turn on empty folders, so no two systems run at once and all
start with an empty log.
"""

from __future__ import annotations

from dataclasses import replace

from benchmarks.peers.bench import Bench, load, say
from benchmarks.peers.disk import writes_per_second
from benchmarks.peers.figures import Quantity
from benchmarks.peers.systems.system import MESSAGE

ROW = "appends"
DISK = "write + fdatasync"


def per_second(clients: int) -> Quantity:
    return Quantity(ROW, f"{_of(clients)}, appends/s")


def p50_ms(clients: int) -> Quantity:
    return Quantity(ROW, f"{_of(clients)}, p50 ms", digits=2)


def p99_ms(clients: int) -> Quantity:
    return Quantity(ROW, f"{_of(clients)}, p99 ms", digits=2)


BY_MAJORITY_P50_MS = Quantity(ROW, "1 client at w=majority, p50 ms", digits=2)


def _of(clients: int) -> str:
    return "1 client" if clients == 1 else f"{clients} clients"


def measure(bench: Bench) -> None:
    for number in range(1, bench.rounds + 1):
        for system in bench.systems:
            name = system.portrait.name
            with bench.folder() as folder, system.run(folder) as endpoint:
                load(name, endpoint, clients=max(bench.clients), seconds=bench.seconds / 4)
                for clients in bench.clients:
                    result = load(name, endpoint, clients=clients, seconds=bench.seconds)
                    bench.figures.add(per_second(clients), name, result.per_second)
                    bench.figures.add(p50_ms(clients), name, result.percentile_ms(50))
                    bench.figures.add(p99_ms(clients), name, result.percentile_ms(99))
                    say(f"round {number}: {name}, {_of(clients)}: {result.per_second:,.0f}/s")
                if endpoint.by_majority is not None:
                    asked = replace(endpoint, exchange=endpoint.by_majority)
                    result = load(name, asked, clients=1, seconds=bench.seconds)
                    bench.figures.add(BY_MAJORITY_P50_MS, name, result.percentile_ms(50))
        with bench.folder() as folder:
            written = writes_per_second(
                folder / "file", MESSAGE.encode(), seconds=bench.seconds / 2
            )
            bench.figures.add(per_second(1), DISK, written)
            bench.figures.add(p50_ms(1), DISK, 1000 / written)
