"""How many rows fit into a batch, according to the limits that the nodes report."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

import msgspec

from replog.client import Client
from replog.client.batching import DEFAULT_BATCH_BYTES
from replog.client.clients import run_blocking
from replog.client.wire import HEALTH_REQUEST, STATUS_TIMEOUT_S, NodeRequest, NodeResponse
from replog.config.settings import Settings

ROW_OVERHEAD_BYTES: Final = len('{"message":"","topic":""},')


class RowSize(msgspec.Struct, frozen=True, gc=False):
    message_bytes: int
    topic_bytes: int

    @property
    def body_bytes(self) -> int:
        """The row's share of a request body, without JSON's escapes."""
        return self.message_bytes + self.topic_bytes + ROW_OVERHEAD_BYTES


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """The size of a batch. The log may still refuse one, because of escapes or a proxy's limit."""

    rows_max: int
    body_bytes_max: int
    message_bytes_max: int

    def count_fitting(self, sizes: Iterable[RowSize]) -> int:
        """Return how many of the first rows form the next batch, which has at least one row.

        A message that is too large gets a batch of its own, so that earlier rows are delivered.
        """
        count = body_bytes = 0
        for size in sizes:
            body_bytes += size.body_bytes
            if (
                count == self.rows_max
                or body_bytes > self.body_bytes_max
                or size.message_bytes > self.message_bytes_max
            ):
                break
            count += 1
        return max(1, count)

    def below(self, refused: Iterable[RowSize]) -> BatchLimits:
        """Return limits that allow at most half the size of a batch that the log refused."""
        half_bytes = sum(size.body_bytes for size in refused) // 2
        return replace(self, body_bytes_max=min(self.body_bytes_max, half_bytes))


class _Settings(msgspec.Struct):
    batch_entries_max: int = Settings.batch_entries_max
    batch_bytes_max: int = Settings.batch_bytes_max
    message_bytes_max: int = Settings.message_bytes_max


class _Health(msgspec.Struct):
    settings: _Settings


def fetch_limits(client: Client) -> BatchLimits:
    """Return the limits of the first node that reports them, or else the default limits."""
    settings = _fetch_settings(client) or _Settings()
    # A larger body would be no faster, and would hold SQLite's write lock for longer.
    body_bytes_max = min(settings.batch_bytes_max, DEFAULT_BATCH_BYTES)
    return BatchLimits(settings.batch_entries_max, body_bytes_max, settings.message_bytes_max)


def _fetch_settings(client: Client) -> _Settings | None:
    retrier = client.calls.retrier
    for url in retrier.nodes.urls_for_append():
        response = run_blocking(retrier.send(NodeRequest(url, HEALTH_REQUEST, STATUS_TIMEOUT_S)))
        if isinstance(response, NodeResponse):
            try:
                return msgspec.json.decode(response.body, type=_Health, strict=False).settings
            except msgspec.DecodeError:  # A proxy may serve its own /health.
                continue
    return None
