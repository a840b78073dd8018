"""A temporary PostgreSQL server."""

import os
import shutil
import signal
import subprocess
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psycopg
import pytest

from replog.testing import free_ports
from tests.support.tools import REQUIRE_TOOLS
from tests.support.waiting import wait_until

PASSWORD = "correct-horse"


class PostgresServer:
    """A server of our own, which requires a password. Leaving the context removes it.

    With `socket_directory`, it also listens on a Unix socket, which a container can mount.
    """

    def __init__(self, socket_directory="", *, fsync=False):
        found = shutil.which("initdb") or max(
            Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None
        )
        if found is None:
            assert not REQUIRE_TOOLS, "needs PostgreSQL"
            pytest.skip("needs PostgreSQL (apt-get install postgresql)")
        self._programs = Path(found).resolve().parent
        self._socket_directory = socket_directory
        self._fsync = fsync
        [self._port] = free_ports(1)
        self.url = f"postgresql://app:{PASSWORD}@127.0.0.1:{self._port}/postgres"

    def __enter__(self):
        user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root.
        with ExitStack() as cleanup:
            # Root's own TMPDIR may be closed to other users.
            temporary = tempfile.TemporaryDirectory(dir="/tmp" if user else None)
            self._directory = Path(cleanup.enter_context(temporary))
            password_file = self._directory / "password"
            password_file.write_text(PASSWORD)
            for path in (self._directory, password_file) if user else ():
                shutil.chown(path, user)
            self._options = {"user": user, "cwd": self._directory, "stdout": subprocess.DEVNULL}
            arguments = ["-A", "password", "--pwfile=password", "-U", "app", "-N", "-E", "UTF8"]
            self._run("initdb", *arguments, "--no-locale", "data")
            self._start()
            cleanup.callback(self._stop)
            self._wait_up()
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *error):
        self._cleanup.close()

    @contextmanager
    def stopped(self):
        """Crash the server, and start it again at the end of the context."""
        self._stop()
        try:
            yield
        finally:
            self._start()
            self._wait_up()

    def copy_to_standby(self):
        """Make a copy that gets no later transaction, like an asynchronous standby that lags."""
        self._run("pg_basebackup", "-d", self.url, "-D", "standby", "-c", "fast", "--no-sync")

    def fail_over(self):
        """Crash the server, and start the standby's copy at the same address."""
        with self.stopped():
            shutil.rmtree(self._directory / "data")
            (self._directory / "standby").rename(self._directory / "data")

    def _run(self, program, *arguments):
        subprocess.run([self._programs / program, *arguments], check=True, **self._options)

    def _start(self):
        command = [self._programs / "postgres", "-D", "data", "-h", "127.0.0.1"]
        command += ["-c", f"fsync={self._fsync}"]
        command += ["-p", str(self._port), "-k", self._socket_directory]
        self.process = subprocess.Popen(command, stderr=subprocess.DEVNULL, **self._options)

    def _wait_up(self):
        wait_until(lambda: psycopg.pq.PGconn.ping(self.url.encode()) == 0, "PostgreSQL is up")

    def _stop(self):
        self.process.send_signal(signal.SIGQUIT)
        self.process.wait()


@contextmanager
def running_postgres(socket_directory=""):
    """Yield the URL of a `PostgresServer`."""
    with PostgresServer(socket_directory) as server:
        yield server.url
