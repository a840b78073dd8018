"""TLS in the client, which sends nothing to a server whose certificate it cannot verify.

`self_signed.pem` is a certificate and its key for 127.0.0.1, used only by these tests.
"""

import asyncio
import gc
import select
import socket
import ssl
import threading
from base64 import b64encode
from pathlib import Path

import httpcore2
import pytest

from replog.client import AsyncClient, Client, UnreachableError
from tests.client.fake_cluster import URLS, FakeCluster, problem, respond_with
from tests.client.fake_server import served
from tests.support.certificates import Authority
from tests.support.tools import needs
from tests.support.waiting import DEADLINE_S

CERTIFICATE = Path(__file__).with_name("self_signed.pem")
CERTIFICATE_HASH = "0c87c6cd.0"  # its name in a CA directory, from `openssl x509 -hash`


@pytest.fixture
def cluster():
    return FakeCluster()


@pytest.fixture
def untrusted_url(cluster):
    """The URL of a node with an untrusted certificate."""
    with served(cluster, certificate=CERTIFICATE) as url:
        yield url


def redirecting_node(master):
    """Return a secondary that redirects appends to the given master."""
    return FakeCluster(always={URLS[0]: respond_with(problem("not-the-master", master=master))})


def authorized(cluster):
    """Return the Authorization headers that the cluster received."""
    return {request.headers.get("authorization") for request in cluster.requests}


def test_untrusted_server_receives_no_append(untrusted_url, cluster, make_client):
    with served(redirecting_node(untrusted_url)) as node:
        for url in (untrusted_url, untrusted_url.replace("https", "HTTPS"), node):
            with (
                make_client(url, retry_for=0) as client,
                pytest.raises(UnreachableError, match="is not trusted"),
            ):
                client.append("secret")
    assert cluster.requests == []


def test_node_that_stops_during_the_handshake_is_not_suspected_of_lacking_tls(make_client):
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def close_after_hello():
            with listener.accept()[0] as connection:
                listener.close()
                connection.shutdown(socket.SHUT_WR)
                while connection.recv(4096):
                    pass

        threading.Thread(target=close_after_hello, daemon=True).start()
        with (
            make_client(f"https://127.0.0.1:{listener.getsockname()[1]}", retry_for=0) as client,
            pytest.raises(UnreachableError, match="closed the TLS connection"),
        ):
            client.append("x")


def test_append_goes_to_the_next_node_after_a_reset_before_the_handshake(
    untrusted_url, monkeypatch
):
    connect, reset_addresses = httpcore2.SyncBackend.connect_tcp, []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        dying_address = listener.getsockname()

        def connect_as_the_node_dies(backend, host, port, **options):
            address = (host, port)
            connection = connect(backend, host, port, **options)
            if address == dying_address:
                listener.close()  # The kernel resets the connections that were not yet accepted.
                poller = select.poll()
                poller.register(connection.get_extra_info("socket"), select.POLLIN)
                assert poller.poll(DEADLINE_S * 1000)
                reset_addresses.append(address)
            return connection

        monkeypatch.setattr(httpcore2.SyncBackend, "connect_tcp", connect_as_the_node_dies)
        urls = [f"https://127.0.0.1:{dying_address[1]}", untrusted_url]
        with Client(urls, ca=CERTIFICATE) as client:
            assert client.append("x").id == 1
    assert reset_addresses == [dying_address]
    gc.collect()  # An unclosed socket must fail this test, and not a later one.


@needs("openssl")
@pytest.mark.parametrize(
    ("name", "days", "message"),
    [
        ("IP:127.0.0.1", -1, "certificate has expired: renew the node"),
        ("DNS:another.example", 30, "not valid for '127.0.0.1'.: use a host name .* tls_names"),
    ],
)
def test_certificate_error_gives_the_cause_and_the_fix(cluster, tmp_path, name, days, message):
    authority = Authority(tmp_path)
    authority.certify(name, days=days)
    both = tmp_path / "both.pem"
    both.write_text(f"{(tmp_path / 'cert.pem').read_text()}{(tmp_path / 'key.pem').read_text()}")
    with (
        served(cluster, certificate=both) as url,
        Client(url, retry_for=0, ca=authority.file) as client,
        pytest.raises(UnreachableError, match=message),
    ):
        client.append("x")


