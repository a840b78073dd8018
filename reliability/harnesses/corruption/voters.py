"""Row 6 with failover: corruption on stopped voters, which restart while clients work."""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path
from random import Random

from reliability.clusters import HarnessCluster
from reliability.convergence import converge_and_check, read_until_repaired
from reliability.harness import Counts, Mode
from reliability.recording import Recording
from reliability.workload import Clients
from tests.support.cluster import wait_live
from tests.support.waiting import wait_until

SEGMENTS_MIN = 4
"""Enough segments for two victims to lose different ones, besides the oldest."""
KINDS = ("flipped bit", "zeros", "truncated file", "missing file")


def corrupt_voters(case: int, directory: Path) -> Counts:
    """Corrupt different segments of one or two voters, which may include the master."""
    random = Random(f"corrupt voters {case}")
    counts: Counter[str] = Counter()
    with (
        HarnessCluster(directory, Mode.FAILOVER, has_tls_tokens_and_retention=True) as cluster,
        cluster.record() as recording,
    ):
        cluster.start_all()
        with Clients(recording, seed=case, clients=4, padding_max=2000, timeout_s=3.0) as clients:
            wait_until(lambda: recording.trims.acknowledged_id > 1, "the log is trimmed")
            recording.trims.retain("corruption")
            wait_until(
                lambda: (
                    min(len(_kept_files(cluster, node, recording)) for node in cluster.nodes)
                    >= SEGMENTS_MIN
                ),
                "every node has several segments",
                explain=cluster.explain,
            )
            victims = random.sample(cluster.nodes, random.choice((1, 1, 2)))
            counts["masters corrupted"] += cluster.current_master() in victims
            for node in victims:
                wait_live(cluster, node)
                random.choice((cluster.kill, cluster.stop))(node)
            indexes = random.sample((1, 2, -1), len(victims))
            for node, index in zip(victims, indexes, strict=True):
                kind = random.choice(KINDS)
                _corrupt(_kept_files(cluster, node, recording)[index], kind, random)
                recording.fault("rotted", cluster.url(node))
                counts[kind] += 1
            for node in victims:
                cluster.start(node)
            target = clients.acknowledged + 50
            wait_until(
                lambda: clients.acknowledged >= target, "appends resume", explain=cluster.explain
            )
        read_until_repaired(cluster, recording)
        return {**counts, **converge_and_check(cluster, recording)}


def _kept_files(cluster: HarnessCluster, node: str, recording: Recording) -> list[Path]:
    """Return the node's segments that no trim deletes, and which it must therefore repair."""
    files = sorted((cluster.node[node].data / "segments").glob("*.ndjson"))
    return [path for path in files if int(path.stem) >= recording.trims.requested_id]


def _corrupt(path: Path, kind: str, random: Random) -> None:
    content = bytearray(path.read_bytes())
    offset = random.randrange(max(len(content), 1))
    if kind == "missing file" or not content:
        path.unlink()
    elif kind == "truncated file":
        os.truncate(path, offset)
    elif kind == "zeros":
        content[offset : offset + 4096] = bytes(len(content[offset : offset + 4096]))
        path.write_bytes(content)
    else:
        content[offset] ^= 1 << random.randrange(8)
        path.write_bytes(content)
