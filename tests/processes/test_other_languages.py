"""docs/guides/other-languages.md: its programs append once, survive a failover, and resume."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from replog.client import Client
from tests.house.source import ROOT
from tests.support.cluster import MASTER, ProcessCluster, clean_environment
from tests.support.tools import needs
from tests.support.waiting import wait_until

TEXT = (ROOT / "docs/guides/other-languages.md").read_text()
PROGRAMS = {
    "js": ("orders.mjs", ["node", "orders.mjs"]),
    "go": ("orders.go", ["./orders"]),
    "java": ("Orders.java", ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "Orders.java"]),
}
"""The name under which the page saves each program, and what runs it."""


def save(directory: Path, urls: Sequence[str]) -> None:
    """Save each program of the page in a directory of its own, with other ports."""
    for language, (name, _) in PROGRAMS.items():
        assert f"`{name}`" in TEXT
        found = re.search(rf"^```{language}\n(.*?)^```$", TEXT, re.DOTALL | re.MULTILINE)
        assert found is not None
        code = found[1]
        for number, url in enumerate(urls):
            code = code.replace(f"http://127.0.0.1:{8000 + number}", url)
        (directory / language).mkdir()
        (directory / language / name).write_text(code)
    # gccgo replaces `go run` because its package is a quarter of the size.
    subprocess.run(["gccgo", "-o", "orders", "orders.go"], cwd=directory / "go", check=True)


@contextmanager
def running(directory: Path, run: str) -> Iterator[dict[str, Path]]:
    """Run all programs, and kill them at the end; yield the files with what they say."""
    said = {language: directory / language / run for language in PROGRAMS}
    with ExitStack() as programs:
        for language, (_, command) in PROGRAMS.items():
            output = programs.enter_context(said[language].open("wb"))
            process = subprocess.Popen(
                command,
                cwd=directory / language,
                env=clean_environment(),
                stdout=output,
                stderr=subprocess.STDOUT,
            )
            programs.callback(process.wait)
            programs.callback(process.kill)
        yield said


def wait_for_places(directory: Path, next_id: int, said: dict[str, Path]) -> None:
    places = [directory / language / "place" for language in PROGRAMS]
    wait_until(
        lambda: all(one.exists() and one.read_text().startswith(f"{next_id}-") for one in places),
        f"each goes on with entry {next_id}",
        explain=lambda: "\n".join(one.read_text() for one in said.values()),
    )


@pytest.mark.slow
@needs("node", "gccgo", "java")
def test_each_program_appends_once_survives_a_failover_and_resumes(
    tmp_path: Path,
) -> None:
    with ProcessCluster(tmp_path, failover=True) as cluster:
        save(tmp_path, cluster.start_all().urls)
        with Client(cluster.urls) as client, running(tmp_path, "first") as said:
            wait_for_places(tmp_path, 2, said)
            cluster.kill(MASTER)
            client.append("order 17 shipped")
            wait_for_places(tmp_path, 3, said)
        with Client(cluster.urls) as client, running(tmp_path, "second") as said_then:
            client.append("order 18 paid")
            wait_for_places(tmp_path, 4, said_then)
            stored = [entry.message for entry in client.read()]
        assert stored == ["order 17 paid", "order 17 shipped", "order 18 paid"]
        for language in PROGRAMS:
            first, second = (run[language].read_text().splitlines() for run in (said, said_then))
            assert [stored[0] in first[0], stored[1] in first[1], len(first)] == [True, True, 2]
            assert [stored[2] in second[0], len(second)] == [True, 1]
