"""`GET /metrics`: the node's metrics in the Prometheus text format.

The node keeps its own counters, and this module only formats them. prometheus_client is imported at
the first scrape, because it needs 12 MB and up to 0.2 s.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final

import msgspec
from fastapi import APIRouter
from fastapi.responses import Response

from replog import __version__
from replog.core.consumers import NO_CONSUMERS, Consumers
from replog.core.types import EntryId
from replog.http.api_schema import responses, text_answer
from replog.http.routes.append import AppendRoute
from replog.http.routes.ingest import IngestRoute
from replog.http.routes.stream import Subscribers
from replog.node.node import Node
from replog.node.status import Health, Role
from replog.node.timeline import LatencyHistogram
from replog.tls import Certificate

if TYPE_CHECKING:
    from prometheus_client.core import Metric

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

BOUNDS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
"""The bucket bounds of the latency histograms. A fast disk falls into the lowest buckets."""


class MetricsSnapshot(msgspec.Struct, frozen=True):
    """The metric values at one moment, which a worker thread then formats."""

    health: Health
    consumers: Consumers
    is_ready: bool
    data_dir: str
    waiting: int
    followers: int
    outcomes: Mapping[str, int]
    truncated_records: int
    masters: int
    entries: int
    written_bytes: int
    certificate_expires_s: float | None
    appends: LatencyHistogram
    syncs: LatencyHistogram


def metrics_router(
    node: Node,
    appends: AppendRoute,
    ingest: IngestRoute,
    followers: Subscribers,
    certificate: Certificate | None,
) -> APIRouter:
    router = APIRouter(tags=["operations"])

    @router.get(
        "/metrics",
        responses=responses(text_answer("The snapshot, in the text format 0.0.4.")),
        summary="This node's snapshot for Prometheus",
    )
    async def metrics() -> Response:
        """Counters reset when the process restarts. See docs/operations/monitoring.md."""
        timeline = node.timeline
        snapshot = MetricsSnapshot(
            health=node.health(),
            consumers=node.consumers if node.role is Role.MASTER else NO_CONSUMERS,
            is_ready=not node.readiness(),
            data_dir=node.data_dir,
            waiting=appends.waiting.count,
            followers=followers.count,
            outcomes=dict(appends.outcomes),
            truncated_records=ingest.truncated_records,
            masters=timeline.masters,
            entries=timeline.entries,
            written_bytes=node.written_bytes,
            certificate_expires_s=None if certificate is None else certificate.expires_s,
            appends=timeline.appended,
            syncs=timeline.synced_so_far,
        )
        text = await asyncio.to_thread(_render, snapshot)  # `statvfs` can block on a hanging disk.
        return Response(text, media_type=CONTENT_TYPE)

    return router


def _render(snapshot: MetricsSnapshot) -> bytes:
    from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest  # noqa: PLC0415
    from prometheus_client.registry import Collector  # noqa: PLC0415

    class SnapshotCollector(Collector):
        def collect(self) -> Iterator[Metric]:
            yield from _gauges(snapshot)
            yield from _secondary_metrics(snapshot.health)
            yield from _consumer_metrics(snapshot.consumers, snapshot.health.committed_id)
            yield from _counters(snapshot)

    registry = CollectorRegistry()
    registry.register(SnapshotCollector())
    ProcessCollector(registry=registry)
    return generate_latest(registry)


def _gauges(snapshot: MetricsSnapshot) -> Iterator[Metric]:
    from prometheus_client.core import GaugeMetricFamily  # noqa: PLC0415

    health = snapshot.health
    version = GaugeMetricFamily("replog_build_info", "The version.", labels=["version"])
    version.add_metric([__version__], 1)
    yield version
    is_master = health.role is Role.MASTER
    damaged = sum((one.last_id or health.last_id) - one.first_id + 1 for one in health.damage)
    disk = os.statvfs(snapshot.data_dir)
    segments = os.scandir(os.path.join(snapshot.data_dir, "segments"))
    for name, meaning, value in (
        ("is_master", "1 on the master.", is_master),
        ("has_master", "1 where this node has a master, or is it.", _has_master(health)),
        ("ready", "1 where the node does all its work.", snapshot.is_ready),
        ("first_id", "The first entry that is here.", health.first_id),
        ("last_id", "The last entry on this disk.", health.last_id),
        ("committed_id", "The last entry that is shown here.", health.committed_id),
        ("log_bytes", "Size of the log's files.", sum(one.stat().st_size for one in segments)),
        ("disk_free_bytes", "Room on the disk of the log.", disk.f_bavail * disk.f_frsize),
        ("waiting_appends", "Appends without an answer.", snapshot.waiting),
        ("followers", "Streams and long polls.", snapshot.followers),
        ("damaged_entries", "Entries that do not verify.", max(0, damaged)),
    ):
        yield GaugeMetricFamily(f"replog_{name}", meaning, value=float(value))
    if snapshot.certificate_expires_s is not None:
        name, meaning = "certificate_expiry_timestamp_seconds", "When the node's certificate ends."
        yield GaugeMetricFamily(f"replog_{name}", meaning, value=snapshot.certificate_expires_s)


def _has_master(health: Health) -> bool:
    if health.role is Role.MASTER:
        return True
    return health.master is not None and health.master.link in {"streaming", "repairing"}


def _secondary_metrics(health: Health) -> Iterator[Metric]:
    from prometheus_client.core import GaugeMetricFamily  # noqa: PLC0415

    up = GaugeMetricFamily("replog_peer_up", "1 where a secondary takes part.", labels=["peer"])
    lag = GaugeMetricFamily("replog_peer_lag_entries", "Entries that it lacks.", labels=["peer"])
    for seen in health.secondaries:
        up.add_metric([seen.url], float(seen.link == "streaming"))
        if seen.lag is not None:
            lag.add_metric([seen.url], seen.lag)
    yield up
    yield lag


def _consumer_metrics(consumers: Consumers, committed_id: EntryId) -> Iterator[Metric]:
    from prometheus_client.core import GaugeMetricFamily  # noqa: PLC0415

    labels, meaning = ["consumer"], "Entries that a consumer has not handled."
    lag = GaugeMetricFamily("replog_consumer_lag_entries", meaning, labels=labels)
    meaning = "Entries that a consumer has set aside."
    failed = GaugeMetricFamily("replog_consumer_failed_entries", meaning, labels=labels)
    for name, one in consumers.items():
        lag.add_metric([name], max(committed_id - one.handled_id, 0))
        failed.add_metric([name], len(one.failed))
    yield lag
    yield failed


def _counters(snapshot: MetricsSnapshot) -> Iterator[Metric]:
    from prometheus_client.core import (  # noqa: PLC0415
        CounterMetricFamily,
        HistogramMetricFamily,
    )

    masters = "Epochs that this node has heard of since its start."
    yield CounterMetricFamily("replog_master_changes", masters, value=snapshot.masters)
    entries = "Entries that came into this log since its start."
    yield CounterMetricFamily("replog_appended_entries", entries, value=snapshot.entries)
    size = "Bytes that were written to this log since its start."
    yield CounterMetricFamily("replog_appended_bytes", size, value=snapshot.written_bytes)
    cut = "Ingested records that exceeded the message limit."
    yield CounterMetricFamily("replog_truncated_records", cut, value=snapshot.truncated_records)
    requests = CounterMetricFamily("replog_requests", "Answered appends.", labels=["outcome"])
    for outcome, count in sorted(snapshot.outcomes.items()):
        requests.add_metric([outcome], count)
    yield requests
    for name, meaning, durations in (
        ("append", "From an append to its answer.", snapshot.appends),
        ("sync", "How long the disk took to sync.", snapshot.syncs),
    ):
        buckets = [*zip(map(str, BOUNDS_S), durations.up_to(BOUNDS_S), strict=True)]
        buckets.append(("+Inf", durations.count))
        full = f"replog_{name}_duration_seconds"
        yield HistogramMetricFamily(full, meaning, buckets=buckets, sum_value=durations.total_s)
