"""docs/guides/other-languages.md: its programs append once, survive a failover, and resume."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from replog.client import Client
from tests.project.source import ROOT
from tests.support.cluster import ProcessCluster, clean_environment
from tests.support.tools import needs
from tests.support.waiting import wait_until

TEXT = (ROOT / "docs/guides/other-languages.md").read_text()
PROGRAMS = {
    "js": ("orders.mjs", ["node", "orders.mjs"]),
    "go": ("orders.go", ["./orders"]),
    "java": ("Orders.java", ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "Orders.java"]),
}
"""The file name and the command of each program on the page, by language."""


def save(directory: Path, urls: Sequence[str]) -> None:
    """Save each program of the page in a separate directory, with `urls` as its node URLs."""
    for language, (name, _) in PROGRAMS.items():
        assert f"`{name}`" in TEXT
        match = re.search(rf"^```{language}\n(.*?)^```$", TEXT, re.DOTALL | re.MULTILINE)
        assert match is not None
        code = match[1]
        for number, url in enumerate(urls):
            code = code.replace(f"http://127.0.0.1:{8000 + number}", url)
        (directory / language).mkdir()
        (directory / language / name).write_text(code)
    # gccgo replaces `go run` because its package is a quarter of the size.
    subprocess.run(["gccgo", "-o", "orders", "orders.go"], cwd=directory / "go", check=True)


@contextmanager
def running(directory: Path, run: str) -> Iterator[dict[str, Path]]:
    """Run all programs until the block ends, and yield their output files by language."""
    outputs = {language: directory / language / run for language in PROGRAMS}
    with ExitStack() as programs:
        for language, (_, command) in PROGRAMS.items():
            output = programs.enter_context(outputs[language].open("wb"))
            process = subprocess.Popen(
                command,
                cwd=directory / language,
                env=clean_environment(),
                stdout=output,
                stderr=subprocess.STDOUT,
            )
            programs.callback(process.wait)
            programs.callback(process.kill)
        yield outputs


def wait_for_cursors(directory: Path, next_id: int, outputs: dict[str, Path]) -> None:
    cursor_files = [directory / language / "cursor" for language in PROGRAMS]
    wait_until(
        lambda: all(
            one.exists() and one.read_text().startswith(f"{next_id}-") for one in cursor_files
        ),
        f"every saved cursor points to entry {next_id}",
        explain=lambda: "\n".join(one.read_text() for one in outputs.values()),
    )


@pytest.mark.slow
@needs("node", "gccgo", "java")
def test_each_program_appends_once_survives_a_failover_and_resumes(
    tmp_path: Path,
) -> None:
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.start_all().wait_voting()
        save(tmp_path, cluster.urls)
        with Client(cluster.urls) as client, running(tmp_path, "first") as outputs:
            wait_for_cursors(tmp_path, 2, outputs)
            cluster.kill(cluster.current_master())
            client.append("order 17 shipped")
            wait_for_cursors(tmp_path, 3, outputs)
        with Client(cluster.urls) as client, running(tmp_path, "second") as later_outputs:
            client.append("order 18 paid")
            wait_for_cursors(tmp_path, 4, later_outputs)
            stored = [entry.message for entry in client.read()]
        assert stored == ["order 17 paid", "order 17 shipped", "order 18 paid"]
        for language in PROGRAMS:
            first, second = (
                run[language].read_text().splitlines() for run in (outputs, later_outputs)
            )
            assert [stored[0] in first[0], stored[1] in first[1], len(first)] == [True, True, 2]
            assert [stored[2] in second[0], len(second)] == [True, 1]
