"""Compare replog with etcd, NATS JetStream, Valkey and PostgreSQL.

Every system runs as three local nodes, and confirms an append once two of them have fsynced it.
The messages are distinct JSON events of about 1 KB.
The exit status is 1 if strace or a selected peer is missing or too old, or if a measurement fails.
"""

from __future__ import annotations

import argparse
import math
import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks.machine import CpuTimes, inspect_machine
from benchmarks.peers import ROOT, BenchmarkError, programs, report, slow_disk
from benchmarks.peers.bulk import BulkSample, fill, measure_bulk
from benchmarks.peers.bulk_clients import METHODS
from benchmarks.peers.clusters import CATCH_UP_S, PEERS, REPLOG, Cluster, Replog
from benchmarks.peers.libraries import LIBRARIES, measure_library
from benchmarks.peers.load import Sample, measure
from benchmarks.peers.programs import Program
from replog.common.process import stop_signals

CLIENTS = [1, 32, 256]

System = Callable[..., Cluster]
"""A system creates a cluster from a directory and an optional `wrapper`."""


def main(arguments: Sequence[str] | None = None) -> None:
    options = _parse(arguments)
    parts = [options.only] if options.only else list(PARTS)
    search_path = programs.search_path(options.programs)
    found, problems = {}, []
    for name in options.peers:
        try:
            found[name] = programs.find(PEERS[name].requirement, search_path)
        except BenchmarkError as error:
            problems.append(f"Cannot measure {name}: {error}")
    if "slow-disk" in parts:
        try:
            options.strace = str(programs.find(programs.STRACE, search_path).path)
        except BenchmarkError as error:
            problems.append(f"Cannot simulate a slow disk: {error}")
            parts.remove("slow-disk")
    if problems and (options.write or not found):
        sys.exit("\n".join(problems))
    for problem in problems:
        print(problem, file=sys.stderr)
    try:
        for part in parts:
            part_report = PARTS[part](found, options)
            print(part_report.details, flush=True)
            if options.write:
                report.write(part_report, ROOT)
    except BenchmarkError as error:
        sys.exit(f"The comparison failed: {error}")
    if problems:
        sys.exit("\n".join(problems))


def _compare_single(peers: dict[str, Program], options: argparse.Namespace) -> report.Report:
    samples, conditions = _with_clusters(_systems(peers), options, _measure_single_rounds)
    return report.single_report(samples, options.seconds, conditions)


def _compare_slow_disk(peers: dict[str, Program], options: argparse.Namespace) -> report.Report:
    systems, costs = _systems(peers), []
    delayed = [partial(one, wrapper=(options.strace, *slow_disk.DELAYED)) for one in systems]
    result, conditions = _with_clusters(delayed, options, _measure_slow_disk_rounds)
    for system in systems:
        traced = partial(system, wrapper=(options.strace, *slow_disk.TRACED))
        cost, meanwhile = _with_clusters([traced, system], options, _measure_tracing_cost)
        costs.append(cost)
        if meanwhile.others_percent > conditions.others_percent:
            conditions = replace(conditions, others_percent=meanwhile.others_percent)
    return report.slow_disk_report(result, costs, options.seconds, conditions)


def _compare_libraries(peers: dict[str, Program], options: argparse.Namespace) -> report.Report:
    peers = {name: program for name, program in peers.items() if PEERS[name] in LIBRARIES}
    samples, conditions = _with_clusters(_systems(peers), options, _measure_library_rounds)
    return report.library_report(samples, options.seconds, conditions)


def _compare_bulk(peers: dict[str, Program], options: argparse.Namespace) -> report.Report:
    peers = {name: program for name, program in peers.items() if PEERS[name].bulk_methods}
    results, conditions = _with_clusters(_systems(peers), options, _measure_bulk_rounds)
    return report.bulk_report(results, options.entries, conditions)


PARTS = {
    "single": _compare_single,
    "slow-disk": _compare_slow_disk,
    "libraries": _compare_libraries,
    "bulk": _compare_bulk,
}


def _systems(peers: dict[str, Program]) -> list[System]:
    return [partial(Replog, REPLOG), *(partial(PEERS[name], peers[name]) for name in peers)]


def _with_clusters[T](
    systems: Sequence[System],
    options: argparse.Namespace,
    measure_rounds: Callable[[list[Cluster], argparse.Namespace], T],
) -> tuple[T, report.Conditions]:
    """Call `measure_rounds` with an empty cluster of each system, in the same order."""
    with ExitStack() as stack:
        temporary = tempfile.TemporaryDirectory(prefix="replog-peers-", dir=options.directory)
        directory = Path(stack.enter_context(temporary)).absolute()
        directory.chmod(0o711)  # PostgreSQL may run as another user
        machine, cpu_before = inspect_machine(directory), CpuTimes.now()
        clusters = [
            _start(system(directory / f"cluster-{number}"), stack)
            for number, system in enumerate(systems)
        ]
        results = measure_rounds(clusters, options)
    # The servers' CPU time counts as ours only after they have exited.
    others_percent = CpuTimes.now().others_percent_since(cpu_before)
    return results, report.Conditions(options.rounds, machine, others_percent)


