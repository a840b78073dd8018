"""`replog bench`: measure how fast a real cluster appends, reads and streams.

Each client is a thread that uses the Python client and times each request.
"""

from __future__ import annotations

import functools
import json
import os
import platform
import sys
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, TypeVar

import typer

import replog
from replog.cli.node_client import NodeClient, UrlOption
from replog.cli.output import (
    DEFAULT_URL,
    CommandError,
    ExitCode,
    Format,
    JsonOption,
    OutputOption,
    chosen,
    count,
    fail,
    note,
    parse_concern,
    print_table,
    taking,
)
from replog.config import bytes_of

HEADER = ("WHAT", "W", "ENTRIES/S", "MIB/S", "P50 (MEDIAN)", "P99", "MAX", "ENTRIES", "TOOK")
NUMBERS = frozenset(HEADER[2:])


class Workload(StrEnum):
    """The operation to measure. The value is the command-line argument."""

    APPEND = "append"
    READ = "read"
    TAIL = "tail"


def bench(
    what: Annotated[Workload, typer.Argument(metavar="append|read|tail", help="The workload.")],
    number: Annotated[
        int,
        typer.Option("-n", "--entries", metavar="N", min=1, help="The total number of entries."),
    ] = 1000,
    size: Annotated[
        int,
        typer.Option(
            "--size",
            metavar="BYTES",
            parser=taking(bytes_of(1, 1 << 20), "bytes from 1 to 1048576, like 1000, 1kB or 1KiB"),
            help="The size of each message.",
        ),
    ] = 100,
    batch: Annotated[
        int | None,
        typer.Option(
            "--batch",
            metavar="N",
            min=1,
            max=10_000,
            help="Entries per request. Default: 1, or 1000 in read mode.",
        ),
    ] = None,
    clients: Annotated[
        int,
        typer.Option(
            "--clients", metavar="N", min=1, max=256, help="The number of concurrent clients."
        ),
    ] = 1,
    concern: Annotated[
        str | None,
        typer.Option(
            "-w",
            "--write-concern",
            metavar="W",
            help="The write concern of the appends. Default: all.",
        ),
    ] = None,
    url: UrlOption = DEFAULT_URL,
    output: OutputOption = None,
    as_json: JsonOption = False,
) -> None:
    """Measure throughput and latency.

    \b
    replog bench append                           1,000 entries, one at a time, w=all
    replog bench append -n 100000 --batch 1000    in batches
    replog bench append --clients 32 -w 2         32 clients at the same time
    replog bench read -n 100000                   pages of 1,000, from the node you name
    replog bench tail                             from the append to its arrival at a subscriber

    The append and tail workloads write real entries, which stay in the log. The results are
    printed with the conditions that affect them (write concern, fsync, the machine).
    """
    form = chosen(output, as_json=as_json)
    plan = Plan(
        entries=number,
        size=max(size, MARK_BYTES) if what is Workload.TAIL else size,
        batch=batch or (1000 if what is Workload.READ else 1),
        clients=min(clients, number),
        concern=parse_concern(concern) or "all",
    )
    with NodeClient(url) as node:  # Check that it is reachable, and get the cluster size.
        secondaries = node.or_beside(node.health).secondaries
        nodes = 1 + len(secondaries) if secondaries else None
        measured = measure(node, what, plan)
    around = _circumstances(what, plan, nodes)
    if form.is_json:
        print(json.dumps(_as_json(what, plan, measured, around)), flush=True)
        return
    print_table(
        HEADER,
        [_row(what, plan, measured)],
        numbers=NUMBERS,
        has_header=form is not Format.RAW,
    )
    sys.stdout.flush()
    for line in around.values():
        note(f"  {line}")


