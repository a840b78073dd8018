"""Reads a node's disk with the simulator's reader, which shares no code with the log."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

from tests.simulator.reader import GENESIS_HASH, scan_once


@dataclass(frozen=True, slots=True)
class DiskContents:
    """The entries of the complete, correctly chained batches from id 1 onwards.

    Attributes:
        messages: The messages in order, starting with id 1.
        topics: The topic of each id that has one.
        is_intact: Whether no bytes follow the last valid batch.
    """

    messages: list[str]
    topics: dict[int, str]
    is_intact: bool


def read_disk(data: Path, archive: Path | None = None) -> DiskContents:
    """Return the verified contents of a data directory that no process is using."""
    prev, last_id, messages, topics = GENESIS_HASH, 0, list[str](), dict[int, str]()
    for path in segment_files(data, archive):
        content, stop = path.read_bytes(), 0
        for batch in scan_once(content, prev=prev, last_id=last_id):
            messages += map(json.loads, batch.messages)
            topics.update(batch.topics)
            prev, last_id, stop = batch.hash, batch.last_id, batch.stop
        if stop != len(content):
            return DiskContents(messages, topics, is_intact=False)
    return DiskContents(messages, topics, is_intact=True)


def segment_files(data: Path, archive: Path | None) -> list[Path]:
    """Return a node's segment files, preceded by the copies in `archive` of those it trimmed."""
    own = sorted((data / "segments").glob("*.ndjson"))
    archived = sorted(archive.glob("*.ndjson")) if archive else []
    return [path for path in archived if not own or path.name < own[0].name] + own
