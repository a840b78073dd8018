"""A bucket's requests, errors and retries."""

from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler
from queue import SimpleQueue
from threading import Event, Thread
from types import SimpleNamespace
from urllib.parse import parse_qs, urlsplit

import botocore.loaders
import botocore.session
import pytest

from replog.core.errors import ArchivedObjectError, BucketError
from replog.storage.log import SEGMENT_BYTES_MAX
from replog.testing import free_ports
from replog.tools.backup.bucket import UPLOAD_TIMEOUT_S_BY_BYTES_MIN, Bucket
from tests.support.quiet_server import QuietServer
from tests.support.seaweedfs import s3_environment
from tests.support.variants import slow_except


@pytest.fixture(scope="module")
def model_loader():
    """The loader of botocore's service models, which it would parse again for each bucket."""
    return botocore.loaders.Loader()


@pytest.fixture
def open_bucket(monkeypatch, model_loader):
    def new_session():
        session = botocore.session.Session()
        session.register_component("data_loader", model_loader)
        return session

    def open_with(endpoint, **variables):
        for name, value in (s3_environment(endpoint) | variables).items():
            monkeypatch.setenv(name, value)
        return Bucket("s3://logs/orders")

    monkeypatch.setattr("botocore.session.get_session", new_session)
    monkeypatch.setattr("botocore.endpoint.time", SimpleNamespace(sleep=lambda _: None))
    return open_with


@pytest.fixture(autouse=True)
def pauses(monkeypatch):
    """The pauses between retries, which are all the time that passes."""
    taken = []
    clock = SimpleNamespace(sleep=taken.append, monotonic=lambda: sum(taken))
    monkeypatch.setattr("replog.tools.backup.bucket.time", clock)
    return taken


