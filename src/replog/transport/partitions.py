"""Simulated network partitions, for the teaching lab (`replog up --lab`).

A partitioned connection silently drops all data. Each node applies this to the connections that it
opened. The lesson notifies both sides of a partition, so that covers every connection.
"""

from __future__ import annotations

from collections.abc import Iterable
from weakref import WeakKeyDictionary

from replog.transport.connection import Connection

_partitioned_urls: set[str] = set()
_connections: WeakKeyDictionary[Connection, str] = WeakKeyDictionary()


def set_partitioned(urls: Iterable[str]) -> None:
    """Simulate a network partition from the nodes at `urls`, and end all other partitions."""
    new_urls = set(urls)
    for connection, url in list(_connections.items()):
        if url in new_urls:
            connection.simulate_partition()
        elif url in _partitioned_urls:
            connection.abort()  # it dropped bytes, so it cannot be resumed
    _partitioned_urls.clear()
    _partitioned_urls.update(new_urls)


def is_partitioned(url: str) -> bool:
    """Return whether this node is partitioned from the node at `url`."""
    return url in _partitioned_urls


def register(connection: Connection, url: str) -> None:
    """Register an outgoing connection, so that partitions apply to it."""
    _connections[connection] = url
    if url in _partitioned_urls:
        connection.simulate_partition()
