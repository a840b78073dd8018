"""The exit codes of `replog`, and the errors that end a command with one of them."""

from __future__ import annotations

from enum import IntEnum
from typing import NoReturn


class ExitCode(IntEnum):
    """The exit codes of the commands."""

    OK = 0
    ENVIRONMENT = 1
    """A problem with a port, a disk, the configuration or the node."""
    USAGE = 2
    NOT_FOUND = 3
    WRITE_CONCERN_NOT_MET = 4
    """The entry is stored, but not yet on enough nodes. Replication continues."""
    NO_NODE_REACHABLE = 5
    PRECONDITION_FAILED = 6
    VERIFICATION_FAILED = 7
    ENTRY_FAILED = 8
    INTERRUPTED = 130
    """A client command was stopped by Ctrl-C. As in shells, this is 128 plus the signal number."""


class CommandError(Exception):
    """An expected failure of a command, with the message for stderr and the exit code."""

    def __init__(self, text: str, code: ExitCode) -> None:
        super().__init__(text)
        self.code = code

    def display_message(self) -> str:
        """Return the message to print. Subclasses may query nodes to add advice."""
        return str(self)


class OutcomeUnknownError(CommandError):
    """A request got no definite response, so it may or may not have taken effect.

    Attributes:
        has_advice: the node's message already explains how to check.
    """

    def __init__(self, text: str, code: ExitCode, *, has_advice: bool = False) -> None:
        super().__init__(text, code)
        self.has_advice = has_advice


def fail(text: str, code: ExitCode) -> NoReturn:
    raise CommandError(text, code)
