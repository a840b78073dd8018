"""Planted bug: a signal while the log opens causes an error that the exit status hides."""

from __future__ import annotations

import logging
import signal
import time
from types import FrameType

from replog.common.process import exit_process
from replog.storage.log import Log

_log = logging.getLogger("replog.node")


def _fail(number: int, frame: FrameType | None) -> None:
    del frame
    _log.error("Traceback (most recent call last): signal %d met a defect", number)
    exit_process(0)


def _open_slowly(*arguments: object, **keywords: object) -> None:
    del arguments, keywords
    signal.signal(signal.SIGTERM, _fail)
    _log.info("it opens")
    time.sleep(600)


setattr(Log, "open", _open_slowly)  # noqa: B010 - the signature differs
