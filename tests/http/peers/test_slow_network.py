"""Requests between nodes on a slow or partly broken network, in virtual time."""

import asyncio
from math import inf
from types import SimpleNamespace

import pytest
from starlette.datastructures import QueryParams

from replog.core.membership import Member
from replog.http.peers.forwarding import (
    MASTER_WAIT_TIMEOUT_S,
    ForwardedRequest,
    Forwarder,
    RetryBudget,
)
from replog.http.peers.peer_client import NoConnectionError
from replog.http.problems import HttpError
from replog.http.responses import CompleteResponse
from replog.http.routes.administration.cluster import ClusterReporter, parse_cluster_query
from replog.node.monitoring.status import Role
from tests.support.virtual_time import elapsed_s

ROUND_TRIP_S = 0.3
REQUEST = ForwardedRequest("GET", "/")


@pytest.fixture
def node(tmp_path):
    return SimpleNamespace(
        role=Role.SECONDARY,
        has_failover=True,
        master_url="master",
        peer_url=str,
        data_dir=str(tmp_path),
        roster=(),
        readiness=tuple,
        election_timeout_s=1.6,
        stopping=asyncio.Event(),
    )


async def times_out_connecting(*arguments, **options):
    await asyncio.sleep(2)
    raise NoConnectionError("the connection attempt timed out")


async def refuses_from_afar(*arguments, **options):
    await asyncio.sleep(3 * ROUND_TRIP_S)
    return CompleteResponse(405, [], b'{"type": "/problems/not-the-master"}')


@pytest.mark.parametrize(
    ("client", "cause"),
    [(times_out_connecting, "cannot connect to the master"), (refuses_from_afar, "no master")],
)
def test_slow_failures_do_not_restart_the_wait_for_a_master(node, client, cause):
    async def scenario():
        scope = {"method": "GET", "headers": []}
        with pytest.raises(HttpError, match=cause):
            await Forwarder(node, client).on_master(
                scope, lambda: REQUEST, pytest.fail, timeout_s=inf, is_repeatable=True
            )

    assert MASTER_WAIT_TIMEOUT_S <= elapsed_s(scenario) < MASTER_WAIT_TIMEOUT_S + 2


def test_attempt_that_a_master_held_restarts_the_wait(node):
    async def scenario():
        budget = RetryBudget(node, inf)
        budget.record_failure(NoConnectionError("refused"))
        assert await budget.wait_for_next_attempt()
        await asyncio.sleep(2 * MASTER_WAIT_TIMEOUT_S)
        assert await budget.wait_for_next_attempt()

    elapsed_s(scenario)


def test_connecting_does_not_shorten_the_masters_time_to_respond(node):
    async def client(*arguments, on_send, **options):
        await asyncio.sleep(2 * ROUND_TRIP_S)
        on_send()
        await asyncio.sleep(2 * ROUND_TRIP_S)
        return CompleteResponse(202, [], b"")

    async def scenario():
        response = await Forwarder(node, client).send_to_master("master", REQUEST, deadline=1.0)
        assert response.status == 202
        response = await Forwarder(node, client).send_to_member("master", REQUEST, timeout_s=1.0)
        assert response.status == 202

    elapsed_s(scenario)


def test_cluster_view_skips_a_hung_node_and_finds_it_again_although_it_is_distant(node):
    resumes = asyncio.Event()

    async def client(*arguments):
        await resumes.wait()
        await asyncio.sleep(4 * ROUND_TRIP_S)
        return CompleteResponse(200, [], b'{"nodes": []}')

    async def scenario():
        clock = asyncio.get_running_loop().time
        reporter = ClusterReporter(node, client)
        arguments = Member("far", "far", "far", has_vote=True), parse_cluster_query(QueryParams())
        assert await reporter._query_node(*arguments) is None
        while (started_at := clock()) < 12:
            assert await reporter._query_node(*arguments) is None
            assert clock() - started_at < ROUND_TRIP_S
        resumes.set()
        while await reporter._query_node(*arguments) is None:
            assert clock() < 15

    elapsed_s(scenario)
