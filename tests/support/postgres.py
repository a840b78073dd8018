"""A temporary PostgreSQL server."""

import os
import shutil
import signal
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest

from replog.testing import free_ports
from tests.support.tools import REQUIRE_TOOLS
from tests.support.waiting import wait_until

PASSWORD = "correct-horse"


@contextmanager
def running_postgres(socket_directory=""):
    """Yield the URL of a server of our own, which requires a password.

    With `socket_directory`, it also listens on a Unix socket, which a container can mount.
    """
    found = shutil.which("initdb") or max(
        Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None
    )
    if found is None:
        assert not REQUIRE_TOOLS, "needs PostgreSQL"
        pytest.skip("needs PostgreSQL (apt-get install postgresql)")
    initdb = Path(found).resolve()
    user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root.
    [port] = free_ports(1)
    url = f"postgresql://app:{PASSWORD}@127.0.0.1:{port}/postgres"
    # Root's own TMPDIR may be closed to other users.
    with tempfile.TemporaryDirectory(dir="/tmp" if user else None) as directory:
        password_file = Path(directory, "password")
        password_file.write_text(PASSWORD)
        for path in (directory, password_file) if user else ():
            shutil.chown(path, user)
        options = {"user": user, "cwd": directory, "stdout": subprocess.DEVNULL}
        arguments = ["-A", "password", "--pwfile=password", "-U", "app", "-N", "-E", "UTF8"]
        subprocess.run([initdb, *arguments, "--no-locale", "data"], check=True, **options)
        command = [initdb.with_name("postgres"), "-D", "data", "-h", "127.0.0.1", "-p", str(port)]
        with subprocess.Popen(
            [*command, "-k", socket_directory, "-F"], stderr=subprocess.DEVNULL, **options
        ) as server:
            try:
                wait_until(lambda: psycopg.pq.PGconn.ping(url.encode()) == 0, "PostgreSQL is up")
                yield url
            finally:
                server.send_signal(signal.SIGQUIT)
