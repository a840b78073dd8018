"""`replog consume --post`, checked with the reference verifier of Standard Webhooks."""

import json
import socket
import ssl
import threading
from base64 import b64encode
from contextlib import closing, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest.mock import patch

import pytest
from standardwebhooks import Webhook, WebhookVerificationError

from replog import Client, Entry
from replog.cli import webhook
from replog.testing import free_ports
from tests.cli.runner import invoke
from tests.support.certificates import Authority
from tests.support.cluster import ProcessCluster, replog
from tests.support.tools import needs
from tests.support.waiting import DEADLINE_S, scaled

pytestmark = pytest.mark.processes

NEW, OLD, OTHER = (f"whsec_{b64encode(bytes([n]) * 32).decode()}" for n in range(3))
HANG, SLOW_HEADERS, SLOW_BODY = 0, 1, 2


@dataclass
class Delivery:
    path: str
    headers: dict
    body: bytes
    client_port: int


class Receiver(BaseHTTPRequestHandler):
    """Responds with the server's `statuses` in turn, and then with 204."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        server = self.server
        server.deliveries.append(
            Delivery(self.path, dict(self.headers), body, self.client_address[1])
        )
        status = server.statuses.pop(0) if server.statuses else 204
        if status == HANG:
            server.is_over.wait(DEADLINE_S)
            self.close_connection = True
            return
        if status in (SLOW_HEADERS, SLOW_BODY):
            self.close_connection = True
            with suppress(ConnectionError):
                self.trickle(b"HTTP/1.1 200 OK\r\n" + (b"\r\n" if status == SLOW_BODY else b"X: "))
            return
        self.send_response(status)
        self.send_header("Location", "/elsewhere")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def trickle(self, beginning):
        """Send one byte at a time, and complete the response only after `DEADLINE_S`."""
        self.wfile.write(beginning)
        for _ in range(int(DEADLINE_S / 0.02)):
            if self.server.is_over.wait(0.02):
                return
            self.wfile.write(b"x")
        self.server.has_finished_trickling = True
        self.wfile.write(b"\r\n\r\n")

    def log_message(self, *arguments):
        pass


@pytest.fixture
def receiver():
    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.deliveries, server.statuses, server.is_over = [], [], threading.Event()
        server.has_finished_trickling = False
        server.url = f"http://127.0.0.1:{server.server_port}/hook"
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.is_over.set()
        server.shutdown()


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with (
        ProcessCluster(tmp_path_factory.mktemp("node"), secondaries=0) as cluster,
        Client(cluster.start_all().urls) as client,
    ):
        yield client


def consume(client, name, *options, **settings):
    common = ["--topic", name, "--until-now", "--url", client.urls[0]]
    return replog("consume", name, *common, *options, settings=settings)


def test_entries_arrive_in_order_on_one_connection_signed_with_each_secret(client, receiver):
    messages = ["é\n", '{"a":1}']
    ids = client.append_many(messages, topic="signed").ids
    proxy = f"http://127.0.0.1:{free_ports(1)[0]}"
    settings = {"REPLOG_WEBHOOK_SECRET": f"{NEW} {OLD}", "http_proxy": proxy, "no_proxy": ""}
    ended = consume(client, "signed", "--post", receiver.url, **settings)
    assert ended.returncode == 0, ended.stderr
    expected = [
        {"id": number, "topic": "signed", "message": message}
        for number, message in zip(ids, messages, strict=True)
    ]
    for secret in (NEW, OLD):
        assert [Webhook(secret).verify(d.body, d.headers) for d in receiver.deliveries] == expected
    first = receiver.deliveries[0]
    with pytest.raises(WebhookVerificationError):
        Webhook(OTHER).verify(first.body, first.headers)
    assert first.headers["webhook-id"] == f"{ids[0]}-{client.status().nodes[0].log_id[:8]}"
    assert len({delivery.client_port for delivery in receiver.deliveries}) == 1


def test_redirect_is_retried_with_the_same_id_and_not_followed(client, receiver):
    client.append("one", topic="retried")
    receiver.statuses = [307]
    assert consume(client, "retried", "--post", receiver.url).returncode == 0
    first, second = receiver.deliveries
    assert (second.path, second.headers["webhook-id"]) == ("/hook", first.headers["webhook-id"])
    assert "webhook-signature" not in first.headers


def test_entry_is_retried_forever_by_default(client, receiver):
    with patch.object(Client, "consume") as consumed:
        invoke("consume", "patient", "--post", receiver.url, "--url", client.urls[0])
    assert consumed.call_args.kwargs["tries"] is None


def test_tries_marks_an_entry_as_failed_with_the_status(client, receiver):
    failed = client.append_many(["one", "two"], topic="failing").first
    receiver.statuses = [400]
    consume(client, "failing", "--post", receiver.url, "--tries", "1")
    assert [json.loads(delivery.body)["message"] for delivery in receiver.deliveries] == [
        "one",
        "two",
    ]
    [consumer] = [one for one in client.consumers() if one.name == "failing"]
    assert list(consumer.failed) == [failed]
    assert "400" in consumer.failed[failed]


def test_receiver_that_hangs_sends_headers_slowly_or_is_down_fails_the_attempt(
    receiver, monkeypatch
):
    monkeypatch.setattr(webhook, "TIMEOUT_S", 0.2)
    receiver.statuses = [HANG, SLOW_HEADERS]
    down = f"http://127.0.0.1:{free_ports(1)[0]}"
    for url in (receiver.url, receiver.url, down):
        sender = webhook.WebhookSender(url, [], "1f3a9c2b")
        with closing(sender), pytest.raises(webhook.DeliveryError):
            sender.send(Entry(1, "one"))


@pytest.mark.parametrize("scheme", ["http", pytest.param("https", marks=needs("openssl"))])
def test_request_is_sent_with_one_write_so_that_a_kill_cannot_split_it(
    receiver, scheme, monkeypatch, tmp_path
):
    if scheme == "https":
        authority, context = Authority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        authority.certify("IP:127.0.0.1")
        context.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
        receiver.get_request = lambda: wrap_accepted(receiver.socket, context)
    writes, send = [], socket.socket.send

    def record(self, data, *flags):
        if self.family == socket.AF_INET and self.getpeername()[1] == receiver.server_port:
            writes.append(data)
        return send(self, data, *flags)

    host = f"127.0.0.1:{receiver.server_port}"
    url = f"{scheme}://user:p%40ss@{host}/hook?a=b"
    with closing(webhook.WebhookSender(url, [], "1f3a9c2b")) as sender:
        sender.send(Entry(1, "one"))
        monkeypatch.setattr(socket.socket, "send", record)
        sender.send(Entry(2, "two"))
        assert len(writes) == 1
    delivery = receiver.deliveries[-1]
    assert (delivery.path, json.loads(delivery.body)["message"]) == ("/hook?a=b", "two")
    headers = {name.lower(): value for name, value in delivery.headers.items()}
    assert headers["host"] == host
    assert headers["authorization"] == f"Basic {b64encode(b'user:p@ss').decode()}"


def wrap_accepted(listener, context):
    connection, address = listener.accept()
    return context.wrap_socket(connection, server_side=True), address


def test_success_status_counts_although_the_body_outlasts_the_deadline(receiver, monkeypatch):
    monkeypatch.setattr(webhook, "TIMEOUT_S", scaled(1.5))
    receiver.statuses = [SLOW_BODY]
    with closing(webhook.WebhookSender(receiver.url, [], "1f3a9c2b")) as sender:
        sender.send(Entry(1, "one"))
    assert not receiver.has_finished_trickling


@pytest.mark.parametrize(
    ("options", "secret"),
    [
        ([], NEW),
        (["--post", "URL", "--", "true"], NEW),
        (["--post", "localhost/hunter2"], NEW),
        (["--post", "URL"], ""),
        (["--post", "URL"], "whsec_hunter2!"),
        (["--post", "URL"], "hunter2A"),
        (["--post", "URL"], f"{NEW} whsec_"),
    ],
)
def test_usage_error_creates_no_consumer_and_prints_no_secret(client, receiver, options, secret):
    options = [receiver.url if option == "URL" else option for option in options]
    ended = consume(client, "mistaken", *options, REPLOG_WEBHOOK_SECRET=secret)
    assert ended.returncode == 2
    assert "hunter2" not in ended.stderr
    assert "mistaken" not in [one.name for one in client.consumers()]
