"""One customer reaches a limit, on nodes with failover, TLS and tokens."""

import gzip
import json
import os
import signal
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import count

import pytest

from replog import Client, Producer, RateLimitedError
from replog.core.consumers import CONSUMERS_MAX
from replog.credentials.tokens import add_token
from tests.cli.runner import invoke
from tests.http.raw import Connection, request_bytes
from tests.support.cluster import MASTER, ProcessCluster, call
from tests.support.joined_cluster import JoinedCluster
from tests.support.patched import patch
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.xdist_group("customer_limits")

LIMIT, SLOTS = 6000, 4
_numbers = count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = JoinedCluster(tmp_path_factory.mktemp("limits"))
    (clock := cluster.directory / "clock").touch()
    for node in cluster.node.values():
        patch(node, "manual_rate_clock", RATE_CLOCK_FILE=str(clock))
        node.options = ("--append-bytes-per-minute", str(LIMIT), "--followers-max", str(SLOTS))
        node.options += ("--batch-entries-max", "10")
        node.options += ("--election-timeout", "10")  # A stall must not move the master.
    with cluster:
        yield cluster


class Customer:
    def __init__(self, cluster, name=None, *, at_master=True):
        self.cluster, self.name = cluster, name or f"customer-{next(_numbers)}"
        master, self.topic = cluster.current_master(), f"{self.name}/events"
        self.node = next(node for node in cluster.node.values() if (node is master) == at_master)
        body = json.dumps({"name": self.name, "roles": f"read:{self.name}/,append:{self.name}/"})
        self.token = cluster.request("a", "POST", "/tokens", body=body).json()["token"]
        self.environment = cluster.admin | {"REPLOG_TOKEN": self.token, "REPLOG_URL": self.node.url}

    def begin(self, method, target, body=None, **headers):
        connection = Connection(self.node.port)
        tls = self.cluster.tls
        connection.socket = tls.wrap_socket(connection.socket, server_hostname="127.0.0.1")
        headers |= {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        connection.send(request_bytes(method, target, body, headers))
        return connection

    def send(self, *request, **headers):
        with self.begin(*request, **headers) as connection:
            return connection.read_response()

    def append(self, size, **fields):
        body = json.dumps({"message": "x" * size, "topic": self.topic, **fields})
        return self.send("POST", "/logs", body.encode())

    def messages(self):
        with self.cluster.client() as client:
            return [entry.message for entry in client.read(topic=self.topic, level="master")]

    def metric(self, name):
        text = self.cluster.request(self.node.name, "GET", "/metrics").text
        return float(text.partition(f"\nreplog_{name} ")[2].split()[0])

    def warnings(self):
        return self.cluster.request(self.node.name, "GET", "/health/checks").text


# --- refused appends --------------------------------------------------------------------------


def test_refusals_at_any_node_are_shown_by_doctor_with_names_only_to_an_admin(cluster):
    acme, globex = Customer(cluster, at_master=False), Customer(cluster)
    assert acme.append(1, key=acme.name).status == 200
    assert acme.append(2, key=acme.name).status == 422  # The master decides this one.
    assert globex.send("POST", f"/ingest/{globex.name}-typo", b"{}").status == 403
    url = f"{globex.node.url}/ingest/{globex.topic}"
    assert call("POST", url, body="{}", token="wrong", tls=cluster.tls).status_code == 401

    report = invoke("doctor", "--json", env=cluster.admin)
    assert report.exit_code == 0, report.output
    findings = json.loads(report.stdout)["findings"]
    for customer, cause, source in [
        (acme, "422 idempotency-key-reused", f'topic "{acme.topic}", by {acme.name}'),
        (globex, "403 forbidden", f'topic "{globex.name}-typo", by {globex.name}'),
        (globex, "401 unauthorized", f'topic "{globex.topic}", by an unknown token'),
    ]:
        [finding] = [one for one in findings if source in one["text"]]
        assert (finding["url"], cause in finding["text"]) == (customer.node.url, True)
        line = f"append refused with {cause} ({source}"
        wait_until(lambda: line in customer.node.output(), "the refusal is logged")  # noqa: B023

    monitor = invoke("doctor", "--json", env=cluster.create_token(f"m-{acme.name}", "read"))
    assert "422 idempotency-key-reused" in monitor.stdout
    assert not {name for name in (acme.name, globex.name) if name in monitor.output}
    assert globex.send("GET", "/health/checks").status == 403
    assert call("GET", f"{acme.node.url}/health/checks", tls=cluster.tls).status_code == 401


def test_challenge_is_no_longer_listed_once_the_sender_has_answered_it(cluster):
    acme = Customer(cluster)
    url = f"{acme.node.url}/ingest/{acme.topic}"
    assert call("POST", url, body="{}", tls=cluster.tls).status_code == 401
    assert acme.topic in acme.warnings()
    assert call("POST", url, body="{}", token=acme.token, tls=cluster.tls).status_code == 200
    assert acme.topic not in acme.warnings()


# --- the append limit -------------------------------------------------------------------------


@pytest.mark.parametrize("at_master", [True, False])
def test_largest_message_is_stored_and_then_only_its_name_is_refused(cluster, at_master):
    acme, globex = (Customer(cluster, at_master=at_master) for _ in range(2))
    rotated = Customer(cluster, acme.name, at_master=at_master)
    refusals = acme.metric(counter := 'requests_total{outcome="rate-limited"}')
    assert acme.append(1024 * 1024).status == 200

    for response in acme.append(1), acme.append(500_000), rotated.append(1):
        assert (response.status, response.problem()["retryable"]) == (429, True)
        assert int(response.headers["retry-after"]) > 3600
    assert (len(acme.messages()), acme.metric(counter)) == (1, refusals + 3)
    assert acme.name in acme.warnings()
    assert globex.append(1).status == 200
    for _ in range(2):
        body = json.dumps({"message": "x" * 10 * LIMIT})
        assert cluster.request(acme.node.name, "POST", "/logs", body=body).status_code == 200


@pytest.mark.parametrize("at_master", [True, False])
def test_ingestion_counts_inflated_bytes_and_is_never_refused_halfway(cluster, at_master):
    acme = Customer(cluster, at_master=at_master)
    path, body = f"/ingest/{acme.topic}", gzip.compress(json.dumps(["x" * LIMIT] * 25).encode())
    dropped = acme.metric("refused_ingest_requests_total")
    # The alert ReplogRateLimited needs this series to exist before the first refusal.
    refusals = acme.metric(counter := 'requests_total{outcome="rate-limited"}')

    responses = [acme.send("POST", path, body, **{"Content-Encoding": "gzip"}) for _ in range(2)]
    responses += [acme.send("POST", path + suffix, b"{}") for suffix in ("", "/v1/logs")]

    assert [response.status for response in responses] == [200, 429, 429, 429]
    assert all("retry-after" in response.headers for response in responses[1:])
    assert (len(acme.messages()), acme.metric("refused_ingest_requests_total")) == (25, dropped)
    assert acme.metric(counter) == refusals + 3


@pytest.mark.parametrize(
    ("path", "document"),
    [("/logs?topic=", {"message": "x" * 3 * LIMIT}), ("/ingest/", [*["x"] * 30, "x" * 3 * LIMIT])],
)
def test_only_one_of_many_concurrent_requests_overdraws_the_limit(cluster, path, document):
    acme = Customer(cluster, at_master=False)
    headers = {"Authorization": f"Bearer {acme.token}", "Content-Type": "application/json"}
    request = request_bytes("POST", path + acme.topic, json.dumps(document).encode(), headers)
    with ExitStack() as stack:
        connections = [stack.enter_context(acme.begin("GET", "/livez")) for _ in range(5)]
        for connection in connections:
            connection.read_response()
            connection.send(request)
        statuses = sorted(connection.read_response().status for connection in connections)
    assert statuses == [200, 429, 429, 429, 429]
    assert int(acme.append(1).headers["retry-after"]) < 180  # The bytes were counted only once.


def test_refused_retry_of_a_stored_append_does_not_deny_that_it_is_stored(cluster):
    acme = Customer(cluster)
    first, retry = (acme.append(10 * LIMIT, key=acme.name) for _ in range(2))
    assert (first.status, retry.status) == (200, 429)
    assert "stored" not in retry.problem()["detail"]


def test_empty_messages_count_with_what_they_take_on_disk(cluster):
    acme = Customer(cluster)
    before = acme.metric("appended_bytes_total")
    assert any(acme.append(0, key=f"{acme.name}-{n}").status == 429 for n in range(100))
    assert 0.8 * LIMIT < acme.metric("appended_bytes_total") - before < 1.5 * LIMIT


def test_retries_and_failed_conditions_do_not_count(cluster):
    acme = Customer(cluster, at_master=False)
    for _ in range(4):
        assert acme.append(LIMIT // 2, key=acme.name).status == 200
        assert acme.append(LIMIT, expect=0).status == 412


def test_fixed_master_applies_the_limit(tmp_path):
    admin = add_token(file := str(tmp_path / "tokens"), "ann", "admin")
    acme = add_token(file, "acme", "append:acme/")
    options = ["--tokens", file, "--append-bytes-per-minute", "1"]
    with ProcessCluster(tmp_path, secondaries=0, master_options=options, token=admin) as fixed:
        url = f"{fixed.start_all().url(MASTER)}/logs?topic=acme/a"
        responses = [call("POST", url, body='{"message":"x"}', token=acme) for _ in range(2)]
    assert [response.status_code for response in responses] == [200, 429]


LINES = ["x" * (LIMIT + 300), *"abcdefghijklmn"]
"""Two batches, of which the first overdraws the limit."""


@pytest.fixture
def acme(cluster, monkeypatch):
    """A customer whose budget is refilled only after four refusals, which take at least 0.9 s."""
    monkeypatch.setattr("replog.client.retries.backoff.RATE_LIMIT_PAUSE_S_MAX", 0.3)
    monkeypatch.setattr("replog.tools.outbox.relay.RATE_LIMIT_PAUSE_S_MAX", 0.3)
    customer, clock = Customer(cluster), cluster.directory / "clock"
    before = customer.metric(counter := 'requests_total{outcome="rate-limited"}')

    def advance_clock_after_refusals():
        try:
            wait_until(
                lambda: customer.metric(counter) >= before + 4,
                "the client is refused four times",
                poll_interval_s=0.1,
            )
        finally:
            os.truncate(clock, clock.stat().st_size + 120)

    with ThreadPoolExecutor(1) as pool:
        advancing = pool.submit(advance_clock_after_refusals)
        yield customer
        advancing.result()


@pytest.mark.slow
def test_producer_waits_for_longer_than_its_retry_time(cluster, acme):
    errors = []
    options = {"token": acme.token, "ca": cluster.ca_file, "on_retry": errors.append}
    with Client(acme.node.url, retry_for=0.5, **options) as client, Producer(client) as producer:
        for line in LINES:
            producer.append(line, topic=acme.topic)
    assert (acme.messages(), {type(error) for error in errors}) == (LINES, {RateLimitedError})


@pytest.mark.slow
def test_append_command_waits_also_for_its_first_batch(acme):
    acme.append(LIMIT + 700)
    result = invoke("append", "-", "--topic", acme.topic, stdin="a\nb\n", env=acme.environment)
    assert (result.exit_code, acme.messages()[1:]) == (0, ["a", "b"])
    assert "rate-limited" in result.stderr


@pytest.mark.slow
def test_append_survives_the_loss_of_its_only_known_node_during_the_wait(cluster, monkeypatch):
    monkeypatch.setattr("replog.client.retries.backoff.RATE_LIMIT_PAUSE_S_MAX", 0.01)
    acme = Customer(cluster)
    acme.append(10 * LIMIT)

    def kill_master(error):
        if isinstance(error, RateLimitedError):
            acme.node.end(signal.SIGKILL)

    options = {"token": acme.token, "ca": cluster.ca_file, "on_retry": kill_master}
    try:
        with Client(acme.node.url, retry_for=0, **options) as client:  # The CLI's client does this.
            client.append("a", topic=acme.topic, retry_for=2 * DEADLINE_S)  # A vote may split.
    finally:
        acme.node.start()
        cluster.wait_healthy()
    assert acme.messages()[1:] == ["a"]


@pytest.mark.slow
def test_relay_does_not_take_the_limit_for_an_outage(acme, tmp_path, monkeypatch):
    monkeypatch.setattr("replog.tools.outbox.relay.GIVE_UP_AFTER_S", 0.5)
    file = tmp_path / "shop.db"
    with closing(sqlite3.connect(file)) as database:
        assert invoke("outbox", f"sqlite:{file}", "--init", env=acme.environment).exit_code == 0
        insert = "INSERT INTO replog_outbox (topic, message) VALUES (?, ?)"
        database.executemany(insert, [(acme.topic, line) for line in LINES])
        database.commit()
    result = invoke("outbox", f"sqlite:{file}", "--until-empty", env=acme.environment)
    assert (result.exit_code, acme.messages()) == (0, LINES)
    assert result.stderr.count("append_bytes_per_minute") == 1


@pytest.mark.slow
def test_import_waits_and_continues(acme, tmp_path):
    file = tmp_path / "events.jsonl"
    records = [f'{{"a":"{line}"}}' for line in LINES]
    file.write_text("\n".join(records))
    options = ["--topic", acme.topic, "--state", tmp_path / "state"]
    result = invoke("import", file, *options, env=acme.environment)
    assert (result.exit_code, acme.messages()) == (0, records)
    assert "append_bytes_per_minute" in result.stderr
    assert "separate token name" in result.stderr


# --- leaks ------------------------------------------------------------------------------------


@pytest.mark.parametrize("target", ["/logs/stream?", "/logs?wait=60&", "/logs?wait=60&contains=x&"])
def test_leak_of_subscribers_loses_its_oldest_one_to_a_neighbour(cluster, target):
    acme, globex = Customer(cluster), Customer(cluster)
    globex.node, target = acme.node, f"{target}topic={acme.topic}&from=1000000"
    with ExitStack() as stack:
        leaked = []
        for _ in range(SLOTS + 1):
            wait_until(lambda: acme.metric("followers") == len(leaked), "all are counted")
            leaked.append(stack.enter_context(acme.begin("GET", target)))
        assert leaked[-1].read_response().status == 503
        assert f"the token {acme.name} has {SLOTS}" in acme.warnings()

        stream = stack.enter_context(globex.begin("GET", f"/logs/stream?topic={globex.topic}"))
        assert stream.read_response(is_endless=True).status == 200
        ended = leaked[0].read_response()
        if "stream" in target:
            assert ended.body.endswith(b'{"reason":"overloaded","next":1000000}\n\n')
        else:
            assert ended.problem()["type"] == "/problems/overloaded"
        assert acme.metric("followers") == SLOTS


@pytest.mark.slow
def test_leak_of_consumers_stops_neither_a_backup_nor_a_neighbour(cluster, tmp_path):
    def create(customer, numbers):
        headers = {"Authorization": f"Bearer {customer.token}", "Content-Type": "application/json"}
        with customer.begin("GET", "/livez") as connection:
            connection.read_response()
            return {
                connection.request("PUT", f"/consumers/c{n}", b'{"handled_id":0}', headers).status
                for n in numbers
            }

    acme, globex = Customer(cluster), Customer(cluster, at_master=False)
    acme.append(1)
    with ThreadPoolExecutor(50) as pool:  # Concurrent changes share one commit.
        shares = [range(start, CONSUMERS_MAX, 50) for start in range(50)]
        assert list(pool.map(create, [acme] * 50, shares)) == [{200}] * 50

    assert (create(acme, [-1]), create(globex, [-2])) == ({409}, {200})
    backup = cluster.run("backup", tmp_path / "backup", "--track", "offsite")
    assert backup.returncode == 0, backup.stderr
    report = cluster.run("doctor").stdout
    assert f"the token {acme.name} has {CONSUMERS_MAX}" in report
    assert "`replog consumers --url https://" in report
