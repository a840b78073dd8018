"""A bucket's errors and retries."""

import time
from http.server import BaseHTTPRequestHandler
from threading import Thread
from types import SimpleNamespace

import pytest

from replog.backup.bucket import Bucket
from replog.core.errors import ArchivedObjectError, BucketError
from replog.storage.log import SEGMENT_BYTES_MAX
from replog.testing import free_ports
from tests.support.quiet_server import QuietServer
from tests.support.seaweedfs import s3_environment


@pytest.fixture
def open_bucket(monkeypatch):
    def open_with(endpoint, **variables):
        for name, value in (s3_environment(endpoint) | variables).items():
            monkeypatch.setenv(name, value)
        return Bucket("s3://logs/orders")

    monkeypatch.setattr("botocore.endpoint.time", SimpleNamespace(sleep=lambda _: None))
    return open_with


@pytest.fixture(autouse=True)
def pauses(monkeypatch):
    """The pauses between retries, which are all the time that passes."""
    taken = []
    clock = SimpleNamespace(sleep=taken.append, monotonic=lambda: sum(taken))
    monkeypatch.setattr("replog.backup.bucket.time", clock)
    return taken


@pytest.fixture
def server():
    """Answers with `respond()`: a status, a body and its claimed length, or None to hang up."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            server.paths.append(self.path)
            if (response := server.respond()) is not None:
                status, body, length = response
                self.send_response_only(status)
                self.send_header("Content-Length", length)
                self.end_headers()
                self.wfile.write(body)

        def do_PUT(self):
            server.before_upload()
            self.rfile.read(int(self.headers["Content-Length"]))
            self.do_GET()

    with QuietServer(("127.0.0.1", 0), Handler) as server:
        server.url, server.paths = f"http://127.0.0.1:{server.server_port}", []
        server.before_upload = lambda: None
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def whole(body, status=200):
    return status, body, len(body)


def refusal(status, code):
    return whole(b"<Error><Code>%b</Code></Error>" % code, status)


FAULTS = {"503": refusal(503, b"ServiceUnavailable"), "cut-off": (200, b"da", 4), "reset": None}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_download_outlasts_a_minute_of_failures(open_bucket, server, pauses, fault):
    bucket = open_bucket(server.url)
    server.respond = lambda: whole(b"data")
    bucket.get("marks")
    server.respond = lambda: FAULTS[fault] if sum(pauses) <= 60 else whole(b"data")
    assert bucket.get("marks") == b"data"
    server.respond = lambda: FAULTS[fault]
    with pytest.raises(BucketError):
        bucket.get("marks")


@pytest.mark.parametrize("fault", ["503", "cut-off"])
def test_configured_number_of_attempts_applies(open_bucket, server, fault):
    server.respond = lambda: FAULTS[fault]
    with pytest.raises(BucketError):
        open_bucket(server.url, AWS_MAX_ATTEMPTS="4").get("marks")
    assert len(server.paths) == 4


@pytest.mark.slow
@pytest.mark.parametrize("step", ["before_upload", "respond"])
def test_only_a_large_upload_outlasts_the_usual_timeouts(open_bucket, server, monkeypatch, step):
    """The server is slow to take the body, as on a slow link, or to answer, as a gateway is."""
    for name in ("CONNECT_TIMEOUT_S", "READ_TIMEOUT_S"):
        monkeypatch.setattr(f"replog.backup.bucket.{name}", 0.05)
    server.respond = lambda: whole(b"")
    setattr(server, step, lambda: time.sleep(1.5) or whole(b""))
    bucket = open_bucket(server.url, AWS_MAX_ATTEMPTS="1")

    bucket.put("segment", bytes(SEGMENT_BYTES_MAX))
    with pytest.raises(BucketError, match="timeout"):
        bucket.put("marks", b"small")


def test_listing_resumes_at_the_page_that_failed(open_bucket, server, pauses):
    page = b"<Result><Contents><Key>orders/%b</Key><Size>1</Size></Contents>%b</Result>"

    def respond():
        if "continuation-token=next" not in server.paths[-1]:
            return whole(page % (b"a", b"<NextContinuationToken>next</NextContinuationToken>"))
        return whole(page % (b"b", b"")) if pauses else FAULTS["503"]

    server.respond = respond
    assert list(open_bucket(server.url).sizes("")) == [("a", 1), ("b", 1)]


def test_lasting_errors_are_reported_at_once(open_bucket, server, pauses):
    server.respond = lambda: refusal(403, b"InvalidObjectState")
    with pytest.raises(ArchivedObjectError):
        open_bucket(server.url).get("marks")
    with pytest.raises(BucketError, match="Could not connect"):
        open_bucket(f"http://127.0.0.1:{free_ports(1)[0]}").get("marks")
    with pytest.raises(BucketError, match="expired"):
        open_bucket(server.url, AWS_CREDENTIAL_EXPIRATION="2020-01-01T00:00:00Z").get("marks")
    assert pauses == []


@pytest.mark.parametrize("body", [b"", b"<html><body>Sign in</body></html>"])
def test_web_server_is_not_taken_for_an_empty_bucket(open_bucket, server, body):
    server.respond = lambda: whole(body)
    with pytest.raises(BucketError, match="not from an S3 server"):
        list(open_bucket(server.url).sizes("tail/"))


@pytest.mark.parametrize(
    ("start", "variables", "cause"),
    [
        ("http://user:hunter2@", {}, "Could not connect"),
        ("user:hunter2@", {}, "Invalid endpoint"),
        ("http://", {"AWS_SESSION_TOKEN": "hunter2\r"}, "line break"),
    ],
)
def test_error_does_not_quote_a_secret(open_bucket, start, variables, cause):
    with pytest.raises(BucketError, match=cause) as raised:
        open_bucket(f"{start}127.0.0.1:{free_ports(1)[0]}", **variables).get("marks")
    assert "hunter2" not in str(raised.value)
