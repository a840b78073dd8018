"""Both clients inside a cassette of VCR.py, which patches `http.client` and httpx2's transports."""

import httpx2
import vcr

from replog import Client
from tests.client.fake_cluster import FakeCluster
from tests.client.fake_server import served


def test_client_reaches_its_node_inside_a_cassette(make_client, tmp_path):
    cassette = vcr.use_cassette(str(tmp_path / "cassette.yaml"), ignore_localhost=True)
    with served(FakeCluster()) as url, cassette, make_client(url, retry_for=0) as client:
        assert client.get(client.append("m1").id).message == "m1"


def test_cassette_replays_the_requests_of_an_httpx_transport(make_client, tmp_path):
    def append_and_get():
        kind = httpx2.HTTPTransport if make_client is Client else httpx2.AsyncHTTPTransport
        cassette = vcr.use_cassette(str(tmp_path / "cassette.yaml"))
        with cassette, make_client(url, retry_for=0, transport=kind()) as client:
            return client.get(client.append("m1").id).message

    with served(FakeCluster()) as url:
        assert append_and_get() == "m1"
    assert append_and_get() == "m1"