def _row(what: Workload, plan: Plan, measured: BenchResult) -> tuple[str, ...]:
    rate = measured.entries / measured.elapsed_s
    name = f"{what} x{plan.batch}" if plan.batch > 1 else what.value
    return (
        f"{name}, {count(plan.clients, 'client')}",
        "-" if what is Workload.READ else str(plan.concern),
        f"{rate:,.0f}",
        f"{measured.message_bytes / measured.elapsed_s / (1 << 20):,.2f}",
        *(f"{1000 * measured.percentile(part):.2f} ms" for part in (0.5, 0.99, 1.0)),
        str(measured.entries),
        f"{measured.elapsed_s:.2f} s",
    )


def _circumstances(what: Workload, plan: Plan, nodes: int | None) -> dict[str, str]:
    """Return descriptions of the conditions that affect the results."""
    size = f"{plan.size} bytes each"
    if what is Workload.READ:
        times = f"latency is the time to read one page of {count(plan.batch, 'entry')}"
        return {"times": times, "machine": _machine()}
    of = "" if nodes is None else f" of {count(nodes, 'node')}"
    holders = {"all": f"on all{of}", "majority": f"on a majority{of}"}
    where = holders.get(str(plan.concern), f"on {plan.concern}{of}")
    request = "a message" if plan.batch == 1 else f"a batch of {plan.batch}"
    times = {
        Workload.APPEND: f"latency is for {request}, {size}, from the request to its response",
        Workload.TAIL: f"latency is for {request}, {size}, from its append "
        "to its arrival at a subscriber",
    }[what]
    return {
        "fsync": f"w={plan.concern}: {where}, each after its fsync; no setting skips it",
        "times": times,
        "machine": _machine(),
        "left": f"the benchmark left {count(plan.entries, 'entry')} in the log",
    }


def _machine() -> str:
    kind = f"{platform.system()} {platform.machine()}"
    cores = count(os.cpu_count() or 1, "core")
    return f"client machine: {kind}, {cores}, Python {platform.python_version()}"


def _as_json(
    what: Workload, plan: Plan, measured: BenchResult, around: dict[str, str]
) -> dict[str, object]:
    return {
        "what": what.value,
        "w": None if what is Workload.READ else plan.concern,
        "entries": measured.entries,
        "batch": plan.batch,
        "clients": plan.clients,
        "size": plan.size,
        "elapsed_s": measured.elapsed_s,
        "entries_per_s": measured.entries / measured.elapsed_s,
        "p50_s": measured.percentile(0.5),
        "p99_s": measured.percentile(0.99),
        "max_s": measured.percentile(1.0),
        **around,
    }


# --- runs -----------------------------------------------------------------------------------------

FOLLOW_WITHIN_S = 30.0
MARK_BYTES = 39
"""The minimum message size that holds the marker by which a subscriber recognises this run."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of a run."""

    entries: int
    size: int
    batch: int
    clients: int
    concern: replog.WriteConcern

    def shares(self) -> list[int]:
        """Return the number of entries for each client."""
        share, rest = divmod(self.entries, self.clients)
        return [share + (at < rest) for at in range(self.clients)]


