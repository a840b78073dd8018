"""A node of one checkout that holds the events, and the shell in which commands are timed."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks import field_index
from benchmarks.machine import process_cpu_s
from benchmarks.nodes import running_node
from benchmarks.survey.features import SETUP, SHELL_FUNCTIONS, Task
from benchmarks.survey.inputs import Event, write_files
from replog import Client
from tests.support.cluster import Node, clean_environment

BATCH_ENTRIES = 20
"""A busy log has batches of about this size. Those of an import would flatter the searches."""

_DISTORTING_VARIABLES = ("PYTHONUNBUFFERED", "PYTHONDONTWRITEBYTECODE")


class TaskError(Exception):
    """A command has failed, or has given the wrong number of results."""


@dataclass(frozen=True, slots=True)
class Cost:
    """CPU seconds, user plus system, from the start of a command until it exits."""

    client_s: float
    server_s: float

    @property
    def total_s(self) -> float:
        return self.client_s + self.server_s


@dataclass(frozen=True, slots=True)
class Workspace:
    """A directory with the input files and the results of `SETUP`, and a node with `events`."""

    checkout: Path
    directory: Path
    events: Sequence[Event]
    node: Node
    variables: Mapping[str, str]

    def measure(
        self, task: Task, expected: int, server_cpu_s: Callable[[], float] | None = None
    ) -> Cost:
        """Run `task` in a new subdirectory. Its server is the node, unless another is given.

        Raises:
            TaskError: a command fails, or the task's check does not print `expected`.
        """
        with ExitStack() as stack:
            scratch = Path(stack.enter_context(TemporaryDirectory(dir=self.directory)))
            node = self.node
            if task.needs_empty_log:
                node = stack.enter_context(running_node(scratch, checkout=self.checkout))
            server_cpu_s = server_cpu_s or partial(process_cpu_s, node.pid)
            run = partial(self.run, directory=scratch, node=node)
            run(task.prepare)
            client_before_s = _children_cpu_s()
            server_before_s = server_cpu_s()
            run(f"({task.command}) > output", status=task.status)
            cost = Cost(_children_cpu_s() - client_before_s, server_cpu_s() - server_before_s)
            if task.check and (found := run(task.check)) != str(expected):
                raise TaskError(f"`{task.command}` gave {found} results instead of {expected}")
        return cost

    def run(self, script: str, *, directory: Path, node: Node, status: int = 0) -> str:
        """Return the output of a Bash script, or raise TaskError unless it exits with `status`."""
        import_path = [str(self.checkout / "src"), *os.environ.get("PYTHONPATH", "").split(":")]
        settings = {
            **self.variables,
            "REPLOG_URL": node.url,
            "PYTHON": sys.executable,
            "PYTHONPATH": ":".join(filter(None, import_path)),
            "PYTHONUTF8": "1",
            "SURVEY": str(Path(__file__).parent),
            "XDG_STATE_HOME": str(directory),
        }
        environment = clean_environment(settings)
        for name in _DISTORTING_VARIABLES:
            environment.pop(name, None)
        done = subprocess.run(  # noqa: S603 - the scripts are those of `features`
            ["bash", "-euc", SHELL_FUNCTIONS + script],  # noqa: S607
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode != status:
            raise TaskError(f"`{script}` exited with {done.returncode}:\n{done.stderr}")
        return done.stdout.strip()


@contextmanager
def open_workspace(
    checkout: Path, events: Sequence[Event], variables: Mapping[str, str]
) -> Iterator[Workspace]:
    """Yield a workspace whose node has built its field index. Commands get `variables`."""
    with TemporaryDirectory(prefix="replog-survey-") as name:
        directory = Path(name)
        write_files(directory, events)
        with running_node(directory, checkout=checkout) as node:
            _append(node, events)
            field_index.start_build(node)
            field_index.wait_until_built(node)
            workspace = Workspace(checkout, directory, events, node, variables)
            workspace.run(SETUP, directory=directory, node=node)
            yield workspace


def _append(node: Node, events: Sequence[Event]) -> None:
    with Client(node.url, token="") as client:
        for start in range(0, len(events), BATCH_ENTRIES):
            batch = events[start : start + BATCH_ENTRIES]
            messages = [event.message for event in batch]
            client.append_many(messages, topics=[event.org for event in batch])


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
