"""Which node gets a request behind the proxies of docs/operations/proxy.md.

The nodes are fakes, so that each test decides when they are ready, hang or stop.
"""

import re
import ssl
import threading
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler

import pytest

from replog.testing import free_ports
from tests.deploy.proxies import (
    HAPROXY,
    NGINX,
    PAGE,
    documented_proxy,
    proxy_params,
    with_site_lines,
)
from tests.support.certificates import Authority
from tests.support.cluster import call
from tests.support.quiet_server import QuietServer
from tests.support.tools import needs
from tests.support.waiting import scaled, wait_until

pytestmark = needs("openssl")

NO_RESPONSE = 0
"""The status of a node that reads a request and then closes the connection."""


class _Handler(BaseHTTPRequestHandler):
    def setup(self):
        super().setup()
        self.server.connections.append(self.client_address)
        if self.server.keeps_connections:
            self.protocol_version = "HTTP/1.1"

    def _answer(self):
        node = self.server
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path == "/readyz":
            status = 200 if node.is_ready else 503
        else:
            node.requests.append((self.command, self.path, body))
            status = node.status
        node.is_running.wait()
        if status == NO_RESPONSE:
            self.close_connection = True
            return
        self.send_response(status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_GET = do_POST = _answer  # noqa: N815

    def log_message(self, *_):
        pass


class ScriptedNode(QuietServer):
    """Records every request except probes, and answers it with `status`."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.is_ready = True
        self.tls = None
        self.status = 200
        self.requests = []
        self.keeps_connections = False
        self.connections = []
        self.is_running = threading.Event()
        self.is_running.set()
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def finish_request(self, request, client_address):
        self.is_running.wait()
        with suppress(OSError):  # A proxy may reject the certificate, or reset a health check.
            if self.tls:
                request = self.tls.wrap_socket(request, server_side=True)
            with request:
                super().finish_request(request, client_address)

    def stop(self):
        self.is_running.set()
        self.shutdown()
        self.server_close()


@pytest.fixture
def nodes():
    with ExitStack() as stack:
        nodes = [ScriptedNode() for _ in range(3)]
        for node in nodes:
            stack.callback(node.stop)
        yield nodes


@pytest.fixture
def start_proxy(nodes, tmp_path):
    """Return a function that starts a proxy, and returns a function that posts through it."""
    with ExitStack() as stack:

        def start(name, recipe=None, nodes_ca=None):
            urls = [node.url for node in nodes]
            proxy = documented_proxy(name, urls, nodes_ca, tmp_path / name, recipe)
            url, tls = stack.enter_context(proxy)
            return lambda path, body="{}": call("POST", url + path, body=body, tls=tls).status_code

        yield start


def requests_at(nodes):
    return [request for node in nodes for request in node.requests]


def serve_tls(nodes, directory, name):
    """Give the nodes a certificate for `name`, and return the file of its authority."""
    authority = Authority(directory)
    authority.certify(name)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(directory / "cert.pem", directory / "key.pem")
    for node in nodes:
        node.tls = context
    return authority.file


def wait_until_appends_succeed(post):
    wait_until(lambda: all(post("/logs") == 200 for _ in range(6)), "six appends in a row succeed")


@pytest.mark.parametrize("name", proxy_params("haproxy", "nginx"))
@pytest.mark.parametrize("size", [2, 100_000])
def test_request_just_after_a_node_has_stopped_arrives_once_and_unchanged(
    name, size, start_proxy, nodes
):
    post, body = start_proxy(name), b"x" * size
    nodes[0].stop()
    paths = ["/logs?topic=a%26b", "/ingest/a%20b/v1/logs?split=c"] * 3
    assert [post(path, body) for path in paths] == [200] * 6
    assert sorted(requests_at(nodes)) == sorted(("POST", path, body) for path in paths)


@pytest.mark.parametrize("name", proxy_params("haproxy", "caddy"))
def test_node_that_is_not_ready_gets_no_requests(name, start_proxy, nodes):
    nodes[0].is_ready, nodes[0].status = False, 503
    wait_until_appends_succeed(start_proxy(name))


@pytest.mark.parametrize("name", proxy_params())
def test_status_lets_senders_retry_while_all_nodes_are_down(name, start_proxy, nodes):
    post = start_proxy(name)
    for node in nodes:
        node.stop()
    # OpenTelemetry exporters drop their batch after a 500.
    assert post("/ingest/a") in (502, 503)


@pytest.mark.parametrize("name", proxy_params())
@pytest.mark.parametrize(("status", "expected"), [(503, 503), (NO_RESPONSE, 502)])
def test_failed_append_is_not_repeated(name, status, expected, start_proxy, nodes):
    for node in nodes:
        node.status = status
    assert start_proxy(name)("/logs") == expected
    assert requests_at(nodes) == [("POST", "/logs", b"{}")]


@needs("haproxy")
@pytest.mark.parametrize("status", [503, NO_RESPONSE])
@pytest.mark.parametrize(
    ("size", "settings", "attempts"),
    [(14_500, "", 3), (17_000, "", 1), (100_000, "", 1), (100_000, "tune.bufsize 131072", 3)],
)
def test_haproxy_repeats_ingestion_at_other_nodes_if_it_fits_the_buffer(
    *, status, size, settings, attempts, start_proxy, nodes
):
    for node in nodes:
        node.status = status
    post, body = start_proxy("haproxy", f"global\n{settings}\n{HAPROXY}"), b"x" * size
    assert post("/ingest/a", body) in (502, 503)
    assert requests_at(nodes) == [("POST", "/ingest/a", body)] * attempts
    assert max(len(node.requests) for node in nodes) == 1


@pytest.mark.parametrize("name", proxy_params())
@pytest.mark.parametrize("mistake", [None, "name", "authority"])
def test_only_a_node_with_the_right_certificate_gets_requests(
    name, mistake, start_proxy, nodes, tmp_path
):
    names = "DNS:other.example" if mistake == "name" else "DNS:localhost,IP:127.0.0.1"
    nodes_ca = serve_tls(nodes, tmp_path / "nodes", names)
    if mistake == "authority":
        nodes_ca = Authority(tmp_path / "other").file
    assert start_proxy(name, nodes_ca=nodes_ca)("/logs") in ((502, 503) if mistake else (200,))
    assert len(requests_at(nodes)) == (0 if mistake else 1)


@pytest.mark.slow
@needs("nginx")
def test_nginx_skips_a_node_that_hangs_in_the_tls_handshake(start_proxy, nodes, tmp_path):
    post = start_proxy("nginx", nodes_ca=serve_tls(nodes, tmp_path / "nodes", "DNS:localhost"))
    nodes[0].is_running.clear()  # nginx begins with the first server.
    assert post("/logs") == 200
    assert [len(node.requests) for node in nodes] == [0, 1, 0]


def open_a_connection_to_each_node(post, nodes):
    for node in nodes:
        node.keeps_connections = True
    assert [post("/logs") for _ in range(9)] == [200] * 9
    assert [len(node.connections) for node in nodes] == [1, 1, 1]
    for node in nodes:
        node.requests.clear()


@needs("nginx")
def test_nginx_reuses_connections_and_repeats_no_append_when_one_breaks(start_proxy, nodes):
    post = start_proxy("nginx")
    open_a_connection_to_each_node(post, nodes)
    nodes[0].status = NO_RESPONSE
    assert post("/logs") == 502
    assert len(requests_at(nodes)) == 1


@pytest.mark.slow
@needs("nginx")
def test_nginx_times_out_once_for_each_open_connection_to_a_hung_node(start_proxy, nodes, tmp_path):
    nodes_ca = serve_tls(nodes, tmp_path / "nodes", "DNS:localhost")
    post = start_proxy("nginx", NGINX.replace("310s", f"{scaled(2):.0f}s"), nodes_ca)
    open_a_connection_to_each_node(post, nodes)
    nodes[0].is_running.clear()
    assert [post("/logs") for _ in range(5)] == [504, 200, 200, 200, 200]
    assert len(requests_at(nodes)) == 5


@needs("haproxy", "nginx")
def test_nginx_gets_retries_and_health_checks_by_passing_to_haproxy(start_proxy, nodes):
    page = PAGE.replace("8080", str(free_ports(1)[0]))
    bind, proxy_pass = re.findall(r"`((?:bind|proxy_pass) .*?)`", page)
    start_proxy("haproxy", with_site_lines("haproxy", bind))
    post = start_proxy("nginx", re.sub(r"proxy_pass .*", proxy_pass, NGINX))
    nodes[0].status = 503
    assert [post("/ingest/a") for _ in nodes] == [200] * 3
    assert nodes[0].requests
    nodes[0].is_ready = False
    wait_until_appends_succeed(post)
