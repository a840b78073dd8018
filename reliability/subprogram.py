"""Shared code for the helper programs that a harness starts."""

from __future__ import annotations

import sys
import threading


def stdin_closed_event() -> threading.Event:
    """Return an event that is set when the harness closes this program's input or exits."""
    ended = threading.Event()

    def wait() -> None:
        sys.stdin.buffer.read()
        ended.set()

    threading.Thread(target=wait, daemon=True).start()
    return ended
