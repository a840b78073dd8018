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

ARCHIVE_CONSUMER = "archive"
RETENTION_OPTIONS = ("--keep-entries", "1", "--keep-for", ARCHIVE_CONSUMER)
"""Settings with which only the offset of `ARCHIVE_CONSUMER` limits what retention deletes."""
RETENTION_PATCHES = ("no_minimum_age", "frequent_retention")


class Trims:
    """The trims of one run. One thread at a time trims, and any thread may call `retain`.

    Args:
        has_retention: Whether the nodes have `RETENTION_OPTIONS` and `RETENTION_PATCHES`. Automatic
            retention then takes turns with `POST /trim`.

    Attributes:
        archive: The directory with a copy of every segment before `requested_id`.
        requested_id: The highest log start that was requested. No later entry may be deleted.
        acknowledged_id: The highest log start that was confirmed. Every node must reach it.
    """

    def __init__(
        self, archive: Path, *, has_small_segments: bool, has_retention: bool = False
    ) -> None:
        self.archive = archive
        self.requested_id = 1
        self.acknowledged_id = 1
        self._has_small_segments = has_small_segments
        self.has_retention = has_retention
        self._is_retention_next = has_retention
        self._retained_after: dict[Hashable, int] = {}
        self._lock = threading.Lock()
        self._numbers = count()

    @property
    def is_retention_pending(self) -> bool:
        """Whether retention may delete segments at any moment."""
        return self._is_retention_next and self.requested_id > self.acknowledged_id

    def retain(self, owner: Hashable, *, after_id: int = 0) -> None:
        """Request no trim of the entries after `after_id`, until `owner` changes or releases it.

        A trim up to the current `requested_id` may still take effect. A trim also deletes
        idempotency keys, so a client that retries must retain its entries.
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
        if self.is_retention_pending:
            return self._trim_by_retention(client, node)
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
            first_id = max(first_id, self.requested_id)
            if not self._allow_trim(client, first_id):
                return False
            if self._is_retention_next:
                return self._trim_by_retention(client, node)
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

    def _allow_trim(self, client: RecordingClient, first_id: int) -> bool:
        """Allow the log to start at `first_id`, unless an earlier entry is retained."""
        with self._lock:
            if first_id - 1 > self._deletable_id(client):
                return False
            self.requested_id = max(self.requested_id, first_id)
            return True

    def _trim_by_retention(self, client: RecordingClient, node: str) -> bool:
        """Return whether retention has trimmed to `requested_id`. If not, allow it to."""
        health = client.request(node, "GET", "/health")
        first_id = json.loads(health.body)["first_id"] if health and health.status == 200 else 0
        if first_id >= self.requested_id:
            self._confirm(self.requested_id, first_id, f"the health of {node}")
            client.recording.count("trims by retention")
            return True
        if self._allow_trim(client, self.requested_id):
            # Retention keeps the segment that contains the offset.
            offset = {"handled_id": self.requested_id}
            client.request_master("PUT", f"/consumers/{ARCHIVE_CONSUMER}", offset)
        return False

    def _trim(self, client: RecordingClient, first_id: int) -> bool:
        response = client.request_master("POST", "/trim", {"to": first_id})
        if response is None or response.status != 200:
            return False
        self._confirm(first_id, json.loads(response.body)["first"], "the response to a trim")
        client.recording.count("trims")
        return True

    def _confirm(self, first_id: int, reported_id: int, source: str) -> None:
        self.acknowledged_id = first_id
        self.check_start(reported_id, source, is_final=True)
        self._is_retention_next = self.has_retention and not self._is_retention_next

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
