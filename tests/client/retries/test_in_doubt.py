"""An append that may have been stored always reports its key, so that a retry is safe."""

import asyncio
import socket
import struct
import threading
from contextlib import suppress

import httpx2
import pytest

from replog.client import (
    AsyncClient,
    Client,
    ClosedError,
    InDoubtError,
    KeyReusedError,
    NotANodeError,
    NotTheMasterError,
    PreconditionFailedError,
    UnreachableError,
)
from replog.client.network.httpx_transports import SOCKET_OPTIONS
from tests.client.both_clients import with_known_cluster
from tests.client.fake_cluster import URLS, FakeCluster, lose_response, problem, respond_with

A = URLS[0]


def proxy_page(cluster, request):
    """Perform the request, then replace the response with a proxy's page."""
    cluster.perform(request)
    return httpx2.Response(200, text="<html>")


@pytest.mark.parametrize(
    "second_response",
    [
        respond_with(httpx2.Response(404, text="a proxy")),
        respond_with(httpx2.Response(302, text="a proxy")),
        respond_with(httpx2.Response(200, text="a proxy")),
        respond_with(problem("too-large", limit=1)),
        respond_with(problem("bad-write-concern")),
    ],
)
def test_append_stays_in_doubt_when_the_retry_is_refused(harness, second_response):
    harness.cluster.urls = (A,)
    harness.cluster.fail(A, lose_response, second_response)
    with harness.client(A) as client:
        with pytest.raises(InDoubtError) as caught:
            client.append("m1")
        assert caught.value.key is not None
        again = client.append("m1", key=caught.value.key)
        assert (again.id, again.is_replayed) == (1, True)
        harness.cluster.fail(A, lose_response, second_response)
        with pytest.raises(InDoubtError) as caught:
            client.append_many(["m2", "m3"])
        assert client.append_many(["m2", "m3"], key=caught.value.key).is_replayed
    assert harness.cluster.messages == ["m1", "m2", "m3"]


def test_success_response_from_a_non_node_leaves_the_append_in_doubt(harness):
    harness.cluster.fail(A, proxy_page)
    with harness.client(A) as client:
        with pytest.raises(InDoubtError, match="sent an unexpected response") as caught:
            client.append("m1")
        assert isinstance(caught.value.__cause__, NotANodeError)
        assert client.append("m1", key=caught.value.key).is_replayed
    assert harness.cluster.messages == ["m1"]


@pytest.mark.parametrize(
    ("refusal", "kind"),
    [
        (problem("precondition-failed", last_id=7), PreconditionFailedError),
        (problem("idempotency-key-reused", id=7), KeyReusedError),
    ],
)
def test_refusal_after_a_key_lookup_resolves_the_doubt(harness, refusal, kind):
    harness.cluster.fail(
        A, respond_with(httpx2.Response(502, text="a proxy")), respond_with(refusal)
    )
    with harness.client(A) as client, pytest.raises(kind):
        client.append("m1", expect=5)


def test_read_fails_over_after_an_internal_error(harness):
    harness.cluster.messages = ["m1"]
    harness.cluster.always[A] = respond_with(problem("internal-error"))
    with harness.client(A, URLS[1]) as client:
        assert client.get(1).message == "m1"


def test_acks_response_from_a_non_node_raises_not_a_node(harness):
    harness.cluster.fail(A, lose_response, respond_with(httpx2.Response(200, text="a proxy")))
    with harness.client(A) as client, pytest.raises(NotANodeError):
        client.acks(1)


def test_an_append_in_doubt_keeps_its_key_when_its_client_is_closed():
    cluster = FakeCluster()

    def lose_and_close(request):
        client.close()  # as another thread would
        return lose_response(cluster, request)

    client = with_known_cluster(Client(A, transport=httpx2.MockTransport(lose_and_close)))
    with pytest.raises(InDoubtError) as caught:
        client.append("m1")
    assert caught.value.key in cluster.id_of_key
    with pytest.raises(ClosedError):  # this append was never sent
        client.append("m2")


