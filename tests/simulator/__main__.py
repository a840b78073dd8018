"""Run simulator seeds. `python -m tests.simulator --seed N --trace` replays one seed."""

from __future__ import annotations

import argparse
import collections
import sys
import time
import traceback

from tests.simulator.history import run
from tests.simulator.world import Trace


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulator")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument(
        "--seeds", type=int, default=1, help="the number of consecutive seeds to run"
    )
    parser.add_argument("--fixed-master", action="store_true", help="run without failover")
    parser.add_argument("--steps", type=int, help="the number of actions before faults stop")
    parser.add_argument("--focus", help="an action to perform more often than any other")
    parser.add_argument("--uncapped", action="store_true", help="let faults destroy the last copy")
    parser.add_argument("--trace", action="store_true", help="print everything that happens")
    parser.add_argument("--counts", action="store_true", help="print how often each event occurred")
    arguments = parser.parse_args()
    counts: collections.Counter[str] = collections.Counter()
    failed = []
    started_at = time.perf_counter()
    steps = 0
    for seed in range(arguments.seed, arguments.seed + arguments.seeds):
        trace = Trace(echo=True) if arguments.trace else None
        try:
            outcome = run(
                seed,
                has_failover=not arguments.fixed_master,
                steps=arguments.steps,
                focus=arguments.focus,
                is_uncapped=arguments.uncapped,
                trace=trace,
            )
        except Exception:  # noqa: BLE001 - any exception fails the seed
            failed.append(seed)
            traceback.print_exc(limit=-4)
            continue
        counts.update(outcome.counts)
        steps += outcome.steps
        if trace is not None:
            print(f"trace {trace.hash()}")
    ms_per_seed = (time.perf_counter() - started_at) * 1000 / arguments.seeds
    if arguments.counts:
        for event, count in sorted(counts.items()):
            print(f"{count:>8}  {event}")
    print(
        f"{arguments.seeds} seeds, {steps} steps, {ms_per_seed:.1f} ms per seed, failed: {failed}"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
