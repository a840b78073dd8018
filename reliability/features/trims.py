"""Trims that delete old segments, which are archived first so that the whole log is checked."""

from __future__ import annotations

import json
import threading
from collections.abc import Hashable
from itertools import count
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING

from reliability.harness import Violation

if TYPE_CHECKING:
    from reliability.recording import RecordingClient

PADDING = "." * 24_000
"""A third of a small segment."""


class Trims:
    """The trims of one run. One thread at a time trims, and any thread may call `retain`.

    Attributes:
        archive: The directory with a copy of every segment before `requested_id`.
        requested_id: The highest log start that was requested. No later entry may be deleted.
        acknowledged_id: The highest log start that was confirmed. Every node must reach it.
    """

    def __init__(self, archive: Path, *, has_small_segments: bool) -> None:
        self.archive = archive
        self.requested_id = 1
        self.acknowledged_id = 1
        self._has_small_segments = has_small_segments
        self._retained_after: dict[Hashable, int] = {}
        self._lock = threading.Lock()
        self._numbers = count()

    def retain(self, owner: Hashable, *, after_id: int = 0) -> None:
        """Request no trim of the entries after `after_id`, until `owner` changes or releases it.

        A trim also deletes idempotency keys, so a client that retries must retain its entries.
        """
        with self._lock:
            self._retained_after[owner] = after_id

    def release(self, owner: Hashable) -> None:
        with self._lock:
            del self._retained_after[owner]

    def release_all(self) -> None:
        with self._lock:
            self._retained_after.clear()

    def exercise(self, client: RecordingClient, random: Random) -> bool:
        """Trim all sealed segments that nobody retains.

        Returns:
            Whether a trim was confirmed, or none can be expected because segments are large.
        """
        recording = client.recording
        node = random.choice(recording.nodes)
        listing = client.request(node, "GET", "/segments")
        if listing is None or listing.status != 200:
            return False
        first_id = 1
        for segment in json.loads(listing.body)["segments"]:
            is_due = segment["sealed"] and segment["last"] <= self._deletable_id(client)
            if not is_due or not self._archive(client, node, segment["first"]):
                break
            first_id = segment["last"] + 1
        if first_id > self.acknowledged_id:
            return self._trim(client, first_id)
        if self._has_small_segments and self._deletable_id(client) > 0:
            client.append([f"fills a segment {next(self._numbers)}{PADDING}"], w=1)
        return not self._has_small_segments

    def _deletable_id(self, client: RecordingClient) -> int:
        return min([client.recording.highest_id - 1, *self._retained_after.copy().values()])

    def _archive(self, client: RecordingClient, node: str, first_id: int) -> bool:
        path = self.archive / f"{first_id:020}.ndjson"
        if not path.exists():
            response = client.request(node, "GET", f"/segments/{first_id}")
            if response is None or response.status != 200:
                return False
            self.archive.mkdir(exist_ok=True)
            path.with_suffix(".new").write_bytes(response.body)
            path.with_suffix(".new").rename(path)
        return True

    def _trim(self, client: RecordingClient, first_id: int) -> bool:
        with self._lock:
            if first_id - 1 > self._deletable_id(client):
                return False
            self.requested_id = max(self.requested_id, first_id)
        response = client.request_master("POST", "/trim", {"to": first_id})
        if response is None or response.status != 200:
            return False
        self.acknowledged_id = first_id
        self.check_start(
            json.loads(response.body)["first"], "the response to a trim", is_final=True
        )
        client.recording.count("trims")
        return True

    def check_start(self, first_id: int, source: str, *, is_final: bool = False) -> None:
        """Raise Violation if a log that starts at `first_id` was trimmed too far.

        Args:
            is_final: Whether every confirmed trim must also have taken effect.
        """
        if first_id > self.requested_id or (is_final and first_id < self.acknowledged_id):
            raise Violation(
                f"according to {source} the log starts at {first_id}, but trims requested "
                f"{self.requested_id} and confirmed {self.acknowledged_id}"
            )
