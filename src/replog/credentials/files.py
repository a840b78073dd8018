"""The names of the files in a secrets directory, and the one way to write them."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

CA_CERTIFICATES: Final = "ca.pem"
CA_KEY: Final = "ca.key"
NODE_CERTIFICATE: Final = "cert.pem"
"""The node's certificate and its key. They share a file so that they are replaced together."""
TOKEN_FILE: Final = "tokens"  # noqa: S105 - a file name
SHARED_TOKENS: Final = "tokens.json"


def temporary_name(name: str) -> str:
    """Return the name of the file that an interrupted `write_secret` can leave behind."""
    return f".{name}.replog-tmp"


def write_secret(path: Path, data: bytes, *, for_directory_owner: bool = False) -> None:
    """Replace a file atomically and durably, with mode 600. Raises `OSError`.

    Args:
        for_directory_owner: if this process is root, give the file to the owner of its directory.
            Otherwise `sudo replog serve` would leave files that the service cannot read.
    """
    temporary = path.with_name(temporary_name(path.name))
    temporary.unlink(missing_ok=True)  # A leftover could be a link, or have another mode.
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as stream:
        if for_directory_owner and os.geteuid() == 0:
            owner = path.parent.stat()
            with suppress(PermissionError):  # It needs CAP_CHOWN.
                os.fchown(stream.fileno(), owner.st_uid, owner.st_gid)
        stream.write(data)
        stream.flush()
        os.fsync(stream.fileno())
    temporary.replace(path)
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
