"""The exercises of docs/guides/exercises.md work as printed, in order and when repeated."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest

from replog.testing import free_ports
from tests.project.source import ROOT
from tests.support.cluster import call, clean_environment
from tests.support.documented_output import matches_documented
from tests.support.notebook import (
    CELL_TIMEOUT_S,
    Cell,
    Notebook,
    assert_prints_documented_output,
    cells,
)
from tests.support.tools import needs
from tests.support.up import up
from tests.support.waiting import wait_until

EXERCISES = (ROOT / "docs/guides/exercises.md").read_text()
UP_ARGUMENTS = re.search(r"replog up (.* exercises)\n", EXERCISES)[1].split()


@pytest.mark.slow
@needs("lsof", "curl")
def test_exercises_print_the_documented_output_in_order(tmp_path: Path) -> None:
    *exercises, _ = cells(EXERCISES)
    with (
        up(tmp_path, *UP_ARGUMENTS) as running,
        closing(Notebook(running.urls, tmp_path, running.output)) as terminal,
    ):
        assert_prints_documented_output(terminal, exercises)


@pytest.mark.slow
@needs("curl")
def test_exercises_work_when_repeated_and_the_solution_stores_no_duplicates(tmp_path: Path) -> None:
    stale_read, own_read, duplicate, _, client = cells(EXERCISES)
    with up(tmp_path, *UP_ARGUMENTS) as running:
        with closing(Notebook(running.urls, tmp_path, running.output)) as terminal:
            for cell in (stale_read, stale_read, own_read, own_read, duplicate, duplicate):
                output = terminal.run(cell)
                assert matches_documented(output, re.sub(r'"id":\d+', "…", cell.output)), output
            keyed = duplicate.code.replace('"three"', '"once","key":"k1"')
            terminal.run(Cell("sh", keyed, ""))
            assert call("GET", f"{running.urls[2]}/logs?level=master").text.count("once") == 1
            before = last_id(running.urls)
            program = [sys.executable, "-c", terminal.to_actual_ports(client.code)]
            with subprocess.Popen(program, env=clean_environment()) as appending:
                wait_until(lambda: last_id(running.urls) > before + 100, "the client appends")
                os.kill(running.node_pids()["master"], signal.SIGKILL)
                assert appending.wait(CELL_TIMEOUT_S) == 0
        entries = call(
            "GET", f"{running.urls[2]}/logs?from={before + 1}&min_id={before + 1000}"
        ).json()
        assert [entry["message"] for entry in entries] == [
            str(number + 1) for number in range(1000)
        ]


@pytest.mark.slow
@needs("curl")
def test_data_loss_exercise_loses_an_acknowledged_entry_each_time(tmp_path: Path) -> None:
    [(code, output)] = re.findall(
        r"^```bash\n(.*?)^```\n```text\n(.*?)^```", EXERCISES, re.DOTALL | re.MULTILINE
    )
    for documented, port in zip(("9001", "9002"), free_ports(2), strict=True):
        code = code.replace(documented, str(port))
    script = code.replace("replog ", f"{shlex.quote(sys.executable)} -m replog ")
    for _ in range(2):
        done = subprocess.run(
            ["bash", "-c", script],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            env=clean_environment(),
            timeout=CELL_TIMEOUT_S,
            check=True,
        )
        assert done.stdout == output, done.stderr


def last_id(urls: Sequence[str]) -> int:
    return int(call("GET", f"{urls[2]}/health").json()["last_id"])
