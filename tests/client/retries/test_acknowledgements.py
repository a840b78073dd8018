"""Waiting for an append whose id a restored master has given to another entry."""

import shutil
from types import SimpleNamespace

import httpx2
import pytest

from replog.client import Client, InDoubtError, Producer, UnknownIdError
from replog.client.retries import acknowledgements
from replog.client.retries.node_pool import NodePool
from tests.cli.runner import invoke
from tests.support.cluster import MASTER, UNUSED_TLS, ProcessCluster


class Network(httpx2.MockTransport):
    """Reaches the real node. With `is_old`, it rejects `key` for acks as older nodes do."""

    def __init__(self, *, is_old):
        super().__init__(self._respond)
        self._is_old = is_old

    def _respond(self, request):
        url = request.url
        if self._is_old and url.path.endswith("/acks") and "key" in url.params:
            problem = {"type": "/problems/bad-parameter", "parameter": "key"}
            headers = {"content-type": "application/problem+json"}
            return httpx2.Response(400, json=problem, headers=headers)
        with httpx2.HTTPTransport(verify=UNUSED_TLS) as network:
            response = network.handle_request(request)
            return httpx2.Response(
                response.status_code, content=response.read(), headers=response.headers
            )


@pytest.fixture(scope="module")
def restored(tmp_path_factory):
    """A master that was put back to a copy of its directory, and clients from before that."""
    directory = tmp_path_factory.mktemp("restored")
    with (
        ProcessCluster(directory, secondaries=0) as cluster,
        Client(cluster.start_all().urls, transport=Network(is_old=False)) as new,
        Client(cluster.urls, transport=Network(is_old=True)) as old,
    ):
        clients = {"new": new, "old": old}
        kept = {name: client.append_many(["a", "b"]) for name, client in clients.items()}
        shutil.copytree(cluster.master.data, directory / "copy")
        lost = {name: _append_in_each_way(client, name) for name, client in clients.items()}
        cluster.kill(MASTER)
        shutil.rmtree(cluster.master.data)
        shutil.move(directory / "copy", cluster.master.data)
        cluster.start_all()
        with Client(cluster.urls) as other:
            other.append_many(["same"] * 20)
        yield SimpleNamespace(url=cluster.urls[0], clients=clients, kept=kept, lost=lost)


def _append_in_each_way(client, name):
    with Producer(client) as producer:
        ticket = producer.append("same")
    return {
        "one": client.append("same", topic="orders"),
        "batch": client.append_many(["same"] * 2),
        "keys": client.append_many(["same"] * 2, keys=[f"{name}-1", f"{name}-2"]),
        "ticket": ticket.result(),
    }


@pytest.mark.parametrize("age", ["new", "old"])
@pytest.mark.parametrize("way", ["one", "batch", "keys", "ticket"])
def test_lost_append_is_not_acknowledged_by_the_entry_that_has_its_id(restored, age, way):
    client, lost = restored.clients[age], restored.lost[age][way]
    for asked in (lost, lost.id if way in {"one", "ticket"} else lost.first):
        for ask in (client.wait_for, client.acks):
            with pytest.raises(UnknownIdError):
                ask(asked)


@pytest.mark.parametrize("age", ["new", "old"])
def test_result_is_checked_by_any_client_and_the_check_stores_nothing(restored, make_client, age):
    with make_client(restored.url, transport=Network(is_old=age == "old")) as client:
        end, kept = client.status().master.last_id, restored.kept[age]
        assert client.wait_for(kept).is_met
        assert client.wait_for(kept.first, key=kept.key).id == kept.first
        with pytest.raises(UnknownIdError):
            client.wait_for(restored.lost[age]["one"])
        assert client.status().master.last_id == end


def test_older_node_that_may_have_forgotten_the_key_leaves_the_append_in_doubt(
    restored, monkeypatch
):
    monkeypatch.setattr(NodePool, "may_have_forgotten_key", lambda *_: True)
    with pytest.raises(InDoubtError):
        restored.clients["old"].wait_for(restored.lost["old"]["one"])


def test_acks_command_checks_the_key(restored):
    kept, lost = restored.kept["new"], restored.lost["new"]["one"]
    for entry_id, key, code in [(kept.last, kept.key, 0), (lost.id, lost.key, 3), (1, "", 2)]:
        assert invoke("acks", str(entry_id), "--key", key, "--url", restored.url).exit_code == code


def test_id_that_two_appends_got_refers_to_the_earlier_one_until_it_is_settled():
    recent = acknowledgements.RecentAppends()
    earlier, later = (acknowledgements.AppendRecord(5, 6, key) for key in ("a", "b"))
    recent.add(earlier)
    recent.add(later)
    assert (recent.find(5, None), recent.find(5, "b")) == (earlier, later)
    earlier.is_settled = True
    assert recent.find(5, None) == later
