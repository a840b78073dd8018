"""`replog consume --post`, checked with the reference verifier of Standard Webhooks."""

import gzip
import json
import shutil
import socket
import ssl
import threading
from base64 import b64encode
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import cycle
from unittest.mock import patch

import pytest
from standardwebhooks import Webhook, WebhookVerificationError

from replog import Client, Entry
from replog.client.consumer.options import DEFAULT_TRIES
from replog.testing import free_ports
from replog.tools.webhook import sender as webhook
from tests.cli.runner import invoke
from tests.support.certificates import Authority
from tests.support.cluster import MASTER, ProcessCluster, call, replog
from tests.support.commands import running
from tests.support.tools import needs
from tests.support.waiting import DEADLINE_S, scaled, wait_until

NEW, OLD, OTHER = (f"whsec_{b64encode(bytes([n]) * 32).decode()}" for n in range(3))
HANG, SLOW_HEADERS, SLOW_BODY, ECHO, CUT_BODY, ECHO_KEY, ECHO_KEY_IN_401 = range(7)
ORIGINS = webhook.LogOrigins("1f3a9c2b")


@dataclass
class Delivery:
    path: str
    headers: dict
    body: bytes
    client_port: int


class Receiver(BaseHTTPRequestHandler):
    """Responds with the server's `statuses` in turn, and then with 204.

    In place of a status, a function can write the response. It gets this handler.
    """

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        server = self.server
        server.deliveries.append(
            Delivery(self.path, dict(self.headers), body, self.client_address[1])
        )
        status = server.statuses.pop(0) if server.statuses else 204
        if callable(status):
            with suppress(ConnectionError):
                status(self)
            return
        if status == HANG:
            server.is_over.wait(DEADLINE_S)
            self.close_connection = True
            return
        if status == ECHO:
            self.close_connection = True
            self.wfile.write(self.raw_requestline + b"\r\n")
            return
        if status in (ECHO_KEY, ECHO_KEY_IN_401):
            self.close_connection = True
            key = self.headers["x-api-key"]
            status_line = key if status == ECHO_KEY else f"HTTP/1.1 401 {key}"
            self.wfile.write(f"{status_line}\r\nRetry-After: {key}\r\n\r\n{key}".encode())
            return
        if status == CUT_BODY:
            self.close_connection = True
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nx")
            return
        if status in (SLOW_HEADERS, SLOW_BODY):
            self.close_connection = True
            with suppress(ConnectionError):
                self.trickle(b"HTTP/1.1 200 OK\r\n" + (b"\r\n" if status == SLOW_BODY else b"X: "))
            return
        self.send_response(status)
        if status == 429:
            self.send_header("Retry-After", "120")
        self.send_header("Location", server.location)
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


@contextmanager
def serving(handler):
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        server.deliveries, server.statuses, server.is_over = [], [], threading.Event()
        server.has_finished_trickling = False
        server.location = "/elsewhere"
        server.url = f"http://127.0.0.1:{server.server_port}/hook"
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield server
        finally:
            server.is_over.set()
            server.shutdown()


@pytest.fixture
def receiver():
    with serving(Receiver) as server:
        yield server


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


def test_entries_of_several_topics_are_posted_in_the_order_of_the_log(client, receiver):
    ids = client.append_many(["x"] * 4, topics=["both", "neither", "also-1", "both"]).ids
    assert consume(client, "both", "--topic", "also-*", "--post", receiver.url).returncode == 0
    posted = [json.loads(delivery.body)["id"] for delivery in receiver.deliveries]
    assert posted == [ids[0], ids[2], ids[3]]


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


def test_headers_from_options_and_files_arrive_with_each_signed_request(client, receiver, tmp_path):
    client.append_many(["one", "two"], topic="keyed")
    file = tmp_path / "crm.headers"
    file.write_bytes(b"\xef\xbb\xbfAuthorization: Bearer hunter2\r\n\r\n")
    headers = ["--header", f"@{file}", "--header", "User-Agent: shop"]
    ended = consume(client, "keyed", "--post", receiver.url, *headers, REPLOG_WEBHOOK_SECRET=NEW)
    assert (ended.returncode, len(receiver.deliveries)) == (0, 2), ended.stderr
    for delivery in receiver.deliveries:
        Webhook(NEW).verify(delivery.body, delivery.headers)
        assert delivery.headers["authorization"] == "Bearer hunter2"
        assert delivery.headers["user-agent"] == "shop"


