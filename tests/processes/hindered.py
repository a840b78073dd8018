"""`replog` with a hanging read or a Ctrl-C during startup, as selected by `HINDERED`.

`tests.support.launching` starts it in place of `replog`.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from typing import Any

PLACE = os.environ["HINDERED"]


def signalled() -> None:
    os.write(1, b"signalled\n")
    os.kill(os.getpid(), signal.SIGINT)


class Dropped:
    """Python discards exceptions that are raised in a finalizer."""

    def __del__(self) -> None:
        signalled()


def before(act: Callable[[], object], call: Callable[..., Any]) -> Callable[..., Any]:
    def first(*arguments: object, **keywords: object) -> object:
        act()
        return call(*arguments, **keywords)

    return first


def never_returns(*_: object) -> None:
    os.write(1, b"reading\n")
    time.sleep(600)


if PLACE == "the event loop begins":  # an exception here leaves the loop half initialized
    signal.set_wakeup_fd = before(signalled, signal.set_wakeup_fd)

from replog.__main__ import main  # noqa: E402
from replog.storage.log import Log  # noqa: E402

if PLACE == "something is dropped":
    Log.open = before(Dropped, Log.open)
elif PLACE == "a read":
    Log.end_of_batch = never_returns

if __name__ == "__main__":
    main()
