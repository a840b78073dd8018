"""The definition of a fuzz target, which may raise only its documented errors.

PURE.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Target:
    """A decoder to fuzz, with its seed inputs and limits.

    Attributes:
        name: Lower-case words joined by hyphens.
        description: A short description of the input.
        decode: Decodes an input, checks the result and returns whether the input was valid. Any
            exception is a finding.
        seeds: Valid inputs from which mutations are made.
        tokens: The tokens of the input's grammar.
        bytes_max: The node's size limit for such an input, capped at 64 KiB.
        memory_per_byte: The peak memory allowed per input byte during decoding.
    """

    name: str
    description: str
    decode: Callable[[bytes], bool]
    seeds: tuple[bytes, ...]
    tokens: tuple[bytes, ...]
    bytes_max: int = 64 * 1024
    memory_per_byte: int = 100


class WrongResult(AssertionError):
    """The decoded value contradicts the input or another decoder."""
