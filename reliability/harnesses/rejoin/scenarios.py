"""Scenarios in which a secondary leaves and rejoins. The nodes must recover after each."""

from __future__ import annotations

import json
import time
from collections.abc import Callable

from reliability.harness import Violation
from reliability.harnesses.corruption.sample_log import copies
from reliability.harnesses.rejoin.fixture import FILLING, Stage
from reliability.recording import Clients
from replog.core.types import EntryId
from replog.history.records import AppendRecord
from replog.node.status import Role
from tests.support.cluster import MASTER, S1, S2
from tests.support.stories import last_id
from tests.support.waiting import wait_until

Story = Callable[[Stage], None]

LONG_S = 600.0
BEHIND = 20_000
"""Entries of a kB that take long enough to catch up with that a kill falls into it."""


def away(entries: int) -> Story:
    """Return a scenario in which a secondary misses some entries and rejoins under load."""

    def story(stage: Stage) -> None:
        stage.append(3, w=3)
        (stage.stop if stage.random.random() < 0.5 else stage.kill)(S2)
        stage.append_many(entries, w=2)
        with _load(stage):
            stage.start(S2)
            stage.wait_level()
        stage.counts["entries missed"] += entries

    return story


def far_behind(entries: int) -> Story:
    """Return a scenario in which a secondary misses very many entries, or all of them."""

    def story(stage: Stage) -> None:
        stage.append(3, w=3)
        stage.stop(S2)
        stage.append_many(entries, w=2, at_once=5000)
        if stage.random.random() < 0.5:
            stage.wipe(S2)
        with _load(stage):
            stage.start(S2)
            stage.wait_level(within_s=LONG_S)
        stage.counts["entries missed"] += entries

    return story


def tail_is_cut(stage: Stage) -> None:
    """Unacknowledged entries that the master lacks are truncated and quarantined."""
    _stop_all(stage)
    tail = stage.grow_tail(S2, batches=stage.random.randint(1, 4), is_committed=False)
    stage.start_and_wait(S1, MASTER)
    stage.append(stage.random.randint(1, 30), w=2)  # the master's own batch stands there now
    with _load(stage):
        stage.start(S2)
        stage.wait_level()
    if stage.quarantined(S2) != tail:
        raise Violation(f"R14: {len(tail)} truncated bytes are missing from the quarantine")


def tail_is_adopted(stage: Stage) -> None:
    """Before its first batch, a master adopts the extra entries of a secondary (R8)."""
    _stop_all(stage)
    tail = stage.grow_tail(S2, batches=stage.random.randint(1, 4), is_committed=True)
    stage.start_and_wait(S2, S1)
    stage.start_and_wait(MASTER)
    with _load(stage):
        stage.wait_level()
    if tail not in stage.content(MASTER) or stage.quarantined(S2):
        raise Violation("R8: the master did not adopt its secondary's entries")


def tail_has_diverged(stage: Stage) -> None:
    """Entries known to be committed are never truncated, and the link is diverged (R3).

    The master has reused their ids, so it accepts no appends until an operator decides (R8).
    """
    _stop_all(stage)
    tail = stage.grow_tail(S2, batches=stage.random.randint(1, 4), is_committed=True)
    before = stage.content(S2)
    stage.start_and_wait(S1, MASTER)
    stage.append(stage.random.randint(1, 30), w=2)
    stage.start(S2)
    stage.wait_link(S2, "diverged")
    if stage.append(1, w=1, timeout=0.3) != "refused":
        raise Violation("R8: the master accepts appends although ids were reused")
    stage.stop(MASTER)
    stage.accept_loss()
    stage.append(2, w=2)
    if stage.append(1, w=3, timeout=0.3) != "pending":
        raise Violation("P2: a diverged secondary was counted")
    stage.stop(S2)
    if stage.content(S2) != before or not tail or stage.quarantined(S2):
        raise Violation("R3: a diverged log was truncated")
    stage.wipe(S2)  # as docs/operations/backup.md says
    stage.counts["divergences reported"] += 1
    with _load(stage):
        stage.start(S2)
        stage.wait_level()


