"""TLS certificates for test nodes, created with openssl like an operator's own certificates."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.tools import REQUIRE_TOOLS

EC = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]


class Authority:
    """A certificate authority for one test. Clients trust `file`."""

    def __init__(self, directory: Path) -> None:
        if shutil.which("openssl") is None:
            # The benchmarks and the reliability runs use this class outside pytest.
            if REQUIRE_TOOLS or "PYTEST_CURRENT_TEST" not in os.environ:
                raise FileNotFoundError("install openssl, which creates the TLS certificates")
            pytest.skip("needs openssl")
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
