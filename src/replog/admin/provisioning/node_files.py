"""A node's configuration file and secrets directory: written by `join`, and read by `--config`."""

from __future__ import annotations

import errno
import json
import os
import socket
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from replog.common.exit_codes import ExitCode, fail
from replog.config.addresses import is_loopback
from replog.config.loading import load_settings
from replog.config.paths import holds_log
from replog.config.settings import Settings
from replog.credentials.files import (
    CA_CERTIFICATES,
    CA_KEY,
    NODE_CERTIFICATE,
    TOKEN_FILE,
    temporary_name,
    write_secret,
)
from replog.credentials.tokens import TokensFile

if TYPE_CHECKING:
    from replog.admin.provisioning.cluster_secret import ClusterSecret

_UNUSED_DATA_PREFIXES: Final = ("lost+found", ".old-")
"""A new disk has the first directory, and the recovery procedures move old logs to the second."""


@dataclass(frozen=True, slots=True)
class NodePaths:
    """Where a node keeps its files. All paths are absolute."""

    config: Path
    secrets: Path
    data: Path


@dataclass(frozen=True, slots=True)
class NodeAddress:
    """The URL of a node, and the address on which it listens to be reachable there."""

    url: str
    host: str
    port: int
    listen_host: str


def resolve_address(url: str) -> NodeAddress:
    parts = urlsplit(url)
    host, port = parts.hostname or "", parts.port or 443
    try:
        addresses = {str(found[4][0]) for found in socket.getaddrinfo(host, port)}
    except OSError as error:
        fail(f"{host} does not resolve on this machine: {error.strerror}", ExitCode.ENVIRONMENT)
    # Debian maps a machine's own name to 127.0.1.1, which hides the addresses that others use.
    may_use_ipv6 = any(":" in address or is_loopback(address) for address in addresses)
    every_address = "::" if may_use_ipv6 and socket.has_dualstack_ipv6() else "0.0.0.0"  # noqa: S104
    return NodeAddress(url, host, port, host if is_loopback(host) else every_address)


def listen_at(address: NodeAddress) -> socket.socket:
    """Return a socket that listens where the node will, or fail if the node could not."""
    family = socket.AF_INET6 if ":" in address.listen_host else socket.AF_INET
    try:
        return socket.create_server(
            (address.listen_host, address.port),
            family=family,
            dualstack_ipv6=address.listen_host == "::",
        )
    except OSError as error:
        text = f"cannot listen on port {address.port} ({os.strerror(error.errno or 0)})"
        if error.errno == errno.EADDRINUSE:
            text += (
                ": stop the program that uses it, or choose another port by writing the name as "
                "HOST:PORT. Unless you join with --new, first run `replog init` with that name in "
                "an empty directory, and use the cluster.secret that it writes"
            )
        fail(text, ExitCode.ENVIRONMENT)


def check_ownership(paths: NodePaths, url: str, secret: ClusterSecret) -> None:
    """Fail if the paths hold files of another node or cluster.

    An interrupted `join` leaves secrets without a configuration file, and can be repeated.
    """
    if not paths.config.exists() and holds_log(str(paths.config.parent)):
        text = f"{paths.config.parent} belongs to another node, which keeps its log there"
        fail(f"{text}: use another directory or volume", ExitCode.ENVIRONMENT)
    files = secret.files()
    is_installed = paths.config.exists() and (paths.secrets / CA_KEY).exists()
    checked_names = [CA_KEY] if is_installed else list(files)  # The others may have been edited.
    foreign = []
    for name in checked_names:
        path = paths.secrets / name
        if path.exists() and path.read_bytes() != files[name]:
            foreign.append(path)
    if paths.config.exists():
        settings = _load_settings(str(paths.config))
        is_same_node = settings.advertise_url == url and settings.secrets_dir is not None
        if foreign or not is_same_node or not _is_same_path(settings.secrets_dir, paths.secrets):
            foreign = [paths.config]
    else:
        known = {"lost+found", *files, *map(temporary_name, files)}
        foreign += [path for path in paths.secrets.glob("*") if path.name not in known]
        if any(not path.name.startswith(_UNUSED_DATA_PREFIXES) for path in paths.data.glob("*")):
            foreign.append(paths.data)
    if foreign:
        fail(
            f"{foreign[0]} belongs to another node or cluster, so nothing was changed. To run a "
            "second cluster beside it, see docs/operations/second-cluster.md. If that node is no "
            f"longer needed, stop it, and then move {paths.config}, {paths.secrets} and the "
            f"contents of {paths.data} away",
            ExitCode.ENVIRONMENT,
        )


