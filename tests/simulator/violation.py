"""Reporting of violated guarantees.

PURE.
"""

from __future__ import annotations

from typing import NoReturn


class Violation(AssertionError):
    """A guarantee was violated."""


def raise_violation(name: str, text: str) -> NoReturn:
    """Raise `Violation` for the guarantee or rule `name`, with `text` as the explanation."""
    raise Violation(f"{name}: {text}")
