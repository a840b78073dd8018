"""Starts a node on a large log of short messages, with batches of any size.

The master's directory is filled offline through the storage layer, which is faster than using
clients and produces the same bytes.
"""

from __future__ import annotations

import http.client
import os
import time
from collections.abc import Callable
from pathlib import Path

from replog.core.messages import Batches
from replog.core.topics import add_topics
from replog.core.types import EntryId, Epoch, LogId
from replog.node.disk.directory import open_directory
from replog.node.monitoring.status import Role
from replog.storage.files import PosixFilesystem
from replog.storage.format.batches import encode_batch
from replog.storage.format.lines import encode_message, header_line
from replog.storage.format.trailers import SALT_BYTES, TrailerFields
from replog.storage.log import SEGMENT_BYTES_MAX
from tests.support.cluster import Node

MESSAGE = 100 * "x"
DEADLINE_S = 120.0

_LOG_ID = LogId("bench")
_EPOCH = Epoch(1)
_WRITE_BYTES = 1 << 20


def fill(
    directory: Path,
    *,
    entries: int,
    batch_entries: int,
    message: str,
    topic_of: Callable[[int], str] | None = None,
    key_of: Callable[[int], str] | None = None,
) -> None:
    """Create a master's data directory that holds `entries` entries.

    Entry times are one millisecond apart from 1970 on, and each batch has its first entry's time.

    Args:
        topic_of, key_of: return the topic and the idempotency key for an entry id.
    """
    opened = open_directory(PosixFilesystem(), str(directory), role=Role.MASTER, take_over=False)
    opened.update_state(log_id=_LOG_ID, epoch=_EPOCH, epoch_owner=opened.state.node_id)
    log = opened.log
    log.set_log_id(_LOG_ID)
    encoded = encode_message(message)
    head, segment_bytes = log.head, 0
    unwritten = bytearray()
    while head.last_id < entries:
        ids = range(head.last_id + 1, min(head.last_id + batch_entries, entries) + 1)
        topics: dict[str, list[EntryId]] = {}
        if topic_of:
            add_topics(topics, EntryId(ids[0]), [*map(topic_of, ids)])
        header = b""
        if not segment_bytes:
            topics_from = EntryId(1 if topic_of and head.last_id else 0)
            header = header_line(_LOG_ID, EntryId(ids[0]), head.hash, topics_from=topics_from)
        seal = segment_bytes >= SEGMENT_BYTES_MAX
        batch = encode_batch(
            after=head,
            messages=[encoded] * len(ids),
            epoch=_EPOCH,
            committed_id=head.last_id,
            time_ms=head.last_id,
            seal=seal,
            header=header,
            fields=TrailerFields(
                keys={EntryId(entry_id): key_of(entry_id) for entry_id in ids} if key_of else {},
                topics=topics,
                salt=os.urandom(SALT_BYTES),
            ),
        )
        head, segment_bytes = batch.head, 0 if seal else segment_bytes + len(batch.payload)
        unwritten += batch.payload
        # Writing many batches at once, as a secondary does, takes less than half of the time.
        if seal or len(unwritten) >= _WRITE_BYTES or head.last_id == entries:
            after = log.head
            log.append_batches([Batches(_EPOCH, after, head, after.last_id, bytes(unwritten))])
            unwritten.clear()
    log.sync()
    log.store_commit_mark(EntryId(entries))
    opened.close()


def _get(node: Node, path: str) -> tuple[int, bytes]:
    """Return the status and body. The status is 0 if the node is not listening yet."""
    connection = http.client.HTTPConnection("127.0.0.1", node.port, timeout=10)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read()
    except OSError:
        return 0, b""
    finally:
        connection.close()


def start(node: Node, *, until: str) -> float:
    """Start a node, and return the seconds until the path `until` responds with 200."""
    started = time.perf_counter()
    node.start()
    while _get(node, until)[0] != 200:
        if not node.is_running or time.perf_counter() - started > DEADLINE_S:
            raise SystemExit(f"{node.name} did not start\n{node.output()[-4000:]}")
        time.sleep(0.005)
    return time.perf_counter() - started


def last_id(node: Node) -> int:
    health = _get(node, "/health")[1]
    marker = b'"last_id":'
    at = health.find(marker)
    return int(health[at + len(marker) :].split(b",", 1)[0]) if at >= 0 else 0
