"""`python -m benchmarks.versions CHECKOUT` compares this version with another one.

`--failover-both` enables failover in both versions, at w=majority. The other variants change this
version only: `--failover` compares elected masters with a fixed master, `--tokens` compares a
cluster that requires tokens with an open one, and `--tls` compares HTTPS with HTTP. These two
use failover on both sides.

Both clusters keep running, each from its own sources, and are loaded alternately for half a second,
so that machine noise affects both equally. Each ratio is the median over all pairs, with its
quartiles.
"""

from __future__ import annotations

import argparse
import os
import ssl
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from unittest.mock import patch

import msgspec
import uvloop
from msgspec import structs

from benchmarks import nodes
from benchmarks.events import next_request
from benchmarks.load import closed_loop
from benchmarks.report import table
from replog import Client, NodeStatus
from replog.credentials.tokens import add_token
from tests.support.certificates import Authority

THIS_CHECKOUT = Path(__file__).parent.parent

_CLUSTER_PROGRAM = """
import json, sys
import replog
from replog.testing import LocalCluster

options = sys.argv[1:]
with LocalCluster(master_options=options, secondary_options=options) as cluster:
    port = int(cluster.urls[0].rpartition(":")[2])
    processes = [process.pid for process in cluster._processes.values()]
    print(json.dumps({"sources": replog.__file__, "port": port, "processes": processes}))
    sys.stdout.flush()
    sys.stdin.read()
"""
"""Runs a cluster of the version on `PYTHONPATH` until end of input. Arguments are node options."""


class RunningCluster(msgspec.Struct, frozen=True):
    """A running cluster, with its sources, its master's address and its processes.

    Attributes:
        token: The token that it requires.
        ca: The CA file for its certificates, or "" if it uses HTTP.
    """

    sources: str
    port: int
    processes: list[int]
    token: str = ""
    ca: str = ""

    def status(self) -> NodeStatus:
        """Return the status of the node that receives the load."""
        url = f"{'https' if self.ca else 'http'}://127.0.0.1:{self.port}"
        with (
            patch.dict(os.environ, {"SSL_CERT_FILE": self.ca} if self.ca else {}),
            Client(url, token=self.token or None) as client,
        ):
            return client.status().nodes[0]

    def cpu_s(self) -> float:
        """Return the CPU time of all threads of all nodes so far.

        `schedstat` counts nanoseconds, whereas `stat` counts only hundredths of a second.
        """
        threads = [
            thread
            for process in self.processes
            for thread in Path(f"/proc/{process}/task").iterdir()
        ]
        return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9


@dataclass(frozen=True, slots=True)
class Turn:
    """The results of one version in one turn."""

    per_second: float
    p50_ms: float
    cpu_us: float
    """The CPU time of all nodes per append."""


