"""`cluster.secret`: everything that a machine needs to become a node of a cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Final, Literal

import msgspec

from replog.common.exit_codes import ExitCode, fail
from replog.config.addresses import parse_node_url
from replog.core.errors import ConfigurationError
from replog.credentials.authority import CertificateAuthority
from replog.credentials.files import CA_CERTIFICATES, CA_KEY, TOKEN_FILE
from replog.credentials.tokens import generate_token, parse_tokens

SECRET_FILE: Final = "cluster.secret"  # noqa: S105 - a file name
PUBLIC_CA_FILE: Final = "replog-ca.pem"


class ClusterSecret(msgspec.Struct, frozen=True):
    """The content of the file, which is JSON.

    Attributes:
        nodes: the URLs of the nodes that start the cluster. The first one creates the log.
    """

    format: Literal[1]
    nodes: list[str]
    ca_certificates: str
    ca_key: str
    node_token: str

    def files(self) -> dict[str, bytes]:
        """Return the files of a new node's secrets directory, by name."""
        return {
            CA_CERTIFICATES: self.ca_certificates.encode(),
            CA_KEY: self.ca_key.encode(),
            TOKEN_FILE: f"nodes node {self.node_token}\n".encode(),
        }

    def encode(self) -> bytes:
        return msgspec.json.encode(self) + b"\n"


def create_secret(nodes: list[str]) -> ClusterSecret:
    ca = CertificateAuthority.create()
    return ClusterSecret(
        1, nodes, ca.certificate_pem.decode(), ca.key_pem.decode(), generate_token()
    )


def recover_secret(nodes: list[str], directory: Path, node_token: str) -> ClusterSecret:
    """Return the secret of an existing cluster, from a node's secrets directory."""
    try:
        certificates, key = ((directory / name).read_bytes() for name in (CA_CERTIFICATES, CA_KEY))
        CertificateAuthority.parse(certificates, key)
        return ClusterSecret(1, nodes, certificates.decode(), key.decode(), node_token)
    except (OSError, ValueError) as error:
        fail(f"{directory} does not hold the cluster's CA: {error}", ExitCode.ENVIRONMENT)


def parse_secret(data: bytes) -> ClusterSecret:
    """Parse and check the file. The error does not quote it."""
    try:
        secret = msgspec.json.decode(data, type=ClusterSecret)
        files = secret.files()
        CertificateAuthority.parse(files[CA_CERTIFICATES], files[CA_KEY])
        parse_tokens(files[TOKEN_FILE], path=SECRET_FILE)
        for url in secret.nodes:
            parse_node_url(url)
    except msgspec.DecodeError, ValueError, ConfigurationError:
        fail(
            f"stdin is not a complete {SECRET_FILE}: add <{SECRET_FILE} to the command, with the "
            "file that `replog init` wrote",
            ExitCode.USAGE,
        )
    return secret
