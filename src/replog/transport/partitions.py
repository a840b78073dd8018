"""The cables from this node to the others, which the lesson of `replog up --lab` can cut.

NETWORK. A cut cable is silent: what is sent is lost, and nobody is told. A node sees to that on the
links that it opened itself. Both ends of a cable are told, so these are all.
"""

from __future__ import annotations

from collections.abc import Iterable
from weakref import WeakKeyDictionary

from replog.transport.connection import Connection

_cut: set[str] = set()
_laid: WeakKeyDictionary[Connection, str] = WeakKeyDictionary()


def cut(urls: Iterable[str]) -> None:
    """Let the cables to the nodes at `urls` be cut, and all others whole."""
    now = set(urls)
    for connection, url in list(_laid.items()):
        if url in now:
            connection.fall_silent()
        elif url in _cut:
            connection.abort()  # bytes are missing in it
    _cut.clear()
    _cut.update(now)


def is_cut(url: str) -> bool:
    """Whether nothing gets from here to the node at `url`."""
    return url in _cut


def lay(connection: Connection, url: str) -> None:
    """Take note of a link that this node opened."""
    _laid[connection] = url
    if url in _cut:
        connection.fall_silent()
