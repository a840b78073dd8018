"""Which refused requests count towards the alert."""

from unittest.mock import Mock

from replog.http.routes.ingest.refusals import CHALLENGE_TIMEOUT_S, CHALLENGES_MAX, RefusalCounter

SHIPPER = {b"user-agent": b"shipper", b"content-length": b"10"}
CREDENTIALS = {b"authorization": b"Basic eDp5"}


def test_request_without_a_token_counts_unless_it_returns_with_one():
    clock = Mock(return_value=0)
    refusals = RefusalCounter(clock)
    for path in ("/ingest/answered", "/ingest/lost", "/ingest/lost"):
        refusals.record_refusal(401, path, SHIPPER)
    refusals.record_request("/ingest/answered", SHIPPER | CREDENTIALS)
    refusals.record_request("/ingest/lost", {b"user-agent": b"another"} | CREDENTIALS)
    assert refusals.total() == 0
    clock.return_value = CHALLENGE_TIMEOUT_S
    assert refusals.total() == 2


def test_challenges_beyond_the_limit_count_at_once():
    refusals = RefusalCounter(lambda: 0)
    for number in range(CHALLENGES_MAX + 3):
        refusals.record_refusal(401, f"/ingest/{number}", SHIPPER)
    assert refusals.total() == 3
