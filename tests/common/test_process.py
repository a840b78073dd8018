"""Process output stays ordered and never blocks on its reader. Also covers resource limits."""

import os
import resource
import select
import time
from pathlib import Path

import pytest

from replog.common import process
from replog.common.process import BackgroundFile
from tests.client.program import run
from tests.support.waiting import DEADLINE_S


class Piped:
    """A background writer to a pipe, with the read end of that pipe."""

    def __init__(self):
        self.reader, self.writer = os.pipe()
        self.file = BackgroundFile(self.writer, lambda lines: self.write(f"{lines} left out"))

    def write(self, line):
        self.file.write(f"{line}\n".encode())

    def read_until(self, end):
        """Return the lines up to the first that ends with `end`."""
        read = b""
        while not read.endswith(f"{end}\n".encode()):
            assert select.select([self.reader], [], [], DEADLINE_S)[0], read[-1000:]
            read += os.read(self.reader, 65536)
        return read.decode().splitlines()


@pytest.fixture
def piped():
    piped = Piped()
    yield piped
    os.close(piped.reader)  # further writes by the thread fail
    piped.file.finish()
    os.close(piped.writer)


def test_all_lines_are_written_in_order_before_finish_returns(piped):
    lines = [str(number) for number in range(5000)]
    for line in lines:
        piped.write(line)
    piped.file.finish()
    assert piped.read_until("4999") == lines


def test_lines_dropped_for_a_paused_reader_are_counted_and_reported(piped, monkeypatch):
    monkeypatch.setattr(process, "BUFFER_BYTES_MAX", 100_000)
    for number in range(5000):
        piped.write(f"{number:099}")
    numbers = []
    left_out = 0
    while len(numbers) + left_out < 5000:
        for line in piped.read_until("left out"):
            if line.endswith("left out"):
                left_out += int(line.split()[0])
            else:
                numbers.append(int(line))
    assert numbers == sorted(set(numbers))
    assert len(numbers) + left_out == 5000
    piped.write("on")
    assert piped.read_until("on") == ["on"]


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
def test_lines_dropped_on_a_full_disk_are_counted_and_reported(piped):
    pipe = os.dup(piped.writer)
    full = os.open("/dev/full", os.O_WRONLY)
    os.dup2(full, piped.writer)
    piped.write("one\ntwo")
    piped.file.finish()
    os.dup2(pipe, piped.writer)
    piped.write("three")
    assert piped.read_until("left out") == ["three", "2 left out"]
    os.close(full)
    os.close(pipe)


def test_finish_waits_only_briefly_for_a_paused_reader(piped, monkeypatch):
    monkeypatch.setattr(process, "FLUSH_TIMEOUT_S", 0.05)
    piped.file.write(bytes(1_000_000))
    began = time.monotonic()
    piped.file.finish()
    assert time.monotonic() - began >= 0.05


MANY = 3_000

PROGRAM = f"""
import resource
from replog.server.node_process import ensure_open_file_limit
resource.setrlimit(resource.RLIMIT_NOFILE, (128, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
ensure_open_file_limit({MANY})
print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
print(open("/proc/self/status").read())
"""


@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="needs Linux's /proc/PID/status")
def test_file_descriptor_table_is_preallocated():
    """Growing the table would stall the event loop, because all threads share it."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < MANY:
        pytest.skip(f"needs a higher limit on open files (ulimit -Hn is {hard}, below {MANY})")
    limit, *status = run(PROGRAM).splitlines()
    assert int(limit) == MANY
    [size] = [line.split()[1] for line in status if line.startswith("FDSize:")]
    assert int(size) >= MANY
