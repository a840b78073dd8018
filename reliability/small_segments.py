"""Runs a node's program, whichever it is, with segments of 64 KiB."""

from __future__ import annotations

import os
from importlib import import_module

from tests.support.cluster import Node

PROGRAM = "reliability.small_segments"
WRAPPED_VARIABLE = "WRAPPED_PROGRAM"


def apply_to(node: Node) -> None:
    """Make `node` start through this module from now on."""
    if node.program != PROGRAM:
        node.settings[WRAPPED_VARIABLE], node.program = node.program, PROGRAM


def main() -> None:
    import_module("tests.support.patches.small_segments")
    import_module(os.environ[WRAPPED_VARIABLE]).main()


if __name__ == "__main__":
    main()
