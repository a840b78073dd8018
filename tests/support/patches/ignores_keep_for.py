"""A planted bug: retention does not wait for the consumers in `keep_for`."""

from __future__ import annotations

from replog.core.retention import ConsumerLimit
from replog.node import retention

assert retention.limit_log_start_to_consumers
retention.limit_log_start_to_consumers = lambda wanted_id, *_, **__: ConsumerLimit(wanted_id, "")
