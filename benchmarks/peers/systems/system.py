"""The interface of a system in the comparison.

PURE.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from benchmarks.load import Exchange

HOST = "127.0.0.1"
MESSAGE = 100 * "x"


@dataclass(frozen=True, slots=True)
class Endpoint:
    """Where clients append, and how: the node that takes appends itself, never one that forwards.

    Attributes:
        exchange: makes one client's side; its requests append `MESSAGE`.
        by_majority: the same with an answer as soon as a majority has it, where `exchange` asks
            for all nodes.
    """

    port: int
    exchange: Callable[[], Exchange]
    by_majority: Callable[[], Exchange] | None = None


@dataclass(frozen=True, slots=True)
class Portrait:
    """The description of a system in the report.

    Attributes:
        program: The required executable, or None if it is part of this repository.
        settings: How its nodes are started and how its clients append.
        promise: What an acknowledgement guarantees, or "" if the system takes no appends.
        source: Where its documentation states that guarantee.
        is_synced: Whether every copy that an acknowledgement counts is guaranteed to be on disk.
    """

    name: str
    program: str | None
    settings: str
    promise: str
    source: str
    is_synced: bool


class System(Protocol):
    """A system that can be started as three local nodes."""

    portrait: Portrait

    def version(self) -> str:
        """Return the version of what would be started."""

    def run(self, directory: Path) -> AbstractContextManager[Endpoint]:
        """Start three nodes on an empty `directory`; they end with the context."""
