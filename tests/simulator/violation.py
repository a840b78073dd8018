"""Reporting of violated guarantees.

PURE.
"""

from __future__ import annotations

from typing import NoReturn


class Violation(AssertionError):
    """A guarantee was violated."""


def broken(name: str, text: str) -> NoReturn:
    """Raise `Violation`. `text` states what was expected and what was found."""
    raise Violation(f"{name}: {text}")
