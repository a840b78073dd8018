"""Signal handling for servers, and output that never blocks.

Writes block on a paused terminal (Ctrl-S), a pager or a hung log collector. A blocked event loop
would serve no requests, so a thread does the writing.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
from collections.abc import Callable
from io import BufferedIOBase, TextIOWrapper
from threading import Condition, Thread, current_thread
from typing import Final, NoReturn

from replog.common.platforms import HANGUP_SIGNAL
from replog.common.terminal import filter_standard_streams

BUFFER_BYTES_MAX: Final = 8 * 1024 * 1024
"""The output buffer limit: about 80,000 lines, or a node's debug log for one large batch."""

FLUSH_TIMEOUT_S: Final = 1.0
"""How long an exiting process waits for its buffered output to be read."""


def stop_signals() -> list[signal.Signals]:
    """Return the signals for a graceful stop: SIGINT, SIGTERM and, except under nohup, SIGHUP."""
    is_under_nohup = signal.getsignal(HANGUP_SIGNAL) == signal.SIG_IGN
    return [signal.SIGINT, signal.SIGTERM, *([] if is_under_nohup else [HANGUP_SIGNAL])]


def write_in_background(report_dropped: Callable[[int], None]) -> None:
    """Route this process's stdout and stderr through background threads.

    Args:
        report_dropped: called in that thread with the number of dropped lines, once the reader
            resumes.
    """
    _background_files.append(BackgroundFile(1, report_dropped))
    # If stdout and stderr are the same file, they share a thread, so that lines stay in order.
    if not os.path.samestat(os.fstat(1), os.fstat(2)):
        _background_files.append(BackgroundFile(2, report_dropped))
    out = _background_files[0]
    error = _background_files[-1]
    sys.stdout = TextIOWrapper(out, sys.stdout.encoding, "replace", line_buffering=True)
    sys.stderr = TextIOWrapper(error, sys.stderr.encoding, "backslashreplace", line_buffering=True)
    filter_standard_streams()
    atexit.register(_flush_all)


def exit_process(status: int) -> NoReturn:
    """Flush the output and exit, without waiting for other threads."""
    _flush_all()
    os._exit(status)


def _flush_all() -> None:
    for file in _background_files:
        file.finish()


class BackgroundFile(BufferedIOBase):
    """A file whose `write` never blocks or fails, because a thread does the writing.

    Queued lines are written together. Lines are dropped and counted if the buffer exceeds
    `BUFFER_BYTES_MAX` or the write fails.
    """

    def __init__(self, descriptor: int, report_dropped: Callable[[int], None]) -> None:
        super().__init__()
        self._descriptor = descriptor
        self._report_dropped = report_dropped
        self._changed = Condition()
        self._buffer = bytearray()
        self._dropped_lines = 0
        self._is_writing = False
        self._thread = Thread(target=self._write_loop, name="output", daemon=True)
        self._thread.start()

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        return True

    def write(self, data: bytes, /) -> int:  # type: ignore[override]  # text streams give bytes
        with self._changed:
            # After dropping a line, keep dropping until the gap is reported, to preserve the order.
            is_full = self._dropped_lines or len(self._buffer) + len(data) > BUFFER_BYTES_MAX
            # The writer thread's own report of dropped lines is never dropped.
            if is_full and current_thread() is not self._thread:
                self._dropped_lines += data.count(b"\n")
            else:
                self._buffer += data
                self._changed.notify_all()
        return len(data)

    def finish(self) -> None:
        """Wait until everything is written, for at most `FLUSH_TIMEOUT_S`."""
        with self._changed:
            self._changed.wait_for(lambda: not (self._buffer or self._is_writing), FLUSH_TIMEOUT_S)

    def _write_loop(self) -> None:
        dropped_lines = 0
        while True:
            with self._changed:
                self._is_writing = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._buffer)
                self._is_writing = True
                data = self._buffer
                self._buffer = bytearray()
                dropped_lines = dropped_lines + self._dropped_lines
                self._dropped_lines = 0
            try:
                while data:
                    del data[: os.write(self._descriptor, data)]
            except OSError:  # For example, a closed terminal or a full disk.
                dropped_lines += data.count(b"\n")
                continue
            if dropped_lines:
                self._report_dropped(dropped_lines)
                dropped_lines = 0


_background_files: list[BackgroundFile] = []
