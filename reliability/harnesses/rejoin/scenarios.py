"""Scenarios in which a secondary leaves and rejoins. The nodes must recover after each."""

from __future__ import annotations

import json
import time
from collections.abc import Callable

from reliability.harness import Violation
from reliability.harnesses.corruption.sample_log import cluster_directory
from reliability.harnesses.rejoin.fixture import PADDING, RejoinFixture
from reliability.workload import Clients
from replog.core.types import EntryId
from replog.node.monitoring.status import Role
from replog.tools.history.records import AppendRecord
from tests.support.cluster import MASTER, S1, S2
from tests.support.scenarios import last_id
from tests.support.waiting import wait_until

Scenario = Callable[[RejoinFixture], None]

LONG_S = 600.0
MISSED_ENTRIES = 20_000
"""The number of 1 kB entries to miss, so that catching up lasts long enough for a kill."""


def misses_entries(entries: int) -> Scenario:
    """Return a scenario in which a secondary misses some entries and rejoins under load."""

    def scenario(fixture: RejoinFixture) -> None:
        fixture.append(3, w=3)
        (fixture.stop if fixture.random.random() < 0.5 else fixture.kill)(S2)
        fixture.append_many(entries, w=2)
        with _load(fixture):
            fixture.start(S2)
            fixture.wait_caught_up()
        fixture.counts["entries missed"] += entries

    return scenario


def far_behind(entries: int) -> Scenario:
    """Return a scenario in which a secondary misses very many entries, or all of them."""

    def scenario(fixture: RejoinFixture) -> None:
        fixture.append(3, w=3)
        fixture.stop(S2)
        fixture.append_many(entries, w=2, batch_size=5000)
        if fixture.random.random() < 0.5:
            fixture.wipe(S2)
        with _load(fixture):
            fixture.start(S2)
            fixture.wait_caught_up(within_s=LONG_S)
        fixture.counts["entries missed"] += entries

    return scenario


def tail_is_truncated(fixture: RejoinFixture) -> None:
    """Unacknowledged entries that the master lacks are truncated and quarantined."""
    _stop_all(fixture)
    tail = fixture.add_tail(S2, batches=fixture.random.randint(1, 4), is_committed=False)
    fixture.start_and_wait(S1, MASTER)
    fixture.append(fixture.random.randint(1, 30), w=2)  # the master reuses the tail's ids
    with _load(fixture):
        fixture.start(S2)
        fixture.wait_caught_up()
    if fixture.quarantined(S2) != tail:
        raise Violation(f"R14: {len(tail)} truncated bytes are missing from the quarantine")


def tail_is_adopted(fixture: RejoinFixture) -> None:
    """Before its first batch, a master adopts the extra entries of a secondary (R8)."""
    _stop_all(fixture)
    tail = fixture.add_tail(S2, batches=fixture.random.randint(1, 4), is_committed=True)
    fixture.start_and_wait(S2, S1)
    fixture.start_and_wait(MASTER)
    with _load(fixture):
        fixture.wait_caught_up()
    if tail not in fixture.content(MASTER) or fixture.quarantined(S2):
        raise Violation("R8: the master did not adopt its secondary's entries")


def tail_has_diverged(fixture: RejoinFixture) -> None:
    """Entries known to be committed are never truncated, and the link is diverged (R3).

    The master has reused their ids, so it accepts no appends until an operator decides (R8).
    """
    _stop_all(fixture)
    tail = fixture.add_tail(S2, batches=fixture.random.randint(1, 4), is_committed=True)
    before = fixture.content(S2)
    fixture.start_and_wait(S1, MASTER)
    fixture.append(fixture.random.randint(1, 30), w=2)
    fixture.start(S2)
    fixture.wait_link(S2, "diverged")
    if fixture.append(1, w=1, timeout=0.3) != "refused":
        raise Violation("R8: the master accepts appends although ids were reused")
    fixture.stop(MASTER)
    fixture.accept_loss()
    fixture.append(2, w=2)
    if fixture.append(1, w=3, timeout=0.3) != "pending":
        raise Violation("P2: a diverged secondary was counted")
    fixture.stop(S2)
    if fixture.content(S2) != before or not tail or fixture.quarantined(S2):
        raise Violation("R3: a diverged log was truncated")
    fixture.wipe(S2)  # as docs/operations/recovery.md says
    fixture.counts["divergences reported"] += 1
    with _load(fixture):
        fixture.start(S2)
        fixture.wait_caught_up()


def stale_backup(fixture: RejoinFixture) -> None:
    """A secondary restored from an old backup does not count for the entries that it lacks."""
    fixture.append(fixture.random.randint(1, 200), w=3)
    is_live = fixture.random.random() < 0.5
    if not is_live:
        fixture.stop(S2)
    backup = fixture.backup(S2, "backup")
    if not is_live:
        fixture.start_and_wait(S2)
    fixture.append(fixture.random.randint(1, 2000), w=3)
    entry_id = last_id(fixture.cluster, fixture.master())
    fixture.stop(S2)
    fixture.restore(S2, backup)
    fixture.start(S2, delay_s=600)
    fixture.wait_link(S2, "streaming")
    if fixture.cluster.url(S2) in fixture.holders(entry_id):
        raise Violation(f"R6: a stale backup counts as a copy of entry {entry_id}")
    fixture.stop(S2)
    with _load(fixture):
        fixture.start(S2, delay_s=0)
        fixture.wait_caught_up()
    fixture.counts["backups made while the node ran"] += is_live


