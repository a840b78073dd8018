"""The release of this source.

PURE. The core names the release in its handshakes, and may not import the package's root.
"""

__version__ = "2.0.0"