def test_error_explains_an_https_url_for_a_plain_http_server(cluster, make_client):
    with (
        served(cluster) as url,
        make_client(url.replace("http", "https"), retry_for=0) as client,
        pytest.raises(UnreachableError, match="check that the node uses https"),
    ):
        client.append("x")


@pytest.mark.parametrize("named_by", ["SSL_CERT_FILE", "SSL_CERT_DIR", "ca=file", "ca=directory"])
def test_client_trusts_a_ca_from_the_environment_or_an_argument(
    untrusted_url, make_client, monkeypatch, tmp_path, named_by
):
    (tmp_path / CERTIFICATE_HASH).symlink_to(CERTIFICATE)
    ca = {"ca=file": str(CERTIFICATE), "ca=directory": str(tmp_path)}.get(named_by)
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)  # it would take precedence
    if ca is None:
        monkeypatch.setenv(named_by, str(tmp_path if named_by == "SSL_CERT_DIR" else CERTIFICATE))
    with make_client(untrusted_url.replace("https", "HTTPS"), retry_for=0, ca=ca) as client:
        assert [client.append(text).id for text in "xy"] == [1, 2]


def test_certificates_are_loaded_only_for_https(untrusted_url, cluster, make_client, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", "/no/such.pem")
    with (
        make_client(untrusted_url) as client,
        pytest.raises(UnreachableError, match=r"/no/such\.pem: No such file"),
    ):
        client.append("x")
    with served(cluster) as url, make_client(url.replace("http", "HTTP"), retry_for=0) as client:
        assert client.append("x").id == 1


def test_a_token_for_https_is_never_sent_without_encryption(cluster, make_client):
    with served(cluster) as plain:
        secure = redirecting_node(plain)
        with (
            served(secure, certificate=CERTIFICATE) as url,
            make_client(url, token="secret", ca=str(CERTIFICATE)) as client,
        ):
            assert client.append("x").id == 1
    assert authorized(secure) == {"Bearer secret"}
    assert authorized(cluster) == {None}


def test_custom_authorization_header_is_not_replaced(cluster, monkeypatch):
    monkeypatch.setenv("REPLOG_TOKEN", "secret")
    headers = {"authorization": "Basic of-a-proxy"}
    with served(cluster) as url, Client(url, headers=headers) as client:
        client.append("x")
    assert authorized(cluster) == {"Basic of-a-proxy"}


def inline_certificate():
    text = CERTIFICATE.read_text()
    start, end = text.index(ssl.PEM_HEADER), text.index(ssl.PEM_FOOTER) + len(ssl.PEM_FOOTER)
    return "base64:" + b64encode(ssl.PEM_cert_to_DER_cert(text[start:end])).decode()


@pytest.mark.parametrize("ca", [str(CERTIFICATE), inline_certificate()], ids=["path", "inline"])
def test_both_clients_connect_with_the_environment(untrusted_url, monkeypatch, ca):
    monkeypatch.setenv("REPLOG_URL", untrusted_url)
    monkeypatch.setenv("REPLOG_CA", ca)

    async def append():
        async with AsyncClient.from_env(retry_for=0) as client:
            return await client.append("second")

    with Client.from_env(retry_for=0) as client:
        assert client.append("first").id == 1
    assert asyncio.run(append()).id == 2
    with Client(retry_for=0) as client:
        assert client.urls == (untrusted_url,)
        assert client.append("third").id == 3


@pytest.mark.parametrize("url", ["", "a.example"])
def test_from_env_refuses_a_missing_or_invalid_url(monkeypatch, url):
    monkeypatch.setenv("REPLOG_URL", url)
    with pytest.raises(ValueError, match="REPLOG_URL"):
        Client.from_env()


@pytest.mark.parametrize("ca", ["base64:", "base64:A", inline_certificate()[:47]])
def test_damaged_inline_ca_is_reported_instead_of_trusting_others(untrusted_url, monkeypatch, ca):
    monkeypatch.setenv("SSL_CERT_FILE", str(CERTIFICATE))
    monkeypatch.setenv("REPLOG_CA", ca)
    with (
        Client(untrusted_url, retry_for=0) as client,
        pytest.raises(UnreachableError, match="REPLOG_CA"),
    ):
        client.append("x")
