"""An idle connection is reused, and no request fails because a proxy has dropped it."""

import time
from dataclasses import replace

import httpx2
import pytest

from replog import Client, InDoubtError
from replog.client.background import run_blocking
from replog.client.wire import NodeRequest, Request
from tests.client.append_responses import BROKEN
from tests.client.fake_cluster import FakeCluster
from tests.client.fake_server import PORT, served
from tests.client.stepper import A, Stepper, health, step


class Proxy:
    """Closes a dropped connection only when its next request arrives."""

    def __init__(self):
        self.cluster = FakeCluster(urls=())
        self.ports = set()
        self.dropped_ports = set()
        self.broken_count = 0
        self.delivers_last_request = False

    def drop_connections(self):
        self.dropped_ports |= self.ports

    def __call__(self, request):
        self.ports.add(request.headers[PORT])
        if request.headers[PORT] in self.dropped_ports:
            self.broken_count += 1
            if self.delivers_last_request:
                self.cluster(request)
            raise ConnectionResetError
        if request.url.path.startswith("/consumers"):
            return httpx2.Response(200, json={})
        return self.cluster(request)


@pytest.fixture
def proxy(monkeypatch):
    monkeypatch.setattr("replog.client.network.http_pools.MAY_BE_STALE_AFTER_S", 0)
    proxy = Proxy()
    with served(proxy) as proxy.url:
        yield proxy


@pytest.mark.parametrize(("idle_s", "connections"), [(30, 1), (55, 2)])
def test_idle_connection_is_reused_for_a_while(
    make_client, proxy, monkeypatch, idle_s, connections
):
    monotonic = time.monotonic
    with make_client(proxy.url) as client:
        client.append("one")
        monkeypatch.setattr(time, "monotonic", lambda: monotonic() + idle_s)
        client.append("two")
    assert len(proxy.ports) == connections


def test_no_call_fails_on_a_dropped_connection_even_without_retries(make_client, proxy):
    with make_client(proxy.url, retry_for=0) as client:
        client.append("one")
        calls = [
            lambda: client.append("two").id == 2,
            lambda: client.get(1).message == "one",
            lambda: len(list(client.read())) == 2,
            lambda: client.status().unreachable == {},
            lambda: client.retry_failed("mail", 1) is None,
        ]
        for count, call in enumerate(calls, 1):
            proxy.drop_connections()
            assert call()
            assert proxy.broken_count == count


def test_append_on_a_dropped_connection_is_repeated_as_possibly_stored(make_client, proxy):
    proxy.delivers_last_request = True
    with make_client(proxy.url, retry_for=0) as client:
        client.append("one")
        proxy.drop_connections()
        client.append("two")
    assert proxy.cluster.messages == ["one", "two"]
    assert proxy.cluster.requests[-1].headers["replog-retry-after-id"] == "1"


def test_change_that_cannot_be_repeated_gets_a_new_connection(proxy):
    call = NodeRequest(proxy.url, Request("POST", "/consumers/mail"), None, is_sent_once=True)
    with Client(proxy.url) as client:
        client.status()
        proxy.drop_connections()
        assert run_blocking(client.connections.fetch(call)).status == 200
    assert proxy.broken_count == 0


def test_node_gets_only_one_extra_attempt_in_a_round():
    stale = replace(BROKEN, is_stale_connection=True)
    append = Stepper(A, retry_for_s=0).calls.append("x")
    for outcome in None, stale, health(0):
        step(append, outcome)
    with pytest.raises(InDoubtError):
        step(append, stale)
