"""Runs the code cells of the README, the tutorial and the guides, and compares their output.

The tutorial's `make up` runs as a real `replog up` on other ports, and the cells run in its
directory.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from replog.testing import free_ports
from tests.drills.manual import read_steps
from tests.project.source import ROOT
from tests.support.cluster import ProcessCluster, call, clean_environment
from tests.support.documented_output import matches_documented
from tests.support.terminal import Terminal
from tests.support.tools import needs
from tests.support.up import end, port_for_up, up
from tests.support.variants import slow_except
from tests.support.waiting import wait_until

README = (ROOT / "README.md").read_text()
TUTORIAL = (ROOT / "docs/tutorial.md").read_text()
TOPICS = (ROOT / "docs/guides/topics.md").read_text()
EVENTS = (ROOT / "docs/guides/events.md").read_text()
CONSUMERS = (ROOT / "docs/guides/consumers.md").read_text()
TEACHING = (ROOT / "docs/guides/teaching.md").read_text()
CELL = re.compile(
    r"^```(sh|python)\n(.*?)^```\n(?:```text\n(.*?)^```\n)?", re.DOTALL | re.MULTILINE
)
MULTILINE_FLAGS = re.DOTALL | re.MULTILINE
PRINTED = re.compile(r"print\(.*\) +# (.*)$", re.MULTILINE)
SERVE_COMMAND = re.compile(r"^\.venv/bin/(replog serve .*)$", re.MULTILINE)
ENDLESS_COMMAND = re.compile(r"curl -N|replog up")
WAITING = re.compile(r"^… .*\n", re.MULTILINE)
"""The notice that a command prints after waiting a second on a slow machine."""
PROGRESS = re.compile(r"\r[^\r\n]*\x1b\[K")
"""An update of a progress line, which the command erases before it prints its output."""
CELL_TIMEOUT_S = 90


@dataclass(frozen=True)
class Cell:
    language: str
    code: str
    output: str
    """The documented output, or "" if the page shows none."""


def cells(text: str) -> list[Cell]:
    return [Cell(language, code, output) for language, code, output in CELL.findall(text)]


class Notebook:
    """Runs the cells as a second terminal would. `close` stops what they left running."""

    def __init__(self, urls: Sequence[str], directory: Path, explain: Callable[[], str]) -> None:
        self._urls = urls
        self._directory = directory
        self._explain = explain
        second = f"http://127.0.0.1:{port_for_up()}"
        documented = [f"http://127.0.0.1:{port}" for port in (8000, 8001, 8002, 9000)]
        self._ports = {
            one.rpartition(":")[2]: other.rpartition(":")[2]
            for one, other in zip(documented, (*urls, second), strict=True)
        }
        self._terminals: list[Terminal] = []
        command = directory / ".venv" / "bin" / "replog"
        command.parent.mkdir(parents=True)
        command.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m replog "$@"\n')
        command.chmod(0o755)

    def run(self, cell: Cell) -> str:
        """Run a shell cell, and return its terminal output."""
        assert cell.language == "sh"
        command = f'export PATH="$PWD/.venv/bin:$PATH"\n{self.to_actual_ports(cell.code)}'
        terminal = Terminal(command, self._directory, REPLOG_URL=self._urls[0])
        self._terminals.append(terminal)
        if SERVE_COMMAND.search(cell.code):
            return ""
        is_endless = ENDLESS_COMMAND.search(cell.code) is not None
        terminal.read_until(
            lambda output: (
                is_endless and matches_documented(self.to_documented_ports(output), cell.output)
            ),
            within_s=CELL_TIMEOUT_S,
        )
        if not is_endless:
            status = terminal.process.wait(CELL_TIMEOUT_S)
            assert status == 0, f"{cell.code}{terminal.shown}{self._explain()}"
        terminal.close()
        return WAITING.sub("", PROGRESS.sub("", self.to_documented_ports(terminal.shown)))

    def run_program(self, code: str) -> str:
        """Run Python and return what it printed."""
        done = subprocess.run(
            [sys.executable, "-c", self.to_actual_ports(code)],
            capture_output=True,
            text=True,
            env=clean_environment(),
            timeout=CELL_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def to_actual_ports(self, text: str) -> str:
        """Replace the documented ports with this cluster's ports and free ones."""
        return re.sub(r"\b(800[012]|9000)\b", lambda port: self._ports[port[1]], text)

    def to_documented_ports(self, text: str) -> str:
        for documented, port in self._ports.items():
            text = text.replace(f":{port}", f":{documented}")
        return text.replace(" --url http://127.0.0.1:8000", "")  # commands leave out the default

    def close(self) -> None:
        for terminal in self._terminals:
            terminal.close()