@contextmanager
def start_cluster(checkout: Path, *options: str) -> Iterator[RunningCluster]:
    """Start three nodes from the sources in `checkout`, and stop them on exit."""
    environment = dict(os.environ, PYTHONPATH=str(checkout / "src"))
    with subprocess.Popen(  # noqa: S603 - a fixed program in this interpreter
        [sys.executable, "-c", _CLUSTER_PROGRAM, *options],
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as launcher:
        assert launcher.stdin is not None
        assert launcher.stdout is not None
        line = launcher.stdout.readline()
        if not line:
            raise SystemExit(f"no cluster could be started from {checkout}")
        version = msgspec.json.decode(line, type=RunningCluster)
        try:
            if not Path(version.sources).is_relative_to(checkout):
                raise SystemExit(f"the nodes run {version.sources}, which is not in {checkout}")
            yield version
        finally:
            launcher.stdin.close()


@contextmanager
def start_with_tokens(*options: str) -> Iterator[RunningCluster]:
    """Start three nodes from these sources that require tokens."""
    with TemporaryDirectory() as directory:
        file = str(Path(directory) / "tokens")
        add_token(file, "nodes", "node")
        token = add_token(file, "benchmark", "append")
        with start_cluster(THIS_CHECKOUT, "--tokens", file, *options) as version:
            yield structs.replace(version, token=token)


@contextmanager
def start_with_tls() -> Iterator[RunningCluster]:
    """Start three nodes from these sources that use HTTPS with clients and each other."""
    with TemporaryDirectory() as directory:
        authority = Authority(Path(directory))
        authority.certify("IP:127.0.0.1")
        with nodes.benchmark_cluster(Path(directory), authority=authority) as cluster:
            cluster.start_all().wait_voting()
            pids = [node.pid for node in cluster.node.values()]
            port, ca = cluster.master.port, str(authority.file)
            yield RunningCluster(str(THIS_CHECKOUT), port, pids, ca=ca)


def measure_turn(version: RunningCluster, *, clients: int, seconds: float) -> Turn:
    cpu_before_s: list[float] = []
    result = uvloop.run(
        closed_loop(
            "127.0.0.1",
            version.port,
            clients=clients,
            seconds=seconds,
            next_request=lambda: next_request(version.token),
            tls=ssl.create_default_context(cafile=version.ca) if version.ca else None,
            on_connected=lambda: cpu_before_s.append(version.cpu_s()),
        )
    )
    if result.failures or not result.latencies_s:
        raise SystemExit(f"appends failed, the first with {result.first_failure[:500]!r}")
    spent_s = version.cpu_s() - cpu_before_s[0]
    return Turn(
        result.per_second, result.percentile_ms(50), 1e6 * spent_s / len(result.latencies_s)
    )


def compare(
    other: RunningCluster, this: RunningCluster, *, clients: int, pairs: int, seconds: float
) -> list[tuple[Turn, Turn]]:
    """Measure both versions in alternating order, and return (other, this)."""
    for version in (other, this):
        measure_turn(version, clients=clients, seconds=seconds)
    results = []
    for number in range(pairs):
        order = (other, this) if number % 2 else (this, other)
        turns = {
            version.port: measure_turn(version, clients=clients, seconds=seconds)
            for version in order
        }
        results.append((turns[other.port], turns[this.port]))
    for version in (other, this):
        if version.status().role != "master":
            raise SystemExit(
                f"the cluster from {version.sources} elected another master, so its appends were "
                "forwarded: run this again on an idle machine"
            )
    return results


def result_row(clients: int, pairs: Sequence[tuple[Turn, Turn]]) -> list[str]:
    """Return the row for one number of clients: the rate of each version, and three ratios."""
    other_turns, own_turns = [other for other, _ in pairs], [this for _, this in pairs]
    return [
        str(clients),
        f"{median([turn.per_second for turn in other_turns]):,.0f}",
        f"{median([turn.per_second for turn in own_turns]):,.0f}",
        _ratio([this.per_second / other.per_second for other, this in pairs]),
        _ratio([this.p50_ms / other.p50_ms for other, this in pairs]),
        _ratio([this.cpu_us / other.cpu_us for other, this in pairs]),
    ]


def _ratio(ratios: Sequence[float]) -> str:
    if len(ratios) == 1:
        return f"{ratios[0]:.2f}"
    low, middle, high = quantiles(ratios, n=4, method="inclusive")
    return f"{middle:.2f} ({low:.2f}-{high:.2f})"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.versions", description=__doc__)
    parser.add_argument("checkout", type=Path, help="a checkout of the other version")
    parser.add_argument("--clients", type=int, nargs="+", default=[1, 8, 32, 256])
    parser.add_argument("--pairs", type=int, default=16)
    parser.add_argument("--seconds", type=float, default=0.5, help="the duration of one turn")
    parser.add_argument(
        "--failover", action="store_true", help="enable failover in this version only"
    )
    parser.add_argument(
        "--failover-both", action="store_true", help="enable failover in both versions"
    )
    parser.add_argument("--tokens", action="store_true", help="require tokens in this version only")
    parser.add_argument("--tls", action="store_true", help="use TLS in this version only")
    flags = parser.parse_args(arguments)
    majority = ("--write-concern", "majority")
    failover = (*majority, "--failover", "on", *nodes.EXTRA_OPTIONS)
    variants = {
        "with failover in both versions, w=majority": (
            flags.failover_both, failover, lambda: start_cluster(THIS_CHECKOUT, *failover),
        ),
        "with failover in this version only, w=majority": (
            flags.failover, majority, lambda: start_cluster(THIS_CHECKOUT, *failover),
        ),
        "with tokens in this version only, failover, w=majority": (
            flags.tokens, failover, lambda: start_with_tokens(*failover),
        ),
        "with TLS in this version only, failover, w=majority": (
            flags.tls, failover, start_with_tls,
        ),
    }  # fmt: skip
    chosen = {
        title: (options, start)
        for title, (is_chosen, options, start) in variants.items()
        if is_chosen
    }
    for title, (options, start) in (
        chosen or {"w=all": ((), lambda: start_cluster(THIS_CHECKOUT))}
    ).items():
        with start_cluster(flags.checkout.resolve(), *options) as other, start() as this:
            rows = [
                result_row(
                    clients,
                    compare(other, this, clients=clients, pairs=flags.pairs, seconds=flags.seconds),
                )
                for clients in flags.clients
            ]
        header = ["clients", "other/s", "this/s", "appends ×", "p50 ×", "CPU time ×"]
        print(
            table(f"This version against {flags.checkout}: {title}, three nodes each", header, rows)
        )


if __name__ == "__main__":
    main()
