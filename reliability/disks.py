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
        is_intact: Whether no bytes follow the last valid batch.
    """

    messages: list[str]
    is_intact: bool


def read_disk(data: Path) -> DiskContents:
    """Return the verified contents of a data directory that no process is using."""
    prev, last_id, messages = GENESIS_HASH, 0, list[str]()
    for path in sorted((data / "segments").glob("*.ndjson")):
        content, stop = path.read_bytes(), 0
        for batch in scan_once(content, prev=prev, last_id=last_id):
            messages += map(json.loads, batch.messages)
            prev, last_id, stop = batch.hash, batch.last_id, batch.stop
        if stop != len(content):
            return DiskContents(messages, is_intact=False)
    return DiskContents(messages, is_intact=True)
