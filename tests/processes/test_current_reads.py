"""A default read includes every acknowledged entry, and a node's own copy stays visible."""

import json
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import UTC, datetime
from uuid import uuid4

import pytest

from replog import Client, NotFreshError, UnknownIdError
from replog.client.reading import pagination
from tests.cli.runner import invoke
from tests.processes.balancer import Balancer
from tests.support import scenarios
from tests.support.cluster import MASTER, S1, ProcessCluster, call
from tests.support.waiting import wait_until

READS = {
    "read": lambda client, topic, _, **level: list(client.read(topic=topic, **level)),
    "after": lambda client, topic, _, **level: list(client.read(topic=topic, after=0, **level)),
    "topics": lambda client, topic, _, **level: list(client.topics(topic, **level)),
    "get": lambda client, _, entry_id, **level: [client.get(entry_id, **level)],
}


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("current"), secondaries=1) as started:
        yield started.start_all()


@pytest.fixture
def cluster(shared):
    """Both nodes have the same entries when a test begins."""
    scenarios.append(shared, "first", w="all")
    yield shared
    scenarios.set_delay(shared, S1, 0)


@pytest.fixture
def missed(cluster):
    """An acknowledged entry of a new topic, which the secondary lacks."""
    scenarios.set_delay(cluster, S1, 600)
    with Client(cluster.url(MASTER)) as client:
        return client.get(client.append("missed", topic=str(uuid4()), w=1).id)


@pytest.fixture
def short_wait(monkeypatch):
    monkeypatch.setattr(pagination, "CATCH_UP_TIMEOUT_S", 0.2)


def lagging_first(cluster):
    return {"REPLOG_URL": f"{cluster.url(S1)},{cluster.url(MASTER)}"}


def client_at_secondary(cluster):
    client = Client(cluster.urls)
    client.calls.nodes.record_read_success(cluster.url(S1))
    return client


@pytest.mark.parametrize("name", READS)
def test_default_read_leaves_a_lagging_node(cluster, missed, name):
    with client_at_secondary(cluster) as client:
        assert [item.topic for item in READS[name](client, missed.topic, missed.id)] == [
            missed.topic
        ]


@pytest.mark.parametrize("name", READS)
def test_default_read_of_only_a_lagging_node_names_the_way_out(cluster, missed, name, short_wait):
    with Client(cluster.url(S1)) as client, pytest.raises(NotFreshError, match='level="committed"'):
        READS[name](client, missed.topic, missed.id)


def test_default_count_leaves_a_lagging_node(cluster, missed):
    with client_at_secondary(cluster) as client:
        assert client.count(topic=missed.topic, level="committed").total == 0
        assert client.count(topic=missed.topic).total == 1


def test_own_copy_of_a_lagging_node_stays_visible(cluster, missed):
    url = cluster.url(S1)
    last_id = missed.id - 1
    with Client(url) as client:
        for weaker in ({"level": "committed"}, {"min_id": 0}, {"max_lag": 3600}):
            assert [entry.id for entry in client.read(last=1, **weaker)] == [last_id]
        assert list(client.topics(missed.topic, level="committed")) == []
        with pytest.raises(UnknownIdError):
            client.get(missed.id, level="committed")
        assert client.get(last_id).message == "first"  # An entry needs no confirmation.
    assert call("GET", f"{url}/logs?last=1").json() == [{"id": last_id, "message": "first"}]
    assert invoke("get", "--last", 1, "--url", url).stdout == f"{last_id}\tfirst\n"
    assert invoke("get", missed.id, "--url", url).exit_code == 3
    assert invoke("topics", missed.topic, "-o", "json", "--url", url).stdout == "[]\n"


def test_commands_leave_a_lagging_node(cluster, missed):
    env = lagging_first(cluster)
    assert invoke("get", "--last", 1, "-o", "raw", env=env).stdout == "missed\n"
    assert invoke("get", missed.id, "-o", "raw", env=env).stdout == "missed\n"
    assert json.loads(invoke("topics", missed.topic, "--json", env=env).stdout)["count"] == 1


def test_reset_of_a_consumer_to_a_time_passes_what_a_lagging_node_lacks(cluster, missed):
    wait_until(lambda: (datetime.now(UTC) - missed.time).total_seconds() > 0.002, "time passes")
    for start in ("now", datetime.now(UTC)):
        with client_at_secondary(cluster) as client:
            client.set_consumer("reset", start)
            assert [consumer.handled_id for consumer in client.consumers()] == [missed.id]