def test_headers_can_come_from_standard_input(client, receiver):
    client.append("one", topic="piped")
    options = ["--topic", "piped", "--until-now", "--url", client.urls[0], "--post", receiver.url]
    replog("consume", "piped", *options, "--header", "@-", stdin="X-Api-Key: hunter2\n")
    assert [one.headers["x-api-key"] for one in receiver.deliveries] == ["hunter2"]


def test_header_value_reaches_no_output_stored_error_or_other_server(client, receiver):
    receiver.statuses = [ECHO_KEY, ECHO_KEY_IN_401, 301, 302, 303, 307, 308]
    ids = client.append_many(["x"] * len(receiver.statuses), topic="echoed").ids
    options = ["--post", receiver.url, "--header", "X-Api-Key: hunter2", "--tries", "1"]
    with serving(Receiver) as other, patch.object(other, "verify_request") as connected:
        receiver.location = other.url
        ended = consume(client, "echoed", *options)
    connected.assert_not_called()
    assert [one.headers["x-api-key"] for one in receiver.deliveries] == ["hunter2"] * len(ids)
    [consumer] = [one for one in client.consumers() if one.name == "echoed"]
    assert list(consumer.failed) == list(ids)
    assert "status 401" in ended.stderr
    assert "hunter2" not in f"{ended.stdout}{ended.stderr}{consumer.failed}{consumer.last_error}"


def test_authorization_header_is_refused_if_the_url_has_credentials(receiver):
    with pytest.raises(ValueError, match="either credentials"):
        webhook.WebhookSender(receiver.url.replace("//", "//a:b@"), [], {"authorization": "c"})


def test_webhook_id_names_the_log_that_first_had_the_entry():
    restored_twice = webhook.LogOrigins("cccccccc", {"bbbbbbbb": 2, "aaaaaaaa": 3})
    ids = [restored_twice.webhook_id(entry_id) for entry_id in (1, 2, 3, 4)]
    assert ids == ["1-bbbbbbbb", "2-bbbbbbbb", "3-aaaaaaaa", "4-cccccccc"]


def test_entry_is_retried_forever_by_default(client, receiver):
    with patch.object(Client, "consume") as consumed:
        invoke("consume", "patient", "--post", receiver.url, "--url", client.urls[0])
    assert consumed.call_args.kwargs["tries"] is DEFAULT_TRIES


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


def refusal(body, headers="", missing_bytes=0):
    """Return a response for `statuses` that has the status 422."""
    head = f"HTTP/1.1 422 No\r\n{headers}Content-Length: {len(body) + missing_bytes}\r\n\r\n"
    return lambda handler: handler.wfile.write(head.encode() + body)


def send_refused(receiver, response):
    """Return the error that a response causes. The next delivery must succeed."""
    receiver.statuses = [response]
    with closing(webhook.WebhookSender(receiver.url, [])) as sender:
        with pytest.raises(webhook.DeliveryError, match="status") as caught:
            sender.send(ORIGINS, Entry(1, "one"))
        sender.send(ORIGINS, Entry(1, "one"))
    return caught.value


def test_reason_of_a_refusal_is_printed_but_not_stored(client, receiver):
    failed_id = client.append_many(["one", "two"], topic="reason").first
    receiver.statuses = [refusal(b"customer_id\nis required")]
    ended = consume(client, "reason", "--post", receiver.url, "--tries", "1")
    assert "status 422\n  its response: customer_id is required\n" in ended.stderr
    [failed] = [consumer.failed for consumer in client.consumers() if consumer.name == "reason"]
    assert failed == {failed_id: "DeliveryError: the receiver responded with status 422"}
    assert len({delivery.client_port for delivery in receiver.deliveries}) == 1


def test_huge_refusal_is_not_read_to_its_end(receiver, monkeypatch):
    monkeypatch.setattr(webhook, "REFUSAL_TIMEOUT_S", DEADLINE_S)
    is_complete = threading.Event()

    def flood(handler):
        handler.close_connection = True
        handler.wfile.write(b"HTTP/1.1 422 No\r\n\r\n")
        for _ in range(100):
            handler.wfile.write(b"x" * 2**20)
        is_complete.set()

    assert send_refused(receiver, flood).__notes__ == [f"its response: {'x' * 200}..."]
    assert not is_complete.is_set()


