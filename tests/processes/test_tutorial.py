"""Runs the code cells of the README, the tutorial and the guides, and compares their output.

The tutorial's `make up` runs as a real `replog up` on other ports, and the cells run in its
directory.
"""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.drills.manual import read_steps
from tests.project.source import ROOT
from tests.support.cluster import ProcessCluster, call, clean_environment
from tests.support.documented_output import matches_documented
from tests.support.notebook import (
    CELL_TIMEOUT_S,
    SERVE_COMMAND,
    Notebook,
    assert_prints_documented_output,
    cells,
)
from tests.support.tools import needs
from tests.support.up import end, options_of_make, port_for_up, up
from tests.support.waiting import wait_until

README = (ROOT / "README.md").read_text()
TUTORIAL = (ROOT / "docs/tutorial.md").read_text()
EVENTS = (ROOT / "docs/guides/events.md").read_text()
CONSUMERS = (ROOT / "docs/guides/consumers.md").read_text()
EXACTLY_ONCE = (ROOT / "docs/guides/exactly-once.md").read_text()
MULTILINE_FLAGS = re.DOTALL | re.MULTILINE


@pytest.mark.slow
@needs("lsof", "curl", "make")
def test_tutorial_cells_print_the_documented_output(tmp_path: Path) -> None:
    first, *rest = cells(TUTORIAL)
    assert first.code == "make up\n"
    with up(tmp_path, *options_of_make(first.code)) as running:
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


@needs("curl", "make")
def test_the_readme_examples_print_what_is_shown(tmp_path: Path) -> None:
    append, read, program = cells(README)
    with (
        up(tmp_path, *options_of_make("make up")) as running,
        closing(Notebook(running.urls, tmp_path, running.output)) as terminal,
    ):
        assert_prints_documented_output(terminal, [append, read, program])


@needs("curl")
def test_guide_on_topics_and_events_prints_the_documented_output(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.start_all().wait_voting()
        with closing(Notebook(cluster.urls, tmp_path, cluster.explain)) as terminal:
            assert_prints_documented_output(terminal, cells(EVENTS))


@pytest.mark.slow
@needs("lsof")
def test_secure_cluster_on_one_computer_accepts_an_append(tmp_path: Path) -> None:
    page = (ROOT / "docs/operations/security.md").read_text()
    commands = read_steps(page, "Try it on one computer")[1]
    [stop] = re.findall(r"To stop the nodes, run `(.*?)`", " ".join(page.split()))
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
def test_consumer_guides_print_what_they_show(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.start_all().wait_voting()
        with closing(Notebook(cluster.urls, tmp_path, cluster.explain)) as terminal:
            assert_prints_documented_output(terminal, cells(CONSUMERS + EXACTLY_ONCE))


def test_every_code_fence_is_a_cell_and_python_cells_come_last() -> None:
    for text in (TUTORIAL, EVENTS, CONSUMERS, EXACTLY_ONCE):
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
