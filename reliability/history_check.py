"""Checks the recorded history of a run."""

from __future__ import annotations

from collections.abc import Collection
from itertools import islice
from pathlib import Path

from reliability.disks import DiskContents
from reliability.harness import Counts, Violation
from reliability.recording import Recording
from replog.tools.history.checker import check_history
from replog.tools.history.findings import summarize_findings

FINDINGS_MAX = 5
"""The maximum number of findings of one kind in a message. One fault can cause thousands."""


def assert_no_defects(recording: Recording, failed: Collection[str] = ()) -> None:
    """Assert that no client received a 401, 403 or 500, all of which the history checker accepts.

    Args:
        failed: The URLs of nodes whose disks were made to fail. Just before it exits, such a node
            may answer 500 because it does not know the outcome of a request.

    Raises:
        Violation: A node's response indicates a defect.
    """
    defects = [defect.text for defect in recording.defects if defect.node not in failed]
    if defects:
        details = "\n  ".join(defects[:FINDINGS_MAX])
        raise Violation(f"{len(defects)} responses indicate a defect:\n  {details}")


def assert_features_hold(recording: Recording, log: DiskContents) -> None:
    """Raise Violation if a topic, a topic read or a condition contradicts the final log."""
    if violations := list(islice(recording.topics.violations(log), FINDINGS_MAX)):
        raise Violation("\n  ".join([f"{recording.path}:", *violations]))


def assert_guarantees_hold(path: Path) -> Counts:
    """Check a history and return its counts.

    Raises:
        Violation: A guarantee was violated. The message names every kind of violation.
        HistoryError: The file is not a valid history.
    """
    with path.open("rb") as file:
        verdict = check_history(file)
    if verdict.findings:
        details = "\n  ".join(summarize_findings(verdict.findings, FINDINGS_MAX))
        raise Violation(f"{path}:\n  {details}")
    return verdict.counts
