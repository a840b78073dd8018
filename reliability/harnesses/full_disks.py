"""Row 13: a node with a full disk refuses appends, keeps serving and recovers by itself.

Each case fills the disks of one node or of all nodes three times, with appends or other files,
exhausting bytes or inodes. The second time directly follows the first, and the third includes a
restart of the nodes.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from random import Random

from reliability.clusters import HarnessCluster
from reliability.convergence import converge_and_check, finish_retention, snapshot_disks
from reliability.harness import Counts, Harness, Violation, mode_of
from reliability.recording import Recording, RecordingClient
from reliability.workload import Clients
from tests.support.cluster import MASTER, S1, S2, wait_live
from tests.support.heartbeats import wait_for_heartbeats
from tests.support.prerequisites import MOUNTS
from tests.support.small_disk import SmallDisk, small_disk
from tests.support.waiting import wait_until

NODES = (MASTER, S1, S2)
FULL_NODE_SETS = ((S1,), (MASTER,), NODES)
FILL_METHODS = ("files", "appends", "inodes")
FILLS_PER_CASE = 3
SIZE = "8m"
INODES = 1000
"""Only `fill_inodes` may use these up. Each small segment needs one, and another for its index."""
REFILL_AFTER_S = 15.0


def run_full(case: int, directory: Path) -> Counts:
    """Fill the disks three times, and check every response given meanwhile."""
    full_nodes, method = FULL_NODE_SETS[case % 3], FILL_METHODS[case // 3 % 3]
    random = Random(case)
    # Bytes run out in the middle of a segment, and inodes when the next one is created.
    has_small_segments = method == "inodes" or case // 9 % 2 == 0
    with ExitStack() as stack:
        disks = {
            name: stack.enter_context(small_disk(directory / name, size=SIZE, files=INODES))
            for name in full_nodes
        }
        cluster = stack.enter_context(
            HarnessCluster(
                directory,
                mode_of(case),
                has_small_segments=has_small_segments,
                has_tls_tokens_and_retention=True,
            )
        )
        check_first_start_on_a_full_disk(cluster, disks, full_nodes[-1])
        cluster.start_all()
        with cluster.record() as recording:
            scenario = FullDisks(cluster, disks, recording, case=case)
            for number in range(FILLS_PER_CASE):
                scenario.run_full(method, random, restarts=number == FILLS_PER_CASE - 1)
            scenario.client.close()
            return {**converge_and_check(cluster, recording), **scenario.counts}


def check_first_start_on_a_full_disk(
    cluster: HarnessCluster, disks: Mapping[str, SmallDisk], node: str
) -> None:
    """Check that a new node on a full disk reports that it cannot create a log."""
    disks[node].fill(leave=0)
    cluster.start(node)
    status = cluster.node[node].wait_for_exit()
    output = cluster.node[node].output()
    if status == 0 or "Traceback" in output or "free some space" not in output:
        raise Violation(f"{node} started on a full disk, exited with {status} and logged: {output}")
    disks[node].free()


class FullDisks:
    """A cluster with disks that fill up, a client that probes it, and the event counts."""

    def __init__(
        self,
        cluster: HarnessCluster,
        disks: Mapping[str, SmallDisk],
        recording: Recording,
        *,
        case: int,
    ) -> None:
        self.cluster = cluster
        self.disks = disks
        self.recording = recording
        self.client = RecordingClient(recording, 0, timeout_s=60.0)
        self.counts: Counter[str] = Counter()
        self._case = case
        self._fill_count = 0
        self._probes = 0
        # With failover, a master whose disk is full hands over to a node that has space.
        self._must_refuse = len(disks) == len(NODES) if cluster.has_failover else MASTER in disks

    def run_full(self, method: str, random: Random, *, restarts: bool) -> None:
        """Fill the disks under load, check what still works, and free the space."""
        self._fill_count += 1
        pids = {node.name: node.pid for node in self.cluster.node.values()}
        clients = Clients(
            self.recording,
            seed=FILLS_PER_CASE * self._case + self._fill_count,
            clients=4,
            timeouts=(0.5,),
            padding_max=60_000 if method == "appends" else 4_000,
            reads=0.02 if method == "appends" else 0.2,
        )
        # No trim may happen while the disks are full, because it would free space.
        finish_retention(self.cluster, self.recording)
        self.recording.trims.retain(self)
        with clients:
            self._fill_until_reported(method, random)
            for name in self.disks:
                self.recording.fault("full", self.cluster.url(name))
            self._check_available()
            snapshot_disks(self.cluster, self.recording, f"full, {self._fill_count}")
            if method == "appends":
                clients.stop()  # otherwise they would refill the disk before the check
            if restarts:
                self._restart()
            else:
                now = {node.name: node.pid for node in self.cluster.node.values()}
                assert now == pids, "a node exited because its disk is full"
            self._free(method)
            self.recording.trims.release(self)
            self._await_resumed()
        self.counts[f"full by {method}"] += 1

    def _fill_until_reported(self, method: str, random: Random) -> None:
        """Fill the disks, and wait until each node has reported that its disk is full.

        A secondary may delete files and so outlast the master, after which no write reaches it.
        The disks are then filled again. This check cannot distinguish such a secondary from one
        that has every entry but fails to report its full disk. It finds that bug only if the bug
        recurs after every refill.
        """
        self._fill(method, random)
        waiting, filled_at = set(self.disks), time.monotonic()

        def have_all_reported() -> bool:
            nonlocal waiting, filled_at
            is_late = method != "appends" and time.monotonic() - filled_at > REFILL_AFTER_S
            if is_late and self._have_outlasted_the_master(waiting):
                self._free(method)
                self._await_resumed()
                self._fill(method, random)
                waiting, filled_at = set(self.disks), time.monotonic()
                self.counts["filled again"] += 1
            waiting = {name for name in waiting if self._status(name) != "disk-full"}
            return not waiting

        wait_until(
            have_all_reported, "the disks are full", deadline_s=120.0, explain=self.cluster.explain
        )

    def _have_outlasted_the_master(self, nodes: set[str]) -> bool:
        """Return whether these secondaries have every entry of a `disk-full` master."""
        health = {name: self.cluster.health(name) for name in NODES}
        return any(
            master["role"] == "master"
            and master["status"] == "disk-full"
            and all(health[name]["last_id"] == master["last_id"] for name in nodes)
            for master in health.values()
        )

    def _fill(self, method: str, random: Random) -> None:
        """Fill the disks, leaving the master the most space so that the others fill up first.

        The master's disk is filled last, or appends would use its space too early.
        """
        master = self.cluster.by_role()[0]
        for name, disk in sorted(self.disks.items(), key=lambda item: item[0] == master):
            is_last = name == master
            if method == "files":
                disk.fill(leave=random.randint(0, 65_536) + (131_072 if is_last else 0))
            elif method == "inodes":
                disk.fill_inodes(leave=3 if is_last else 1)
            elif is_last and len(self.disks) > 1:
                disk.resize(f"{(disk.size_bytes >> 20) + 1}m")

    def _free(self, method: str) -> None:
        for disk in self.disks.values():
            if method == "appends":
                # The disk must also have room for the entries that other nodes stored meanwhile.
                used_bytes = max(map(self._used_bytes, self.cluster.nodes))
                disk.resize(f"{(used_bytes >> 20) + 4}m")
            else:
                disk.free()

    def _used_bytes(self, node: str) -> int:
        """Return the disk space of a node's files, including the indexes and the reserve."""
        blocks = 0
        for path in self.cluster.node[node].data.rglob("*"):
            with suppress(FileNotFoundError):  # The node has renamed or deleted the file.
                blocks += path.stat().st_blocks
        return 512 * blocks

    def _await_full(self, name: str) -> None:
        wait_until(
            lambda: self._status(name) == "disk-full",
            f"the disk of {name} is full",
            deadline_s=120.0,
            explain=self.cluster.explain,
        )

    def _check_available(self) -> None:
        """Check that operations that do not need the full disks still work."""
        # A full node may apply an earlier trim late, which aborts a read of deleted entries.
        first_id = max(self.cluster.health(node)["first_id"] for node in self.cluster.nodes)
        for node in self.cluster.nodes:
            read = self.client.read(self.cluster.url(node), first=first_id)
            if read.outcome != "ok":
                raise Violation(
                    f"{node} failed a read while a disk was full: {self.client.last_response}"
                )
        if not self.cluster.has_failover:
            wait_for_heartbeats(self.cluster, MASTER)
        if self._must_refuse:
            wait_until(self._is_refused, "an append is refused", explain=self.cluster.explain)
            self.counts["refused for lack of space"] += 1
        else:
            [full_node] = self.disks
            wait_until(
                lambda: self.cluster.by_role()[0] != full_node,
                "a node with space is the master",
                explain=self.cluster.explain,
            )
            self._await_full(full_node)  # A former master reports it after its next failed write.
            self.cluster.require_append(self.client, "the full disk of a third node")
            self.counts["acknowledged despite a full disk"] += 1

    def _is_refused(self) -> bool:
        """Append more than a page, and return whether it was refused for the right reason."""
        # A timeout of 0 would wait for the commit, which full secondaries may never allow.
        self.client.append([self._probe() + 8_000 * "x"], w=1, timeout=0.5)
        assert self.client.last_response is not None, self.cluster.explain()
        status, body, headers = self.client.last_response
        if status == 200:
            return False  # The disk still had some space.
        problem = json.loads(body)
        if problem["type"] == "/problems/not-ready":
            return False  # The master has just started and is waiting for reports.
        if self.cluster.has_failover and problem["type"] == "/problems/outcome-unknown":
            return False  # Only the master had space, and it did not know that yet.
        reasons = ("No space left", "too many secondaries are out of disk space")
        has_reason = any(reason in problem["detail"] for reason in reasons)
        actual = (status, problem["type"], "retry-after" in headers)
        if actual != (507, "/problems/disk-full", True) or not has_reason:
            raise Violation(f"an append on a full disk was answered {self.client.last_response}")
        return True

    def _restart(self) -> None:
        """Restart the nodes whose disks are full, and check that they serve their logs."""
        for name in self.disks:
            self.cluster.stop(name)
        for name in self.disks:
            self.cluster.start(name)
        for name in self.disks:
            wait_live(self.cluster, name)
        self._await_readable()
        if self._must_refuse:
            wait_until(self._is_refused, "an append is refused", explain=self.cluster.explain)
            self.counts["started on a full disk"] += 1

    def _await_readable(self) -> None:
        for node in self.cluster.nodes:
            wait_until(
                lambda node=node: self.client.read(self.cluster.url(node)).outcome == "ok",  # type: ignore[misc]
                f"{node} serves",
                explain=self.cluster.explain,
            )

    def _await_resumed(self) -> None:
        """Wait until every node accepts appends again without intervention."""
        wait_until(
            lambda: self.client.append([self._probe()], w=3, timeout=30).outcome == "ok",
            "appends are accepted again",
            deadline_s=60.0,
            explain=self.cluster.explain,
        )

    def _status(self, node: str) -> str:
        return str(self.cluster.health(node)["status"])

    def _probe(self) -> str:
        self._probes += 1
        return f"{self._case} probe {self._probes} "


HARNESSES = (
    Harness(
        name="full-disks",
        row=13,
        guarantee="a node with a full disk serves reads and resumes automatically",
        method=(
            "the 8 MiB tmpfs of one secondary, the master or all nodes runs out of bytes or "
            "inodes three times, the last time across a restart"
        ),
        unit="full disks",
        cases=54,
        per_case=FILLS_PER_CASE,
        run=run_full,
        quick=partial(run_full, 1),
        minutes=2.5,
        needs=(MOUNTS,),
    ),
)
