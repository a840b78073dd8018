"""The wording with which messages ask an operator for `--take-over` or `--accept-loss`."""

from __future__ import annotations


def describe_marker(flag: str) -> str:
    """Return the words after "start the node with" that request the one-time `flag`."""
    return f"an empty file named {flag} in its data directory (the marker for --{flag})"
