"""With TLS, a response is encrypted only as fast as the client reads it, and arrives complete."""

import json
import logging
import ssl
from contextlib import ExitStack, closing
from http.client import HTTPSConnection

import pytest

from replog.core.types import EntryId
from replog.credentials.tls import Certificate
from replog.storage.format.lines import encode_message, entry_line
from tests.http.server_pool import TIMEOUTS, PooledServer
from tests.support.certificates import Authority
from tests.support.subscribers import Stream
from tests.support.tools import needs
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = needs("openssl")

ENTRY_BYTES = 2_000_000
IDS = [1, 2, 3]


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    authority = Authority(tmp_path_factory.mktemp("certificates"))
    authority.certify("IP:127.0.0.1")
    return authority


@pytest.fixture(scope="module")
def certificate(authority):
    return Certificate(str(authority.directory / "cert.pem"), str(authority.directory / "key.pem"))


@pytest.fixture(scope="module")
def tls(authority):
    return ssl.create_default_context(cafile=authority.file)


@pytest.fixture
def server(certificate):
    """A server with three large entries, which it reads one at a time."""
    with PooledServer(certificate=certificate) as server:
        message = encode_message("x" * ENTRY_BYTES)
        server.node.lines = [entry_line(EntryId(entry_id), message) for entry_id in IDS]
        server.node.chunk_entries = 1
        server.on_loop(lambda: server.node.commit_watcher.make_visible(EntryId(IDS[-1])))
        yield server


def _stalled_stream(server, tls, first=1):
    return Stream(server.port, f"?from={first}", receive_buffer=4096, tls=tls)


@pytest.mark.slow
def test_stalled_subscribers_share_one_chunk_and_little_of_it_is_encrypted(server, tls):
    budget = server.state.shared_body_budget
    with ExitStack() as stack:
        streams = [stack.enter_context(_stalled_stream(server, tls)) for _ in range(3)]
        wait_until(lambda: len(budget._by_connection) == 3, "all three are stalled")
        assert server.node.chunks_read == 1
        assert budget.size < 2 * ENTRY_BYTES
        unencrypted = server.on_loop(
            lambda: [sum(map(len, each._unencrypted)) for each in budget._by_connection]
        )
        assert min(unencrypted) > ENTRY_BYTES - 400_000
        assert streams[0].ids(3) == IDS
    wait_until(lambda: budget.size == 0, "the chunk is released")


def test_subscriber_that_the_budget_closes_resumes_without_a_gap(server, tls):
    budget = server.state.shared_body_budget
    budget.limit = ENTRY_BYTES
    with _stalled_stream(server, tls) as closed:
        assert closed.ids(1) == [1]
        wait_until(lambda: server.node.chunks_read == 2 and budget.size > 0, "it is stalled")
        with _stalled_stream(server, tls, first=3) as other:
            wait_until(lambda: server.app.log_routes.subscribers.count == 1, "one is closed")
            assert closed.ids_to_the_end() == []
            assert other.ids(1) == [3]
    with Stream(server.port, headers={"Last-Event-ID": "1"}, tls=tls) as resumed:
        assert resumed.ids(2) == [2, 3]


def test_bye_follows_the_complete_entry_after_a_send_timeout(server, tls, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "replog.http")
    monkeypatch.setattr("replog.http.routes.read.stream.SEND_TIMEOUT_S", 0.05)
    with _stalled_stream(server, tls) as stream:
        wait_until(lambda: "reads too slowly" in caplog.text, "the node ends the stream")
        assert stream.ids_to_the_bye() == ([1], {"reason": "slow", "next": 2})


def test_slow_subscriber_is_not_treated_as_stalled_within_one_entry(server, tls):
    with Stream(server.port, "?from=1", receive_buffer=16384, tls=tls) as stream:
        wait_until(lambda: server.state.shared_body_budget.size > 0, "the buffer is full")
        for _ in range(3):
            received = 0
            while received < 400_000:
                received += len(stream.socket.recv(65536))
            server.clock.advance(TIMEOUTS.unread_response_s)
            assert server.app.log_routes.subscribers.count == 1


@pytest.mark.parametrize("path", ["/logs", "/logs/1"])
def test_response_is_complete_before_the_connection_closes(server, tls, path):
    connection = HTTPSConnection("127.0.0.1", server.port, timeout=DEADLINE_S, context=tls)
    with closing(connection):
        connection.request("GET", path, headers={"Connection": "close"})
        wait_until(lambda: server.state.buffer_budget.size > 0, "the buffer is full")
        with connection.getresponse() as response:
            assert json.dumps(json.load(response)).count("x") >= ENTRY_BYTES
