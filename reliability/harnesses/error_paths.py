"""Row 16: every branch of core, storage and transport is covered by its own tests.

Each case is one package. For example, `tests/core` alone must cover every branch of `replog.core`.
Unreachable code is marked with `# pragma: no cover` and a reason. See [tool.coverage] in
pyproject.toml for the general exclusions.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import msgspec

from reliability.harness import Counts, Harness, Violation

ROOT = Path(__file__).parents[2]
PACKAGES = ("core", "storage", "transport")
TIMEOUT_S = 3600.0


class Totals(msgspec.Struct):
    """The totals in a `coverage json` report."""

    num_statements: int
    num_branches: int


class FileCoverage(msgspec.Struct):
    """The coverage of one file. A branch is a pair of source and target lines."""

    missing_lines: list[int]
    missing_branches: list[tuple[int, int]]


class Report(msgspec.Struct):
    """A `coverage json` report."""

    totals: Totals
    files: Mapping[str, FileCoverage]


def run_package(case: int, directory: Path) -> Counts:
    """Run a package's own tests, and check that they cover every line and branch."""
    package = PACKAGES[case]
    return check_coverage(Path("src/replog", package), Path("tests", package), directory)


def check_coverage(source: Path, tests: Path, directory: Path) -> Counts:
    """Check that `tests` fully cover `source`, and return the counts.

    Both paths are relative to the repository root.

    Raises:
        Violation: A test failed, or coverage is incomplete. The message lists the gaps.
    """
    data, report_path = directory / "measured", directory / "report.json"
    run_python("-m", "coverage", "run", f"--source={source}", f"--data-file={data}",
            "-m", "pytest", "-q", "-p", "no:cacheprovider", str(tests))  # fmt: skip
    run_python("-m", "coverage", "json", "-q", f"--data-file={data}", "-o", str(report_path))
    return counts_of(report_path.read_bytes(), by=tests)


def counts_of(report_json: bytes, *, by: Path) -> Counts:
    """Return the counts of a coverage.py report, which must show full coverage."""
    report = msgspec.json.decode(report_json, type=Report)
    missing = [
        f"{name}: " + ", ".join(_gaps(file))
        for name, file in sorted(report.files.items())
        if file.missing_lines or file.missing_branches
    ]
    if missing:
        raise Violation(f"{by} does not cover:\n  " + "\n  ".join(missing))
    return {"statements": report.totals.num_statements, "branches": report.totals.num_branches}


def _gaps(file: FileCoverage) -> list[str]:
    lines = [f"line {line}" for line in file.missing_lines]
    branches = [
        f"{start} to {'the end' if stop < 0 else stop}"
        for start, stop in file.missing_branches
        if start not in file.missing_lines and stop not in file.missing_lines
    ]
    return lines + branches


def run_python(*arguments: str) -> None:
    """Run Python with these arguments, and raise `Violation` if it fails."""
    command = [sys.executable, *arguments]
    done = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    if done.returncode != 0:
        raise Violation(f"{' '.join(command)} failed:\n{done.stdout[-4000:]}{done.stderr[-4000:]}")


HARNESSES = (
    Harness(
        name="error-paths",
        row=16,
        guarantee="tests cover every branch, including error paths",
        method="the tests of core, storage and transport each run separately with branch coverage",
        unit="packages",
        cases=len(PACKAGES),
        run=run_package,
        sample=(),  # `make test` runs those tests; measuring them makes them several times slower
        is_parallel=True,
    ),
)
