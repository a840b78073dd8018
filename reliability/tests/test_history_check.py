"""Checking a recorded history reports its violations."""

from __future__ import annotations

from pathlib import Path

import pytest

from reliability.harness import Violation
from reliability.history_check import FINDINGS_MAX, assert_guarantees_hold, assert_no_defects
from reliability.recording import Recording, Response, record_response
from replog.tools.history.records import AppendRecord
from tests.tools.history.builder import HistoryBuilder


def test_checked_operations_are_counted(tmp_path: Path) -> None:
    made = HistoryBuilder()
    made.append("a", id=1)
    made.read("a")
    made.disks("a", "a", "a")
    path = tmp_path / "run.jsonl"
    path.write_bytes(b"\n".join(made.data()) + b"\n")
    counts = {"appends": 1, "reads": 1, "disks": 3, "faults": 0, "entries": 1}
    assert assert_guarantees_hold(path) == counts


def test_violations_are_reported_by_line_up_to_a_limit(tmp_path: Path) -> None:
    made = HistoryBuilder()
    for index in range(1, 10):
        made.append(f"{index}", id=index, w=1)
    made.read([f"{index}" for index in range(1, 10)])
    made.disks("1", "1", "1")
    path = tmp_path / "run.jsonl"
    path.write_bytes(b"\n".join(made.data()))
    with pytest.raises(Violation) as raised:
        assert_guarantees_hold(path)
    lines = str(raised.value).splitlines()
    assert lines[0] == f"{path}:"
    ended = "the log ends at 1"
    assert lines[1] == f"  lost: line 3: '2' was acknowledged with \"ok\" as id 2, but {ended}"
    assert lines[FINDINGS_MAX + 1].startswith("  taken-back: line 11: ")
    assert lines[FINDINGS_MAX + 2 :] == ["  lost: and 3 more"]


@pytest.mark.parametrize(
    ("status", "is_defect"),
    [(400, False), (500, True), (501, False), (502, True), (503, False), (507, False)],
)
def test_undocumented_error_response_is_a_defect(
    status: int, is_defect: bool, tmp_path: Path
) -> None:
    with Recording(tmp_path / "run.jsonl", ["http://m:8000"]) as recording:
        append = AppendRecord(1, 0.0, "unknown", ["a"], 1)
        record_response(recording, "http://m:8000", append, Response(status, b"{}", {}))
    assert bool(recording.defects) == is_defect
    assert_no_defects(recording, ["http://m:8000"])
    if is_defect:
        with pytest.raises(Violation, match=f"http://m:8000 answered {status} to the append"):
            assert_no_defects(recording, ["http://s1:8001"])


@pytest.mark.parametrize("has_failover", [False, True])
@pytest.mark.parametrize(("status", "kind"), [(500, "outcome-unknown"), (502, "no-answer")])
def test_unknown_outcome_is_a_defect_only_with_a_fixed_master(
    status: int, kind: str, has_failover: bool, tmp_path: Path
) -> None:
    append = AppendRecord(1, 0.0, "refused", ["a"], 1)
    response = Response(status, f'{{"type":"/problems/{kind}"}}'.encode(), {})
    with Recording(
        tmp_path / "run.jsonl", ["http://m:8000"], has_failover=has_failover
    ) as recording:
        record_response(recording, "http://m:8000", append, response)
    assert append.outcome == "unknown"
    assert bool(recording.defects) != has_failover


@pytest.mark.parametrize(
    ("detail", "is_sent_before", "is_defect"),
    [
        ("The disk did not respond in time", True, False),
        ("The disk did not respond in time", False, True),
        ("The disk failed", True, True),
    ],
)
def test_snapshot_excuses_only_the_disk_timeout_of_an_append_that_it_suspended(
    detail, is_sent_before, is_defect, tmp_path
):
    body = f'{{"type":"/problems/outcome-unknown","detail":"{detail}"}}'
    response = Response(500, body.encode(), {})
    with Recording(tmp_path / "run.jsonl", ["http://m:8000"]) as recording:
        recording.resumed_at = recording.now()
        invoked = 0.0 if is_sent_before else recording.now()
        append = AppendRecord(1, invoked, "refused", ["a"], 1)
        record_response(recording, "http://m:8000", append, response)
    assert bool(recording.defects) == is_defect
