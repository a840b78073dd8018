"""A cluster whose second secondary leaves and returns, with a recorded history."""

from __future__ import annotations

import json
import shutil
import time
from collections import Counter
from pathlib import Path
from random import Random
from typing import Final

from reliability.clusters import HarnessCluster
from reliability.harness import Violation
from reliability.recording import Recording, RecordingClient
from replog.core.types import EntryId, LogId
from replog.storage.files import PosixFilesystem
from replog.storage.format.lines import encode_message
from replog.storage.log import Log
from replog.storage.node_state import load_node_state
from replog.tools.history.records import AppendRecord
from tests.support.cluster import MASTER, S1, S2, call, wait_live
from tests.support.scenarios import is_ready, last_id
from tests.support.waiting import wait_until

PADDING: Final = 900 * "x"
"""Padding that makes an entry about 1 kB long, as in the benchmarks."""


class RejoinFixture:
    """The cluster of one rejoin case, with operations that record each fault in the history.

    Attributes:
        counts: How often each event occurred.
    """

    def __init__(self, cluster: HarnessCluster, recording: Recording, case: int) -> None:
        self.cluster = cluster
        self.recording = recording
        self.random = Random(f"rejoin {case}")
        self.counts: Counter[str] = Counter()
        self._client = RecordingClient(recording, 99, timeout_s=60)
        self._message_count = 0

    def append(self, count: int, *, w: int, timeout: float | None = None, padding: str = "") -> str:
        """Append `count` entries and return the outcome. Without `timeout` it must be "ok"."""
        first = self._message_count
        self._message_count += count
        messages = [f"s {number} {padding}" for number in range(first, self._message_count)]
        self._client.close()  # the master may have restarted since the last call
        url = self.cluster.url(self.master())
        outcome = self._client.append(messages, w=w, timeout=timeout, node=url).outcome
        if timeout is None and outcome != "ok":
            raise Violation(f"an append at w={w} was {outcome}\n{self.cluster.explain()}")
        return outcome

    def append_many(self, count: int, *, w: int, batch_size: int = 1000, padding: str = "") -> None:
        """Append `count` entries in batches of `batch_size`."""
        while count > 0:
            self.append(min(count, batch_size), w=w, padding=padding)
            count -= batch_size

    # --- nodes --------------------------------------------------------------------------

    def master(self) -> str:
        """Return the master. With failover, move the leadership away from S2 if it has it."""
        if self.cluster.by_role()[0] == S2:
            self.cluster.transfer_leadership(S1)
        return self.cluster.by_role()[0]

    def stop(self, node: str) -> None:
        wait_live(self.cluster, node)
        self.cluster.stop(node)
        self.recording.fault("stop", self.cluster.url(node))

    def kill(self, node: str) -> None:
        self.cluster.kill(node)
        self.recording.fault("kill", self.cluster.url(node))
        self.counts[f"{'master' if node == MASTER else 'secondary'} killed"] += 1

    def start(self, node: str, *, delay_s: float | None = None) -> None:
        self.cluster.start(node, delay_s=delay_s)
        self.recording.fault("start", self.cluster.url(node))

    def start_and_wait(self, *nodes: str) -> None:
        for node in nodes:
            self.start(node)
        for node in nodes:
            wait_until(
                lambda node=node: is_ready(self.cluster, node),  # type: ignore[misc]
                f"{node} is ready",
                explain=self.cluster.explain,
            )

    def accept_loss(self) -> None:
        """Start the master as an operator would to accept a loss and continue."""
        self.cluster.master.start("--accept-loss")
        self.recording.fault("start", self.cluster.url(MASTER))
        wait_until(lambda: is_ready(self.cluster, MASTER), "the master is ready")

    def wait_caught_up(self, *, within_s: float = 60.0) -> None:
        """Wait until S2 has verified its log and caught up with the master."""
        master = self.master()
        wait_live(self.cluster, master)
        target = last_id(self.cluster, master)
        wait_until(
            lambda: self.link_state(S2) == "streaming" and last_id(self.cluster, S2) >= target,
            "S2 has caught up",
            deadline_s=within_s,
            explain=self.cluster.explain,
        )

    def link_state(self, node: str) -> str:
        """Return the state of the link to a secondary, as the master reports it."""
        report = self.cluster.secondary_reports(self.master()).get(node)
        return "down" if report is None else report["link"]

    def wait_link(self, node: str, state: str) -> None:
        wait_until(
            lambda: self.link_state(node) == state,
            f"the link to {node} is {state}",
            explain=self.cluster.explain,
        )

    def holders(self, entry_id: int) -> set[str]:
        """Return the URLs of the nodes that count as holders of an entry now."""
        response = call("GET", f"{self.cluster.url(self.master())}/logs/{entry_id}/acks?w=1")
        return {str(ack["url"]) for ack in json.loads(response.content)["acks"]}

    # --- disks --------------------------------------------------------------------------

    def data(self, node: str) -> Path:
        return self.cluster.node[node].data

    def content(self, node: str) -> bytes:
        """Return the concatenated segment files of a node."""
        files = self.cluster.node[node].segment_files()
        return b"".join(path.read_bytes() for path in files)

    def quarantined(self, node: str) -> bytes:
        paths = sorted((self.data(node) / "quarantine").glob("*"))
        return b"".join(path.read_bytes() for path in paths)

    def backup(self, node: str, name: str) -> Path:
        """Copy a node's directory as in docs/operations/copies.md. The node may be running."""
        target = self.data(node).parent / name
        target.mkdir()
        for file in ("node.json", "marks"):
            shutil.copy(self.data(node) / file, target / file)
        shutil.copytree(self.data(node) / "segments", target / "segments")
        return target

    def restore(self, node: str, backup: Path) -> None:
        shutil.rmtree(self.data(node))
        shutil.move(backup, self.data(node))
        self.recording.fault("wiped", self.cluster.url(node))
        self.counts["stale backups restored"] += 1

    def wipe(self, node: str) -> None:
        self.cluster.empty(node)
        self.recording.fault("wiped", self.cluster.url(node))
        self.counts["disks wiped"] += 1

    def add_tail(self, node: str, *, batches: int, is_committed: bool) -> bytes:
        """Add batches to a stopped secondary's log as if its master had sent them.

        They represent batches that the master lost in a power cut before its sync, so no client was
        answered. Return their bytes.
        """
        before = self.content(node)
        filesystem, directory = PosixFilesystem(), str(self.data(node))
        state = load_node_state(filesystem, f"{directory}/node.json")
        assert state is not None, node
        log = Log.open(filesystem, directory, log_id=LogId(state.log_id or ""))
        known = log.head.last_id
        for _ in range(batches):
            count = self.random.choice((1, 3, 50))
            messages = [f"t {self._message_count + index}" for index in range(count)]
            self._message_count += count
            log.append(
                list(map(encode_message, messages)),
                epoch=state.epoch,
                committed_id=log.head.last_id if is_committed else known,
                time_ms=int(time.time() * 1000),
            )
            head = log.sync()
            if is_committed:
                log.store_commit_mark(EntryId(head.last_id))
            self.record_unanswered(messages)
        log.close()
        self.counts["batches that only the secondary has"] += batches
        return self.content(node)[len(before) :]

    def record_unanswered(self, messages: list[str]) -> None:
        """Record an append that received no response."""
        self.recording.write(AppendRecord(98, self.recording.now(), "unknown", messages, 1))

    def close(self) -> None:
        self._client.close()
