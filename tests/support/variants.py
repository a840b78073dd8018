"""Divides the variants of an expensive test among `make test`, CI and a release."""

import pytest

MODES = (
    pytest.param(True, id="failover"),
    pytest.param(False, id="fixed-master", marks=pytest.mark.extended),
)
BOTH_MODES = pytest.mark.parametrize("failover", MODES)
"""Runs a test of a whole system with failover, and before a release also with a fixed master."""


def slow_except(values, *quick):
    """Return `values` for `parametrize`, with all but the `quick` ones marked as slow."""
    assert all(value in values for value in quick), (quick, values)
    return [
        value if value in quick else pytest.param(value, marks=pytest.mark.slow) for value in values
    ]
