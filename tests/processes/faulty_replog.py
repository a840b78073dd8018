"""`replog` with a hanging read or a Ctrl-C during startup, as selected by `TEST_FAULT`.

`tests.support.launching` starts it in place of `replog`.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from typing import Any

FAULT = os.environ["TEST_FAULT"]


def send_sigint() -> None:
    os.write(1, b"signalled\n")
    os.kill(os.getpid(), signal.SIGINT)


class SignalInFinalizer:
    """Python discards exceptions that are raised in a finalizer."""

    def __del__(self) -> None:
        send_sigint()


def run_before(action: Callable[[], object], function: Callable[..., Any]) -> Callable[..., Any]:
    def wrapper(*arguments: object, **keywords: object) -> object:
        action()
        return function(*arguments, **keywords)

    return wrapper


def never_returns(*_: object) -> None:
    os.write(1, b"reading\n")
    time.sleep(600)


if FAULT == "SIGINT in loop setup":  # an exception here leaves the loop half initialized
    signal.set_wakeup_fd = run_before(send_sigint, signal.set_wakeup_fd)

from replog.__main__ import main  # noqa: E402
from replog.storage.log import Log  # noqa: E402
from replog.storage.reading import lookup  # noqa: E402

if FAULT == "SIGINT in finalizer":
    Log.open = run_before(SignalInFinalizer, Log.open)
elif FAULT == "read hangs":
    lookup.end_of_batch = never_returns

if __name__ == "__main__":
    main()