def test_secondary_of_a_fixed_master_lists_the_offsets_of_the_master(cluster, missed):
    with Client(cluster.url(MASTER)) as client:
        client.set_consumer("listed", missed.id + 1)
        listed = cluster.request(S1, "GET", "/consumers/listed").json()
        client.delete_consumer("listed")
    assert (listed["handled_id"], listed["lag"]) == (missed.id, 0)
    absent = cluster.request(S1, "GET", "/consumers/listed")
    assert (absent.status_code, absent.headers["log-master"]) == (404, cluster.url(MASTER))
    assert "log-id" not in absent.headers


@pytest.mark.parametrize("has_master_url", [True, False])
def test_listing_a_failed_entry_keeps_an_offset_that_a_lagging_node_lacks(cluster, has_master_url):
    name = str(uuid4())
    with Client(cluster.url(MASTER)) as client:
        client.set_consumer(name, 1)
        last_id = client.append("handled", w="all").id
        scenarios.set_delay(cluster, S1, 600)
        client.set_consumer(name, last_id + 1)
        env = lagging_first(cluster) if has_master_url else {"REPLOG_URL": cluster.url(S1)}
        assert invoke("consumers", "set", name, "--failed", 1, env=env).exit_code == 0
        [stored] = [consumer for consumer in client.consumers() if consumer.name == name]
        client.delete_consumer(name)
    assert (stored.handled_id, list(stored.failed)) == (last_id, [1])


def test_topics_route_takes_the_consistency_parameters(cluster, missed):
    def list_topics(node, query):
        return call("GET", f"{cluster.url(node)}/topics?prefix={missed.topic}&{query}")

    assert list_topics(S1, "").json() == []
    assert list_topics(S1, "level=master&timeout=0.1").json()["type"] == "/problems/no-master"
    assert list_topics(S1, f"min_id={missed.id}&timeout=0").json()["type"] == "/problems/not-fresh"
    assert list_topics(S1, "level=newest").json()["parameter"] == "level"
    assert len(list_topics(MASTER, f"level=master&min_id={missed.id}").json()) == 1


@pytest.mark.parametrize("name", ["read", "topics"])
def test_default_read_is_complete_behind_a_proxy_that_alternates(cluster, missed, name):
    with (
        Balancer(cluster.node[MASTER], cluster.node[S1]) as balancer,
        Client(balancer.url, headers={"Connection": "close"}) as client,
    ):
        assert len(READS[name](client, missed.topic, missed.id)) == 1


def test_healthy_secondary_serves_a_read_with_a_timeout_of_zero(cluster):
    with Client(cluster.url(S1)) as client:
        assert [entry.message for entry in client.read(last=1, timeout=0)] == ["first"]


def test_export_has_every_signed_entry_or_fails(cluster, missed, tmp_path):
    notary = tmp_path / "notary"
    assert invoke("notary", notary, "--once", "--url", cluster.url(MASTER)).exit_code == 0
    export = ("export", tmp_path / "export", "--notary", notary, "--topic", missed.topic)

    refused = invoke(*export, "--url", cluster.url(S1))
    assert refused.exit_code == 1
    assert f"entries {missed.id} to {missed.id} were signed, but are missing" in refused.stderr
    assert not (tmp_path / "export").exists()

    assert invoke(*export, env=lagging_first(cluster)).exit_code == 0
    assert any(b'"missed"' in file.read_bytes() for file in (tmp_path / "export").iterdir())


def test_command_without_a_master_names_the_way_out_which_works(tmp_path, short_wait):
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        with Client(cluster.start_all().urls) as client:
            client.append("kept", topic="orders", w="all")
        url = cluster.url(S1)
        wait_until(lambda: scenarios.last_id(cluster, S1) == 1, "the entry is visible")
        cluster.kill(MASTER)
        for command, shown in (("get", "kept"), ("topics", "orders")):
            refused = invoke(command, env=lagging_first(cluster))
            assert (refused.exit_code, refused.stdout) == (1, "")
            assert refused.stderr.endswith(f"use --url {url}\n")
            assert shown in invoke(command, "--url", url).stdout
        tail = invoke("tail", "--topic", "orders", "--limit", 1, env=lagging_first(cluster))
        assert tail.stdout == "1\tkept\n"


@pytest.mark.parametrize("retry_for", [60, None])
def test_consumer_with_a_start_time_waits_for_the_master(tmp_path, short_wait, retry_for):
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        cluster.start_all()
        scenarios.append(cluster, "kept", w="all")
        cluster.kill(MASTER)
        handled = []
        with Client(cluster.urls, retry_for=retry_for) as client, ThreadPoolExecutor(1) as pool:
            job = pool.submit(client.consume, "job", handled.append, if_new="2h", until_now=True)
            wait([job], 5 * pagination.CATCH_UP_TIMEOUT_S)  # A read would give up meanwhile.
            cluster.start(MASTER)
            job.result()
    assert [entry.message for entry in handled] == ["kept"]
