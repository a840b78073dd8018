"""The name, port, directory and options of each node that `replog up` starts."""

from __future__ import annotations

import os
import shlex
from collections.abc import Container, Mapping
from dataclasses import dataclass

from replog.common.command_line import program_name
from replog.config.paths import describe_unlikely_path
from replog.http.local_client import HOST


@dataclass(frozen=True, slots=True)
class PlannedNode:
    """The plan for starting one node. `arguments` are the options of `replog serve`.

    Attributes:
        name: the name of its directory. The node `master` need not be the current master, so
            messages use URLs.
        log_level: kept out of `arguments`, so that a node restarted by hand logs its start.
            None shows warnings and appends.
        is_late: the user starts this node by hand.
    """

    name: str
    port: int
    data_dir: str
    arguments: tuple[str, ...]
    log_level: str | None = None
    is_late: bool = False

    @property
    def role(self) -> str:
        return self.name.partition("-")[0]

    @property
    def url(self) -> str:
        return f"http://{HOST}:{self.port}"

    def shell_command(self) -> str:
        return shlex.join([program_name(), "serve", *self.arguments])


def plan_nodes(
    *,
    secondaries: int,
    port: int,
    data_dir: str,
    delays: Mapping[int, float],
    log_level: str | None,
    failover: str = "off",
    write_concern: str | None = None,
    quorum: str | None = None,
    append_log: str | None = None,
    late: Container[int] = (),
) -> list[PlannedNode]:
    """Return the nodes in start order: the secondaries, then the initial master."""
    if describe_unlikely_path(data_dir):  # It exists, but a new node would refuse its own part.
        data_dir = f"./{data_dir}"

    def node(name: str, offset: int, *extra_arguments: str) -> PlannedNode:
        directory = os.path.join(data_dir, name)
        role = name.partition("-")[0]
        arguments = ["--role", role, "--port", str(port + offset), "--data-dir", directory]
        arguments += [] if write_concern is None else ["--write-concern", write_concern]
        arguments += [] if append_log is None else ["--append-log", append_log]
        arguments += extra_arguments
        return PlannedNode(
            name, port + offset, directory, tuple(arguments), log_level, is_late=offset in late
        )

    numbers = range(1, secondaries + 1)
    nodes = [
        node(f"secondary-{n}", n, *(["--delay", str(delays[n])] if n in delays else []))
        for n in numbers
    ]
    secondary_flags = [
        word for n in numbers for word in ("--secondary", f"http://{HOST}:{port + n}")
    ]
    failover_flags = [] if failover == "off" else ["--failover", failover]
    if failover_flags and any(secondary.is_late for secondary in nodes):
        # By default, the first master would wait for the late nodes too.
        failover_flags += ["--bootstrap-quorum", "majority"]
    quorum_flags = [] if quorum is None else ["--quorum", quorum]
    return [*nodes, node("master", 0, *secondary_flags, *failover_flags, *quorum_flags)]
