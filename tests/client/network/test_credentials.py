"""Pasted tokens and passwords are sent correctly and never appear in messages."""

import base64

import pytest

from replog.client import Client, ClientError
from replog.client.arguments.urls import normalize_urls
from replog.client.network.connections import strip_invisible
from tests.client.fake_cluster import FakeCluster, problem, respond_with
from tests.client.fake_server import served

TOKEN = "replog_Zm9vYmFyZm9vYmFy"


@pytest.fixture
def cluster():
    return FakeCluster()


def authorized(cluster):
    return {request.headers.get("authorization") for request in cluster.requests}


@pytest.mark.parametrize("around", ["\n", "\r\n", " ", "\u200b", "\ufeff", "\xa0\n"])
def test_characters_pasted_around_a_token_are_stripped(cluster, make_client, monkeypatch, around):
    monkeypatch.setenv("REPLOG_TOKEN", f"{TOKEN}{around}")
    with served(cluster) as url:
        for arguments in ({}, {"token": f"{around}{TOKEN}{around}"}):
            with make_client(url, **arguments) as client:
                client.append("x")
    assert authorized(cluster) == {f"Bearer {TOKEN}"}


@pytest.mark.parametrize("fault", ["\n", "\u200b", "ö"])
def test_invalid_token_is_rejected_without_revealing_it(make_client, fault):
    with pytest.raises(ValueError, match="REPLOG_TOKEN") as raised:
        make_client("http://127.0.0.1:9", token=f"{TOKEN}{fault}{TOKEN}")
    assert TOKEN not in str(raised.value)


def test_error_for_a_header_with_a_newline_hides_its_value(make_client):
    headers = {"Authorization": f"Bearer {TOKEN}\n"}
    with served(FakeCluster()) as url, make_client(url, headers=headers, retry_for=0) as client:
        with pytest.raises(ClientError, match="a line break") as raised:
            client.append("x")
        assert TOKEN not in repr(raised.value)


@pytest.mark.parametrize(
    ("written", "meant"),
    [("me:p%40ss%2Fw%3Ard", "me:p@ss/w:rd"), ("m%C3%A4:x", "mä:x"), ("me", "me:"), (":x", ":x")],
)
def test_url_credentials_are_sent_decoded_and_never_shown(make_client, written, meant):
    cluster = FakeCluster(always={})
    with served(cluster) as bare:
        url = bare.replace("//", f"//{written}@")
        with make_client(url, token=TOKEN, retry_for=0) as client:
            client.append("x")
            cluster.always = dict.fromkeys(cluster.urls, respond_with(problem("stopping")))
            with pytest.raises(ClientError) as raised:
                client.get(1)
            assert "@" not in str(raised.value)
            assert "@" not in repr(client.status())
    expected = base64.b64encode(meant.encode()).decode()
    assert authorized(cluster) == {f"Basic {expected}"}


def test_error_for_an_invalid_url_hides_the_password():
    for text in ("htp://me:secret@a", "me:secret@a:1", "http://me:sec/ret@a?x"):
        with pytest.raises(ValueError, match="expected a node URL") as raised:
            Client(text)
        assert "ret@" not in str(raised.value)
    assert normalize_urls("http://a/@b") == ("http://a/@b",)


def test_blank_pasted_text_becomes_empty():
    assert strip_invisible(" \n\u200b") == ""


@pytest.mark.parametrize(
    "url", ["http://x:secret-password", "http://x:secret\n@host", "http://host?token=secret"]
)
def test_error_for_a_malformed_url_hides_its_credentials(url):
    with pytest.raises(ValueError, match="expected a node URL") as refused:
        normalize_urls(url)
    assert "secret" not in str(refused.value)
