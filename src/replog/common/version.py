"""The release of this source, and the oldest release that it works with.

PURE. The core names the release in its handshakes, and may not import the package's root.
"""

import re

__version__ = "3.0.0"

OLDEST_SUPPORTED_RELEASE = "2.0.0"
"""Nodes and clients refuse a node of an earlier release."""


def is_supported_release(release: str) -> bool:
    """Return whether `release` is at least `OLDEST_SUPPORTED_RELEASE`. An empty one is not."""
    return _parse_release(release) >= _parse_release(OLDEST_SUPPORTED_RELEASE)


def _parse_release(release: str) -> list[int]:
    return [int(digits) for digits in re.findall(r"\d{1,9}", release)]
