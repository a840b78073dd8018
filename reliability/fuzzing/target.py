"""The definition of a fuzz target, which may raise only its documented errors.

PURE.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Target:
    """One decoder.

    Attributes:
        name: Lower-case words joined by hyphens.
        what: A short description of the input.
        decode: Decodes an input, checks the result and returns whether the input was valid. Any
            exception is a finding.
        seeds: Valid inputs from which mutations are made.
        tokens: The tokens of the input's grammar.
        bytes_max: The node's size limit for such an input, capped at 64 KiB.
        growth: The peak memory allowed per input byte during decoding.
    """

    name: str
    what: str
    decode: Callable[[bytes], bool]
    seeds: tuple[bytes, ...]
    tokens: tuple[bytes, ...]
    bytes_max: int = 64 * 1024
    growth: int = 100


class Wrong(AssertionError):
    """The decoded value contradicts the input or another decoder."""
