"""The state that a node loads from its directory into the core."""

from random import Random

import pytest

from replog.core.types import EntryId
from replog.node.bootstrap import initial_visible_id
from tests.simulator.disk import SimFilesystem
from tests.storage.logs import append_durably, open_log


@pytest.mark.parametrize(
    ("noted", "shown"), [(0, 0), (2, 2), (3, 2), (5, 5), (7, 5), (8, 8), (9, 8)]
)
def test_secondary_exposes_only_complete_batches_at_startup(noted, shown):
    """A disk that ignored an fsync can bring back a batch that was replaced."""
    log = open_log(SimFilesystem(Random(0)), segment_bytes_max=700)
    for texts in ("ab", "cde", "fgh"):
        append_durably(log, *texts)
    log.store_commit_mark(EntryId(noted))
    assert initial_visible_id(log) == shown
