"""The limit on the records of refused requests."""

import logging
from unittest.mock import Mock

import pytest

from replog.common.observability import ACCESS_LOGGER
from replog.credentials.tokens import Right, TokensFile, add_token
from replog.http.access_log import (
    FAILURES_MAX,
    IDENTICAL_FAILURES_MAX,
    REFUSED_ADDRESSES_MAX,
    AccessLog,
)
from replog.http.auth import Access
from replog.http.request_parser import parse_head
from replog.http.routes.read.openapi import READ_OPERATION
from replog.http.routing import Route, RouteTable
from tests.http.raw import request_bytes


def test_refusals_from_many_addresses_are_counted_until_the_interval_ends(tmp_path, caplog):
    add_token(file := str(tmp_path / "tokens"), "ann", "read")
    access_log = AccessLog(Access(TokensFile(file)))
    head = parse_head(request_bytes("GET", "/logs", None, {"Authorization": "Bearer wrong"}))

    for _ in range(2):
        caplog.clear()
        for number in range(REFUSED_ADDRESSES_MAX + 7):
            access_log.finish(access_log.begin(head), head, (f"2001:db8::{number}", 1), 401)
        access_log.end_interval()

        *first_refusals, rest = caplog.records
        assert len(first_refusals) == REFUSED_ADDRESSES_MAX
        assert (rest.event, rest.address, rest.count) == ("refusals", None, 7)


@pytest.fixture
def interval(tmp_path, caplog):
    """A function that sends changes with a valid token, and returns the interval's records."""
    token = add_token(file := str(tmp_path / "tokens"), "ann", "admin")
    access = Access(TokensFile(file))
    operation = {"operationId": "change"}
    access.protect(RouteTable([Route("PUT", "/things/{name}", Right.ADMIN, operation, Mock())]))
    access_log, headers = AccessLog(access), {"Authorization": f"Bearer {token}"}
    caplog.set_level(logging.INFO, ACCESS_LOGGER)

    def run(names, status):
        caplog.clear()
        for name in names:
            head = parse_head(request_bytes("PUT", f"/things/{name}", b"", headers))
            access_log.finish(access_log.begin(head), head, ("192.0.2.7", 1), status)
        access_log.end_interval()
        return caplog.records

    return run


@pytest.mark.parametrize("status", [400, 403, 404, 409, 503])
def test_retry_loop_is_counted_in_each_interval_and_hides_no_other_request(interval, status):
    for _ in range(2):
        *loop, other, rest = interval(["same"] * 100 + ["other"], status)

        assert (len(loop), other.path) == (IDENTICAL_FAILURES_MAX, "/things/other")
        assert (rest.event, rest.by, rest.action) == ("refusals", "ann", "change")
        assert (rest.status, rest.count) == (status, 100 - len(loop))


def test_loop_of_different_refused_requests_is_counted(interval):
    *recorded, rest = interval(range(100), 404)
    assert (len(recorded), rest.count) == (FAILURES_MAX, 100 - FAILURES_MAX)


@pytest.mark.parametrize(
    ("names", "status"), [(["same"] * 100, 200), (["same"] * 100, None), (range(100), 502)]
)
def test_changes_that_may_have_happened_are_recorded_one_by_one(interval, names, status):
    assert [record.event for record in interval(names, status)] == ["request"] * 100


def test_record_of_a_read_names_every_topic_without_secrets(tmp_path, caplog):
    token = add_token(file := str(tmp_path / "tokens"), "ann", "read:a")
    access = Access(TokensFile(file))
    access.protect(RouteTable([Route("GET", "/logs", Right.READ, READ_OPERATION, Mock())]))
    access_log, headers = AccessLog(access), {"Authorization": f"Bearer {token}"}
    for query in ("topic=b", f"topic=b,c&limit=1&topic=a*&topic={token}"):
        head = parse_head(request_bytes("GET", f"/logs?{query}", None, headers))
        access_log.finish(access_log.begin(head), head, ("192.0.2.7", 1), 403)
    assert [record.query for record in caplog.records] == [
        {"topic": "b"},
        {"topic": ["b,c", "a*", "TOKEN"], "limit": "1"},
    ]