def test_slow_refusal_is_quoted_as_far_as_it_has_arrived(receiver, monkeypatch):
    monkeypatch.setattr(webhook, "TIMEOUT_S", 2 * DEADLINE_S)

    def trickle(handler):
        handler.close_connection = True
        handler.trickle(b"HTTP/1.1 422 No\r\n\r\nbusy")

    [note] = send_refused(receiver, trickle).__notes__
    assert note.startswith("its response: busy")
    assert not receiver.has_finished_trickling


def test_refusal_that_is_cut_off_keeps_its_text_and_retry_after(receiver):
    def cut_off(handler):
        handler.close_connection = True
        refusal(b"busy", "Retry-After: 7\r\n", missing_bytes=1)(handler)

    error = send_refused(receiver, cut_off)
    assert (error.__notes__, error.retry_after_s) == (["its response: busy"], 7)


def test_compressed_refusal_is_not_unpacked(receiver):
    error = send_refused(receiver, refusal(gzip.compress(b"no"), "Content-Encoding: gzip\r\n"))
    assert error.__notes__ == ["its response is compressed, and is not shown"]


@pytest.mark.parametrize(("status", "is_rate_limit"), [(429, True), (503, False)])
def test_only_429_counts_as_a_rate_limit(receiver, status, is_rate_limit):
    assert send_refused(receiver, status).is_rate_limit is is_rate_limit


def test_receiver_that_hangs_sends_headers_slowly_or_is_down_fails_the_attempt(
    receiver, monkeypatch
):
    monkeypatch.setattr(webhook, "TIMEOUT_S", 0.2)
    receiver.statuses = [HANG, SLOW_HEADERS]
    down = f"http://127.0.0.1:{free_ports(1)[0]}"
    for url in (receiver.url, receiver.url, down):
        sender = webhook.WebhookSender(url, [])
        with closing(sender), pytest.raises(webhook.DeliveryError):
            sender.send(ORIGINS, Entry(1, "one"))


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
    with closing(webhook.WebhookSender(url, [])) as sender:
        sender.send(ORIGINS, Entry(1, "one"))
        monkeypatch.setattr(socket.socket, "send", record)
        sender.send(ORIGINS, Entry(2, "two"))
        assert len(writes) == 1
    delivery = receiver.deliveries[-1]
    assert (delivery.path, json.loads(delivery.body)["message"]) == ("/hook?a=b", "two")
    headers = {name.lower(): value for name, value in delivery.headers.items()}
    assert headers["host"] == host
    assert headers["authorization"] == f"Basic {b64encode(b'user:p@ss').decode()}"


def wrap_accepted(listener, context):
    connection, address = listener.accept()
    return context.wrap_socket(connection, server_side=True), address


def test_success_status_counts_although_the_body_is_cut_off(receiver):
    receiver.statuses = [CUT_BODY]
    with closing(webhook.WebhookSender(receiver.url, [])) as sender:
        sender.send(ORIGINS, Entry(1, "one"))
    assert len(receiver.deliveries) == 1


def test_success_status_counts_although_the_body_outlasts_the_deadline(receiver, monkeypatch):
    monkeypatch.setattr(webhook, "TIMEOUT_S", scaled(1.5))
    receiver.statuses = [SLOW_BODY]
    with closing(webhook.WebhookSender(receiver.url, [])) as sender:
        sender.send(ORIGINS, Entry(1, "one"))
    assert not receiver.has_finished_trickling


