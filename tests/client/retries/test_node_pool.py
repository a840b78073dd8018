"""What a client's pool of nodes remembers."""

import pytest

from replog.client.retries.node_pool import NodePool
from replog.client.wire import NodeResponse

URL = "http://a"
HEALTH = NodeResponse(URL, 200, {}, b"{}")


def test_offered_health_serves_only_one_check():
    pool = NodePool([URL])
    pool.offer_health(HEALTH, now=0)
    assert [pool.take_offered_health(URL, now=1) for _ in range(2)] == [HEALTH, None]


@pytest.mark.parametrize(("url", "now"), [(URL, 60), ("http://b", 1)])
def test_offered_health_does_not_serve_a_late_check_or_another_node(url, now):
    pool = NodePool([URL, "http://b"])
    pool.offer_health(HEALTH, now=0)
    assert pool.take_offered_health(url, now) is None
