"""Both clients inside a cassette of VCR.py, which patches httpx2's transports."""

import subprocess
import sys
from itertools import count

import httpx2
import pytest
import vcr

from replog import Client
from replog.client.network.connections import Connections
from tests.client.both_clients import follow
from tests.client.fake_cluster import FakeCluster, entries, messages
from tests.client.fake_server import served


def test_client_reaches_its_node_inside_a_cassette(make_client, tmp_path):
    cassette = vcr.use_cassette(str(tmp_path / "cassette.yaml"), ignore_localhost=True)
    with served(FakeCluster()) as url, cassette, make_client(url, retry_for=0) as client:
        assert client.get(client.append("m1").id).message == "m1"


@pytest.mark.parametrize("has_own_transport", [False, True])
def test_cassette_records_and_replays_the_requests(make_client, tmp_path, has_own_transport):
    def append_and_read():
        kind = httpx2.HTTPTransport if make_client is Client else httpx2.AsyncHTTPTransport
        cassette = vcr.use_cassette(str(tmp_path / "cassette.yaml"))
        transport = kind() if has_own_transport else None
        with cassette, make_client(url, retry_for=0, transport=transport) as client:
            return client.get(client.append("m1").id).message, list(client.read())

    with served(FakeCluster()) as url:
        assert append_and_read() == ("m1", entries(1))
    assert append_and_read() == ("m1", entries(1))


def test_cassette_replays_a_read_on_a_slower_machine(make_client, tmp_path, monkeypatch):
    def append_and_read(clock_step_s):
        ticks = count(0, clock_step_s)
        monkeypatch.setattr(Connections, "clock", lambda _: next(ticks))
        cassette = vcr.use_cassette(str(tmp_path / "cassette.yaml"))
        with cassette, make_client(url, retry_for=0) as client:
            return client.get(client.append("m1").id).message

    with served(FakeCluster()) as url:
        assert append_and_read(0) == "m1"
    assert append_and_read(0.01) == "m1"


def test_cassette_records_only_the_requests_inside_it_and_no_endless_stream(make_client, tmp_path):
    with served(FakeCluster(messages=messages(3))) as url, make_client(url, retry_for=0) as client:
        client.get(1)
        with vcr.use_cassette(str(tmp_path / "cassette.yaml")) as cassette:
            client.get(2)
            assert follow(client, 1, 1) == entries(1)
        client.get(3)
    assert {request.path for request in cassette.requests} == {"/logs/2", "/health"}


@pytest.mark.slow
def test_cassette_records_a_client_that_is_imported_inside_it(tmp_path):
    program = """
import sys, vcr
with vcr.use_cassette(sys.argv[1]) as cassette:
    from replog import Client
    with Client(sys.argv[2], retry_for=0) as client:
        client.get(1)
        next(client.follow(1))
print(*sorted({request.path for request in cassette.requests}))
"""
    with served(FakeCluster(messages=messages(1))) as url:
        command = [sys.executable, "-c", program, str(tmp_path / "cassette.yaml"), url]
        assert subprocess.check_output(command, text=True) == "/health /logs/1\n"
