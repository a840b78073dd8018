"""Checks the recorded history of a run."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from reliability.harness import Counts, Violation
from reliability.recording import Recording
from replog.history.checker import check_history
from replog.history.findings import summarize_findings

SHOWN = 5
"""Findings of one kind that a message names; one fault can break thousands of lines."""


def assert_no_defects(recording: Recording, failed: Collection[str] = ()) -> None:
    """Assert that no client received a 500, which the history checker treats as "unknown".

    Args:
        failed: The URLs of nodes whose disks were made to fail. Just before it exits, such a node
            may answer 500 because it does not know the outcome of a request.

    Raises:
        Violation: A node's response indicates a defect.
    """
    found = [defect.text for defect in recording.defects if defect.node not in failed]
    if found:
        said = "\n  ".join(found[:SHOWN])
        raise Violation(f"{len(found)} responses indicate a defect:\n  {said}")


def assert_holds(path: Path) -> Counts:
    """Check a history and return its counts.

    Raises:
        Violation: A guarantee was violated. The message names every kind of violation.
        HistoryError: The file is not a valid history.
    """
    with path.open("rb") as file:
        verdict = check_history(file)
    if verdict.findings:
        said = "\n  ".join(summarize_findings(verdict.findings, SHOWN))
        raise Violation(f"{path}:\n  {said}")
    return verdict.counts