@pytest.mark.parametrize(
    ("options", "secret"),
    [
        ([], NEW),
        (["--post", "URL", "--", "true"], NEW),
        (["--post", "localhost/hunter2"], NEW),
        (["--post", "http://127.0.0.1:0/hunter2"], NEW),
        (["--post", "http://hunter2..localhost/"], NEW),
        (["--header", "X-Key: hunter2", "--", "true"], NEW),
        (["--post", "URL", "--header", "X-Key:", "hunter2"], NEW),
        (["--post", "URL", "--header", "X-Key: hunter2\nX-Other: 1"], NEW),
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


@pytest.mark.parametrize(
    ("variable", "name"),
    [
        ("SSL_CERT_FILE", "missing"),
        ("SSL_CERT_FILE", "junk"),
        ("SSL_CERT_FILE", "."),
        ("SSL_CERT_DIR", "missing"),
    ],
)
def test_unusable_ca_variable_is_named_before_any_request(tmp_path, variable, name):
    (tmp_path / "junk").write_bytes(b"\xff junk")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    env = {"SSL_CERT_FILE": None, variable: str(tmp_path / name)}
    ended = invoke(
        "consume", "a", "--post", f"https://{address}", "--url", f"http://{address}", env=env
    )
    assert (ended.exit_code, variable in ended.stderr) == (2, True)


def test_untrusted_node_ends_the_sender_instead_of_being_retried(receiver, tmp_path):
    url, env = f"https://127.0.0.1:{receiver.server_port}", {"SSL_CERT_FILE": str(tmp_path / "no")}
    ended = invoke("consume", "a", "--post", receiver.url, "--url", url, env=env)
    assert (ended.exit_code, "cannot read CA certificates" in ended.stderr) == (5, True)


def test_error_omits_a_path_that_the_receiver_echoes(receiver):
    receiver.statuses = [ECHO]
    sender = webhook.WebhookSender(f"{receiver.url}/hunter2", [])
    with closing(sender), pytest.raises(webhook.DeliveryError) as caught:
        sender.send(ORIGINS, Entry(1, "one"))
    assert str(caught.value) == "the receiver sent no valid HTTP response"


@needs("openssl")
def test_error_omits_a_host_that_the_certificate_lacks(receiver, monkeypatch, tmp_path):
    authority, context = Authority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.certify("DNS:other.invalid")
    context.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    receiver.get_request = lambda: wrap_accepted(receiver.socket, context)
    sender = webhook.WebhookSender(receiver.url.replace("http:", "https:"), [])
    with closing(sender), pytest.raises(webhook.DeliveryError) as caught:
        sender.send(ORIGINS, Entry(1, "one"))
    assert str(caught.value) == "the receiver's certificate: IP address mismatch"


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        ("7", 7),
        ("9" * 5000, webhook.RETRY_AFTER_S_MAX),
        ("Thu, 26 Nov 2026 10:00:30 GMT", 30),
        ("Thu Nov 26 10:00:30 2026", 30),
        ("Thu, 26 Nov 2026 09:00:00 GMT", 0),
        *((junk, 0) for junk in ("", "-1", "nan", "soon")),
    ],
    ids=lambda value: str(value)[:30],
)
def test_retry_after_is_seconds_or_a_date_within_the_cap(value, seconds):
    assert webhook.parse_retry_after_s(value, datetime(2026, 11, 26, 10, tzinfo=UTC)) == seconds


def stuck(client, name):
    """Return the consumer's stuck entry and error, or None."""
    found = [one for one in client.consumers() if one.name == name and one.stuck_id]
    return (found[0].stuck_id, found[0].last_error) if found else None


@pytest.mark.slow
def test_sender_waits_for_the_cluster_and_shows_its_last_error_after_a_failover(receiver, tmp_path):
    receiver.statuses = [429]
    with ProcessCluster(tmp_path, failover=True) as cluster, Client(cluster.urls) as client:
        with running(
            "consume", "crm", "--post", receiver.url, "--url", ",".join(cluster.urls)
        ) as sender:
            assert "retrying" in sender.stderr.readline()
            cluster.start_all().wait_voting()
            expected = (
                client.append("one").id,
                "DeliveryError: the receiver responded with status 429",
            )
            assert wait_until(lambda: stuck(client, "crm"), "the error is shown") == expected
            cluster.kill(cluster.current_master())
            cluster.current_master()
            assert wait_until(lambda: stuck(client, "crm"), "the new master shows it") == expected
            assert len(receiver.deliveries) == 1, "Retry-After outlasts the usual backoff"
        client.set_consumer("crm", "start")
        assert stuck(client, "crm") is None


@pytest.mark.slow
def test_restores_keep_the_ids_of_earlier_entries_and_do_not_reuse_those_of_lost_ones(
    receiver, tmp_path
):
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        url = cluster.start_all().urls[0]
        for number in range(3):
            with Client(url) as client:
                client.append(f"kept {number}")
                assert invoke("backup", tmp_path / str(number), "--url", url).exit_code == 0
                client.append(f"lost {number}")
            ended = invoke("consume", "crm", "--post", receiver.url, "--until-now", "--url", url)
            assert ended.exit_code == 0, ended.stderr
            cluster.kill(MASTER)
            shutil.rmtree(cluster.master.data)
            assert (
                invoke("restore", "--from", tmp_path / str(number), cluster.master.data).exit_code
                == 0
            )
            cluster.start_all()
    pairs = [(json.loads(d.body)["message"], d.headers["webhook-id"]) for d in receiver.deliveries]
    assert len(pairs) > 6, "the restores repeated entries"
    assert len(set(pairs)) == len({webhook_id for _, webhook_id in pairs}) == 6


