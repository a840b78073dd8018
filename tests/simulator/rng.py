"""The only source of randomness in a simulation.

PURE.
"""

from __future__ import annotations

from random import Random


class FastRandom(Random):
    """A `Random` with a faster `randint` that produces the same numbers."""

    def randint(self, a: int, b: int) -> int:
        width = b - a + 1
        assert width > 0, (a, b)
        bits = width.bit_length()
        drawn = self.getrandbits(bits)
        while drawn >= width:
            drawn = self.getrandbits(bits)
        return a + drawn
