"""Interactive `replog trim` on a real node, and its effect on clients."""

from __future__ import annotations

import os
import pty
import socket
import subprocess
import sys
from pathlib import Path

from replog import Client
from tests.support.cluster import ProcessCluster, call, clean_environment
from tests.support.patched import patch

LARGE = "x" * 500_000
"""Large enough that 40 of them do not fit in the buffers of a stalled reader."""


def trim_at_a_terminal(*arguments: str, answer: str) -> tuple[int, str]:
    """Run `replog trim` and answer its question; return its status and what it said."""
    person, terminal = pty.openpty()
    command = [sys.executable, "-m", "replog", "trim", *arguments]
    with subprocess.Popen(
        command, stdin=terminal, stderr=subprocess.PIPE, env=clean_environment(), text=True
    ) as process:
        os.write(person, answer.encode())
        _, said = process.communicate()
    for end in (person, terminal):
        os.close(end)
    return process.returncode, said


def test_manual_trim_previews_ends_affected_streams_and_expires_keys(
    tmp_path: Path,
) -> None:
    with ProcessCluster(tmp_path, secondaries=0) as cluster, socket.socket() as reader:
        patch(cluster.master, "small_segments")
        cluster.start_all()
        with Client(cluster.urls) as client:
            assert client.append("paid", key="order 17").id == 1
            assert client.append("paid", key="order 17").is_replayed
            for _ in range(40):
                client.append(LARGE)

            done = trim_at_a_terminal("--to", "2", "--url", cluster.master.url, answer="")
            assert "the oldest has entries 1 to 2\n" in done[1]
            wish = ("--to", "3", "--url", cluster.master.url)
            status, said = trim_at_a_terminal(*wish, answer="n\n")
            assert (status, "entries 1 to 2 will be deleted (" in said) == (1, True), said
            assert client.get(1).message == "paid", "nothing is deleted before the answer"
            status, said = trim_at_a_terminal(*wish, answer="y\n")
            assert (status, "the log begins with entry 3" in said) == (0, True), said

            reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            reader.connect(("127.0.0.1", cluster.master.port))
            reader.sendall(b"GET /logs/stream?from=3 HTTP/1.1\r\nHost: here\r\n\r\n")
            begins = reader.recv(4096)
            assert b" 200 " in begins
            assert call("POST", f"{cluster.master.url}/trim", body='{"to": 40}').json() == {
                "first": 40
            }
            told = begins + b"".join(iter(lambda: reader.recv(1 << 20), b""))
            assert b'"reason":"trimmed","next":40' in told.rpartition(b"event: bye")[2], told[-300:]

            again = client.append("paid", key="order 17")
            assert (again.id, again.is_replayed) == (42, False), "it is as new as its entry"
