"""A real S3 server on loopback: SeaweedFS, with the bucket `logs`."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from replog.testing import free_ports
from tests.support.waiting import DEADLINE_S, wait_until

ACCESS_KEY, SECRET_KEY = "test-access-key", "test-secret-key"
READ_ONLY_ACCESS_KEY = "test-reader-key"

needs_seaweedfs = pytest.mark.skipif(
    shutil.which("weed") is None, reason="needs weed (the conda-forge package seaweedfs)"
)
"""Unlike `needs`, this also skips in CI, because Debian has no such package."""


def s3_environment(endpoint: str) -> dict[str, str]:
    """Return the variables that make botocore contact only `endpoint`, and read no user's files."""
    return {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ENDPOINT_URL_S3": endpoint,
        "AWS_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": ACCESS_KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": "/dev/null",
        "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
        "no_proxy": "*",
    }


@contextmanager
def seaweedfs(directory: Path, *, prefix: Sequence[str] = ()) -> Iterator[str]:
    """Run the server in a new directory, and yield its endpoint.

    Args:
        prefix: A command that runs its arguments in another network namespace.
    """
    directory.mkdir()
    identities = [
        {
            "name": key,
            "actions": actions,
            "credentials": [{"accessKey": key, "secretKey": SECRET_KEY}],
        }
        for key, actions in {ACCESS_KEY: ["Admin"], READ_ONLY_ACCESS_KEY: ["Read", "List"]}.items()
    ]
    (directory / "s3.json").write_text(json.dumps({"identities": identities}))
    parts = ("master", "volume", "filer", "s3")
    names = [f"{part}.port{kind}" for part in parts for kind in ("", ".grpc")]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    endpoint, filer = (f"http://127.0.0.1:{ports[f'{part}.port']}" for part in ("s3", "filer"))
    command = [*prefix, "weed", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
    command += ["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-master.telemetry=false"]
    command += ["-master.volumeSizeLimitMB=1024", "-volume.max=20"]
    command += [f"-{name}={port}" for name, port in ports.items()]

    def curl(*arguments: str) -> bool:
        words = [*prefix, "curl", "-sf", "--noproxy", "*", "--max-time", "20", *arguments]
        return subprocess.run(words, capture_output=True, check=False).returncode == 0

    def is_ready() -> bool:  # The first upload creates the bucket and its volumes.
        upload = ["-T", str(directory / "s3.json"), f"{filer}/buckets/logs/ready"]
        return curl(f"{endpoint}/status") and curl(*upload)

    log = directory / "weed.log"
    # The path of a Unix socket is too short for a directory of pytest.
    with TemporaryDirectory() as sockets, log.open("wb") as output:
        command += [f"-{part}.localSocket={sockets}/{part}" for part in ("filer", "s3")]
        server = subprocess.Popen(command, cwd=directory, stdout=output, stderr=output)
        try:
            what = "SeaweedFS is ready"
            wait_until(is_ready, what, deadline_s=3 * DEADLINE_S, explain=log.read_text)
            yield endpoint
        finally:
            server.kill()
            server.wait()
            for port in ports.values():  # It also creates a socket for each gRPC port.
                for path in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                    path.unlink(missing_ok=True)
