"""The clock of `replog bench`."""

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
