"""Compare replog's appends with those of etcd, NATS JetStream, Valkey and PostgreSQL.

Every system runs as three local nodes, and confirms an append once two of them have fsynced it.
The exit status is 1 if a selected peer is missing or too old, or if a measurement fails.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.machine import CpuTimes, inspect_machine
from benchmarks.peers import BenchmarkError, programs, report
from benchmarks.peers.clusters import PEERS, REPLOG, Cluster, Replog
from benchmarks.peers.load import Sample, measure
from benchmarks.peers.programs import Program
from replog.cli.run.process import stop_signals

ROOT = Path(__file__).parents[2]
CLIENTS = [1, 32, 256]
PAUSE_S = 0.2
"""The time in which a cluster's third node catches up, before the next system is measured."""


def main(arguments: Sequence[str] | None = None) -> None:
    options = _parse(arguments)
    found, problems = {}, []
    for name in options.peers:
        try:
            search_path = programs.search_path(options.programs)
            found[name] = programs.find(PEERS[name].requirement, search_path)
        except BenchmarkError as error:
            problems.append(f"Cannot measure {name}: {error}")
    if problems and (options.write or not found):
        sys.exit("\n".join(problems))
    for problem in problems:
        print(problem, file=sys.stderr)
    try:
        results = _run(found, options)
        print(report.full_report(results))
        if options.write:
            report.write(results, ROOT)
    except BenchmarkError as error:
        sys.exit(f"The comparison failed: {error}")
    if problems:
        sys.exit("\n".join(problems))


def _run(peers: dict[str, Program], options: argparse.Namespace) -> report.Results:
    with ExitStack() as stack:
        temporary = tempfile.TemporaryDirectory(prefix="replog-peers-", dir=options.directory)
        directory = Path(stack.enter_context(temporary)).absolute()
        directory.chmod(0o711)  # PostgreSQL may run as another user
        machine, cpu_before = inspect_machine(directory), CpuTimes.now()
        clusters = [_start(Replog(REPLOG, directory / "replog"), stack)]
        clusters += [_start(PEERS[name](peers[name], directory / name), stack) for name in peers]
        os.sync()  # otherwise the files from the setup are flushed during a measurement
        samples = _measure_rounds(clusters, options)
    # The servers' CPU time counts as ours only after they have exited.
    others_percent = CpuTimes.now().others_percent_since(cpu_before)
    return report.Results(samples, options.rounds, options.seconds, machine, others_percent)


def _start(cluster: Cluster, stack: ExitStack) -> Cluster:
    print(f"Starting {cluster.label}", file=sys.stderr)
    stack.callback(cluster.processes.stop)
    with _errors_of(cluster):
        cluster.start()
        measure(cluster, clients=4, seconds=0.2)  # warms the nodes up, and fails early
    return cluster


def _measure_rounds(
    clusters: list[Cluster], options: argparse.Namespace
) -> dict[int, dict[str, list[Sample]]]:
    samples = {count: {cluster.label: [] for cluster in clusters} for count in options.clients}
    for number in range(options.rounds):
        print(f"Round {number + 1} of {options.rounds}", file=sys.stderr)
        first = number % len(clusters)  # each round starts with another system
        for clients, by_system in samples.items():
            for cluster in clusters[first:] + clusters[:first]:
                time.sleep(PAUSE_S)
                with _errors_of(cluster):
                    sample = measure(cluster, clients=clients, seconds=options.seconds)
                by_system[cluster.label].append(sample)
    return samples


@contextmanager
def _errors_of(cluster: Cluster) -> Iterator[None]:
    """Add the name of the system to any error."""
    try:
        yield
    except (BenchmarkError, OSError) as error:
        raise BenchmarkError(f"{cluster.label}: {error}") from error


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers", description=__doc__)
    add = parser.add_argument
    add("--peers", nargs="*", choices=PEERS, default=list(PEERS), help="default: all")
    add("--clients", nargs="+", type=int, default=CLIENTS, help="default: 1 32 256")
    add("--rounds", type=int, default=7, help="default: %(default)s")
    add("--seconds", type=float, default=1.0, help="per measurement (default: %(default)s)")
    add(
        "--programs",
        nargs="+",
        type=Path,
        default=[],
        metavar="DIR",
        help="look for the peers' executables in these directories before PATH",
    )
    add("--directory", type=Path, help="where to store data (default: the temporary directory)")
    add("--write", action="store_true", help="write the results into the README and the manual")
    options = parser.parse_args(arguments)
    if sys.platform != "linux":
        parser.error("the comparison requires Linux")
    if not all(0 < one < math.inf for one in (*options.clients, options.rounds, options.seconds)):
        parser.error("--clients, --rounds and --seconds must be positive numbers")
    for directory in filter(None, (*options.programs, options.directory)):
        if not directory.is_dir():
            parser.error(f"{directory} is not a directory")
    if options.write and (set(options.peers) != set(PEERS) or options.clients != CLIENTS):
        parser.error("--write publishes the whole comparison, so omit --peers and --clients")
    return options


if __name__ == "__main__":
    # These signals must unwind the stack, which stops the servers and deletes their data.
    for signal_number in stop_signals():
        signal.signal(signal_number, lambda number, _frame: sys.exit(128 + number))
    main()
