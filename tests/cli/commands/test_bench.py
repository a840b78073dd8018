"""The measurements of `replog bench`."""

import threading
from types import SimpleNamespace
from unittest.mock import MagicMock

from replog.cli.commands import bench


def test_elapsed_time_covers_requests_that_finish_before_the_main_thread_wakes_up(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    has_appended, main_thread = threading.Event(), threading.current_thread()

    class LateBarrier(threading.Barrier):
        def wait(self):
            super().wait()
            if threading.current_thread() is main_thread:
                assert has_appended.wait(60)

    def append(_message, **_options):
        clock.now += 5
        has_appended.set()

    node = MagicMock()
    node.endpoints.create_client().__enter__().append = append
    monkeypatch.setattr(threading, "Barrier", LateBarrier)
    monkeypatch.setattr(bench, "time", SimpleNamespace(perf_counter=lambda: clock.now))
    plan = bench.BenchPlan(entries=1, size=1, batch=1, clients=1, concern="all")

    result = bench.measure(node, bench.Workload.APPEND, plan)

    assert (result.latencies_s, result.elapsed_s) == ([5], 5)


def test_bench_prints_the_throughput_and_the_percentiles_of_its_appends(node, monkeypatch):
    """The appends take 100, 99 … 1 ms, which is 5.05 s in all."""
    durations_s = []

    def append(_client, message, w):
        assert (len(message), w) == (1 << 19, 2)
        durations_s.append((100 - len(durations_s)) / 1000)

    monkeypatch.setattr("replog.client.Client.append", append)
    monkeypatch.setattr(bench, "time", SimpleNamespace(perf_counter=lambda: sum(durations_s)))
    node.default_health = b'{"role":"master","status":"ok"}'

    result = node.run("bench", "append", "-n", "100", "--size", "512KiB", "-w", "2")

    header, row = (line.split("\t") for line in result.stdout.splitlines())
    assert dict(zip(header, row, strict=True)) == {
        "WHAT": "append, 1 client", "W": "2", "ENTRIES/S": "20", "MIB/S": "9.90",
        "P50 (MEDIAN)": "50.00 ms", "P99": "99.00 ms", "MAX": "100.00 ms",
        "ENTRIES": "100", "TOOK": "5.05 s",
    }  # fmt: skip
