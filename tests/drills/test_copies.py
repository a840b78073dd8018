"""The procedures of docs/operations/copies.md.

Production runs without the programs of `System`, because the two clusters already have six nodes.
"""

import shutil
import signal

import pytest

from tests.drills.machines import NODE_SERVICE, Site
from tests.drills.manual import Procedure
from tests.support.waiting import wait_until

PAGE = "copies.md"
READ = "replog get -o raw"
NODE_DIRECTORIES = ("/etc/replog", "/var/lib/replog", "/var/lib/replog-secrets")


def copy_node(source, target):
    for directory in NODE_DIRECTORIES:
        shutil.rmtree(target.path(directory), ignore_errors=True)
        shutil.copytree(source.path(directory), target.path(directory))


def take_snapshot(machine, target):
    process = machine.systemd.runs[NODE_SERVICE][-1].process
    process.send(signal.SIGSTOP)
    try:
        copy_node(machine, target)
    finally:
        process.send(signal.SIGCONT)


def node_machines(site):
    return [site.machines[f"{name}.example"] for name in "abc"]


def wait_for_three_voters(workstation):
    wait_until(
        lambda: workstation.attempt("replog members").stdout.split().count("voter") == 3,
        "the cluster has three voters",
    )


@pytest.fixture
def production(tmp_path):
    with Site(tmp_path) as site:
        workstation = site.machines["workstation"]
        workstation.run("replog init a.example b.example c.example")
        for machine in node_machines(site):
            workstation.run(f"ssh root@{machine.name} replog join {machine.name} <cluster.secret")
        create = "replog tokens create me admin --config /etc/replog/node.toml"
        workstation.run(f"ssh root@a.example {create} >admin.env")
        wait_for_three_voters(workstation)
        workstation.run("replog append -w all before-the-copy")
        yield site


@pytest.fixture
def staging(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("staging")) as site:
        yield site


def test_staging_copy_has_the_entries_of_production_but_no_access_to_it(production, staging):
    workstation = staging.machines["workstation"]
    steps = Procedure(PAGE, "Make a staging copy", workstation)
    originals = node_machines(production)
    x, y, z = clones = node_machines(staging)
    for original, clone in zip(originals, clones, strict=True):
        take_snapshot(original, clone)
        steps.run(1, on=clone)
    steps.run(2, x=x, y=y, z=z)
    for clone in clones:
        steps.run(3, on=clone)
    steps.run(4, on=x, BACKUP=x.path("/var/lib/replog/.old-clone"))
    for clone in clones:
        steps.run(5, on=clone)
    steps.run(6, x=x)
    assert not steps.skipped

    wait_for_three_voters(workstation)
    workstation.run("replog append only-in-staging")
    wait_until(lambda: "only-in-staging" in workstation.run(READ), "the entry is visible")
    assert workstation.run(READ).split() == ["before-the-copy", "only-in-staging"]
    assert production.machines["workstation"].run(READ).split() == ["before-the-copy"]
    refused = workstation.attempt("replog get --url URL", URL=originals[0].url)
    assert "certificate" in refused.stderr, refused


def test_machine_returns_from_a_snapshot_with_later_entries_and_revocations(production):
    workstation = production.machines["workstation"]
    machine = production.machines["a.example"]
    storage = production.machines["e.example"]
    steps = Procedure(PAGE, "Return a machine from a snapshot", workstation)
    workstation.run("replog tokens create former read >former.env")
    take_snapshot(machine, storage)
    workstation.run("replog tokens revoke former")
    workstation.run("replog append -w all after-the-copy")
    machine.crash_node()
    copy_node(storage, machine)

    steps.run(2, on=machine)
    steps.run(3, on=machine)
    assert not steps.skipped

    wait_for_three_voters(workstation)
    read = f"{READ} --url URL"
    assert workstation.run(read, URL=machine.url).split() == ["before-the-copy", "after-the-copy"]
    refused = workstation.attempt(f"env $(cat former.env) {read}", URL=machine.url)
    assert "This token is unknown" in refused.stderr, refused
