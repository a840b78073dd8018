"""`python -m benchmarks.versions CHECKOUT` compares this version with another one.

`--failover` compares elected masters with a fixed master, at w=majority. `--tokens` compares a
cluster that requires tokens with an open one, and `--tls` compares HTTPS with HTTP.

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

from benchmarks.appends import MESSAGE
from benchmarks.load import HttpExchange, closed_loop
from benchmarks.report import table
from replog.tokens import add_token
from tests.support.certificates import Authority, EncryptedCluster
from tests.support.connection import append_request

HERE = Path(__file__).parent.parent

_CLUSTER = """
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
"""Runs a cluster of whatever version is on its path, until its input ends; takes its options."""


class Version(msgspec.Struct, frozen=True):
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

    def processor_s(self) -> float:
        """Return the processor time of all threads of all nodes so far.

        The kernel counts it in nanoseconds here, in `stat` only in hundredths of a second.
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
    processor_us: float
    """Of all nodes, for one append."""


@contextmanager
def running(checkout: Path, *options: str) -> Iterator[Version]:
    """Start three nodes from the sources in `checkout`; they end with the context."""
    environment = dict(os.environ, PYTHONPATH=str(checkout / "src"))
    with subprocess.Popen(  # noqa: S603 - this very Python, with a program of ours
        [sys.executable, "-c", _CLUSTER, *options],
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as holder:
        assert holder.stdin is not None
        assert holder.stdout is not None
        line = holder.stdout.readline()
        if not line:
            raise SystemExit(f"no cluster could be started from {checkout}")
        version = msgspec.json.decode(line, type=Version)
        try:
            if not Path(version.sources).is_relative_to(checkout):
                raise SystemExit(f"the nodes run {version.sources}, which is not in {checkout}")
            yield version
        finally:
            holder.stdin.close()


@contextmanager
def guarded() -> Iterator[Version]:
    """Start three nodes from these sources that require tokens."""
    with TemporaryDirectory() as directory:
        file = str(Path(directory) / "tokens")
        add_token(file, "nodes", "node")
        token = add_token(file, "benchmark", "append")
        with running(HERE, "--tokens", file) as version:
            yield structs.replace(version, token=token)


@contextmanager
def encrypted() -> Iterator[Version]:
    """Start three nodes from these sources that use HTTPS with clients and each other."""
    with TemporaryDirectory() as directory:
        authority = Authority(Path(directory))
        authority.certify("IP:127.0.0.1")
        ca = str(authority.file)
        with (
            patch.dict(os.environ, SSL_CERT_FILE=ca),
            EncryptedCluster(authority, secondaries=2) as cluster,
        ):
            port = int(cluster.urls[0].rpartition(":")[2])
            yield Version(str(HERE), port, cluster.pids, ca=ca)


def take_turn(version: Version, *, clients: int, seconds: float) -> Turn:
    began_at_s: list[float] = []
    request = append_request(MESSAGE)
    if version.token:
        shown = f"\r\nauthorization: Bearer {version.token}\r\n".encode()
        request = request.replace(b"\r\n", shown, 1)
    result = uvloop.run(
        closed_loop(
            "127.0.0.1",
            version.port,
            clients=clients,
            seconds=seconds,
            exchange=lambda: HttpExchange(lambda: request),
            tls=ssl.create_default_context(cafile=version.ca) if version.ca else None,
            connected=lambda: began_at_s.append(version.processor_s()),
        )
    )
    if result.failures or not result.latencies_s:
        raise SystemExit(f"appends failed, the first with {result.first_failure[:500]!r}")
    spent_s = version.processor_s() - began_at_s[0]
    return Turn(
        result.per_second, result.percentile_ms(50), 1e6 * spent_s / len(result.latencies_s)
    )


def compare(
    other: Version, this: Version, *, clients: int, pairs: int, seconds: float
) -> list[tuple[Turn, Turn]]:
    """Measure both versions in alternating order, and return (other, this)."""
    for version in (other, this):
        take_turn(version, clients=clients, seconds=seconds)
    done = []
    for number in range(pairs):
        order = (other, this) if number % 2 else (this, other)
        turns = {
            version.port: take_turn(version, clients=clients, seconds=seconds) for version in order
        }
        done.append((turns[other.port], turns[this.port]))
    return done


def row(clients: int, pairs: Sequence[tuple[Turn, Turn]]) -> list[str]:
    """Return the line of one number of clients: a rate for each version, and three ratios."""
    others, these = [other for other, _ in pairs], [this for _, this in pairs]
    return [
        str(clients),
        f"{median([turn.per_second for turn in others]):,.0f}",
        f"{median([turn.per_second for turn in these]):,.0f}",
        _ratio([this.per_second / other.per_second for other, this in pairs]),
        _ratio([this.p50_ms / other.p50_ms for other, this in pairs]),
        _ratio([this.processor_us / other.processor_us for other, this in pairs]),
    ]


def _ratio(ratios: Sequence[float]) -> str:
    if len(ratios) == 1:
        return f"{ratios[0]:.2f}"
    low, middle, high = quantiles(ratios, n=4, method="inclusive")
    return f"{middle:.2f} ({low:.2f}-{high:.2f})"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.versions", description=__doc__)
    parser.add_argument("checkout", type=Path, help="the other version, as from git worktree add")
    parser.add_argument("--clients", type=int, nargs="+", default=[1, 8, 32, 256])
    parser.add_argument("--pairs", type=int, default=16)
    parser.add_argument("--seconds", type=float, default=0.5, help="of one turn")
    parser.add_argument("--failover", action="store_true", help="on here, off in the other")
    parser.add_argument("--tokens", action="store_true", help="wanted here, not in the other")
    parser.add_argument("--tls", action="store_true", help="here, and not in the other")
    given = parser.parse_args(arguments)
    majority = ("--write-concern", "majority")
    featured = {
        "with failover here alone, w=majority": (
            given.failover, majority, lambda: running(HERE, *majority, "--failover", "new"),
        ),
        "with tokens here alone, w=all": (given.tokens, (), guarded),
        "with TLS here alone, w=all": (given.tls, (), encrypted),
    }  # fmt: skip
    chosen = {
        how: (options, start) for how, (is_chosen, options, start) in featured.items() if is_chosen
    }
    for how, (options, start) in (chosen or {"w=all": ((), lambda: running(HERE))}).items():
        with running(given.checkout.resolve(), *options) as other, start() as this:
            rows = [
                row(
                    clients,
                    compare(other, this, clients=clients, pairs=given.pairs, seconds=given.seconds),
                )
                for clients in given.clients
            ]
        header = ["clients", "other/s", "this/s", "appends ×", "p50 ×", "processor time ×"]
        print(table(f"This version beside {given.checkout}: {how}, three nodes each", header, rows))


if __name__ == "__main__":
    main()
