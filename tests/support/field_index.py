"""Waits for the field index of a real node."""

import re

from tests.support.waiting import wait_until


def wait_for_field_index(cluster, node, entries_min=1):
    """Wait until the index has at least `entries_min` entries, and none is pending."""

    def is_built():
        text = cluster.request(node, "GET", "/metrics").text
        indexed, pending = map(float, re.findall(r"(?m)^replog_field_index_\w+ (.+)", text))
        return indexed >= entries_min and pending == 0

    wait_until(is_built, f"{node} has built its field index", explain=cluster.explain)
