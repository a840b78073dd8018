"""TLS certificates for test nodes, created with openssl like an operator's own certificates."""

from __future__ import annotations

import http.client
import socket
import ssl
import subprocess
from pathlib import Path

from replog.testing import HOST, LocalCluster

EC = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]


class Authority:
    """A certificate authority for one test. Clients trust `file`."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        self.directory = directory
        self.file = directory / "ca.pem"
        subject = ["-subj", "/CN=our nodes", "-days", "30"]
        key_usage = ["-addext", "keyUsage=critical,keyCertSign,cRLSign"]
        self._openssl(
            "req", "-x509", *EC, *subject, *key_usage, "-keyout", "ca.key", "-out", "ca.pem"
        )

    def _openssl(self, *arguments: str) -> None:
        command = ["openssl", *arguments]
        subprocess.run(command, cwd=self.directory, check=True, capture_output=True)

    def certify(self, name: str, *, days: int = 30) -> None:
        """Create `cert.pem` and `key.pem` for `name`. A validity of -1 days is already expired."""
        names = ["-subj", "/CN=node", "-addext", f"subjectAltName={name}"]
        self._openssl("req", *EC, *names, "-keyout", "key.pem", "-out", "node.csr")
        signing = [
            "-CA",
            "ca.pem",
            "-CAkey",
            "ca.key",
            "-days",
            str(days),
            "-copy_extensions",
            "copy",
        ]
        self._openssl("x509", "-req", "-in", "node.csr", *signing, "-out", "cert.pem")

    @property
    def options(self) -> list[str]:
        """The `serve` options that use this certificate."""
        return [f"--tls-{name}={self.directory / name}.pem" for name in ("cert", "key")]


class EncryptedCluster(LocalCluster):
    """A `LocalCluster` whose nodes use HTTPS."""

    def __init__(self, authority: Authority, secondaries: int = 1) -> None:
        options = authority.options
        super().__init__(secondaries, master_options=options, secondary_options=options)
        self._options["master"] = [
            word.replace("http:", "https:") for word in self._options["master"]
        ]
        self._context = ssl.create_default_context(cafile=authority.file)
        self._context.verify_flags |= ssl.VERIFY_X509_STRICT  # the default from Python 3.13

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes.values()]

    def url(self, name: str) -> str:
        return super().url(name).replace("http:", "https:")

    def _is_ready(self, name: str) -> bool:
        connection = http.client.HTTPSConnection(
            HOST, self._ports[name], timeout=5, context=self._context
        )
        try:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200
        except OSError:
            return False
        finally:
            connection.close()

    def certificate_of(self, name: str) -> bytes | None:
        address = HOST, self._ports[name]
        with (
            socket.create_connection(address) as plain,
            self._context.wrap_socket(plain, server_hostname=HOST) as secure,
        ):
            return secure.getpeercert(binary_form=True)
