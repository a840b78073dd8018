"""Skips a test when the machine lacks something that it needs."""

from __future__ import annotations

import os

import pytest

from tests.support.needs import Need, lacking

REQUIRE_FAULTS = bool(os.environ.get("REPLOG_REQUIRE_FAULTS"))
"""Set (as .ci/run does), a fault that cannot be made here is a failure, not a skip."""


def need(*needs: Need) -> None:
    """Skip the test that calls this where one of `needs` is not met."""
    reason = lacking(needs)
    if reason is not None:
        assert not REQUIRE_FAULTS, reason
        pytest.skip(reason)
