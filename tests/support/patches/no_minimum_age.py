"""Lets retention delete entries that are less than ten minutes old."""

from __future__ import annotations

from replog.node import retention

assert retention.RETENTION_AGE_MIN_MS
retention.RETENTION_AGE_MIN_MS = 0