def test_async_append_in_doubt_keeps_its_key_when_the_client_closes():
    cluster = FakeCluster()

    async def lose_and_close(request):
        await client.close()
        return lose_response(cluster, request)

    async def scenario():
        with pytest.raises(InDoubtError) as caught:
            await client.append("m1")
        assert caught.value.key in cluster.id_of_key
        with pytest.raises(ClosedError):
            await client.append("m2")

    client = with_known_cluster(AsyncClient(A, transport=httpx2.MockTransport(lose_and_close)))
    asyncio.run(scenario())


@pytest.mark.parametrize("named", ["http://a:99999", "http://[::1", "ftp://a", "a", "http://a?x"])
def test_client_ignores_an_invalid_master_url(harness, named):
    harness.cluster.always[A] = respond_with(problem("not-the-master", master=named))
    harness.cluster.master = URLS[1]
    with harness.client(A, URLS[1]) as client:
        assert client.append("m1").id == 1
    with harness.client(A, retry_for=0) as client, pytest.raises(NotTheMasterError):
        client.append("m2")


def test_unsendable_request_fails_without_being_in_doubt(make_client):
    def refuse_to_write(request):
        raise httpx2.LocalProtocolError("Illegal header value")

    transport = httpx2.MockTransport(refuse_to_write)
    with make_client(A, transport=transport) as client:
        with pytest.raises(UnreachableError, match="such as a line break"):
            client.append("m1")
        with pytest.raises(UnreachableError, match="such as a line break"):
            client.get(1)


def unresolved():
    error = httpx2.ConnectError("[Errno -2] Name or service not known")
    error.__cause__ = socket.gaierror(-2, "Name or service not known")
    return error


def test_unreachable_error_explains_a_refused_connection(make_client):
    message = "connection refused: nothing listens there"
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))  # and does not listen
        url = f"http://127.0.0.1:{bound.getsockname()[1]}"
        with (
            make_client(url, retry_for=0) as client,
            pytest.raises(UnreachableError, match=message),
        ):
            client.append("m1")


@pytest.mark.parametrize("is_reset", [True, False])
def test_unreachable_error_explains_a_connection_closed_by_a_starting_container(
    make_client, is_reset
):
    def accept_and_close():
        with suppress(OSError):  # the end of the test
            while True:
                connection, _ = listening.accept()
                with connection:
                    connection.recv(65_536)
                    if is_reset:
                        reset_on_close = struct.pack("ii", 1, 0)
                        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, reset_on_close)

    with socket.create_server(("127.0.0.1", 0)) as listening:
        threading.Thread(target=accept_and_close, daemon=True).start()
        url = f"http://127.0.0.1:{listening.getsockname()[1]}"
        with (
            make_client(url, retry_for=0) as client,
            pytest.raises(UnreachableError, match="a container may be starting"),
        ):
            client.append("m1")
        listening.shutdown(socket.SHUT_RDWR)


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (unresolved(), "the host name does not resolve: Name or service not known"),
        (httpx2.ConnectTimeout("timed out"), "the connection attempt timed out"),
        (httpx2.ReadTimeout("timed out"), "the request timed out"),
        (httpx2.ReadError("odd"), "ReadError odd"),
    ],
)
def test_unreachable_error_names_the_transport_failure(make_client, error, message):
    def die(request):
        raise error

    transport = httpx2.MockTransport(die)
    client = make_client(A, transport=transport, retry_for=0)
    with client, pytest.raises(UnreachableError, match=message):
        client.get(1)


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="needs Linux's TCP options")
def test_connections_set_a_tcp_user_timeout():
    with socket.socket() as made:
        for option in SOCKET_OPTIONS:
            made.setsockopt(*option)
        assert made.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 30_000


@pytest.mark.parametrize("url", ["http://a" + 300 * "b" + ".ы", "http://xn--ы"])
def test_unresolvable_host_raises_unreachable(make_client, url):
    with make_client(url, retry_for=0) as client, pytest.raises(UnreachableError):
        client.append("m1")
