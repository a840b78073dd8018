"""Runs the code cells of a page of the manual, and compares their output."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.support.cluster import clean_environment
from tests.support.documented_output import matches_documented
from tests.support.terminal import Terminal
from tests.support.up import port_for_up

CELL = re.compile(
    r"^```(sh|python)\n(.*?)^```\n(?:```text\n(.*?)^```\n)?", re.DOTALL | re.MULTILINE
)
PRINTED = re.compile(r"print\(.*\) +# (.*)$", re.MULTILINE)
SERVE_COMMAND = re.compile(r"^\.venv/bin/(replog serve .*)$", re.MULTILINE)
ENDLESS_COMMAND = re.compile(r"curl -N")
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

    def start(self, cell: Cell) -> Terminal:
        """Start a shell cell in a terminal of its own."""
        assert cell.language == "sh"
        command = f'export PATH="$PWD/.venv/bin:$PATH"\n{self.to_actual_ports(cell.code)}'
        terminal = Terminal(command, self._directory, REPLOG_URL=self._urls[0])
        self._terminals.append(terminal)
        return terminal

    def run(self, cell: Cell) -> str:
        """Run a shell cell, and return its terminal output."""
        terminal = self.start(cell)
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
            env=clean_environment({"REPLOG_URL": ",".join(self._urls)}),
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