@dataclass(frozen=True, slots=True)
class BenchResult:
    """The result of a run.

    Attributes:
        times_s: the latencies, in ascending order.
    """

    entries: int
    message_bytes: int
    elapsed_s: float
    times_s: Sequence[float]

    def percentile(self, part: float) -> float:
        """Return the latency at the quantile `part`, by the nearest-rank method."""
        rank = max(1, -(-len(self.times_s) * round(part * 1000) // 1000))
        return self.times_s[rank - 1]


@dataclass(frozen=True, slots=True)
class _Share:
    """The result of one client."""

    entries: int
    message_bytes: int
    times_s: list[float]


def measure(node: NodeClient, what: Workload, plan: Plan) -> BenchResult:
    """Run the benchmark. A failed request raises, so there are no partial results."""
    return {Workload.APPEND: _append, Workload.READ: _read, Workload.TAIL: _tail}[what](node, plan)


def _append(node: NodeClient, plan: Plan) -> BenchResult:
    w = plan.concern
    message = "x" * plan.size

    def run(client: replog.Client, share: int) -> _Share:
        times: list[float] = []
        for size in _batches(share, plan.batch):
            began = time.perf_counter()
            if plan.batch == 1:
                client.append(message, w=w)
            else:
                client.append_many([message] * size, w=w)
            times.append(time.perf_counter() - began)
        return _Share(share, share * plan.size, times)

    return _together(node.url, plan, run)


def _read(node: NodeClient, plan: Plan) -> BenchResult:
    held = node.held()
    if not held:
        fail("the log is empty: there is nothing to read", ExitCode.NOT_FOUND)

    def run(client: replog.Client, share: int) -> _Share:
        times: list[float] = []
        read_bytes, first = 0, held.start
        for wanted in _batches(share, plan.batch):
            left = wanted
            while left:  # At the end of the log, start again from the beginning.
                size = min(left, held.stop - first)
                began = time.perf_counter()
                page = list(client.read(first, size, page=size))
                times.append(time.perf_counter() - began)
                if len(page) != size:
                    raise CommandError("the node returned an incomplete page", ExitCode.ENVIRONMENT)
                read_bytes += sum(len(entry.message.encode()) for entry in page)
                left -= size
                first = held.start if first + size == held.stop else first + size
        return _Share(share, read_bytes, times)

    return _together(node.url, plan, run)


def _tail(node: NodeClient, plan: Plan) -> BenchResult:
    """Append at the master while each client subscribes at the given node."""
    w = plan.concern
    mark = f"bench {uuid.uuid4().hex} "
    message = mark + "x" * max(0, plan.size - len(mark))
    first = node.held().stop
    batches = _batches(plan.entries, plan.batch)
    ready = threading.Barrier(plan.clients + 1, timeout=FOLLOW_WITHIN_S)

    def follow() -> list[float]:
        """Return the time at which each batch had fully arrived."""
        arrived: list[float] = []
        seen, due = 0, batches[0]
        with replog.Client(node.url, retry_for=FOLLOW_WITHIN_S) as client:
            ready.wait()
            for entry in client.follow(first, retry_for=FOLLOW_WITHIN_S):
                seen += entry.message == message
                if seen == due:
                    arrived.append(time.perf_counter())
                    if len(arrived) == len(batches):
                        break
                    due += batches[len(arrived)]
        return arrived

    with replog.Client(node.url, retry_for=0) as client:
        followers = [_started(follow) for _ in range(plan.clients)]
        ready.wait()
        began = time.perf_counter()
        sent: list[float] = []
        for size in batches:
            sent.append(time.perf_counter())
            client.append_many([message] * size, w=w)
        times = [
            at - start
            for follower in followers
            for start, at in zip(sent, follower.result(), strict=True)
        ]
    elapsed = time.perf_counter() - began
    size_bytes = plan.entries * len(message)
    return BenchResult(plan.entries, size_bytes, elapsed, sorted(times))


def _together(url: str, plan: Plan, run: Callable[[replog.Client, int], _Share]) -> BenchResult:
    """Run all clients, starting at the same moment."""
    ready = threading.Barrier(plan.clients + 1, timeout=FOLLOW_WITHIN_S)

    def work(share: int) -> _Share:
        with replog.Client(url, retry_for=0) as client:
            ready.wait()
            return run(client, share)

    working = [_started(functools.partial(work, share)) for share in plan.shares()]
    ready.wait()
    began = time.perf_counter()
    done = [one.result() for one in working]
    elapsed = time.perf_counter() - began
    return BenchResult(
        sum(one.entries for one in done),
        sum(one.message_bytes for one in done),
        elapsed,
        sorted(second for one in done for second in one.times_s),
    )


def _started(work: Callable[[], T]) -> Future[T]:
    """Run `work` in a daemon thread, so that Ctrl-C or a failure ends the run immediately."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except (replog.ClientError, CommandError) as error:
            future.set_exception(error)
        except BaseException as error:
            future.set_exception(error)
            raise

    threading.Thread(target=run, name="replog-bench", daemon=True).start()
    return future


def _batches(entries: int, size: int) -> list[int]:
    whole, rest = divmod(entries, size)
    return [size] * whole + ([rest] if rest else [])
