"""TLS for clients and replication links, and which certificates they trust."""

from __future__ import annotations

import json
import signal
import socket
import ssl
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from replog import Client, UnreachableError
from replog.testing import HOST
from tests.support.certificates import Authority
from tests.support.cluster import MASTER, S2, Node, ProcessCluster
from tests.support.tools import needs
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = needs("openssl")


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    authority = Authority(tmp_path)
    authority.certify("IP:127.0.0.1")
    return authority


def certificate_of(node: Node) -> str | None:
    """Return the node's current certificate, or None before it listens."""
    try:
        return ssl.get_server_certificate((HOST, node.port))
    except ConnectionError:
        return None


def reload_certificate(node: Node) -> None:
    """Make a node reload its certificate, and wait until it presents the new one."""
    before = certificate_of(node)
    node.send(signal.SIGHUP)
    wait_until(
        lambda: certificate_of(node) != before, "the certificate changes", explain=node.output
    )


def assert_not_trusted(url: str, ca: Path | None) -> None:
    with (
        Client(url, ca=ca, retry_for=0) as client,
        pytest.raises(UnreachableError, match="is not trusted"),
    ):
        client.append("x")


def test_clients_verify_the_certificate_and_rotation_keeps_streams_open(
    authority: Authority, tmp_path: Path
) -> None:
    with ProcessCluster(tmp_path, secondaries=0, master_options=authority.options) as cluster:
        node = cluster.master
        node.start()
        wait_until(
            lambda: certificate_of(node) is not None, "the node listens", explain=node.output
        )
        url = node.url.replace("http:", "https:")
        assert_not_trusted(url, None)
        assert_not_trusted(url, Authority(tmp_path / "other").file)
        with Client(url, ca=authority.file) as client:
            assert client.append("one").id == 1
            entries = client.follow(1)
            assert next(entries).message == "one"
            for name, days, fault in (
                ("IP:127.0.0.1", -1, "the certificate expired on"),
                ("DNS:other.example", 30, "does not list 127.0.0.1"),
            ):
                before = certificate_of(node)
                authority.certify(name, days=days)
                node.send(signal.SIGHUP)
                wait_until(lambda fault=fault: fault in node.output(), "the refusal is logged")
                assert certificate_of(node) == before
            authority.certify("IP:127.0.0.1")
            reload_certificate(node)
            (authority.directory / "key.pem").write_text("no key")
            node.send(signal.SIGHUP)
            wait_until(lambda: "not in PEM format" in node.output(), "the fault is logged")
            with Client(url, ca=authority.file) as another:
                another.append("two")
            assert next(entries).message == "two"
            entries.close()
        for body in (None, 200_000 * b"x"):
            with pytest.raises(HTTPError) as refused:
                urlopen(f"{node.url}/logs", body, timeout=30)
            with refused.value as response:
                assert response.code == 400
                assert "accepts only HTTPS" in json.load(response)["detail"]
        cluster.stop(MASTER)


@pytest.mark.slow
def test_failover_cluster_reconnects_after_enabling_tls(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The membership in the log still has the old plain HTTP URLs."""
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.start_all().wait_voting()
        with Client(cluster.urls) as client:
            client.append("plain", w=3)
        for name in cluster.nodes:
            cluster.stop(name)
        for node in cluster.node.values():
            options = [word.replace("http:", "https:") for word in node.options]
            node.options = (*options, *authority.options)
            node.start()
        urls = [url.replace("http:", "https:") for url in cluster.urls]
        with Client(urls) as client:
            assert client.append("encrypted", w=3).id == 2
            assert {node.url for node in client.status().nodes} == set(urls)

        authority.certify("DNS:other.example")
        cluster.stop(S2)
        cluster.start(S2)
        others = [node for name, node in cluster.node.items() if name != S2]
        wait_until(
            lambda: any(
                "the peer's TLS certificate is not trusted" in node.output() for node in others
            ),
            "a peer rejects the certificate for another host name and logs the reason",
            explain=cluster.explain,
        )


def remove_tls_settings(node: Node, authority: Authority) -> None:
    options = [word for word in node.options if word not in authority.options]
    node.options = tuple(word.replace("https:", "http:") for word in options)
    node.scheme = "http"


@pytest.mark.slow
def test_node_without_tls_connects_only_once_the_others_have_turned_it_off(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The membership in the log keeps its https URLs throughout."""
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    with ProcessCluster(tmp_path, failover=True, authority=authority) as cluster:
        cluster.start_all().wait_voting()

        def restart_without_tls(name):
            cluster.stop(name)
            remove_tls_settings(cluster.node[name], authority)
            cluster.start(name)

        restart_without_tls(S2)
        wait_until(
            lambda: "is listed with https" in cluster.node[S2].output(),
            "the node says why it does not connect",
            explain=cluster.explain,
        )
        for name in cluster.nodes:
            if name != S2:
                restart_without_tls(name)
        with Client(cluster.urls) as client:
            assert client.append("plain", w=3).id == 1


@pytest.mark.slow
def test_take_over_without_tls_sends_no_token_to_a_tls_address_after_a_restart(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The take-over writes a membership, in which the other nodes have http URLs."""
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    with ProcessCluster(tmp_path, failover=True, authority=authority) as cluster:
        cluster.start_all().wait_voting()
        for name in cluster.nodes:
            cluster.stop(name)
        remove_tls_settings(cluster.master, authority)
        cluster.master.start("--take-over")
        cluster.wait_ready(MASTER)
        cluster.stop(MASTER)

        with socket.create_server((HOST, cluster.node[S2].port)) as listener:
            listener.settimeout(DEADLINE_S)
            cluster.start(MASTER)
            with listener.accept()[0] as connection:
                connection.settimeout(DEADLINE_S)
                request = connection.recv(4096)
    assert request.startswith(b"GET /livez "), "the check, which has no token, must come first"
