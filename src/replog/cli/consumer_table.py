"""Fetches the consumers of a log, and prints them as a table."""

from __future__ import annotations

import sys
from contextlib import suppress

import replog
from replog.cli.node_client import NodeClient
from replog.cli.output import (
    print_table,
)
from replog.core.text import printable

HEADER = ("CONSUMER", "HANDLED", "LAG", "HELD BY", "FAILED")
NUMERIC_COLUMNS = frozenset({"HANDLED", "LAG", "FAILED"})


def fetch_consumers(node: NodeClient) -> list[replog.Consumer]:
    """Return all consumers, or none if the node is too old to have any."""
    with suppress(replog.RequestError):
        return node.client.consumers()
    return []


def print_consumers(all_consumers: list[replog.Consumer], *, has_header: bool = True) -> None:
    rows = (
        (
            consumer.name,
            str(consumer.handled_id),
            str(consumer.lag),
            _holder_cell(consumer),
            _failed_cell(consumer),
        )
        for consumer in all_consumers
    )
    print_table(HEADER, rows, numbers=NUMERIC_COLUMNS, has_header=has_header)
    sys.stdout.flush()


def _holder_cell(consumer: replog.Consumer) -> str:
    silence_note = f" (silent for {consumer.heard_s:.0f} s)" if consumer.is_silent else ""
    return printable(consumer.holder or "-") + silence_note


def _failed_cell(consumer: replog.Consumer) -> str:
    return str(len(consumer.failed)) if consumer.failed else "-"
