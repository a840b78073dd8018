"""Skips a test when the machine lacks something that it needs."""

from __future__ import annotations

import os

import pytest

from tests.support.prerequisites import Prerequisite, first_unmet_reason

REQUIRE_FAULTS = bool(os.environ.get("REPLOG_REQUIRE_FAULTS"))
"""If set, as in .ci/run, a test whose fault cannot be injected fails instead of being skipped."""


def require(*needs: Prerequisite) -> None:
    """Skip the calling test if a prerequisite is not met."""
    reason = first_unmet_reason(needs)
    if reason is not None:
        assert not REQUIRE_FAULTS, reason
        pytest.skip(reason)
