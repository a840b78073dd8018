"""Which error a node reports while it cannot repair a range."""

import pytest

from replog.core.messages import Damage, FetchEnd
from replog.core.repair import REPAIR_RETRY_AFTER, LogRepair
from replog.core.types import GENESIS


@pytest.mark.parametrize("supplier", ["a", "b"])
def test_storage_error_outranks_a_node_without_the_range_for_one_round(supplier):
    repair, out, errors = LogRepair((Damage(GENESIS, 1, "1.ndjson", 0, "EIO", 1),)), [], []
    for step, link in enumerate("abab"):
        now = step * REPAIR_RETRY_AFTER
        repair.tick(("a", "b"), now, out)
        if link == supplier and step < 2:
            repair.handle_repair_failed(now, "no hard links", out)
        else:
            assert repair.handle_fetch_response(link, FetchEnd(GENESIS, is_found=False), now, out)
        errors.append(repair.last_error)
    assert "no hard links" in errors[1]
    assert "no connected node" in errors[3]
