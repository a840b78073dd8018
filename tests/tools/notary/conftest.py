"""Notary fixtures, and Go's transparency log library as an independent verifier."""

import os
import subprocess
from pathlib import Path

import pytest

SOURCE = Path(__file__).with_name("verify.go")
PACKAGES = "/usr/share/gocode"
"""Where Debian puts the sources of Go libraries."""


class Go:
    """The program `verify.go`."""

    def __init__(self, directory):
        self._program = directory / "verify"
        settings = {"GO111MODULE": "off", "GOPATH": PACKAGES, "GOCACHE": str(directory / "cache")}
        command = ["go", "build", "-o", str(self._program), str(SOURCE)]
        subprocess.run(command, env={**os.environ, **settings}, check=True, timeout=300)

    def accepts(self, key, paths):
        """Return the verifier's output, or fail if it rejects any file."""
        arguments = [str(self._program), key, *map(str, paths)]
        result = subprocess.run(arguments, capture_output=True, text=True, check=False, timeout=300)
        assert result.stdout == f"accepted {len(paths)}\n", result.stdout + result.stderr


@pytest.fixture(scope="session")
def go(tmp_path_factory):
    return Go(tmp_path_factory.mktemp("go"))


@pytest.fixture(autouse=True)
def _trust_no_certificates(monkeypatch):
    """The tests use plain HTTP, and loading the system's CAs takes longer than most requests."""
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    monkeypatch.setenv("SSL_CERT_DIR", str(SOURCE.parent))
