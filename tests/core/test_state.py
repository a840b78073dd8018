"""The positions that `RaftState` derives from its log and commit index."""

from __future__ import annotations

import pytest

from tests.core.harness.disk import make_batch
from tests.core.harness.lone_node import LoneNode


@pytest.mark.parametrize(("last_id", "lowered"), [(2, 2), (9, 5)])
def test_lost_entries_are_given_up_only_after_the_given_id(last_id: int, lowered: int) -> None:
    node = LoneNode(committed=5)
    node.disk.log.append(make_batch(node.disk.head, 1, "three"))
    node.disk.corrupt(3, None)
    state = node.boot().core.state
    state.lower_commit_index(last_id)
    assert (state.commit_index, state.withdrawn_id, state.committed_id) == (lowered, lowered, 2)
    assert state.has_withdrawn_entries is (lowered > 2)


def test_leader_has_nothing_to_send_to_a_follower_that_is_caught_up_or_ahead() -> None:
    node = LoneNode().boot().lead()
    for head in (node.disk.head, make_batch(node.disk.head, 2, "three").head):
        assert not node.core.state.has_batches_after(head)
