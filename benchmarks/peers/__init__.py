"""Compares replog with other systems at equal durability (`make bench-peers`).

- `__main__`: the options, and the order of the measurements
- `programs`: finds the peers' executables and checks their versions
- `processes`: starts and stops servers, and reads their CPU time
- `clusters`: configures each system as three nodes that fsync on a majority
- `protocols`: the client side of each system's wire protocol, without I/O
- `load`: the load generator for single appends, which is the same for every system
- `slow_disk`: delays each fsync with strace, and checks that appends wait for it
- `libraries`: single appends through the Python clients and asyncpg
- `bulk`: measures bulk appends, replays and disk use
- `bulk_clients`: bulk appends and replays through each system's Python client
- `report`: the tables, and how they are written into the README and the manual
"""

from pathlib import Path

HOST = "127.0.0.1"
ROOT = Path(__file__).parents[2]


class BenchmarkError(Exception):
    """A system could not be started or measured, or it did not confirm an append."""
