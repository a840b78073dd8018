"""Detects a running cluster that already has a member at this machine's address.

The secret of a single node does not name the nodes that were added later, so `join` cannot ask them
whether they have a log. They keep connecting to a lost member, so it listens for them instead.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from contextlib import closing, suppress
from tempfile import NamedTemporaryFile
from typing import Final

from replog.admin.provisioning.cluster_secret import ClusterSecret
from replog.admin.provisioning.node_files import NodeAddress, listen_at
from replog.common.exit_codes import ExitCode, fail
from replog.credentials.authority import CertificateAuthority
from replog.http.peers.token_exchange import EXCHANGE_INTERVAL_S, EXCHANGE_PATH, EXCHANGE_TIMEOUT_S

LISTEN_S: Final = 2 * EXCHANGE_INTERVAL_S + EXCHANGE_TIMEOUT_S
"""Every member starts an exchange of tokens within this time, even if there is no master."""


def check_no_cluster_runs(address: NodeAddress, secret: ClusterSecret) -> None:
    """Fail if a node connects to `address` within `LISTEN_S`. Clients are ignored."""
    with listen_at(address) as listener:
        host = asyncio.run(_wait_for_node(listener, _server_context(address, secret)))
    if host is not None:
        fail(
            f"this cluster has grown, and its node at {host} is running, so a new log here would "
            "be a second one. Nothing was changed. To replace the machine, add --new: see "
            "docs/operations/recovery.md#replace-a-lost-machine",
            ExitCode.ENVIRONMENT,
        )


def _server_context(address: NodeAddress, secret: ClusterSecret) -> ssl.SSLContext:
    authority = CertificateAuthority.parse(secret.ca_certificates.encode(), secret.ca_key.encode())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with NamedTemporaryFile(buffering=0) as file:  # `ssl` loads a key only from a file.
        file.write(authority.issue([address.host]))
        context.load_cert_chain(file.name)
    return context


async def _wait_for_node(listener: socket.socket, context: ssl.SSLContext) -> str | None:
    """Return the IP address of the first node that connects, or None if none does."""
    hosts: asyncio.Queue[str] = asyncio.Queue()

    async def read_request(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # The token is not compared, because it may have been rotated since the secret was written.
        expected = f"POST {EXCHANGE_PATH} ".encode()
        host = writer.get_extra_info("peername")[0]
        try:
            with suppress(OSError, EOFError):
                if await reader.readexactly(len(expected)) == expected:
                    hosts.put_nowait(host.removeprefix("::ffff:"))
        finally:
            writer.transport.abort()

    with closing(await asyncio.start_server(read_request, sock=listener, ssl=context)):
        try:
            async with asyncio.timeout(LISTEN_S):
                return await hosts.get()
        except TimeoutError:
            return None