def assert_prints_documented_output(terminal: Notebook, documented: list[Cell]) -> None:
    """Run the shell cells in order, and then the Python cells as one program."""
    for cell in documented:
        if cell.language == "sh":
            output = terminal.run(cell)
            assert matches_documented(output, cell.output), (cell, output)
    program = "\n".join(cell.code for cell in documented if cell.language == "python")
    assert terminal.run_program(program).splitlines() == PRINTED.findall(program)


@pytest.mark.slow
@needs("lsof", "curl")
def test_tutorial_cells_print_the_documented_output(tmp_path: Path) -> None:
    first, *rest = cells(TUTORIAL)
    assert first.code == "make up\n"
    with up(tmp_path, "--failover", "new") as running:
        url, *others = running.urls
        with closing(Notebook(running.urls, tmp_path, running.output)) as terminal:
            assert matches_documented(
                terminal.to_documented_ports("\n".join(running.lines)), first.output
            )
            assert_prints_documented_output(terminal, rest)
            [restart_command] = (line for cell in rest for line in SERVE_COMMAND.findall(cell.code))
            assert f"with:\n    {terminal.to_actual_ports(restart_command)}\n" in running.output()
            started_by_up, started_manually = others
            is_announced = call("GET", f"{started_by_up}/health").json()["role"] == "master"
            assert (
                is_announced or call("GET", f"{started_manually}/health").json()["role"] == "master"
            )
            assert (f"✓ {started_by_up} is the master now\n" in running.output()) is is_announced
            assert (
                f"✗ {url} was killed by SIGKILL, and will be restarted in 5 s" in running.output()
            )
            back = f"✓ {url} is back, as a secondary\n"
            wait_until(lambda: back in running.output(), back, explain=running.output)
            assert call("GET", f"{url}/health").json()["role"] == "secondary", "as a secondary"
            assert end(running, signal.SIGINT) == "stopped · data is in replog-data\n"
            assert (
                "by hand, and are still running: secondary-2. Stop with: kill" in running.output()
            )


@needs("curl")
def test_the_readme_examples_print_what_is_shown(tmp_path: Path) -> None:
    append, read = cells(README)
    with (
        up(tmp_path, "--failover", "new") as running,
        closing(Notebook(running.urls, tmp_path, running.output)) as terminal,
    ):
        assert_prints_documented_output(terminal, [append, read])


@needs("make")
def test_basic_system_of_the_readme_waits_for_all_nodes_and_logs_it(tmp_path: Path) -> None:
    [command] = re.findall(r"^    (FAILOVER=.* make up.*)$", README, re.MULTILINE)
    dry_run = f"{command.replace('DELAY=5', 'DELAY=0.5')} --dry-run LOG_LEVEL= WRITE_CONCERN="
    recipe = subprocess.check_output(["sh", "-c", dry_run], cwd=ROOT, text=True)
    options = shlex.split(recipe.replace("\\\n", "").partition("replog up")[2].splitlines()[0])
    with up(tmp_path, *options) as running:
        response = call("POST", f"{running.urls[0]}/logs", body='{"message":"hello"}')
        assert response.elapsed.total_seconds() >= 0.5
        assert call("POST", f"{running.urls[1]}/logs", body='{"message":"no"}').is_client_error
        with closing(Notebook(running.urls, tmp_path, running.output)) as terminal:
            step = re.compile(r"INFO .* after")
            documented = sorted(step.findall(terminal.to_actual_ports(README)))
        assert len(documented) == 3
        wait_until(
            lambda: sorted(step.findall(running.output())) == documented,
            "the append is logged",
            explain=running.output,
        )


@needs("curl")
@pytest.mark.parametrize("guide", slow_except([TOPICS, EVENTS], TOPICS), ids=["topics", "events"])
def test_guide_cells_print_the_documented_output(tmp_path: Path, guide: str) -> None:
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.start_all().wait_voting()
        with closing(Notebook(cluster.urls, tmp_path, cluster.explain)) as terminal:
            assert_prints_documented_output(terminal, cells(guide))


