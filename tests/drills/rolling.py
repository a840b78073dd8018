"""The manual's restarts of the nodes and of their clients, on which several procedures build."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from tests.drills.machines import Machine
from tests.drills.system import System


def master_last(system: System) -> Iterator[Machine]:
    """Yield each node, and require that the applications work before the next one."""
    master = system.master()
    for machine in sorted(system.nodes, key=lambda one: one is master):
        yield machine
        system.wait_working(only=system.applications)


def restart_node(system: System, machine: Machine) -> None:
    steps = system.procedure("maintenance.md", "Restart a node")
    steps.run(1, on=machine)
    if "secrets_dir" in machine.config.read_text():
        steps.run(2, on=machine)
    else:
        steps.skip(2)
        system.workstation.run("replog status --wait")


def urls(machines: Sequence[Machine]) -> str:
    return ",".join(machine.url for machine in machines)


def update_clients(system: System, nodes: Sequence[Machine]) -> None:
    steps = system.procedure("maintenance.md", "Update the clients")
    edit = "sed -i 's|^REPLOG_URL=.*|REPLOG_URL=URLS|'"
    system.workstation.run(f"{edit} *.env", URLS=urls(nodes))
    system.backup.machine.run(f"{edit} /etc/replog/backup.env", URLS=urls(nodes))
    for program in system.programs:
        program.restart()
    steps.run(3)
    system.wait_working()
