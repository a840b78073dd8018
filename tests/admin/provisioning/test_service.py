"""How `replog join` checks the machine and installs the service.

tests/deploy/test_three_machines.py runs it as root, on simulated machines.
"""

import os
import pwd
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from replog.admin.provisioning import service
from replog.admin.provisioning.node_files import NodeAddress, NodePaths, resolve_address
from replog.common.exit_codes import CommandError
from replog.testing import free_ports
from tests.cli.runner import invoke
from tests.support.joined_cluster import JoinedNode
from tests.support.units import Unit, run_systemctl


@pytest.fixture(autouse=True)
def unit(tmp_path, monkeypatch):
    monkeypatch.setattr(service, "UNIT", tmp_path / "replog.service")
    return service.UNIT


@pytest.fixture
def address():
    [port] = free_ports(1)
    return resolve_address(f"https://127.0.0.1:{port}")


def test_join_installs_the_unit_and_waits_for_its_node(unit, tmp_path, monkeypatch):
    port, *other_ports = free_ports(3)
    node = JoinedNode("node", tmp_path, port)

    def start(name):
        command = Unit(unit.with_name(name)).command({})
        assert command[-3:] == ["serve", "--config", "/etc/replog/node.toml"]
        node.start()
        return 0

    def run(program, *arguments):
        assert program == "systemctl"
        status = run_systemctl(arguments, start=start, stop=pytest.fail)
        return subprocess.CompletedProcess(arguments, status)

    user = pwd.struct_passwd((service.USER, "", os.geteuid(), os.getegid(), "", "", ""))
    monkeypatch.setattr(pwd, "getpwnam", lambda _: user)
    monkeypatch.setattr(service, "PATHS", NodePaths(node.config, node.secrets, node.data))
    monkeypatch.setattr(service, "check_machine", lambda _: None)
    monkeypatch.setattr(service, "run", run)
    monkeypatch.chdir(tmp_path)
    invoke("init", node.url, *(f"127.0.0.1:{other}" for other in other_ports))
    try:
        joined = invoke("join", node.url, stdin=Path("cluster.secret").read_text())
        assert joined.exit_code == 0, joined.output
        socket.create_connection((node.host, port)).close()
    finally:
        if node.is_running:
            node.end(signal.SIGKILL)


def test_own_unit_is_accepted_and_another_one_is_refused(unit, address):
    service.install_unit()
    service.check_new_node(address)
    unit.write_text("[Service]\nExecStart=/bin/other\n")
    with pytest.raises(CommandError, match="belongs to another node"):
        service.check_new_node(address)


def test_installation_in_a_home_directory_is_refused(address, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr("shutil.which", lambda name: name)
    monkeypatch.setattr(service, "run", lambda *command: subprocess.CompletedProcess(command, 0))
    monkeypatch.setattr(sys, "executable", str(Path("/home", "me", "python")))
    with pytest.raises(CommandError, match="the service cannot read"):
        service.check_machine(address)


def test_port_in_use_is_refused(address):
    with (
        socket.create_server((address.host, address.port)),
        pytest.raises(CommandError, match="cannot listen"),
    ):
        service.check_new_node(address)


@pytest.mark.skipif(sys.platform != "linux", reason="needs the address 127.0.0.2")
def test_name_that_reaches_another_server_is_refused(address, monkeypatch):
    monkeypatch.setattr(service, "CONNECT_TIMEOUT_S", 0.1)
    elsewhere = NodeAddress(address.url, address.host, address.port, listen_host="127.0.0.2")
    with (
        socket.create_server((address.host, address.port)),
        pytest.raises(CommandError, match="does not reach this node"),
    ):
        service.check_new_node(elsewhere)
