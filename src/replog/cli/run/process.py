"""A process that runs until a signal ends it, and goes on though nobody reads what it prints.

SHELL. A terminal that is paused (Ctrl-S), a pager or a log collector that hangs: the kernel makes
whoever writes there wait, and an event loop that waits serves nobody.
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

HELD_BYTES_MAX: Final = 8 * 1024 * 1024
"""What may wait for a reader: 80,000 lines, or what a node says at `debug` of a large batch."""

END_WITHIN_S: Final = 1.0
"""How long the end of a process waits for a reader that does not read."""


def end_signals() -> list[signal.Signals]:
    """Return what ends a server in order: Ctrl-C, a supervisor, a terminal that is closed."""
    is_under_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    return [signal.SIGINT, signal.SIGTERM, *([] if is_under_nohup else [signal.SIGHUP])]


def write_in_background(say_left_out: Callable[[int], None]) -> None:
    """Let a thread write what this process prints from now on, by whatever way Python has.

    Args:
        say_left_out: is given the number of lines that were left out, once the reader reads on;
            called in that thread.
    """
    _files.append(BackgroundFile(1, say_left_out))
    if not os.path.samestat(os.fstat(1), os.fstat(2)):  # else the order of lines would be lost
        _files.append(BackgroundFile(2, say_left_out))
    out, error = _files[0], _files[-1]
    sys.stdout = TextIOWrapper(out, sys.stdout.encoding, "replace", line_buffering=True)
    sys.stderr = TextIOWrapper(error, sys.stderr.encoding, "backslashreplace", line_buffering=True)
    atexit.register(_finish)


def end_process(status: int) -> NoReturn:
    """End the process once what it printed is written, whatever its threads are in."""
    _finish()
    os._exit(status)


def _finish() -> None:
    for file in _files:
        file.finish()


class BackgroundFile(BufferedIOBase):
    """A descriptor whose writer never waits, and never fails: a thread writes for it.

    Lines that wait together are written together. What finds `HELD_BYTES_MAX` waiting, or what
    the system refuses, is left out and counted.
    """

    def __init__(self, descriptor: int, say_left_out: Callable[[int], None]) -> None:
        super().__init__()
        self._descriptor = descriptor
        self._say_left_out = say_left_out
        self._changed = Condition()
        self._held = bytearray()
        self._left_out = 0
        self._is_writing = False
        self._thread = Thread(target=self._write_on, name="output", daemon=True)
        self._thread.start()

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        return True

    def write(self, data: bytes, /) -> int:  # type: ignore[override]  # text streams give bytes
        with self._changed:
            # Nothing goes behind a gap before that is taken: the order stays.
            is_full = self._left_out or len(self._held) + len(data) > HELD_BYTES_MAX
            if is_full and current_thread() is not self._thread:  # which says what is left out
                self._left_out += data.count(b"\n")
            else:
                self._held += data
                self._changed.notify_all()
        return len(data)

    def finish(self) -> None:
        """Return once everything is written, at the latest after `END_WITHIN_S`."""
        with self._changed:
            self._changed.wait_for(lambda: not (self._held or self._is_writing), END_WITHIN_S)

    def _write_on(self) -> None:
        left_out = 0
        while True:
            with self._changed:
                self._is_writing = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._held)
                self._is_writing = True
                data, self._held = self._held, bytearray()
                left_out, self._left_out = left_out + self._left_out, 0
            try:
                while data:
                    del data[: os.write(self._descriptor, data)]
            except OSError:  # the terminal is closed, the disk is full
                left_out += data.count(b"\n")
                continue
            if left_out:
                self._say_left_out(left_out)
                left_out = 0


_files: list[BackgroundFile] = []
