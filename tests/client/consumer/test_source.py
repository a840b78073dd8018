"""How far a page or a stream lets a consumer advance, and which logs it refuses."""

import json

import pytest

from replog.client.consumer.source import ConsumerSource, resolve_start
from replog.client.errors import ClientError, OtherLogError
from replog.client.reading.restored_logs import resolve_offset
from replog.client.results import LeasedConsumer
from replog.client.wire import ConsistencyRequirement, NodeResponse
from replog.query.topic_filter import MATCH_ALL_FILTER
from tests.client.stepper import A, Stepper, finish, step

LOG = "1f3a9c2b"
ENTRY = b'{"id":5,"message":"x"}\n'
NEXT_PAGE = {"link": '</logs?from=6>; rel="next"'}


def page(body=b"", headers=None, **options):
    defaults = {"log-committed": "9", "log-next": f"6-{LOG}"}
    return NodeResponse(A, 200, defaults | (headers or {}), body, **options)


def new_source():
    return ConsumerSource(Stepper().calls.retrier, MATCH_ALL_FILTER, log_id_prefix=LOG)


def start_reading(limit=10):
    reading = new_source().read_page(4, limit, ConsistencyRequirement())
    step(reading)
    return reading


@pytest.mark.parametrize(
    ("response", "limit", "scanned_id"),
    [
        pytest.param(page(ENTRY), 10, 9, id="complete"),
        pytest.param(page(ENTRY), 1, 5, id="full"),
        pytest.param(page(ENTRY, NEXT_PAGE), 10, 5, id="continued"),
        pytest.param(page(ENTRY, is_truncated=True), 10, 5, id="truncated"),
        pytest.param(page(b"", NEXT_PAGE), 10, 5, id="unfinished search"),
        pytest.param(page(b"", {"log-committed": "1"}), 10, 3, id="lagging node"),
    ],
)
def test_page_covers_only_the_entries_that_the_node_has_examined(response, limit, scanned_id):
    chunk = finish(start_reading(limit), response)
    assert chunk.scanned_id == scanned_id
    assert [entry.id for entry in chunk.entries] == ([5] if response.body else [])


def test_page_that_is_cut_off_before_its_first_entry_is_read_again():
    reading = start_reading()
    step(reading, page(is_truncated=True))
    assert finish(reading, page(ENTRY)).scanned_id == 5


def test_page_of_another_log_is_refused():
    with pytest.raises(OtherLogError):
        step(start_reading(), page(ENTRY, {"log-next": "6-00000000"}))


def test_stream_names_its_log_and_covers_only_the_entries_before_a_heartbeat(monkeypatch):
    class Heartbeat(list):
        position = 7
        log = LOG

    async def follow_log(retrier, cursor, **options):
        assert cursor == f"4-{LOG}"
        yield Heartbeat()

    async def follow():
        return [chunk.scanned_id async for chunk in new_source().follow(4)]

    monkeypatch.setattr("replog.client.consumer.source.follow_log", follow_log)
    assert finish(follow(), None) == [6]


def test_cursor_or_checkpoint_of_another_log_is_no_place_to_start():
    retrier = Stepper(A).calls.retrier
    problem = b'{"type":"/problems/other-log","title":"Other log","status":409,"detail":"no"}'
    refusal = NodeResponse(A, 409, {"content-type": "application/problem+json"}, problem)
    for resolving in (
        resolve_offset(retrier, "000000000000004-00000000", LOG),
        resolve_offset(retrier, "000000000000004-00000000", ""),
    ):
        assert "min_id=4-00000000" in step(resolving).request.path
        with pytest.raises(OtherLogError):
            step(resolving, refusal)

    resolving = resolve_start(retrier, "5-00000000", "if_new")
    assert "min_id" not in step(resolving).request.path  # It may wait for a master without limit.
    assert "min_id=4-00000000&level=master" in step(resolving, page()).request.path
    with pytest.raises(OtherLogError):
        step(resolving, refusal)


def test_checkpoint_of_an_earlier_log_is_checked_by_a_node_that_knows_the_present_one():
    resolving = resolve_offset(Stepper(A).calls.retrier, "000000000000004-00000000", LOG)
    assert f"from=1-{LOG}" in step(resolving).request.path
    assert finish(resolving, page()) == 4


def lease_of(log):
    return LeasedConsumer(name="mailer", handled_id=0, lag=0, log=log)


def test_lease_of_another_log_is_refused():
    new_source().check_lease(lease_of(LOG))
    with pytest.raises(OtherLogError, match=f"the master holds the log 00000000, not {LOG}"):
        new_source().check_lease(lease_of("00000000"))


def check_secondary(first_log_id="first"):
    """Start to check the log of a secondary that reports another id than the source's."""
    source = new_source()
    source.retrier.nodes.first_log_id = "first"
    checking = source.retrier.check_log(A, LOG, ClientError("refused"))
    step(checking)
    status = {"role": "secondary", "status": "ok", "log_id": "0" * 32, "first_log_id": first_log_id}
    step(checking, NodeResponse(A, 200, {}, json.dumps(status).encode()))
    return checking


@pytest.mark.parametrize("response", [page(), NodeResponse(A, 503, {}, b"")])
def test_secondary_that_lacks_the_newest_id_holds_no_other_log(response):
    assert finish(check_secondary(), response) is None


def test_secondary_that_has_caught_up_or_is_of_another_cluster_holds_another_log():
    with pytest.raises(OtherLogError):
        step(check_secondary(), page(headers={"log-next": "6-00000000"}))
    with pytest.raises(OtherLogError):
        check_secondary(first_log_id="other")