@pytest.mark.slow
@needs("lsof")
def test_secure_cluster_on_one_computer_accepts_an_append(tmp_path: Path) -> None:
    page = (ROOT / "docs/operations/security.md").read_text()
    commands = read_steps(page, "Try it on one computer")[1]
    [stop] = re.findall(r"To stop the nodes, run `(.*)`", page)
    first = port_for_up()
    commands = re.sub(r"800([012])", lambda port: str(first + int(port[1])), commands)
    commands = commands.replace("800$n", f"$(({first} + n))")
    script = f"""replog() {{ "{sys.executable}" -m replog "$@"; }}\ntrap '{stop}; wait' EXIT\n"""
    done = subprocess.run(
        ["sh", "-c", script + commands],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        env=clean_environment(),
        timeout=CELL_TIMEOUT_S,
        check=False,
    )
    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, "1"), done.stderr


@pytest.mark.slow
@needs("curl", "jq")
def test_consumer_guide_prints_what_it_shows(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.start_all().wait_voting()
        with closing(Notebook(cluster.urls, tmp_path, cluster.explain)) as terminal:
            assert_prints_documented_output(terminal, cells(CONSUMERS))


def test_every_code_fence_is_a_cell_and_python_cells_come_last() -> None:
    for text in (TUTORIAL, TOPICS, EVENTS, CONSUMERS):
        blocks = sum(2 if cell.output else 1 for cell in cells(text))
        assert blocks
        assert text.count("```") == 2 * blocks
    languages = [cell.language for cell in cells(TUTORIAL)]
    assert languages == sorted(languages, reverse=True)
    assert {"sh", "python"} == set(languages)


def test_tutorial_and_operations_guide_use_the_same_kill_command() -> None:
    """The tutorial test runs this command, so it covers the operations guide too."""
    operations = (ROOT / "docs/operations/failover.md").read_text()
    assert "kill $(lsof -t replog-data/secondary-2/lock)\n" in TUTORIAL
    assert "`kill $(lsof -t replog-data/secondary-2/lock)`" in operations


def test_output_comparison_ignores_only_variable_parts() -> None:
    for output, documented, is_equal in (
        ('{"id":1}\n', '{"id":1}', True),
        ('{"id":12}', '{"id":1}', False),
        ('{"id":1}x', '{"id":1}', False),
        ("x", "", False),
        ("a\tb", "a   b", True),
        ('{"head":"00ff00ff00","x":1}', '{"head":"9c…",…}', True),
        ('{"head":"none","x":1}', '{"head":"9c…",…}', False),
        ("2026-11-23T01:02:03.456Z", "2025-01-01T00:00:00Z", True),
        ("yesterday", "2025-01-01T00:00:00Z", False),
    ):
        assert matches_documented(output, documented) is is_equal, (output, documented)


@pytest.mark.slow
@needs("lsof", "curl")
def test_exercises_print_the_documented_output_and_store_no_duplicates(tmp_path: Path) -> None:
    *exercises, client = cells(TEACHING)
    with up(tmp_path, "--failover", "new", "--data-dir", "exercises") as running:
        with closing(Notebook(running.urls, tmp_path, running.output)) as terminal:
            assert_prints_documented_output(terminal, exercises)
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
def test_data_loss_exercise_loses_an_acknowledged_entry(tmp_path: Path) -> None:
    [(code, output)] = re.findall(
        r"^```bash\n(.*?)^```\n```text\n(.*?)^```", TEACHING, MULTILINE_FLAGS
    )
    for documented, port in zip(("9001", "9002"), free_ports(2), strict=True):
        code = code.replace(documented, str(port))
    script = f'replog() {{ exec "{sys.executable}" -m replog "$@"; }}\n{code}'
    done = subprocess.run(
        ["bash", "-c", script],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        env=clean_environment(),
        timeout=CELL_TIMEOUT_S,
        check=True,
    )
    assert done.stdout == output.replace("\n", "")  # responses have no final newline


def last_id(urls: Sequence[str]) -> int:
    return int(call("GET", f"{urls[2]}/health").json()["last_id"])
