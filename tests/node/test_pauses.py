"""A node remembers how far its log was committed before a pause."""

import pytest

from replog.node.pauses import PauseDetector
from tests.support.nodes import until


@pytest.mark.parametrize(
    ("times", "expected"),
    [
        pytest.param([100, 100.9, 101.8], [None, None, None], id="no pause"),
        pytest.param([100, 105, 105.9, 106.8, 107.1], [None, 1, 1, 1, None], id="one pause"),
        pytest.param([100, 105, 105.1, 110, 110.1], [None, 1, 1, 1, 1], id="two in a row"),
        pytest.param([100, 105, 105.9, 106.8, 107.1, 110], [None, 1, 1, 1, None, 5], id="later"),
    ],
)
def test_id_before_a_pause_is_kept_for_two_seconds_of_running(times, expected):
    detector = PauseDetector()
    reported = []
    for committed_id, now in enumerate(times, 1):
        detector.observe(now, committed_id)
        reported.append(detector.committed_id_before_pause)
    assert reported == expected


async def test_node_reports_a_pause_before_its_timer_has_run_again(nodes):
    master = await nodes.master()
    await master.stored("a")
    pauses = master.node._pauses
    await until(
        lambda: pauses._committed_id == 1 and pauses.committed_id_before_pause is None,
        "the timer has seen the entry",
    )
    pauses._observed_at -= 5
    assert master.node.committed_id_before_pause() == 1
