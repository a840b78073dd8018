"""The Python client on Windows."""

import signal
from pathlib import Path

from replog.testing import free_ports
from tests.windows.wine import PROGRAM_DEADLINE_S, windows_path


def test_clients_and_producers_continue_after_the_master_is_killed(windows, cluster, client):
    program = windows_path(Path(__file__).with_name("failover_program.py"))
    with windows.start_python(program) as process:
        process.stdin.write(b"before\n")
        process.stdin.flush()
        assert process.stdout.readline(), process.stderr.read().decode(errors="replace")
        cluster.current_master().end(signal.SIGKILL)
        _, errors = process.communicate(b"after\n", PROGRAM_DEADLINE_S)
    assert process.returncode == 0, errors.decode(errors="replace")
    expected = [f"{phase} {number}" for phase in ("before", "after") for number in range(4)]
    assert [entry.message for entry in client.read()] == expected
    assert windows.replog("get", "-o", "raw").stdout.decode().splitlines() == expected


def test_client_raises_its_own_error_if_no_node_answers(windows):
    [port] = free_ports(1)
    code = f"from replog import *; Client('http://127.0.0.1:{port}', retry_for=0).append('a')"
    assert b"UnreachableError: " in windows.python("-c", code, status=1).stderr.splitlines()[-1]


def test_local_cluster_refuses_and_names_the_alternatives(windows):
    done = windows.python("-c", "from replog.testing import *; LocalCluster()", status=1)
    assert done.stderr.splitlines()[-1].endswith(b"run it in WSL or Docker")