def check_not_single_node(paths: NodePaths) -> None:
    """Fail if the existing configuration makes the node a fixed master without secondaries."""
    settings = _load_settings(str(paths.config))
    if settings.role == "master" and not settings.secondaries and settings.failover == "off":
        fail(
            f"{paths.config} sets up a single node with its own log, so nothing was changed. To "
            f"join a running cluster instead, stop the node, move that file, {paths.secrets} and "
            f"the contents of {paths.data} away, and repeat this command",
            ExitCode.ENVIRONMENT,
        )


def _is_same_path(text: str | None, path: Path) -> bool:
    return text is not None and Path(text).resolve() == path.resolve()


def missing_secrets(paths: NodePaths, secret: ClusterSecret) -> dict[Path, bytes]:
    files = {paths.secrets / name: data for name, data in secret.files().items()}
    return {path: data for path, data in files.items() if not path.exists()}


def write_secrets(paths: NodePaths, secret: ClusterSecret) -> None:
    paths.secrets.mkdir(0o700, parents=True, exist_ok=True)
    for path, data in missing_secrets(paths, secret).items():
        write_secret(path, data)


def write_config(paths: NodePaths, address: NodeAddress, first_nodes: Sequence[str]) -> None:
    """Write the configuration file.

    Args:
        first_nodes: the URLs of a new cluster's nodes, of which the first creates the log. It is
            empty if the cluster is already running.
    """
    creates_log = address.url in first_nodes[:1]
    bootstrap = {"secondaries": first_nodes[1:], "bootstrap_quorum": "all"} if creates_log else {}
    settings = {
        "role": "master" if creates_log else "secondary",
        **bootstrap,
        "failover": "off" if len(first_nodes) == 1 else "new",
        "host": address.listen_host,
        "port": address.port,
        "advertise_url": address.url,
        "data_dir": str(paths.data),
        "secrets_dir": str(paths.secrets),
        "tokens": str(paths.secrets / TOKEN_FILE),
        "tls_cert": str(paths.secrets / NODE_CERTIFICATE),
    }
    lines = ["# With failover, the role applies only until the nodes can elect a master."]
    lines += [f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in settings.items()]
    write_public(paths.config, "\n".join(lines) + "\n")


def write_public(path: Path, text: str) -> None:
    """Write a file that the node's user can read, whatever the umask is."""
    if not path.parent.exists():
        path.parent.mkdir(parents=True)
        path.parent.chmod(0o755)
    write_secret(path, text.encode())
    path.chmod(0o644)


@dataclass(frozen=True, slots=True)
class NodeLogin:
    """What a command needs to act as the node on this machine. `ca` is a path."""

    url: str
    token: str = field(repr=False)
    ca: str | None
    secrets: Path
    wants_failover: bool


def read_node_login(config: str) -> NodeLogin:
    settings = _load_settings(config)
    if settings.secrets_dir is None or settings.tokens is None:
        fail(f"{config} does not set both secrets_dir and tokens", ExitCode.ENVIRONMENT)
    token = TokensFile(settings.tokens).tokens.node_token
    if token is None:
        fail(f"{settings.tokens} has no token with the role node", ExitCode.ENVIRONMENT)
    ca = Path(settings.secrets_dir, CA_CERTIFICATES)
    return NodeLogin(
        settings.peer_url,
        token,
        str(ca) if ca.exists() else None,
        ca.parent,
        wants_failover=settings.failover != "off",
    )


def _load_settings(config: str) -> Settings:
    # The data directory is required, but the unit may supply it. It is not used here.
    return load_settings(flags={"data_dir": "unused"}, environment={}, config_path=config)
