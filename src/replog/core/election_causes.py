"""Why the leadership changes, for log lines and metrics."""

from __future__ import annotations

from enum import StrEnum


class ElectionCause(StrEnum):
    """The cause of an election. The values are sent between nodes, and label a metric."""

    NO_LEADER = "no-master"
    LEADER_SILENT = "master-silent"
    LEADER_DISCONNECTED = "master-disconnected"
    TRANSFER = "transfer"
    SHUTDOWN = "shutdown"
    DISK_STALLED = "disk-stalled"
    DISK_SLOW = "disk-slow"
    DISK_FULL = "disk-full"
    LOG_DAMAGED = "log-damaged"
    TAKE_OVER = "take-over"

    @property
    def description(self) -> str:
        """A clause that the old and the new leader can both log."""
        return _DESCRIPTIONS[self]


_DESCRIPTIONS = {
    ElectionCause.NO_LEADER: "the cluster had no master",
    ElectionCause.LEADER_SILENT: "no message came from the old master within the election timeout",
    ElectionCause.LEADER_DISCONNECTED: "the connection to the old master was lost",
    ElectionCause.TRANSFER: "a leadership transfer was requested",
    ElectionCause.SHUTDOWN: "the old master was shutting down",
    ElectionCause.DISK_STALLED: "the old master's disk stopped responding",
    ElectionCause.DISK_SLOW: "the old master's disk was much slower than those of the other nodes",
    ElectionCause.DISK_FULL: "the old master's disk was full or refused writes",
    ElectionCause.LOG_DAMAGED: "the old master's log was damaged",
    ElectionCause.TAKE_OVER: "an operator forced a promotion with --take-over",
}


def parse_cause(text: str, *, default: ElectionCause) -> ElectionCause:
    """Return the cause that a peer sent, or `default` if its release sends none or a newer one."""
    return next((cause for cause in ElectionCause if cause == text), default)
