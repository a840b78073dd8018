"""Compares replog's appends with those of other systems at equal durability (`make bench-peers`).

- `__main__`: the options, and the order of the measurements
- `programs`: finds the peers' executables and checks their versions
- `processes`: starts and stops servers, and reads their CPU time
- `clusters`: configures each system as three nodes that fsync on a majority
- `protocols`: the client side of each system's wire protocol, without I/O
- `load`: the load generator, which is the same for every system
- `report`: the tables, and how they are written into the README and the manual
"""


class BenchmarkError(Exception):
    """A system could not be started or measured, or it did not confirm an append."""
