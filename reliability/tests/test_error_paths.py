"""The coverage harness reports uncovered branches and failing tests."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from reliability.harness import Violation
from reliability.harnesses.error_paths import check_coverage, counts_of, run_python

SOURCE = """
def half(number: int) -> int:
    if number % 2:
        raise ValueError(number)
    for _ in range(number):
        return number // 2
    return 0
"""

TESTS = """
import sys
sys.path.insert(0, {directory!r})
import halves

def test_half():
    assert halves.half(4) == 2
"""


def test_uncovered_code_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "source").mkdir()
    (tmp_path / "source" / "halves.py").write_text(SOURCE)
    tests = tmp_path / "test_halves.py"
    tests.write_text(TESTS.format(directory=str(tmp_path / "source")))
    with pytest.raises(Violation, match=r"halves\.py: line 4, line 7$"):
        check_coverage(tmp_path / "source", tests, tmp_path)


def test_covered_code_is_counted() -> None:
    totals = {"num_statements": 6, "num_branches": 4, "percent_covered": 100}
    report = {"totals": totals, "files": {"a": {"missing_lines": [], "missing_branches": []}}}
    counts = counts_of(json.dumps(report).encode(), by=Path("tests"))
    assert counts == {"statements": 6, "branches": 4}


def test_a_branch_is_named_by_its_lines() -> None:
    file = {"missing_lines": [], "missing_branches": [[3, 5], [7, -1]]}
    report = {"totals": {"num_statements": 6, "num_branches": 4}, "files": {"a.py": file}}
    with pytest.raises(Violation, match=r"a\.py: 3 to 5, 7 to the end$"):
        counts_of(json.dumps(report).encode(), by=Path("tests"))


def test_failing_tests_are_a_violation() -> None:
    with pytest.raises(Violation, match="assert 2 == 3"):
        run_python("-c", "print('assert 2 == 3'); raise SystemExit(1)")
