"""A parser for system calls in strace output.

PURE.

The format is that of `strace -T -y -s LONG --absolute-timestamps=format:unix,precision:ns`,
with a leading thread id if several threads are traced.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

_LINE = re.compile(r"(?:(\d+) +)?(\d+\.\d+) (.*)")
_COMPLETE = re.compile(r"(\w+)\((.*)\)\s+= (.*)")
_UNFINISHED = re.compile(r"(\w+)\((.*) <unfinished \.\.\.>")
_RESUMED = re.compile(r"<\.\.\. (\w+) resumed>(.*)\)\s+= (.*)")
_RESULT = re.compile(r"(-?\d+)(?:<(.*)>)?(?: (E[A-Z]+))?.*")
_DESCRIPTOR = re.compile(r"(-?\d+)<([^>]*)>")
_QUOTED = re.compile(r'"((?:[^"\\]|\\.)*)"')
_DURATION = re.compile(r"(.*) <(\d+\.\d+)>")
_EXIT = re.compile(r"\+\+\+ (exited with (\d+)|killed by (\w+)).*")


@dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """One system call of one thread.

    Attributes:
        thread: The thread id, or 0 if only one thread is traced.
        name: The name of the call, such as "pwrite64".…
        arguments: The arguments as strace printed them.
        start_line, end_line: The trace lines on which the call started and returned. `end_line` is
            None if the process was killed inside the call.
        at_s: The Unix time at which the call started.
        took_s: The duration, or 0 if strace did not report it.
        result: The return value, which is -1 for an error, or None if the call never returned.
        error: The errno name, such as "EIO", or None.
        path: The first path argument, or the file of the first descriptor, or "".
        target: The new name of a `rename`, or "".
        descriptor: The descriptor that `openat` returned, or the first one passed, or -1.
        is_injected: Whether strace supplied the result instead of the kernel.
    """

    thread: int = 0
    name: str
    arguments: str = ""
    start_line: int = 0
    end_line: int | None = None
    at_s: float = 0.0
    took_s: float = 0.0
    result: int | None = 0
    error: str | None = None
    path: str = ""
    target: str = ""
    descriptor: int = -1
    is_injected: bool = False

    @property
    def has_succeeded(self) -> bool:
        return self.result is not None and self.error is None

    @property
    def data(self) -> str:
        """The bytes that the call wrote, one character per byte."""
        found = _QUOTED.search(self.arguments)
        return "" if found is None else found[1].encode("latin-1").decode("unicode_escape")

    def __str__(self) -> str:
        result = "?" if self.result is None else f"{self.result} {self.error or ''}"
        return f"line {self.start_line}: {self.name}({self.arguments[:160]}) = {result}".rstrip()


@dataclass(frozen=True, slots=True)
class ProcessExit:
    """The exit of a traced process.

    Attributes:
        status: The exit status, or None if a signal killed the process.
    """

    at_s: float
    status: int | None


@dataclass(frozen=True, slots=True)
class Trace:
    """The strace output for a process, from the moment that strace attached."""

    calls: tuple[Call, ...]
    exit: ProcessExit | None


def parse_trace(lines: Iterable[str]) -> Trace:
    """Return the calls in the order in which they began."""
    calls: list[Call] = []
    running: dict[tuple[int, str], int] = {}
    process_exit: ProcessExit | None = None
    for number, line in enumerate(lines):
        parts = _LINE.fullmatch(line.rstrip("\n"))
        if parts is None:
            continue
        thread, at_s, text = int(parts[1] or 0), float(parts[2]), parts[3]
        if complete := _COMPLETE.fullmatch(text):
            call = _parse_call(complete[1], complete[2], complete[3])
            calls.append(
                replace(call, thread=thread, at_s=at_s, start_line=number, end_line=number)
            )
        elif begun := _UNFINISHED.fullmatch(text):
            running[thread, begun[1]] = len(calls)
            call = _parse_call(begun[1], begun[2], "?")
            calls.append(replace(call, thread=thread, at_s=at_s, start_line=number))
        elif resumed := _RESUMED.fullmatch(text):
            index = running.pop((thread, resumed[1]))
            first = calls[index]
            call = _parse_call(first.name, first.arguments + resumed[2], resumed[3])
            calls[index] = replace(
                call, thread=thread, at_s=first.at_s, start_line=first.start_line, end_line=number
            )
        elif ended := _EXIT.fullmatch(text):
            process_exit = ProcessExit(at_s, None if ended[2] is None else int(ended[2]))
    killed = [
        replace(call, end_line=None) if call.result is None and call.end_line else call
        for call in calls
    ]
    return Trace(tuple(killed), process_exit)


def _parse_call(name: str, arguments: str, result: str) -> Call:
    """Parse one call, leaving its position in the trace unset."""
    duration = _DURATION.fullmatch(result)
    result = result if duration is None else duration[1]
    returned = _RESULT.fullmatch(result)
    value = None if returned is None else int(returned[1])
    first = _DESCRIPTOR.match(arguments)
    names = [found[1] for found in _QUOTED.finditer(arguments)]
    takes_names = name.startswith(("open", "rename", "unlink", "mkdir"))
    opened = name.startswith("open") and value is not None and value >= 0
    return Call(
        name=name,
        arguments=arguments,
        took_s=0.0 if duration is None else float(duration[2]),
        result=value,
        error=None if returned is None else returned[3],
        path=names[0] if takes_names and names else (first[2] if first else ""),
        target=names[1] if name.startswith("rename") and len(names) > 1 else "",
        descriptor=value if opened and value is not None else (int(first[1]) if first else -1),
        is_injected="(INJECTED" in result,
    )


def merged(traces: Sequence[Trace]) -> tuple[Call, ...]:
    """Merge the calls of separately traced threads, treating each call as instantaneous."""
    calls = sorted((call for trace in traces for call in trace.calls), key=lambda call: call.at_s)
    return tuple(
        replace(call, start_line=index, end_line=None if call.end_line is None else index)
        for index, call in enumerate(calls)
    )
