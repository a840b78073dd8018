"""Compare searches of a backup directory with `replog verify` of the same segments.

    python -m benchmarks.backup_search [--entries N] [--rounds N]

It needs 1.5 KB of disk space for each entry. Times include the start of each command.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.support.old_log import OldLog


@dataclass(frozen=True, slots=True)
class Cost:
    cpu_s: float
    peak_mb: float
    lines: int


def _run(*arguments: str) -> Cost:
    command = [sys.executable, "-m", "replog", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:  # noqa: S603
        lines, errors = sum(1 for _ in process.stdout), process.stderr.read()
        _, status, usage = os.wait4(process.pid, 0)
    assert status == 0, (arguments, errors)
    peak_bytes = usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    return Cost(usage.ru_utime + usage.ru_stime, peak_bytes / 1e6, lines)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args(arguments)
    log = OldLog(entries=options.entries, segments=1)
    searches = (
        "--where request=r000000017",
        "--contains r000000017",
        "--contains R000000017 --ignore-case",
        f"--topic {log.entry(17).topic}",
        "--where user.id=42",
        "--where user.id>=1499",
        "--since 30d --until 29d",
    )
    with tempfile.TemporaryDirectory() as directory:
        log.write(Path(directory))
        size = sum(path.stat().st_size for path in Path(directory).glob("segments/*"))
        print(f"{options.entries:,} entries in {size / 1e6:,.0f} MB")
        print(f"{'search':38}{'matches':>8}{'CPU s':>8}{'÷ verify':>10}{'peak MB':>9}")
        for search in searches:
            ratios, costs = [], []
            for _ in range(options.rounds):
                costs.append(_run("get", "--backup", directory, *search.split()))
                ratios.append(costs[-1].cpu_s / _run("verify", directory).cpu_s)
            cpu_s = statistics.median(cost.cpu_s for cost in costs)
            print(
                f"{search:38}{costs[0].lines:8}{cpu_s:8.2f}{statistics.median(ratios):10.2f}"
                f"{max(cost.peak_mb for cost in costs):9.0f}"
            )


if __name__ == "__main__":
    main()
