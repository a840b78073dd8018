"""What both the check of an argument and its request must know about query strings.

PURE.
"""

from __future__ import annotations

from collections.abc import Mapping
from urllib.parse import urlencode

from replog.client.results import IdOrCursor

QUERY_BYTES_MAX = 8 * 1024
"""The longest query string that a node accepts."""


def encode_conditions(last_ids: Mapping[str, IdOrCursor]) -> str:
    conditions = [("expect", f"{topic}:{last_id}") for topic, last_id in last_ids.items()]
    return urlencode(conditions, safe=":")
