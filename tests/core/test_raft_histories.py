"""The guarantees hold in random histories with elected masters."""

from __future__ import annotations

import pytest

from tests.core.harness.raft_histories import check_history


@pytest.mark.parametrize("seed", range(75))
def test_acknowledged_or_visible_entries_are_never_lost(seed: int) -> None:
    """A third of the histories trim the log, and another third use conditions on topics."""
    check_history(seed, trims=seed % 3 == 1, has_topics=seed % 3 == 2)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(1000, 1150, 50))
def test_no_entry_is_lost_in_hundreds_of_histories(first: int) -> None:
    for seed in range(first, first + 50):
        check_history(seed, trims=seed % 3 == 1, has_topics=seed % 3 == 2)
