"""Process faults for a cluster, each recorded and counted as it is applied."""

from __future__ import annotations

import json
import signal
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from random import Random

import httpx2

from reliability.clusters import HarnessCluster
from reliability.convergence import record_disks
from reliability.recording import Recording
from tests.support.cluster import wait_live
from tests.support.waiting import wait_until

SUSPECTED_S, UNHEALTHY_S = 2.0, 5.0
"""The seconds without contact after which a node gets each health state (R11)."""
START_S = 0.2
"""A lower bound on the time that a forked node needs before it serves."""


class Storm:
    """Applies process faults to a cluster. The caller decides when each one happens.

    Attributes:
        counts: How often each kind of fault was applied.
        down: The nodes that are not running.
        paused: The suspended nodes, each with the time at which it was suspended.
    """

    def __init__(self, cluster: HarnessCluster, recording: Recording, random: Random) -> None:
        self.cluster = cluster
        self.recording = recording
        self.random = random
        self.counts: Counter[str] = Counter()
        self.down: set[str] = set()
        self.paused: dict[str, float] = {}
        self._resume_at: dict[str, float] = {}
        self._started_at: dict[str, float] = {}
        self._log_offsets: dict[str, int] = {}

    @property
    def master(self) -> str:
        """The node that last acknowledged an append as the master. It may be down or replaced."""
        return self.cluster.nodes[self.cluster.urls.index(self.recording.master)]

    def running(self) -> list[str]:
        return [node for node in self.cluster.nodes if node not in self.down]

    def up(self) -> list[str]:
        """Return the nodes that are running and not suspended."""
        return [node for node in self.running() if node not in self.paused]

    def kill(self, nodes: Sequence[str]) -> None:
        """Kill several nodes at once. If that leaves no node running, also record the disks."""
        for node in nodes:
            self.cluster.node[node].send(signal.SIGKILL)
        for node in nodes:
            self.cluster.node[node].wait_for_exit()
            self.counts["nodes killed while paused"] += self.paused.pop(node, None) is not None
            self.counts["nodes killed while starting"] += self._is_starting(node)
            self.counts[f"{'master' if node == self.master else 'secondary'} killed"] += 1
            self.down.add(node)
            self.recording.fault("kill", self.cluster.url(node))
        self.counts[f"kills of {len(nodes)} at once"] += 1
        if len(self.down) == len(self.cluster.nodes):
            snapshot = f"all ended {self.recording.now():.6f}"
            record_disks(self.cluster, self.recording, snapshot, is_torn=True)
            self.counts["disks recorded after a kill"] += len(self.down)

    def start(self, node: str) -> None:
        """Start a node, without waiting for it."""
        self._log_offsets[node] = len(self.cluster.node[node].output())
        self.cluster.start(node)
        self._started_at[node] = time.monotonic()
        self.down.discard(node)
        self.counts["starts"] += 1
        self.recording.fault("start", self.cluster.url(node))

    def stop(self, node: str) -> None:
        """Stop a node cleanly, even if it is still starting.

        Raises:
            AssertionError: The node did not exit cleanly, or it reported a defect.
        """
        self._wait_for_handler(node)
        self.cluster.stop(node)
        output = self.cluster.node[node].output()[self._log_offsets.get(node, 0) :]
        assert "Traceback" not in output, output
        self.down.add(node)
        self.counts["stops"] += 1
        self.counts["nodes stopped while starting"] += "stopped; the log ends at" not in output
        self.recording.fault("stop", self.cluster.url(node))

    def restart_twice(self, node: str) -> None:
        """Restart a node cleanly, then restart it again while it is starting."""
        self.stop(node)
        self.start(node)
        time.sleep(self.random.uniform(0, START_S))  # randomise the timing
        self.stop(node)
        self.start(node)

    def pause(self, node: str, *, for_s: float) -> None:
        """Suspend a node, which keeps its connections open but stops responding.

        The first call of `resume_due` after `for_s` seconds resumes it.
        """
        self.cluster.node[node].send(signal.SIGSTOP)
        self.paused[node] = time.monotonic()
        self._resume_at[node] = self.paused[node] + for_s
        self.recording.fault("pause", self.cluster.url(node))

    def resume_due(self) -> None:
        """Resume the nodes whose pause has expired."""
        for node in list(self.paused):
            if self._resume_at[node] <= time.monotonic():
                self.resume(node)

    def resume(self, node: str) -> None:
        paused_s = time.monotonic() - self.paused.pop(node)
        if paused_s > SUSPECTED_S and node != self.master and self.master in self.up():
            self.counts[f"pauses seen as {self._health_of(node)}"] += 1
        self.cluster.node[node].send(signal.SIGCONT)
        self.counts["pauses"] += 1
        self.counts["pauses beyond SUSPECTED"] += paused_s > SUSPECTED_S
        self.counts["pauses beyond UNHEALTHY"] += paused_s > UNHEALTHY_S
        self.recording.fault("resume", self.cluster.url(node))

    def delay(self, node: str, seconds: float) -> None:
        """Set the injected delay of a running node (R12), unless it has been elected master."""
        body = json.dumps({"seconds": seconds})
        response = self.cluster.request(node, "PUT", "/delay", body)
        if self.cluster.has_failover and "/problems/not-a-secondary" in response.text:
            return
        assert response.status_code == 200, response.text
        self.counts["delays set"] += 1
        self.recording.fault(f"delay {seconds:g}", self.cluster.url(node))

    def heal(self) -> None:
        """Resume or start every node, and wait until each one responds."""
        for node in list(self.paused):
            self.resume(node)
        for node in sorted(self.down):
            self.start(node)
        for node in self.cluster.nodes:
            wait_live(self.cluster, node)

    def _wait_for_handler(self, node: str) -> None:
        """Wait until the node handles SIGTERM, which would otherwise kill the interpreter."""
        status = Path(f"/proc/{self.cluster.node[node].pid}/status")
        if status.exists():
            wait_until(
                lambda: _catches(signal.SIGTERM, status.read_text()),
                f"{node} catches SIGTERM",
                poll_interval_s=0.001,
            )
        else:  # not Linux
            wait_live(self.cluster, node)

    def _is_starting(self, node: str) -> bool:
        """Whether a node was started so recently that it cannot be serving yet."""
        return time.monotonic() - self._started_at.get(node, 0.0) < START_S

    def _health_of(self, node: str) -> str:
        """Return the master's view of a secondary's health."""
        try:
            response = self.cluster.request(self.master, "GET", "/health", timeout_s=2)
        except httpx2.TransportError:
            return "unknown"
        each = json.loads(response.content).get("secondaries") or ()
        states = (one["health"] for one in each if one["url"] == self.cluster.url(node))
        return next(states, "unknown")


def _catches(number: signal.Signals, status: str) -> bool:
    """Whether the text of /proc/PID/status shows a handler for a signal."""
    [caught] = [line.split()[1] for line in status.splitlines() if line.startswith("SigCgt:")]
    return bool(int(caught, 16) >> (number - 1) & 1)