def hole(fixture: RejoinFixture) -> None:
    """The middle of the log loses a whole file, or some batches are overwritten with zeros."""
    fixture.stop(S2)
    files = fixture.cluster.node[S2].segment_files()
    victim = fixture.random.choice(files[1:-1])
    if fixture.random.random() < 0.5:
        victim.unlink()
        fixture.counts["files lost in the middle"] += 1
    else:
        content = bytearray(victim.read_bytes())
        start = fixture.random.randrange(len(content) // 2)
        stop = start + fixture.random.randint(400, len(content) // 2)
        content[start:stop] = bytes(stop - start)
        victim.write_bytes(content)
        fixture.counts["ranges of zeros"] += 1
    fixture.recording.fault("rotted", fixture.cluster.url(S2))
    fixture.append(fixture.random.randint(1, 300), w=2)
    with _load(fixture):
        fixture.start(S2)
        fixture.wait_caught_up()


def killed_while_catching_up(victim: str) -> Scenario:
    """Return a scenario in which a node is killed repeatedly while S2 catches up."""

    def scenario(fixture: RejoinFixture) -> None:
        (fixture.stop if fixture.random.random() < 0.5 else fixture.kill)(S2)
        if fixture.random.random() < 0.3:
            fixture.wipe(S2)
        fixture.append_many(MISSED_ENTRIES, w=2, padding=PADDING)
        end = last_id(fixture.cluster, fixture.master())
        fixture.start(S2)
        for _ in range(fixture.random.randint(1, 4)):
            wait_until(
                lambda: last_id(fixture.cluster, S2) >= 0,
                "S2 answers",
                explain=fixture.cluster.explain,
            )
            time.sleep(fixture.random.uniform(0, 0.5))  # randomise the timing
            node = fixture.master() if victim == MASTER else victim
            fixture.kill(node)
            fixture.counts["killed during catch-up"] += _is_behind(fixture, end)
            fixture.start(node)
        with _load(fixture):
            fixture.wait_caught_up()

    return scenario


def _is_behind(fixture: RejoinFixture, end: int) -> bool:
    """Whether S2's files do not yet contain entry `end`."""
    return f'{{"id":{end},'.encode() not in fixture.content(S2)


def wiped(fixture: RejoinFixture) -> None:
    """A wiped disk is a new node, so its earlier acknowledgements no longer count (R2, R6)."""
    fixture.append(fixture.random.randint(1, 50), w=3)
    entry_id = last_id(fixture.cluster, fixture.master())
    url = fixture.cluster.url(S2)
    if url not in fixture.holders(entry_id):
        raise Violation(f"R10: entry {entry_id} was acknowledged by all, but not by S2")
    (fixture.stop if fixture.random.random() < 0.5 else fixture.kill)(S2)
    fixture.wipe(S2)
    fixture.start(S2, delay_s=600)
    fixture.wait_link(S2, "streaming")
    if url in fixture.holders(entry_id):
        raise Violation(f"R6: an empty disk counts as a copy of entry {entry_id}")
    if fixture.append(1, w=3, timeout=2) != "pending":
        raise Violation("P2: an empty disk was counted")
    fixture.stop(S2)
    with _load(fixture):
        fixture.start(S2, delay_s=0)
        fixture.wait_caught_up()


def prefill(fixture: RejoinFixture) -> None:
    """Give every node one log of several small segments, before any of them starts."""
    for number, node in enumerate(fixture.cluster.nodes, 1):
        role = Role.MASTER if node == MASTER else Role.SECONDARY
        for path, content in cluster_directory(role, number).original.files.items():
            target = fixture.data(node) / path.partition("/")[2]
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(content)
    original = cluster_directory(Role.MASTER, 1).original
    lines = original.lines(EntryId(original.head.last_id)).splitlines()
    fixture.recording.write(
        AppendRecord(98, 0, "ok", list(map(_message, lines)), 3, first_id=1, returned=0)
    )


def _message(line: bytes) -> str:
    return str(json.loads(line)["message"])


def _load(fixture: RejoinFixture) -> Clients:
    """Return clients that append and read while S2 rejoins."""
    seed = fixture.random.randrange(1 << 30)
    return Clients(fixture.recording, seed=seed, clients=3, pause_s=0.01, timeout_s=60)


def _stop_all(fixture: RejoinFixture) -> None:
    fixture.append(fixture.random.randint(1, 100), w=3)
    for node in fixture.cluster.nodes:
        fixture.stop(node)
