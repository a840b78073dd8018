"""Tells the user what a command is waiting for."""

from __future__ import annotations

import threading
from typing import Self

from replog.common.printing import print_pending_note

NOTICE_INTERVAL_S = 5.0


class WaitReporter:
    """Prints `text` on stderr at intervals, also while a request blocks the command."""

    def __init__(self, text: str) -> None:
        self.text = text
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._report, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stopped.set()
        self._thread.join()

    def _report(self) -> None:
        while not self._stopped.wait(NOTICE_INTERVAL_S):
            print_pending_note(self.text)