def stale_backup(stage: Stage) -> None:
    """A secondary restored from an old backup does not count for the entries that it lacks."""
    stage.append(stage.random.randint(1, 200), w=3)
    is_live = stage.random.random() < 0.5
    if not is_live:
        stage.stop(S2)
    backup = stage.backup(S2, "backup")
    if not is_live:
        stage.start_and_wait(S2)
    stage.append(stage.random.randint(1, 2000), w=3)
    entry_id = last_id(stage.cluster, MASTER)
    stage.stop(S2)
    stage.put_back(S2, backup)
    stage.start(S2, delay_s=600)
    stage.wait_link(S2, "streaming")
    if stage.cluster.url(S2) in stage.holders(entry_id):
        raise Violation(f"R6: a stale backup counts as a copy of entry {entry_id}")
    stage.stop(S2)
    with _load(stage):
        stage.start(S2, delay_s=0)
        stage.wait_level()
    stage.counts["backups made while the node ran"] += is_live


def hole(stage: Stage) -> None:
    """The middle of the log loses a whole file, or some batches are overwritten with zeros."""
    stage.stop(S2)
    files = stage.cluster.node[S2].segment_files()
    victim = stage.random.choice(files[1:-1])
    if stage.random.random() < 0.5:
        victim.unlink()
        stage.counts["files lost in the middle"] += 1
    else:
        content = bytearray(victim.read_bytes())
        start = stage.random.randrange(len(content) // 2)
        stop = start + stage.random.randint(400, len(content) // 2)
        content[start:stop] = bytes(stop - start)
        victim.write_bytes(content)
        stage.counts["ranges of zeros"] += 1
    stage.recording.fault("rotted", stage.cluster.url(S2))
    stage.append(stage.random.randint(1, 300), w=2)
    with _load(stage):
        stage.start(S2)
        stage.wait_level()


def killed_while_catching_up(victim: str) -> Story:
    """Return a scenario in which a node is killed repeatedly while S2 catches up."""

    def story(stage: Stage) -> None:
        (stage.stop if stage.random.random() < 0.5 else stage.kill)(S2)
        if stage.random.random() < 0.3:
            stage.wipe(S2)
        stage.append_many(BEHIND, w=2, filling=FILLING)
        end = last_id(stage.cluster, MASTER)
        stage.start(S2)
        for _ in range(stage.random.randint(1, 4)):
            wait_until(
                lambda: last_id(stage.cluster, S2) >= 0,
                "S2 answers",
                explain=stage.cluster.explain,
            )
            time.sleep(stage.random.uniform(0, 0.5))  # randomise the timing
            stage.kill(victim)
            stage.counts["killed during catch-up"] += _is_behind(stage, end)
            stage.start(victim)
        with _load(stage):
            stage.wait_level()

    return story


def _is_behind(stage: Stage, end: int) -> bool:
    """Say whether S2's files lack something yet."""
    return f'{{"id":{end},'.encode() not in stage.content(S2)


def wiped(stage: Stage) -> None:
    """A wiped disk is a new node: what the old one acknowledged counts no more (R2, R6)."""
    stage.append(stage.random.randint(1, 50), w=3)
    entry_id = last_id(stage.cluster, MASTER)
    url = stage.cluster.url(S2)
    if url not in stage.holders(entry_id):
        raise Violation(f"R10: entry {entry_id} was acknowledged by all, but not by S2")
    (stage.stop if stage.random.random() < 0.5 else stage.kill)(S2)
    stage.wipe(S2)
    stage.start(S2, delay_s=600)
    stage.wait_link(S2, "streaming")
    if url in stage.holders(entry_id):
        raise Violation(f"R6: an empty disk counts as a copy of entry {entry_id}")
    if stage.append(1, w=3, timeout=0.3) != "pending":
        raise Violation("P2: an empty disk was counted")
    stage.stop(S2)
    with _load(stage):
        stage.start(S2, delay_s=0)
        stage.wait_level()


def grown(stage: Stage) -> None:
    """Give every node one log of several small segments, before any of them starts."""
    for number, node in enumerate(stage.cluster.nodes, 1):
        role = Role.MASTER if node == MASTER else Role.SECONDARY
        for path, content in copies(role, number).original.files.items():
            target = stage.data(node) / path.partition("/")[2]
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(content)
    original = copies(Role.MASTER, 1).original
    lines = original.lines(EntryId(original.head.last_id)).splitlines()
    stage.recording.write(
        AppendRecord(98, 0, "ok", list(map(_message, lines)), 3, first_id=1, returned=0)
    )


def _message(line: bytes) -> str:
    return str(json.loads(line)["message"])


def _load(stage: Stage) -> Clients:
    """Clients that append and read while S2 comes back."""
    seed = stage.random.randrange(1 << 30)
    return Clients(stage.recording, seed=seed, clients=3, pause_s=0.01, timeout_s=60)


def _stop_all(stage: Stage) -> None:
    stage.append(stage.random.randint(1, 100), w=3)
    for node in stage.cluster.nodes:
        stage.stop(node)
