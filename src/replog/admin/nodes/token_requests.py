"""The requests and responses that `replog tokens` and `replog service` share."""

from __future__ import annotations

import os
import re
import time
from base64 import b64decode, b64encode
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

import replog
from replog.admin.nodes.node_client import NodeClient, NodeUnreachableError
from replog.admin.nodes.node_reports import MemberList, decode_report
from replog.common.exit_codes import CommandError, ExitCode, fail

if TYPE_CHECKING:
    from replog.client.wire import NodeResponse

CLUSTER_WAIT_S: Final = 30.0
"""How long `--config` waits for a node that is starting, or for a cluster that is forming."""
LAST_NODE_WAIT_S: Final = 10.0
"""How long `create --config` then waits for the remaining nodes of a new cluster."""
RETRY_INTERVAL_S: Final = 0.25
INLINE_CA_BYTES_MAX: Final = 16 * 1024


@dataclass(frozen=True, slots=True)
class CreatedTokenReport:
    token: str
    urls: list[str]
    unconfirmed: dict[str, str]
    expires: str | None = None
    warning: str | None = None


@dataclass(frozen=True, slots=True)
class ListedToken:
    id: str
    name: str
    roles: str
    created: str | None
    revoked: bool
    files: list[str]
    expires: str | None = None
    expired: bool = False


@dataclass(frozen=True, slots=True)
class TokenListReport:
    tokens: list[ListedToken]
    unconfirmed: dict[str, str]


def wait_for_first_membership(node: NodeClient) -> None:
    """Wait briefly until all nodes have connected, because only then are their URLs known."""
    for _ in range(round(LAST_NODE_WAIT_S / RETRY_INTERVAL_S)):
        response = request_when_ready(node, "GET", "/members", None, CLUSTER_WAIT_S)
        if decode_report(response, MemberList).number is not None:
            return
        time.sleep(RETRY_INTERVAL_S)


def request_when_ready(
    node: NodeClient, method: str, path: str, body: object, wait_s: float
) -> NodeResponse:
    """Send a request, and repeat it for `wait_s` while it fails without any effect."""
    deadline = time.monotonic() + wait_s
    while True:
        try:
            return node.request(method, path, body=body)
        except CommandError as error:
            cause = error.__cause__
            kind = cause.problem.name if isinstance(cause, replog.ProblemError) else ""
            if kind == "not-found":
                fail(
                    f"{node.url} does not share tokens: it needs the setting secrets_dir. "
                    "`replog init` sets up a new cluster with that setting. For this cluster, see "
                    "docs/operations/security.md#start-using-replog-tokens",
                    ExitCode.ENVIRONMENT,
                )
            is_starting = isinstance(error, NodeUnreachableError) or kind == "not-ready"
            if not is_starting or time.monotonic() >= deadline:
                raise
        time.sleep(RETRY_INTERVAL_S)


def portable_ca(ca: str) -> str:
    """Return a value of REPLOG_CA that contains the certificates, unless there are too many."""
    from replog.client.network.connections import INLINE_CA_PREFIX

    if ca.startswith(INLINE_CA_PREFIX):
        return ca
    with suppress(OSError, ValueError):  # It may be a directory.
        blocks = re.findall(rb"-BEGIN CERTIFICATE-+([^-]+)", Path(ca).read_bytes())
        certificates = b"".join(map(b64decode, blocks))
        if 0 < len(certificates) <= INLINE_CA_BYTES_MAX:
            return INLINE_CA_PREFIX + b64encode(certificates).decode()
    return os.path.abspath(ca)
