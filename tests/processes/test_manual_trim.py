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
    """Run `replog trim`, type `answer` at its prompt, and return its exit status and stderr."""
    controller, terminal = pty.openpty()
    command = [sys.executable, "-m", "replog", "trim", *arguments]
    with subprocess.Popen(
        command, stdin=terminal, stderr=subprocess.PIPE, env=clean_environment(), text=True
    ) as process:
        os.write(controller, answer.encode())
        _, stderr = process.communicate()
    for end in (controller, terminal):
        os.close(end)
    return process.returncode, stderr


def test_manual_trim_previews_ends_affected_streams_and_expires_keys(tmp_path: Path) -> None:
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
            arguments = ("--to", "3", "--url", cluster.master.url)
            status, stderr = trim_at_a_terminal(*arguments, answer="n\n")
            assert (status, "entries 1 to 2 will be deleted (" in stderr) == (1, True), stderr
            assert client.get(1).message == "paid", "nothing is deleted before the answer"
            status, stderr = trim_at_a_terminal(*arguments, answer="y\n")
            assert (status, "the log begins with entry 3" in stderr) == (0, True), stderr

            reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            reader.connect(("127.0.0.1", cluster.master.port))
            reader.sendall(b"GET /logs/stream?from=3 HTTP/1.1\r\nHost: here\r\n\r\n")
            head = reader.recv(4096)
            assert b" 200 " in head
            assert call("POST", f"{cluster.master.url}/trim", body='{"to": 40}').json() == {
                "first": 40
            }
            response = head + b"".join(iter(lambda: reader.recv(1 << 20), b""))
            assert b'"reason":"trimmed","next":40' in response.rpartition(b"event: bye")[2], (
                response[-300:]
            )

            again = client.append("paid", key="order 17")
            assert (again.id, again.is_replayed) == (42, False), (
                "the key was trimmed with its entry"
            )
