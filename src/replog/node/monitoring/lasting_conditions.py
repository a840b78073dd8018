"""Logs conditions that are normal while settings are rolled out, and a problem if they last."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from replog.common.observability import PER_REQUEST

WARN_AFTER_S: Final = 600.0
"""Enough time for an operator to edit and restart each node by hand."""


class _Condition(NamedTuple):
    began_at: float
    level: int
    text: str


class LastingConditions:
    """Logs each condition as information when it begins, and as a warning after `WARN_AFTER_S`."""

    def __init__(self, log: logging.Logger, clock: Callable[[], float] = time.monotonic) -> None:
        self._log = log
        self._clock = clock
        self._logged: dict[str, _Condition] = {}

    def update(self, texts: Mapping[str, str]) -> None:
        """Take all current conditions by name. A changed text is logged, but keeps its age."""
        now = self._clock()
        current = {}
        for name, text in texts.items():
            previous = self._logged.get(name)
            began_at = now if previous is None else previous.began_at
            level = logging.WARNING if now - began_at >= WARN_AFTER_S else logging.INFO
            current[name] = _Condition(began_at, level, text)
            if current[name] != previous:
                self._log.log(level, "%s", text, extra={PER_REQUEST: False})
        self._logged = current
