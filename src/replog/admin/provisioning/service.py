"""Installs a node as the systemd service `replog` or `replog@INSTANCE`, and starts it."""

from __future__ import annotations

import os
import pwd
import secrets
import select
import shlex
import shutil
import socket
import ssl
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from replog.admin.provisioning.instances import instance_directory, instance_name
from replog.admin.provisioning.node_files import NodeAddress, NodePaths, listen_at, write_public
from replog.admin.provisioning.templates import render_template, unusable_installation_reason
from replog.common.exit_codes import ExitCode, fail
from replog.credentials.files import CA_CERTIFICATES

USER: Final = "replog"
UNIT: Final = Path("/etc/systemd/system/replog.service")
PATHS: Final = NodePaths(
    config=Path("/etc/replog/node.toml"),
    secrets=Path("/var/lib/replog-secrets"),
    data=Path("/var/lib/replog"),
)
CONNECT_TIMEOUT_S: Final = 5.0
START_TIMEOUT_S: Final = 60.0

_WITHOUT_SYSTEMD: Final = "or use --dir to only write the node's files"


def node_paths(instance: str | None) -> NodePaths:
    return NodePaths(
        config=instance_directory(PATHS.config.parent, instance) / PATHS.config.name,
        secrets=instance_directory(PATHS.secrets, instance),
        data=instance_directory(PATHS.data, instance),
    )


def unit_path(instance: str | None) -> Path:
    return UNIT.with_stem(instance_name(UNIT.stem, instance))


def check_machine(address: NodeAddress) -> None:
    """Fail if the service could not run on this machine. Nothing is changed."""
    check_systemd(f", {_WITHOUT_SYSTEMD}")
    if address.port < 1024:
        fail(f"the service cannot listen on {address.port}: use a port above 1023", ExitCode.USAGE)


def check_systemd(alternative: str = "") -> None:
    """Fail unless this process can install a unit that runs this installation."""
    if os.geteuid() != 0:
        fail(f"managing a service needs root: use sudo{alternative}", ExitCode.USAGE)
    if not shutil.which("systemctl") or run("systemctl", "show", "--property=Version").returncode:
        fail(f"systemd is not running: use another machine{alternative}", ExitCode.USAGE)
    if reason := unusable_installation_reason():
        fail(reason, ExitCode.ENVIRONMENT)


def check_new_node(address: NodeAddress, instance: str | None = None) -> None:
    """Fail if another service has the unit or the port, or if the name is another machine's."""
    unit = unit_path(instance)
    if unit.exists() and unit.read_text() != render_template(UNIT.name, instance):
        fail(f"{unit} belongs to another node: move the file away first", ExitCode.ENVIRONMENT)
    with listen_at(address) as listener:
        is_reached = _reaches(address, listener)
    if not is_reached:
        fail(
            f"{address.host} does not reach this node, so nothing was changed. Run this command on "
            "the machine with that name. Behind NAT, map the name to a local address in /etc/hosts",
            ExitCode.ENVIRONMENT,
        )


def _reaches(address: NodeAddress, listener: socket.socket) -> bool:
    """Return whether a connection to the node's name arrives at `listener`.

    The other nodes may be connecting to it too, so this connection is marked with random bytes.
    """
    mark = secrets.token_bytes(16)
    deadline = time.monotonic() + CONNECT_TIMEOUT_S
    try:
        with socket.create_connection((address.host, address.port), CONNECT_TIMEOUT_S) as probe:
            probe.sendall(mark)
            while (left_s := deadline - time.monotonic()) > 0:
                if select.select([listener], [], [], left_s)[0]:
                    with listener.accept()[0] as peer:
                        if select.select([peer], [], [], 1)[0] and peer.recv(len(mark)) == mark:
                            return True
    except OSError:
        return False
    return False


def has_user() -> bool:
    try:
        pwd.getpwnam(USER)
    except KeyError:
        return False
    return True


def create_user() -> None:
    options = ["--system", "--user-group", "--no-create-home", "--shell", "/usr/sbin/nologin"]
    run_or_fail("useradd", *options, "--home-dir", str(PATHS.data), USER)


def check_permissions() -> None:
    """Fail if the service's user cannot run this installation, as after one with umask 077."""
    user = pwd.getpwnam(USER)
    if user.pw_uid == os.geteuid():
        return
    code = "import replog.cli.main, replog.server.node_process; replog.cli.main.load_app()"
    try:
        subprocess.run(  # noqa: S603 - a constant command
            [sys.executable, "-I", "-c", code],
            user=user.pw_uid,
            group=user.pw_gid,
            extra_groups=os.getgrouplist(USER, user.pw_gid),
            capture_output=True,
            check=True,
        )
    except PermissionError, subprocess.CalledProcessError:
        directories = shlex.join([sys.prefix, str(Path(__file__).parents[3])])
        fail(
            f"the user {USER} cannot run this installation. Run `chmod -R a+rX {directories}`, "
            "let that user enter their parent directories, and run the command again",
            ExitCode.ENVIRONMENT,
        )


def install_unit(instance: str | None = None) -> None:
    write_public(unit_path(instance), render_template(UNIT.name, instance))


def start(address: NodeAddress, instance: str | None = None) -> None:
    """Enable the service, start it if necessary, and wait until the node accepts connections."""
    user = pwd.getpwnam(USER)
    name = unit_path(instance).stem
    directory = node_paths(instance).secrets
    for path in (*directory.iterdir(), directory):
        os.chown(path, user.pw_uid, user.pw_gid, follow_symlinks=False)
    run_or_fail("systemctl", "daemon-reload")
    run_or_fail("systemctl", "enable", "--now", name)
    context = ssl.create_default_context(cafile=directory / CA_CERTIFICATES)
    deadline = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            with socket.create_connection((address.host, address.port), CONNECT_TIMEOUT_S) as tcp:
                context.wrap_socket(tcp, server_hostname=address.host).close()
        except OSError as error:
            if time.monotonic() > deadline:
                text = f"the node does not respond ({error}): `journalctl -u {name}` shows why"
                fail(text, ExitCode.ENVIRONMENT)
            time.sleep(0.2)
        else:
            return


def run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(  # noqa: S603 - the programs are constants
        command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", check=False
    )


def run_or_fail(*command: str) -> str:
    """Return the command's output."""
    if (done := run(*command)).returncode != 0:
        fail(f"`{' '.join(command)}` failed: {done.stderr.strip()}", ExitCode.ENVIRONMENT)
    return done.stdout
