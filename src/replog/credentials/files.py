"""The names of the files in a secrets directory, and the one way to write them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

CA_CERTIFICATES: Final = "ca.pem"
CA_KEY: Final = "ca.key"
NODE_CERTIFICATE: Final = "cert.pem"
"""The node's certificate and its key. They share a file so that they are replaced together."""
TOKEN_FILE: Final = "tokens"  # noqa: S105 - a file name
SHARED_TOKENS: Final = "tokens.json"


def write_secret(path: Path, data: bytes) -> None:
    """Replace a file atomically and durably, with mode 600. Raises `OSError`."""
    temporary = path.with_name(f"{path.name}.new")
    temporary.unlink(missing_ok=True)  # A leftover could be a link, or have another mode.
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as stream:
        stream.write(data)
        stream.flush()
        os.fsync(stream.fileno())
    temporary.replace(path)
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
