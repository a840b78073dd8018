"""The check accepts only a system whose syncs strace delays, and traced servers are stopped."""

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from benchmarks.peers import BenchmarkError, processes, slow_disk
from benchmarks.peers.load import Sample
from tests.support.tools import needs

pytestmark = needs("strace")

APPENDS = 5
NODES = f"""
import os, sys, threading
for node, way in enumerate(sys.argv[1:]):
    if os.fork() == 0:
        os.makedirs(str(node), exist_ok=True)
        flags = os.O_CREAT | os.O_WRONLY | (os.O_SYNC if way == "O_SYNC" else 0)
        file = os.open(os.path.join(str(node), "log"), flags)
        for _ in range({APPENDS}):
            os.write(file, b"entry")
            if way != "O_SYNC":
                thread = threading.Thread(target=getattr(os, way), args=[file])
                thread.start()
                thread.join()
        os._exit(0)
    os.wait()
"""
SERVER = """
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
open("ready", "w").close()
if signal.sigtimedwait([signal.{}], 120):
    open("interrupted", "w").close()
"""


@pytest.fixture
def check(tmp_path, monkeypatch):
    """Return a function that checks three child processes, each of which syncs in threads."""
    runner = processes.Processes(tmp_path)

    def run_nodes(options, ways):
        runner.run("strace", *options, sys.executable, "-S", "-c", NODES, *ways.split())

    def run(ways="fsync fdatasync fsync", options=slow_disk.DELAYED, appends=APPENDS, p50_ms=3.0):
        def measure(cluster, **_):
            run_nodes(options, ways)
            cluster.stored = lambda port: appends
            return Sample(per_second=300.0, p50_ms=p50_ms, p99_ms=9.0, cpu_us=1.0)

        monkeypatch.setattr(slow_disk, "measure", measure)
        run_nodes(slow_disk.DELAYED, "fsync")  # these syncs stand for the startup
        cluster = SimpleNamespace(
            processes=runner, data_directory=tmp_path, leader_port=int, stored=lambda port: 0
        )
        return slow_disk.check_delay(cluster)

    return run


def test_delay_reaches_both_calls_in_the_threads_of_child_processes(check):
    assert check() == 3


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"ways": "O_SYNC fsync fsync"}, "on 2 of 3 nodes"),
        ({"options": slow_disk.TRACED}, "only 0 delayed syncs"),
        ({"appends": 8}, "only 15 delayed syncs"),
        ({"p50_ms": 1.9}, "did not wait"),
    ],
)
def test_check_fails_when_appends_avoid_the_delay(check, change, message):
    with pytest.raises(BenchmarkError, match=message):
        check(**change)


@pytest.mark.parametrize(("obeys", "timeout_s"), [("SIGINT", 60.0), ("SIGUSR1", 0.0)])
def test_stop_interrupts_a_traced_server_or_else_kills_it(tmp_path, monkeypatch, obeys, timeout_s):
    monkeypatch.setattr(processes, "STOP_TIMEOUT_S", timeout_s)
    servers = processes.Processes(tmp_path, ("strace", *slow_disk.DELAYED))
    try:
        servers.start(sys.executable, "-S", "-c", SERVER.format(obeys))
        servers.wait_until((tmp_path / "ready").exists, "the server")
        _strace, server = servers.pids()
    finally:
        servers.stop()
    processes.Processes(tmp_path).wait_until(lambda: has_exited(server), "the server's exit")
    assert (tmp_path / "interrupted").exists() == (obeys == "SIGINT")


def has_exited(pid):
    try:
        return "(zombie)" in Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError:
        return True