def _start(cluster: Cluster, stack: ExitStack) -> Cluster:
    print(f"Starting {cluster.label}", file=sys.stderr)
    stack.callback(cluster.processes.stop)
    with _errors_of(cluster):
        cluster.start()
    return cluster


def _measure_single_rounds(
    clusters: list[Cluster], options: argparse.Namespace
) -> report.SingleSamples:
    samples = _take_turns(clusters, options.clients, options.seconds, options.rounds)
    return {
        clients: {cluster.label: rounds for cluster, rounds in by_cluster.items()}
        for clients, by_cluster in samples.items()
    }


def _measure_slow_disk_rounds(
    clusters: list[Cluster], options: argparse.Namespace
) -> report.SlowDiskResult:
    syncs_per_append = {}
    for cluster in clusters:
        with _errors_of(cluster):
            syncs_per_append[cluster.label] = slow_disk.check_delay(cluster)
    return report.SlowDiskResult(_measure_single_rounds(clusters, options), syncs_per_append)


def _measure_tracing_cost(
    clusters: list[Cluster], options: argparse.Namespace
) -> report.TracingCost:
    """Use one client, which causes the most syncs per append."""
    traced, untraced = _take_turns(clusters, [1], options.seconds / 2, options.rounds)[1].values()
    return report.TracingCost(traced, untraced)


def _take_turns(
    clusters: list[Cluster], client_counts: list[int], seconds: float, rounds: int
) -> dict[int, dict[Cluster, list[Sample]]]:
    for cluster in clusters:
        with _errors_of(cluster):
            measure(cluster, clients=4, seconds=0.2)  # warms the nodes up, and fails early
    samples = {count: {cluster: [] for cluster in clusters} for count in client_counts}
    for number in _rounds(rounds):
        first = number % len(clusters)  # each round starts with another system
        for clients, by_cluster in samples.items():
            for cluster in clusters[first:] + clusters[:first]:
                time.sleep(CATCH_UP_S)
                with _errors_of(cluster):
                    sample = measure(cluster, clients=clients, seconds=seconds)
                by_cluster[cluster].append(sample)
    return samples


def _measure_library_rounds(
    clusters: list[Cluster], options: argparse.Namespace
) -> report.LibrarySamples:
    turns = [(cluster, library) for cluster in clusters for library in LIBRARIES[type(cluster)]]
    samples: report.LibrarySamples = {tasks: {} for tasks in options.clients}
    for number in _rounds(options.rounds):
        for tasks, by_library in samples.items():
            for cluster, library in reversed(turns) if number % 2 else turns:
                if library.is_blocking and tasks > 1:
                    continue
                time.sleep(CATCH_UP_S)
                with _errors_of(cluster):
                    sample = measure_library(cluster, library, tasks=tasks, seconds=options.seconds)
                by_library.setdefault(f"{cluster.label}, {library.title}", []).append(sample)
    return samples


def _measure_bulk_rounds(
    clusters: list[Cluster], options: argparse.Namespace
) -> list[report.BulkResult]:
    results, turns = [], []
    for cluster in clusters:
        print(f"Filling {cluster.label}", file=sys.stderr)
        with _errors_of(cluster):
            bytes_per_entry = fill(cluster, options.entries)
        samples: dict[str, list[BulkSample]] = {name: [] for name in cluster.bulk_methods}
        results.append(report.BulkResult(cluster.label, bytes_per_entry, samples))
        turns += [(cluster, name, rounds) for name, rounds in samples.items()]
    for _ in _rounds(options.rounds):
        for cluster, name, rounds in random.sample(turns, len(turns)):
            entries = math.ceil(METHODS[name].share * options.entries)
            with _errors_of(cluster):
                rounds.append(measure_bulk(cluster, name, entries))
    return results


def _rounds(count: int) -> Iterator[int]:
    os.sync()  # otherwise the files from the setup are flushed during a measurement
    for number in range(count):
        print(f"Round {number + 1} of {count}", file=sys.stderr)
        yield number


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
    add("--only", choices=PARTS, help="run only one of the comparisons")
    add("--entries", type=int, default=100_000, help="in a replay (default: %(default)s)")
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
    sizes = (*options.clients, options.entries, options.rounds, options.seconds)
    if not all(0 < one < math.inf for one in sizes):
        parser.error("--clients, --entries, --rounds and --seconds must be positive numbers")
    for directory in filter(None, (*options.programs, options.directory)):
        if not directory.is_dir():
            parser.error(f"{directory} is not a directory")
    if options.only == "bulk":
        options.peers = [name for name in options.peers if PEERS[name].bulk_methods]
        if options.write and "postgres" not in options.peers:
            parser.error("--write needs postgres, which is the closest peer in bulk work")
    elif options.write and (set(options.peers) != set(PEERS) or options.clients != CLIENTS):
        parser.error("--write publishes the whole comparison, so omit --peers and --clients")
    if options.only == "libraries":
        options.peers = [name for name in options.peers if PEERS[name] in LIBRARIES]
    return options


if __name__ == "__main__":
    # These signals must unwind the stack, which stops the servers and deletes their data.
    for signal_number in stop_signals():
        signal.signal(signal_number, lambda number, _frame: sys.exit(128 + number))
    main()
