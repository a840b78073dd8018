"""The conditions under which the mirror stops or waits, and its error messages."""

import json
import re
import signal
import threading
from http.server import BaseHTTPRequestHandler

import pytest

from tests.cli.runner import invoke
from tests.support.certificates import Authority
from tests.support.cluster import MASTER, ProcessCluster, call
from tests.support.quiet_server import QuietServer
from tests.support.tools import needs
from tests.tools.mirror.conftest import Mirror
from tests.tools.mirror.nats_servers import CONFIG, LOGIN, PASSWORD, STREAM, USER, NatsServers

pytestmark = needs("nats-server")


MESSAGES = ("one", "two", "three", "four")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A single node with four entries. These tests do not depend on secondaries."""
    with ProcessCluster(tmp_path_factory.mktemp("cluster"), secondaries=0) as started:
        started.start_all()
        append(started, *MESSAGES)
        yield started


@pytest.fixture
def empty_cluster(tmp_path):
    """A separate node with an empty log, for tests that append to it."""
    (tmp_path / "own").mkdir()
    with ProcessCluster(tmp_path / "own", secondaries=0) as started:
        yield started.start_all()


def append(cluster, *messages):
    for message in messages:
        body = json.dumps({"message": message})
        assert call("POST", f"{cluster.url(MASTER)}/logs", body=body).status_code == 200


def test_mirror_requires_accept_late_sync_without_a_monitor(cluster, server, mirror):
    mirror.start(accept=())
    assert mirror.wait() == 1
    assert "--accept-late-sync" in mirror.output()
    assert server.last_sequence() == 0


@pytest.mark.parametrize(
    ("version", "settings", "storage", "expected_text"),
    [
        ("2.15.0", {"sync_always": True}, "file", ""),
        ("2.15.0", {}, "file", "This applies to n0"),
        ("2.10.22", {"sync_always": True}, "file", "NATS 2.10.23 or later"),
        ("2.15.0", {"sync_always": True}, "memory", "The stream orders is in memory"),
    ],
)
def test_mirror_checks_the_sync_setting_on_the_monitoring_port(
    cluster, server, mirror, *, version, settings, storage, expected_text
):
    """The responses imitate newer servers, because packaged ones cannot sync each message."""
    server.add(storage=storage)
    status = {"server_name": "n0", "version": version, "jetstream": {"config": settings}}

    class Monitor(BaseHTTPRequestHandler):
        def do_GET(self):
            assert self.path == "/varz"
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(status).encode())

    with QuietServer(("127.0.0.1", 0), Monitor) as monitor:
        threading.Thread(target=monitor.serve_forever).start()
        try:
            mirror.start(accept=("--monitor", f"http://127.0.0.1:{monitor.server_port}"))
            if expected_text:
                assert mirror.wait() == 1
                assert expected_text in mirror.output()
            else:
                server.wait_for(1, mirror.output)
        finally:
            monitor.shutdown()


def test_rejected_login_is_reported_without_the_password(cluster, server, mirror):
    mirror.target = server.target.replace(LOGIN, "mirror:wrong")
    mirror.start()
    assert mirror.wait() == 1
    assert "rejected the login" in mirror.output()
    assert "wrong" not in mirror.output()


@pytest.mark.slow
def test_purged_or_foreign_stream_is_refused(cluster, server, mirror):
    server.add()
    server.call_jetstream(lambda stream: stream.publish(STREAM, b"of another program"))
    mirror.start()
    assert mirror.wait() == 1
    new = server.target.replace(LOGIN, "USER:PASSWORD") + "-new"
    assert f"mirror --to {new} --accept-late-sync --url {cluster.url(MASTER)}" in mirror.output()
    server.call_jetstream(lambda stream: stream.purge_stream(STREAM))
    mirror.start()
    assert mirror.wait() == 1
    assert "was deleted" in mirror.output()
    headers = {"Replog-Id": "1", "Replog-Log": "another", "Replog-Time": ""}
    server.call_jetstream(lambda stream: stream.publish(STREAM, b"one", headers=headers))
    mirror.start()
    assert mirror.wait() == 1
    assert "holds the log another" in mirror.output()


@pytest.mark.slow
def test_running_mirror_exits_when_an_erasure_has_shortened_its_segment(
    empty_cluster, server, mirror
):
    append(empty_cluster, "password " * 1000)
    mirror.url, data = empty_cluster.url(MASTER), empty_cluster.master.data
    mirror.start()
    server.wait_for(1, mirror.output)
    empty_cluster.stop(MASTER)
    assert invoke("erase", data.rename(data.with_name("old")), data, "--id", 1).exit_code == 0

    append(empty_cluster.start_all(), "in the new log")

    assert mirror.wait() == 1
    assert "the cluster has a different log" in mirror.output()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "expected_text"),
    [
        ({"subjects": ["orders.*"]}, "nats stream edit orders --subjects 'orders,orders.>'"),
        ({"max_age": 3600}, "--max-age=0"),
        ({"retention": "workqueue"}, "deletes consumed messages"),
    ],
)
def test_a_stream_that_would_lose_entries_is_refused(
    cluster, server, mirror, settings, expected_text
):
    server.add(**settings)
    mirror.start()
    assert mirror.wait() == 1
    assert expected_text in mirror.output()


@pytest.mark.slow
def test_advice_on_max_age_caps_the_stream_without_filling_it(cluster, server, mirror):
    server.add(max_age=3600, discard="new")
    mirror.start()
    assert mirror.wait() == 1
    advice = dict(re.findall(r"--([a-z-]+)=(\w+)", mirror.output()))
    assert advice.keys() == {"max-age", "max-msgs", "discard"}
    config = CONFIG.evolve(max_age=int(advice["max-age"]), max_msgs=2, discard=advice["discard"])
    server.call_jetstream(lambda stream: stream.update_stream(config))
    mirror.start()
    server.wait_for(4, mirror.output)
    assert [item.message for item in server.stored()] == ["three", "four"]


def publish_entry(cluster, server, entry_id, headers):
    """Publish an entry as a mirror would, with further `headers`."""
    url = cluster.url(MASTER)
    entry = call("GET", f"{url}/logs?with=all").json()[entry_id - 1]
    log_id = call("GET", f"{url}/health").json()["log_id"]
    own = {"Replog-Id": str(entry_id), "Replog-Log": log_id, "Replog-Time": entry["time"]}
    payload = entry["message"].encode()
    server.call_jetstream(lambda stream: stream.publish(STREAM, payload, headers=own | headers))


def test_stream_in_which_a_foreign_message_has_displaced_an_entry_is_refused(
    cluster, server, mirror
):
    server.add()
    publish_entry(cluster, server, 1, {})
    server.call_jetstream(lambda stream: stream.publish(STREAM, b"of another program"))
    publish_entry(cluster, server, 3, {"Replog-Pending": "1"})
    mirror.start()
    assert mirror.wait() == 1
    assert "lacks entry 2" in mirror.output()
    assert server.last_sequence() == 3


@pytest.mark.slow
@pytest.mark.parametrize("headers", [{}, {"Replog-Pending": "1"}], ids=["1.13.0", "pending"])
def test_mirror_resumes_a_stream_that_has_kept_only_its_last_message(
    cluster, server, mirror, headers
):
    server.add(max_msgs=1, discard="old")
    publish_entry(cluster, server, 1, {})
    publish_entry(cluster, server, 2, headers)
    mirror.start()
    server.wait_for(4, mirror.output)
    assert [item.id for item in server.stored()] == [4]


@pytest.mark.slow
def test_mirror_resumes_when_a_full_stream_has_room(cluster, server, mirror):
    server.add(max_msgs=2, discard="new")
    mirror.start()
    mirror.wait_for_output("maximum messages exceeded")
    assert server.last_sequence() == 2

    server.call_jetstream(lambda stream: stream.update_stream(CONFIG.evolve(discard="new")))
    server.wait_for(4, mirror.output)
    mirror.wait_for_output("resumed: entry")
    assert [item.message for item in server.stored()] == list(MESSAGES)


@pytest.mark.slow
def test_nats_permission_error_is_quoted(cluster, tmp_path):
    denied = ', permissions: { publish: { deny: "orders" } }'
    with NatsServers(tmp_path, allowed=denied) as server:
        mirror = Mirror(tmp_path, server.target, cluster.url(MASTER))
        mirror.start()
        mirror.wait_for_output(
            'NATS reported an error: permissions violation for publish to "orders"'
        )
        mirror.close()


@pytest.mark.slow
def test_full_account_is_reported_as_a_full_stream(cluster, tmp_path):
    login = f'user: {USER}, password: "{PASSWORD}"'
    limits = "jetstream: { max_file: 1, max_memory: 0 }"
    accounts = f"accounts {{ small {{ users: [ {{ {login} }} ], {limits} }} }}\n"
    with NatsServers(tmp_path, accounts=accounts) as server:
        server.add()
        mirror = Mirror(tmp_path, server.target, cluster.url(MASTER))
        mirror.start()
        mirror.wait_for_output("the stream is full")
        mirror.close()


@pytest.mark.slow
def test_oversized_message_stops_the_mirror(empty_cluster, server, mirror):
    """The log allows 1 MiB per message, but the 1 MiB limit of NATS includes headers."""
    mirror.url = empty_cluster.url(MASTER)
    append(empty_cluster, "one", 2000 * "x")
    server.add(max_msg_size=1000)
    mirror.start()
    assert mirror.wait() == 1
    assert "--max-msg-size=-1" in mirror.output()
    assert server.last_sequence() == 1
    server.call_jetstream(lambda stream: stream.update_stream(CONFIG))
    append(empty_cluster, 2**20 * "x")
    mirror.start()
    assert mirror.wait() == 1
    assert "max_payload" in mirror.output()
    assert server.last_sequence() == 2


@needs("openssl")
@pytest.mark.slow
def test_hung_server_is_reported_over_tls(tmp_path, empty_cluster, monkeypatch):
    """The mirror sends more than the socket buffers hold while the server reads nothing."""
    authority = Authority(tmp_path / "certificates")
    authority.certify("IP:127.0.0.1")
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    texts = [f"{number} {'x' * 900_000}" for number in range(16)]
    with NatsServers(tmp_path, certificate=authority.directory / "cert.pem") as server:
        mirror = Mirror(tmp_path, server.target, empty_cluster.url(MASTER))
        append(empty_cluster, texts[0])
        mirror.start()
        server.wait_for(1, mirror.output)
        server.send(0, signal.SIGSTOP)
        append(empty_cluster, *texts[1:])
        mirror.wait_for_output("JetStream has not responded")
        server.send(0, signal.SIGCONT)
        server.wait_for(len(texts), mirror.output)
        assert [item.message for item in server.stored()] == texts
        mirror.close()


@pytest.mark.slow
@needs("openssl")
def test_mirror_warns_about_unlisted_servers_over_tls(tmp_path, cluster, monkeypatch):
    """NATS announces other servers by IP address, but certificates are issued for names."""
    authority = Authority(tmp_path / "certificates")
    authority.certify("IP:127.0.0.1")
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    certificate = authority.directory / "cert.pem"
    with NatsServers(tmp_path, count=3, certificate=certificate) as servers:
        mirror = Mirror(tmp_path, servers.target, cluster.url(MASTER))
        mirror.start()
        mirror.wait_for_output("the stream is on 3 servers, and --to names 1")
        mirror.close()
