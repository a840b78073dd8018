"""Uses segments of 64 KiB instead of 16 MiB, so that segment boundaries are frequent."""

from __future__ import annotations

from replog.node.node import open_directory  # The previous release has it in this module too.

SEGMENT_BYTES = 64 * 1024

defaults = open_directory.__kwdefaults__
assert defaults is not None
assert "segment_bytes_max" in defaults
defaults["segment_bytes_max"] = SEGMENT_BYTES