def test_workers_use_all_machines_behind_a_load_balancer_and_keep_each_topic_in_order(client):
    topics = [f"spread-{number}" for number in range(3)]
    client.append_many([str(number // 3) for number in range(12)], topics=topics * 4)
    handled, all_topics_in_flight = [], threading.Barrier(len(topics), timeout=DEADLINE_S)

    class Machine(Receiver):
        def send_response(self, status):
            all_topics_in_flight.wait()
            super().send_response(status)

    class Balancer(Receiver):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["content-length"]))
            status = call("POST", next(machines).url, body=body).status_code
            handled.append(json.loads(body))
            self.send_response(status)
            self.end_headers()

    with serving(Machine) as first, serving(Machine) as second, serving(Balancer) as balancer:
        machines = cycle([first, second])
        options = ["--topic", "spread-*", "--workers", "8", "--until-now", "--url", client.urls[0]]
        assert invoke("consume", "spread", "--post", balancer.url, *options).exit_code == 0
    assert len(first.deliveries) == len(second.deliveries) == 6
    for topic in topics:
        assert [one["message"] for one in handled if one["topic"] == topic] == ["0", "1", "2", "3"]


def test_job_reports_an_entry_until_its_retry_succeeds(client, receiver):
    client.append_many(["one", "two"], topic="cron")
    receiver.statuses = [500, 204, 500, 500]
    options = ["--topic", "cron", "--post", receiver.url, "--tries", "1", "--url", client.urls[0]]
    job = ["consume", "cron", "--until-now", *options]
    runs = [[], ["--no-fail-on-error"], ["--fail-on-error"], []]
    assert [invoke(*job, *run).exit_code for run in runs] == [8, 0, 8, 0]


def test_job_limits_the_attempts_of_a_webhook_by_default(client, receiver, monkeypatch):
    monkeypatch.setattr("replog.client.consumer.policies.retry_pause_s", lambda *_: 0.0)
    client.append_many(["one", "two"], topic="nightly")
    receiver.statuses = [500] * 8
    options = ["--topic", "nightly", "--until-now", "--url", client.urls[0]]
    assert invoke("consume", "nightly", "--post", receiver.url, *options).exit_code == 8
    assert [json.loads(one.body)["message"] for one in receiver.deliveries] == ["one"] * 8


@pytest.mark.slow
def test_job_finishes_the_other_topics_if_one_stays_rate_limited(client, receiver):
    refusals = {"always": 99, "once": 1, "slow": 1}
    accepted = []

    def respond(handler):
        message = json.loads(receiver.deliveries[-1].body)["message"]
        refusals[message] -= 1
        if refusals[message] < 0:
            accepted.append(message)
        handler.send_response(204 if refusals[message] < 0 else 429)
        handler.send_header("Retry-After", {"always": "2", "once": "1", "slow": "6"}[message])
        handler.send_header("Content-Length", "0")
        handler.end_headers()

    client.append_many(list(refusals), topics=[f"limited-{name}" for name in refusals])
    receiver.statuses = [respond] * 10
    options = ["--topic", "limited-*", "--order-per-topic", "--tries", "2", "--url", client.urls[0]]
    result = invoke("consume", "limited", "--post", receiver.url, "--until-now", *options)
    assert result.exit_code == 8
    assert accepted == ["once", "slow"]


@pytest.mark.slow
def test_job_ends_a_run_that_a_full_dead_letter_list_blocks(client, receiver):
    stored = client.append_many(["x"] * 102, topic="outage")
    receiver.statuses = [500] * 102
    options = ["--topic", "outage", "--until-now", "--url", client.urls[0]]
    ended = invoke("consume", "outage", "--post", receiver.url, "--tries", "1", *options)
    assert (ended.exit_code, "later entries were not processed" in ended.stderr) == (8, True)
    [consumer] = [one for one in client.consumers() if one.name == "outage"]
    assert (consumer.handled_id, consumer.stuck_id) == (stored.last - 2, stored.last - 1)


@pytest.mark.slow
def test_sender_starts_although_the_listed_node_lags(receiver, tmp_path):
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        master, lagging = cluster.start_all().urls
        with Client(master) as client:
            client.append("one")
            assert call("PUT", f"{lagging}/delay", body='{"seconds":3600}').is_success
            client.append("two", w=1)
        with running("consume", "crm", "--post", receiver.url, "--url", lagging):
            wait_until(lambda: receiver.deliveries, "the first entry is delivered")
