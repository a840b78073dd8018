"""The lesson resets its cluster before each scene, and injects faults into it."""

import asyncio
import time

from replog.tools.lesson import cluster_control
from replog.tools.lesson.cluster_control import INITIAL_MESSAGES, ClusterControl
from replog.tools.lesson.recording import Observation

PORTS = {f"http://127.0.0.1:{port}": port for port in (8000, 8001, 8002)}
MASTER = next(iter(PORTS))


class RunningProcesses:
    def restart(self, url):
        pass


def status_of(port):
    entries = [{"id": n, "message": text} for n, text in enumerate(INITIAL_MESSAGES, start=1)]
    return {
        "node_id": str(port),
        "role": "master" if port == PORTS[MASTER] else "secondary",
        "epoch": 1,
        "head": "same",
        "committed_id": len(entries),
        "voters": len(PORTS),
        "delay_s": 0,
        "entries": entries,
    }


def test_scene_starts_with_a_master_when_a_startup_log_line_arrives_during_the_reset(monkeypatch):
    cluster = ClusterControl(PORTS, RunningProcesses())

    async def respond(port, method, path, body=None, within_s=None):
        if path != "/segments":
            return 200, {"nodes": [status_of(port)]}
        now_ms = time.time() * 1000
        cluster.recording.record(Observation(now_ms - 1000, "started", MASTER, "8000"))
        list(cluster.take_frames())
        assert cluster.master == ""
        return 200, {"segments": []}

    monkeypatch.setattr(cluster_control, "request", respond)
    asyncio.run(cluster.reset())

    assert cluster.master == MASTER


def test_isolate_returns_only_when_every_node_has_applied_the_partition():
    blocked = {}

    class SlowProcesses:
        async def block_peers(self, url, others):
            for _ in range(PORTS[url] - PORTS[MASTER] + 1):
                await asyncio.sleep(0)
            blocked[url] = set(others)

    async def scenario():
        await ClusterControl(PORTS, SlowProcesses()).isolate(MASTER)
        return dict(blocked)

    secondaries = set(PORTS) - {MASTER}
    assert asyncio.run(scenario()) == {MASTER: secondaries} | {url: {MASTER} for url in secondaries}


def test_heal_reaches_every_node_when_a_change_of_scene_cancels_it():
    blocked = {}

    class Processes:
        async def block_peers(self, url, others):
            blocked[url] = set(others)

    async def scenario():
        cluster = ClusterControl(PORTS, Processes())
        await cluster.isolate(MASTER)
        heal = asyncio.create_task(cluster.isolate())
        await asyncio.sleep(0)
        heal.cancel()
        await asyncio.wait([heal])

    asyncio.run(scenario())

    assert blocked == {url: set() for url in PORTS}
