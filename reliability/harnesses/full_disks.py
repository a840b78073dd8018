"""Row 13: a node with a full disk refuses appends, keeps serving and recovers by itself.

Each case fills the disks of one node or of all nodes three times, with appends or other files,
exhausting bytes or inodes. The second time directly follows the first, and the third includes a
restart of the nodes.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random

from reliability.convergence import look_at_disks, settle_and_judge
from reliability.harness import Counts, Harness, Violation
from reliability.recording import Clients, Recording, RecordingClient
from tests.support.beating import wait_beats
from tests.support.cluster import MASTER, S1, S2, ProcessCluster, call, wait_live
from tests.support.needs import ROOT
from tests.support.patched import patch
from tests.support.small_disk import SmallDisk, small_disk
from tests.support.waiting import wait_until

NODES = (MASTER, S1, S2)
PLACES = ((S1,), (MASTER,), NODES)
WAYS = ("files", "appends", "inodes")
TIMES = 3
SIZE = "8m"
NAMES = 200


def run_full(case: int, directory: Path) -> Counts:
    """Fill the disks three times, and check every response given meanwhile."""
    places, way = PLACES[case % 3], WAYS[case // 3 % 3]
    random = Random(case)
    with cluster_on_small_disks(directory, places) as (cluster, disks):
        # Bytes run out in the middle of a segment, and inodes when the next one is created.
        patches = ("small_segments",) if way == "inodes" or case // 9 % 2 else ()
        for node in cluster.node.values():
            patch(node, *patches)
        begin_on_a_full_disk(cluster, disks, places[-1])
        cluster.start_all()
        with Recording(directory / "run.jsonl", cluster.urls) as recording:
            story = FullDisks(cluster, disks, recording, case=case)
            for number in range(TIMES):
                story.run_full(way, random, restarts=number == TIMES - 1)
            story.client.close()
            return {**settle_and_judge(cluster, recording), **story.counts}


@contextmanager
def cluster_on_small_disks(
    directory: Path, places: tuple[str, ...]
) -> Iterator[tuple[ProcessCluster, Mapping[str, SmallDisk]]]:
    """Yield a cluster that is not yet started, and the disks of `places`."""
    with ExitStack() as stack:
        disks = {
            place: stack.enter_context(small_disk(directory / place, size=SIZE, files=NAMES))
            for place in places
        }
        yield stack.enter_context(ProcessCluster(directory)), disks


def begin_on_a_full_disk(
    cluster: ProcessCluster, disks: Mapping[str, SmallDisk], node: str
) -> None:
    """Check that a new node on a full disk reports that it cannot create a log."""
    disks[node].fill(leave=0)
    cluster.start(node)
    status = cluster.node[node].wait_ended()
    said = cluster.node[node].said()
    if status == 0 or "Traceback" in said or "free some space" not in said:
        raise Violation(f"{node} started on a full disk, exited with {status} and logged: {said}")
    disks[node].free()


class FullDisks:
    """A cluster with disks that fill up, a client that probes it, and the event counts."""

    def __init__(
        self,
        cluster: ProcessCluster,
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
        self._times = 0
        self._probes = 0
        self._is_master_full = MASTER in disks

    def run_full(self, way: str, random: Random, *, restarts: bool) -> None:
        """Fill the disks under load, check what still works, and free the space."""
        self._times += 1
        pids = {node.name: node.pid for node in self.cluster.node.values()}
        clients = Clients(
            self.recording,
            seed=TIMES * self._case + self._times,
            clients=4,
            timeouts=(0.5,),
            padding_max=60_000 if way == "appends" else 4_000,
            reads=0.02 if way == "appends" else 0.2,
        )
        with clients:
            self._fill(way, random)
            for place in self.disks:
                self._await_full(place)
                self.recording.fault("full", self.cluster.url(place))
            self._look()
            look_at_disks(self.cluster, self.recording, f"full, {self._times}")
            if way == "appends":
                clients.stop()  # or they fill what is freed before it is looked at
            if restarts:
                self._restart()
            else:
                now = {node.name: node.pid for node in self.cluster.node.values()}
                assert now == pids, "a node exited because its disk is full"
            self._free(way)
            self._await_resumed()
        self.counts[f"full by {way}"] += 1

    def _fill(self, way: str, random: Random) -> None:
        """Fill the disks, leaving the master the most space so that the others fill up first.

        The master's disk is filled last, or appends would use its space too early.
        """
        for place, disk in sorted(self.disks.items(), key=lambda item: item[0] == MASTER):
            is_last = place == MASTER
            if way == "files":
                disk.fill(leave=random.randint(0, 65_536) + (131_072 if is_last else 0))
            elif way == "inodes":
                disk.fill_names(leave=3 if is_last else 1)
            elif is_last and len(self.disks) > 1:
                disk.resize(f"{(disk.size_bytes >> 20) + 1}m")

    def _free(self, way: str) -> None:
        for disk in self.disks.values():
            if way == "appends":
                # The others took appends meanwhile: there must be room for those as well.
                held = sum(path.stat().st_size for path in self.cluster.master.segment_files())
                disk.resize(f"{(held >> 20) + 4}m")
            else:
                disk.free()

    def _await_full(self, place: str) -> None:
        wait_until(
            lambda: self._status(place) == "disk-full",
            f"the disk of {place} is full",
            deadline_s=120.0,
            explain=self.cluster.explain,
        )

    def _look(self) -> None:
        """Check that operations that do not need the full disks still work."""
        for node in self.cluster.nodes:
            read = self.client.read(self.cluster.url(node))
            if read.outcome != "ok":
                raise Violation(f"{node} failed a read while a disk was full: {self.client.told}")
        wait_beats(self.cluster, MASTER)
        if self._is_master_full:
            wait_until(self._is_refused, "an append is refused", explain=self.cluster.explain)
            self.counts["refused for lack of space"] += 1
        else:
            append = self.client.append([self._probe()], w=2)
            if append.outcome != "ok" or self._status(S1) != "disk-full":
                raise Violation(f"P8: w=2 waited for the full disk of a third node: {append}")
            self.counts["acknowledged despite a full disk"] += 1

    def _is_refused(self) -> bool:
        """Append more than a page, and return whether it was refused for the right reason."""
        self.client.append([self._probe() + 8_000 * "x"], w=1, timeout=0)
        assert self.client.told is not None, self.cluster.explain()
        status, body, headers = self.client.told
        if status == 200:
            return False  # The load had left some room.
        problem = json.loads(body)
        if problem["type"] == "/problems/not-ready":
            return False  # It has just started, and asks the others first what they hold.
        why = (status, problem["type"], "retry-after" in headers)
        if why != (507, "/problems/disk-full", True) or "No space left" not in problem["detail"]:
            raise Violation(f"an append on a full disk was answered {self.client.told}")
        return True

    def _restart(self) -> None:
        """Restart the nodes whose disks are full, and check that they serve their logs."""
        for place in self.disks:
            self.cluster.stop(place)
        for place in self.disks:
            self.cluster.start(place)
        for place in self.disks:
            wait_live(self.cluster, place)
        self._await_readable()
        if self._is_master_full:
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
        return str(call("GET", f"{self.cluster.url(node)}/health").json()["status"])

    def _probe(self) -> str:
        self._probes += 1
        return f"{self._case} probe {self._probes} "


HARNESSES = (
    Harness(
        name="full-disks",
        row=13,
        promise="a node with a full disk serves reads and resumes automatically",
        how=(
            "the 8 MiB tmpfs of one secondary, the master or all nodes runs out of bytes or "
            "inodes three times, the last time across a restart"
        ),
        unit="full disks",
        cases=54,
        per_case=TIMES,
        run=run_full,
        sample=(),
        needs=(ROOT,),
    ),
)
