"""Tell a signal handler's exception from a failure of the network.

A handler runs inside the socket call that it interrupts. Its `TimeoutError` looks like the socket's
own, so the client would retry, and a deadline set with `signal.alarm` would have no effect.
"""

from __future__ import annotations

import inspect
import signal
from traceback import walk_tb
from types import FrameType


def reraise_if_from_signal_handler(error: BaseException) -> None:
    """Raise the exception of a signal handler, if `error` is one or was translated from one."""
    installed = [getattr(signal.getsignal(n), "__code__", None) for n in signal.valid_signals()]
    cause: object = error
    while isinstance(cause, BaseException):
        caller = None
        for frame, _ in walk_tb(cause.__traceback__):
            if frame.f_code in installed or (caller and _has_argument(frame, caller)):
                raise cause from cause.__cause__
            caller = frame
        # httpcore2's pool keeps the cause only as an argument. `__context__` must not be followed,
        # because it may be an earlier signal's exception that the application is handling.
        cause = cause.__cause__ or next(iter(cause.args), None)


def _has_argument(frame: FrameType, interrupted: FrameType) -> bool:
    """Recognize a handler that is wrapped or no longer installed, by the frame that it received."""
    names, varargs, _, values = inspect.getargvalues(frame)
    rest = values.get(varargs or "")
    arguments = [*map(values.get, names), *(rest if isinstance(rest, tuple) else ())]
    return any(argument is interrupted for argument in arguments)
