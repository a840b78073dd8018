"""A secondary lists its own log's consumers, wherever its fixed master's URL leads."""

from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from replog import Client
from tests.support.cluster import MASTER, S1, ProcessCluster


class NotFoundHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_error(404)


@pytest.fixture
def web_server():
    with HTTPServer(("127.0.0.1", 0), NotFoundHandler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture
def other_log(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("other"), secondaries=0) as cluster:
        cluster.start_all()
        with Client(cluster.url(MASTER)) as client:
            client.set_consumer("foreign", 1)
        yield cluster.url(MASTER)


@pytest.mark.parametrize("destination", ["other_log", "web_server"])
def test_secondary_ignores_a_response_that_is_not_from_its_master(request, tmp_path, destination):
    options = ["--advertise-url", request.getfixturevalue(destination)]
    with ProcessCluster(tmp_path, secondaries=1, master_options=options) as cluster:
        cluster.start_all()
        url = cluster.url(MASTER)
        with Client(url) as client:
            client.set_consumer("mailer", 1)
            client.append("after the consumer", w="all")
        listed = cluster.request(S1, "GET", "/consumers")
        single = cluster.request(S1, "GET", "/consumers/mailer")
    assert (listed.status_code, single.status_code) == (200, 200)
    assert [view["consumer"] for view in listed.json()] == ["mailer"]
