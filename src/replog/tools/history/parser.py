"""Parse and validate the lines of a history.

PURE. Every check that does not need the reference log is made here, so that the checker can rely on
well-formed records.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import chain

import msgspec

from replog.core.errors import ReplogError
from replog.tools.history.records import (
    FORMAT_VERSION,
    AppendRecord,
    DiskRecord,
    FaultRecord,
    HistoryRecord,
    NodesRecord,
    ReadRecord,
)


class HistoryError(ReplogError):
    """The history is invalid. The message gives the line number and the reason."""


class History:
    """The records of one history, grouped by type.

    Attributes:
        nodes: the URLs of all nodes, the master's first.
        master: the URL of the fixed master, or None with failover.
        commit_copies: the number of disks that an entry is on before any response reports it.
    """

    def __init__(self, lines: Sequence[HistoryRecord]) -> None:
        self._lines = lines
        first = lines[0]
        assert isinstance(first, NodesRecord), first
        self.nodes = first.nodes
        self.master = None if first.failover else first.nodes[0]
        self.commit_copies = len(first.nodes) // 2 + 1 if first.failover else 1
        self.appends = [line for line in lines if type(line) is AppendRecord]
        self.reads = [line for line in lines if type(line) is ReadRecord]
        self.faults = [line for line in lines if type(line) is FaultRecord]
        self.disks = [line for line in lines if type(line) is DiskRecord]

    def line_number(self, line: HistoryRecord) -> int:
        """Return the 1-based line number of a record."""
        return self._line_numbers[id(line)]

    @cached_property
    def _line_numbers(self) -> dict[int, int]:
        return {id(line): number for number, line in enumerate(self._lines, 1)}


def read_history(source: Iterable[bytes]) -> History:
    """Parse the lines of a history file. Line endings are optional.

    Raises:
        HistoryError: a line is malformed, inconsistent, or names an unknown node.
    """
    decode = msgspec.json.Decoder(HistoryRecord).decode
    lines: list[HistoryRecord] = []
    data = b""
    rest = iter(source)
    try:
        for data in rest:
            lines.append(decode(data.decode("utf-8-sig")))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        reason = (
            str(error)
            if data.strip()
            else "the line is empty; a history has one JSON object per line"
        )
        if any(line.strip() for line in chain((data,), rest)):  # trailing blank lines are allowed
            raise HistoryError(f"line {len(lines) + 1}: {reason}") from None
    complaint = _first_line_error(lines[0]) if lines else "the `nodes` record is missing"
    if complaint is not None:
        raise HistoryError(f"line 1: {complaint}")
    history = History(lines)
    for line, complaint in _record_errors(history, lines):
        raise HistoryError(f"line {history.line_number(line)}: {complaint}")
    return history


def _first_line_error(line: HistoryRecord) -> str | None:
    if type(line) is not NodesRecord:
        return 'a history begins with {"op":"nodes","format":1,"nodes":["URL", …]}'
    if line.format != FORMAT_VERSION:
        return (
            f"the history has format {line.format}; this version of replog reads only format "
            f"{FORMAT_VERSION}"
        )
    if not line.nodes or len(set(line.nodes)) != len(line.nodes):
        return "the field `nodes` must list each node exactly once, with the master first"
    return None


def _record_errors(
    history: History, lines: Sequence[HistoryRecord]
) -> Iterator[tuple[HistoryRecord, str]]:
    """Yield each record that is inconsistent or names an unknown node, with the reason."""
    known_nodes = frozenset(history.nodes)
    for append in history.appends:
        returned = append.returned
        if append.outcome in {"ok", "pending"} and append.first_id is None:
            yield append, f'an append with outcome "{append.outcome}" must have the field first_id'
        elif returned is None and append.outcome != "unknown":
            yield append, f'an append with outcome "{append.outcome}" must have the field returned'
        elif returned is not None and returned < append.invoked:
            yield (
                append,
                f"the operation returned at {returned}, before it was invoked at {append.invoked}",
            )
        elif len(append.messages) > 1 and len(set(append.messages)) < len(append.messages):
            yield append, "the messages of an append must all be different"
    for read in history.reads:
        returned = read.returned
        if read.outcome == "ok" and returned is None:
            yield read, 'a read with outcome "ok" must have the field returned'
        elif returned is not None and returned < read.invoked:
            yield (
                read,
                f"the operation returned at {returned}, before it was invoked at {read.invoked}",
            )
        elif (complaint := _observation_error(read, read.first, known_nodes)) is not None:
            yield read, complaint
    for disk in history.disks:
        if (complaint := _observation_error(disk, 1, known_nodes)) is not None:
            yield disk, complaint
    for injected_fault in history.faults:
        if injected_fault.node is not None and injected_fault.node not in known_nodes:
            yield (
                injected_fault,
                f"node {injected_fault.node} is not listed in the `nodes` record on the first line",
            )
    for line in lines[1:]:
        if type(line) is NodesRecord:
            yield line, "a `nodes` record is allowed only on the first line"


def _observation_error(
    observation: DiskRecord | ReadRecord, first: int, known_nodes: frozenset[str]
) -> str | None:
    last = observation.last
    messages = observation.messages
    if observation.node not in known_nodes:
        return f"node {observation.node} is not listed in the `nodes` record on the first line"
    if messages is None:
        is_needed = isinstance(observation, DiskRecord) or observation.outcome == "ok"
        if is_needed and (observation.sha256 is None or last is None):
            return (
                "the record must have either the field `messages` or the fields `sha256` and `last`"
            )
        if last is not None and last < first - 1:
            return f"the field `last` must be {first - 1} or more, got {last}"
    elif observation.sha256 is not None or last not in {None, first - 1 + len(messages)}:
        return (
            "the record must have either the field `messages` or the fields `sha256` and "
            "`last`, not both"
        )
    return None
