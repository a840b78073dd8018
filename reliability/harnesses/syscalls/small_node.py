"""`replog serve` with small segments, whose two threads each wait for strace to attach.

Everything else is the product's own code. strace counts injections per thread, so attaching to one
thread before its first call identifies that thread's N-th call.
"""

from __future__ import annotations

import os
import threading
from functools import partial
from pathlib import Path

from reliability.harnesses.syscalls.programs import SMALL_BYTES
from reliability.strace import suspend_self
from replog.__main__ import main as run_command_line
from replog.node import node
from replog.node.disk.directory import open_directory
from replog.node.disk.disk_worker import DiskWorker

FIFO_VARIABLE = "PROVING_HOLDS"
"""The environment variable that names a FIFO and makes the node wait for strace.

The node suspends itself at startup. Its writer thread stores its thread id in `thread_file`, and
reads the FIFO to the end before its first job.
"""


def thread_file(fifo: Path) -> Path:
    return fifo.with_suffix(".thread")


class WaitingDiskWorker(DiskWorker):
    """A disk worker whose thread waits for strace before its first job."""

    def _run(self) -> None:
        fifo = Path(os.environ[FIFO_VARIABLE])
        written = fifo.with_suffix(".new")
        written.write_text(str(threading.get_native_id()))
        written.rename(thread_file(fifo))
        fifo.read_bytes()
        super()._run()


def main() -> None:
    """Run a node. `launch` starts this function."""
    opening = partial(open_directory, segment_bytes_max=SMALL_BYTES)
    setattr(node, "open_directory", opening)  # noqa: B010 - a name of another module
    if FIFO_VARIABLE in os.environ:
        setattr(node, "DiskWorker", WaitingDiskWorker)  # noqa: B010 - as above
        suspend_self()
    run_command_line()
