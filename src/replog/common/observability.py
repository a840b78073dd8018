"""A node's logging to stderr, as plain text or JSON lines.

Each record is written as one complete line, so that the output of several nodes on one terminal
does not interleave. Timestamps are for display only.
"""

from __future__ import annotations

import json
import logging
import os
import sys
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TextIO

from replog.common.text import printable

LOG_CREATED_EVENT = "log-created"
"""The event of the record which says that a node has started on an empty data directory."""

START_FAILED = "start-failed"
"""The `event` of the record that says why a node could not start."""

ACCESS_LOGGER = "replog.access"
"""The logger of the access log, which has its own setting and ignores the log level."""
ACCESS_EVENT = "request"
REFUSALS_EVENT = "refusals"
"""The `event` of the record of one request, and of a count of further refused requests."""

REPEATS_EVENT = "repeats"
"""The `event` of a count of records that `RepeatFilter` has omitted."""
REPEATS_MAX = 10
"""How many records of one kind `RepeatFilter` lets through in each interval."""
PER_REQUEST = "is_per_request"
"""An `extra` field that says whether `RepeatFilter` applies to a record. It is not written."""

_COLOURS = {logging.DEBUG: "2", logging.WARNING: "33", logging.ERROR: "31", logging.CRITICAL: "31"}


class PlainFormatter(logging.Formatter):
    """Formats a record as one line, with the local time, the level, the node and the message.

    Example: `22:10:00.123 INFO    127.0.0.1:8000  link to http://127.0.0.1:8001 is up`
    """

    def __init__(self, *, node: str, is_coloured: bool, escape: str = "\x1b") -> None:
        super().__init__()
        self._node = node
        self._is_coloured = is_coloured
        self._escape = escape

    def format(self, record: logging.LogRecord) -> str:
        clock = time.strftime("%H:%M:%S", time.localtime(record.created))
        level = f"{record.levelname:<7}"
        colour = _COLOURS.get(record.levelno)
        if self._is_coloured and colour:
            level = f"{self._escape}[{colour}m{level}{self._escape}[0m"
        # The message may contain control characters from a client.
        logged_text = printable(record.getMessage())
        line = f"{clock}.{int(record.msecs):03d} {level} {self._node}  {logged_text}"
        return f"{line}\n{trace}" if (trace := _format_traceback(self, record)) else line


_STANDARD_RECORD_ATTRIBUTES = frozenset(logging.makeLogRecord({}).__dict__) | {
    "message",
    "asctime",
    PER_REQUEST,
}
"""The attributes of a record that are not written as fields."""


class JsonFormatter(logging.Formatter):
    """One JSON object per line: time (UTC), level, node, url, logger, message, extras, trace.

    Each `extra` of a record becomes its own field, but never overwrites a standard one.
    """

    def __init__(self, *, node: str, url: str) -> None:
        super().__init__()
        self._node = node
        self._url = url

    def format(self, record: logging.LogRecord) -> str:
        second = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        fields: dict[str, object] = {
            "time": f"{second}.{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "node": self._node,
            "url": self._url,
            "logger": record.name,
            "message": record.getMessage(),
        }
        if trace := _format_traceback(self, record):
            fields["trace"] = trace
        for name, value in record.__dict__.items():
            if name not in _STANDARD_RECORD_ATTRIBUTES:
                fields.setdefault(name, value)
        # The output is ASCII, so that a lone surrogate in a message cannot cause an encoding error.
        return json.dumps(fields, separators=(",", ":"), default=str)


def _format_traceback(formatter: logging.Formatter, record: logging.LogRecord) -> str:
    return formatter.formatException(record.exc_info) if record.exc_info else ""


@dataclass(slots=True)
class _Repeats:
    """The records of one kind in this interval. `example` is the first one that was omitted."""

    count: int = 0
    example: str = ""


@dataclass(frozen=True, slots=True)
class _RecordKind:
    logger: str
    level: int
    template: str
    reason: str | None


class RepeatFilter(logging.Filter):
    """Limits the records that a client can cause with each request, and counts the rest.

    It applies to every record of the HTTP layer by default, so a new route cannot be forgotten.
    """

    def __init__(self) -> None:
        super().__init__()
        self._repeats: dict[_RecordKind, _Repeats] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        if not getattr(record, PER_REQUEST, record.name == "replog.http"):
            return True
        kind = _RecordKind(record.name, record.levelno, record.msg, getattr(record, "reason", None))
        repeats = self._repeats.setdefault(kind, _Repeats())
        repeats.count += 1
        if repeats.count == REPEATS_MAX + 1:
            repeats.example = record.getMessage()
        return repeats.count <= REPEATS_MAX

    def end_interval(self) -> None:
        """Log how many records of each kind were omitted, and start to count again."""
        ended = self._repeats
        self._repeats = {}
        for kind, repeats in ended.items():
            if (omitted := repeats.count - REPEATS_MAX) > 0:
                fields = {"event": REPEATS_EVENT, "reason": kind.reason, "count": omitted}
                logging.getLogger(kind.logger).log(
                    kind.level,
                    "omitted %d more records like this one: %s",
                    omitted,
                    repeats.example,
                    extra=fields | {PER_REQUEST: False},
                )


repeat_filter = RepeatFilter()
"""The filter of this process's log. The HTTP server ends its intervals."""


def set_up_logging(
    *,
    level: int,
    is_json: bool,
    node: str,
    url: str,
    stream: TextIO | None = None,
    environment: Mapping[str, str] = os.environ,
    escape: str = "\x1b",
) -> None:
    """Send this process's log records to `stream` (stderr by default), as plain text or JSON.

    `level` applies to the node's own loggers. Libraries are logged at WARNING and above.

    Args:
        node: the node's short name for plain lines. JSON lines have both `node` and `url`.
        escape: the character that starts a colour on `stream`.
    """
    stream = sys.stderr if stream is None else stream
    handler = logging.StreamHandler(stream)
    handler.addFilter(repeat_filter)
    if is_json:
        handler.setFormatter(JsonFormatter(node=node, url=url))
    else:
        coloured = stream.isatty() and not environment.get("NO_COLOR")
        handler.setFormatter(PlainFormatter(node=node, is_coloured=coloured, escape=escape))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)
    logging.getLogger("replog").setLevel(level)
    logging.getLogger(ACCESS_LOGGER).setLevel(logging.INFO)
    logging.captureWarnings(capture=True)
    logging.raiseExceptions = False  # A closed terminal must not cause tracebacks.


def start_failure_as_json(message: str, *, url: str) -> str:
    """Return the JSON log line for a node that cannot start; logging need not be set up."""
    fields = {"name": "replog.serve", "levelname": "ERROR", "msg": message, "event": START_FAILED}
    formatter = JsonFormatter(node=url.partition("://")[2], url=url)
    return formatter.format(logging.makeLogRecord(fields))


def log_uncaught_exceptions() -> None:
    """Send the tracebacks that Python would print as plain text to the log instead."""

    def log(error: BaseException | None) -> None:
        logging.getLogger("replog.serve").error("internal error", exc_info=error)

    sys.excepthook = lambda _kind, error, _trace: log(error)
    sys.unraisablehook = lambda unraisable: log(unraisable.exc_value)
    threading.excepthook = lambda uncaught: log(uncaught.exc_value)
