"""Which CAs a bucket's certificate is checked against. tests/package covers the system's CAs."""

import os
import ssl
import subprocess
import sys
from http.server import BaseHTTPRequestHandler
from threading import Thread

import pytest

from replog.core.errors import BucketError
from replog.tools.backup.bucket import Bucket
from tests.support.certificates import Authority
from tests.support.launching import ROOT, SOURCE
from tests.support.quiet_server import QuietServer
from tests.support.seaweedfs import s3_environment

READ_OBJECT = (
    "from replog.tools.backup.bucket import Bucket; print(Bucket('s3://logs').get('marks'))"
)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(200)
        self.send_header("Content-Length", "4")
        self.end_headers()
        self.wfile.write(b"data")


@pytest.fixture
def authority(tmp_path):
    authority = Authority(tmp_path)
    authority.certify("IP:127.0.0.1")
    return authority


@pytest.fixture(autouse=True)
def server(authority, monkeypatch):
    """A bucket with a certificate of `authority`, and the variables that name the bucket."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(authority.directory / "cert.pem", authority.directory / "key.pem")
    for name in ("AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    with QuietServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        for name, value in s3_environment(f"https://127.0.0.1:{server.server_port}").items():
            monkeypatch.setenv(name, value)
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield
        server.shutdown()


def test_private_ca_is_refused_until_the_errors_advice_is_followed(authority, monkeypatch):
    with pytest.raises(BucketError, match="AWS_CA_BUNDLE"):
        Bucket("s3://logs").get("marks")
    monkeypatch.setenv("AWS_CA_BUNDLE", str(authority.file))
    assert Bucket("s3://logs").get("marks") == b"data"


def test_ca_is_trusted_if_certifi_lists_it(authority, tmp_path):
    """botocore chooses its list when it is imported, so this needs a new process."""
    assert "\ncertifi>=" in (ROOT / "requirements/s3.in").read_text()
    (tmp_path / "certifi.py").write_text(f"def where(): return {str(authority.file)!r}")
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), str(SOURCE)])}
    output = subprocess.check_output([sys.executable, "-c", READ_OBJECT], env=environment)
    assert output.strip() == b"b'data'"
