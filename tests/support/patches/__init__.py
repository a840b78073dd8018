"""Patches for nodes under test. A node imports them at startup: see `tests.support.patched`."""