@pytest.fixture
def server():
    """Answers with `respond()`: a status, a body and its claimed length, or None to hang up."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self, upload=b""):
            server.paths.append(self.path)
            server.last_headers = self.headers
            server.last_request = self.command, self.headers["Range"], upload
            if (response := server.respond()) is not None:
                status, body, length = response
                self.send_response_only(status)
                self.send_header("Content-Length", length)
                if server.region:
                    self.send_header("x-amz-bucket-region", server.region)
                self.end_headers()
                self.wfile.write(body)

        def do_PUT(self):
            server.before_upload()
            self.do_GET(self.rfile.read(int(self.headers["Content-Length"])))

        def do_DELETE(self):
            self.do_GET()

        def do_HEAD(self):
            self.do_GET()

    with QuietServer(("127.0.0.1", 0), Handler) as server:
        server.url, server.paths = f"http://127.0.0.1:{server.server_port}", []
        server.before_upload = lambda: None
        server.region = None
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def whole(body, status=200):
    return status, body, len(body)


def refusal(status, code):
    return whole(b"<Error><Code>%b</Code></Error>" % code, status)


def malformed_authorization(cause):
    code = b"<Code>AuthorizationHeaderMalformed</Code>"
    return whole(b"<Error>%b<Message>%b</Message></Error>" % (code, cause), 400)


FAULTS = {"503": refusal(503, b"ServiceUnavailable"), "cut-off": (200, b"da", 4), "reset": None}


def test_object_is_written_read_and_deleted_under_the_prefix(open_bucket, server):
    responses = whole(b""), whole(b"data"), whole(b"at", 206), whole(b"", 204)
    server.respond = iter([*responses, refusal(404, b"NoSuchKey")]).__next__
    bucket = open_bucket(server.url)
    bucket.put("marks", b"data")
    assert server.last_request == ("PUT", None, b"data")
    assert bucket.get("marks") == b"data"
    assert bucket.get("marks", range(1, 3)) == b"at"
    assert server.last_request == ("GET", "bytes=1-2", b"")
    bucket.delete("marks")
    assert server.last_request == ("DELETE", None, b"")
    assert bucket.get("marks") is None
    assert set(server.paths) == {"/logs/orders/marks"}


def test_upload_has_a_checksum_with_which_the_server_can_refuse_corrupt_data(open_bucket, server):
    server.respond = lambda: whole(b"")
    open_bucket(server.url).put("marks", b"data")
    assert server.last_headers["Content-MD5"] == "jXd/OF09/siBXSD3SWAm3A=="


@pytest.mark.parametrize(("status", "code"), [(403, "AccessDenied"), (404, "NoSuchBucket")])
def test_refusal_is_not_taken_for_a_missing_or_archived_object(open_bucket, server, status, code):
    server.respond = lambda: refusal(status, code.encode())
    bucket = open_bucket(server.url)
    for request in (bucket.get, bucket.delete, lambda prefix: list(bucket.sizes(prefix))):
        with pytest.raises(BucketError, match=code) as raised:
            request("marks")
        assert not isinstance(raised.value, ArchivedObjectError)


@pytest.mark.parametrize("fault", slow_except(FAULTS, "cut-off"))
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


@pytest.mark.parametrize("step", slow_except(["before_upload", "respond"], "before_upload"))
@pytest.mark.parametrize("size", slow_except([900_000, SEGMENT_BYTES_MAX], 900_000))
def test_larger_upload_outlasts_the_timeout_of_a_small_one(
    open_bucket, server, monkeypatch, step, size
):
    """The server is slow to take the body, as on a slow link, or to answer, as a gateway is."""
    for name in ("CONNECT_TIMEOUT_S", "READ_TIMEOUT_S"):
        monkeypatch.setattr(f"replog.tools.backup.bucket.{name}", 0.05)
    monkeypatch.setitem(UPLOAD_TIMEOUT_S_BY_BYTES_MIN, 0, 0.05)
    is_waiting, may_continue = Event(), Event()

    def stall():
        is_waiting.set()
        may_continue.wait(60)
        return whole(b"")

    server.respond = lambda: whole(b"")
    setattr(server, step, stall)
    bucket = open_bucket(server.url, AWS_MAX_ATTEMPTS="1")

    with ThreadPoolExecutor(1) as threads:
        upload = threads.submit(bucket.put, "segment", bytes(size))
        assert is_waiting.wait(60)
        with pytest.raises(BucketError, match="timeout"):
            bucket.put("marks", b"small")
        may_continue.set()
        upload.result()


@pytest.mark.parametrize("fault", ["503", "reset"])
def test_failed_upload_is_reported_after_its_first_attempt(open_bucket, server, fault):
    responses = [whole(b""), FAULTS[fault], whole(b"")]
    server.respond = lambda: responses.pop(0)
    bucket, attempts_left = open_bucket(server.url), []
    bucket.on_retry = lambda _: attempts_left.append(len(responses))
    bucket.put("first", b"")
    bucket.put("second", b"")
    assert (attempts_left, responses) == ([1], [])


@pytest.mark.parametrize("step", ["before_upload", "respond"])
def test_stalled_upload_is_reported_and_can_still_finish(open_bucket, server, monkeypatch, step):
    monkeypatch.setattr("replog.tools.backup.bucket.UPLOAD_WARNING_AFTER_S", 0.01)
    bucket, warnings, reported = open_bucket(server.url), SimpleQueue(), []
    bucket.on_slow_upload = warnings.put

    def stall_until_reported():
        reported.append(warnings.get(timeout=60))
        return whole(b"")

    server.respond = lambda: whole(b"")
    setattr(server, step, stall_until_reported)
    bucket.put("segment", bytes(1_000_000))
    assert "s3://logs/orders/segment is stalled" in reported[0]
    assert len(server.paths) == 1


@pytest.mark.parametrize("code", [b"ThrottlingException", b"SlowDown", b"RequestTimeout"])
def test_upload_is_repeated_after_a_400_only_if_its_cause_is_temporary(open_bucket, server, code):
    responses = [refusal(400, code), refusal(400, b"InvalidArgument"), whole(b"")]
    server.respond = lambda: responses.pop(0)
    with pytest.raises(BucketError, match="InvalidArgument"):
        open_bucket(server.url).put("marks", b"")


def test_listing_resumes_at_the_page_that_failed(open_bucket, server, pauses):
    page = b"<Result><Contents><Key>orders/%b</Key><Size>1</Size></Contents>%b</Result>"

    def respond():
        if "continuation-token=next" not in server.paths[-1]:
            return whole(page % (b"a", b"<NextContinuationToken>next</NextContinuationToken>"))
        return whole(page % (b"b", b"")) if pauses else FAULTS["503"]

    server.respond = respond
    assert list(open_bucket(server.url).sizes("")) == [("a", 1), ("b", 1)]


def test_listing_stays_under_its_prefix_and_continues_after_an_empty_page(open_bucket, server):
    page = b"<Result><KeyCount>0</KeyCount>%b</Result>"
    token = b"<NextContinuationToken>next</NextContinuationToken>"
    server.respond = iter([whole(page % token), whole(page % b"")]).__next__

    assert list(open_bucket(server.url).sizes("tail/", after="tail/7")) == []

    first, second = (parse_qs(urlsplit(path).query) for path in server.paths)
    assert first["prefix"] == second["prefix"] == ["orders/tail/"]
    assert first["start-after"] == ["orders/tail/7"]


def test_truncated_listing_without_a_continuation_token_is_an_error(open_bucket, server):
    page = b"<Result><IsTruncated>%b</IsTruncated></Result>"
    bucket = open_bucket(server.url)
    server.respond = lambda: whole(page % b"false")
    assert list(bucket.sizes("")) == []
    server.respond = lambda: whole(page % b"true")
    with pytest.raises(BucketError, match="no continuation token"):
        list(bucket.sizes(""))


@pytest.mark.parametrize(
    ("header", "response"),
    [
        ("eu-west-1", refusal(301, b"PermanentRedirect")),
        ("eu-west-1", refusal(400, b"IllegalLocationConstraintException")),
        (None, whole(b"<Error><Region>eu-west-1</Region></Error>", 307)),
        ("eu-west-1", malformed_authorization(b"the region 'us-east-1' is wrong")),
    ],
    ids=["permanent", "opt-in region", "temporary", "signature"],
)
def test_endpoint_of_another_region_names_the_buckets_region(open_bucket, server, header, response):
    server.region = header
    server.respond = lambda: response
    bucket = open_bucket(server.url)
    for request in (bucket.get, lambda key: bucket.put(key, b""), lambda _: list(bucket.sizes(""))):
        with pytest.raises(BucketError, match=r"AWS_REGION=eu-west-1.*AWS_ENDPOINT_URL"):
            request("marks")


def test_wrong_region_works_if_the_endpoint_also_serves_the_right_one(open_bucket, server):
    def respond():
        is_right = "/eu-west-1/" in server.last_headers["Authorization"]
        return whole(b"data") if is_right else refusal(301, b"PermanentRedirect")

    server.region = "eu-west-1"
    server.respond = respond
    assert open_bucket(server.url).get("marks") == b"data"
    assert len(server.paths) == 2


@pytest.mark.parametrize(
    ("response", "cause"),
    [
        (refusal(403, b"AccessDenied"), "AccessDenied"),
        (malformed_authorization(b"the Credential is mal-formed"), "Credential is mal-formed"),
    ],
    ids=["denied", "malformed access key"],
)
def test_other_refusal_does_not_blame_the_region(open_bucket, server, response, cause):
    server.region = "us-east-1"
    server.respond = lambda: response
    with pytest.raises(BucketError, match=cause) as raised:
        open_bucket(server.url).get("marks")
    assert "AWS_REGION" not in str(raised.value)


@pytest.mark.parametrize("later", [whole(b"", 403), whole(b"", 301)], ids=["once", "always"])
def test_redirect_without_a_region_names_the_variables_to_check(open_bucket, server, later):
    server.respond = lambda: whole(b"", 301) if len(server.paths) == 1 else later
    with pytest.raises(BucketError, match="redirects the request; check AWS_REGION"):
        open_bucket(server.url).get("marks")
    assert len(server.paths) == 2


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
