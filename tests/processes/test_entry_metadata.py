"""Entry timestamps and authors on real nodes that require tokens."""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path

import httpx2
import pytest

from replog import Client, Entry, NotAllowedError
from replog.credentials.tokens import add_token
from replog.storage.format.batches import GENESIS_BOUNDARY, BatchWalker
from tests.support.cluster import MASTER, S1, S2, UNUSED_TLS, ProcessCluster, replog
from tests.support.waiting import DEADLINE_S

ROLES = {"n": "node", "orders": "append,read", "web": "append", "shop": "append:order-,read:order-"}


class AuditedCluster:
    def __init__(self, directory: Path) -> None:
        file = str(directory / "tokens")
        self.tokens = {name: add_token(file, name, roles) for name, roles in ROLES.items()}
        options = ["--tokens", file]
        self.cluster = ProcessCluster(
            directory,
            failover=True,
            master_options=options,
            secondary_options=dict.fromkeys((S1, S2), options),
            token=self.tokens["n"],
        )

    def request(
        self, node: int, name: str, path: str, body: object = None, **headers: str
    ) -> httpx2.Response:
        all_headers = {"Authorization": f"Bearer {self.tokens[name]}", **headers}
        method = "GET" if body is None else "POST"
        url = f"{self.cluster.urls[node]}{path}"
        return httpx2.request(
            method, url, json=body, headers=all_headers, timeout=DEADLINE_S, verify=UNUSED_TLS
        )

    def append(self, node: int, name: str, body: object, query: str = "", **headers: str) -> int:
        response = self.request(node, name, f"/logs{query}", body, **headers)
        assert response.status_code == 200, response.text
        result = response.json()
        return int(result["log"]["id"] if "log" in result else result["last"])

    def read(self, query):
        """Return the decoded response of the third node to `GET /logs` with this query."""
        response = self.request(2, "orders", f"/logs{query}")
        assert response.status_code == 200, response.text
        return response.json()


@pytest.fixture(scope="module")
def audited(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AuditedCluster]:
    audited = AuditedCluster(tmp_path_factory.mktemp("audited"))
    with audited.cluster:
        audited.cluster.start_all().wait_voting()
        yield audited


@pytest.mark.parametrize("node", [0, 1])
def test_entry_records_its_author_even_when_forwarded(audited: AuditedCluster, node: int) -> None:
    """Only a node token may attribute an entry to another author."""
    forged = {"Replog-By": "orders", "Replog-Passed-On": "1"} if node == 0 else {}
    last = audited.append(node, "web", {"message": "paid"}, "?topic=t", **forged)
    entry = audited.read(f"/{last}?with=all&min_id={last}")
    assert list(entry) == ["id", "message", "topic", "time", "by"]
    assert (entry["topic"], entry["by"]) == ("t", "web")
    assert abs(datetime.fromisoformat(entry["time"]) - datetime.now().astimezone()) < timedelta(
        minutes=1
    )
    assert list(audited.read(f"/{last}")) == ["id", "message"]


def test_forwarded_append_without_an_author_records_none(audited: AuditedCluster) -> None:
    """Older nodes forward appends without an author."""
    for more, by in (({}, {}), ({"Replog-By": "a%20b"}, {"by": "a b"})):
        last = audited.append(0, "n", {"message": "x"}, **{"Replog-Passed-On": "1", **more})
        entry = audited.read(f"/{last}?with=by&min_id={last}")
        assert entry == {"id": last, "message": "x", **by}


def test_reads_return_the_requested_fields_in_a_fixed_order(audited: AuditedCluster) -> None:
    first = audited.append(0, "orders", {"message": {"order": 17, "at": [1.50]}}, "?topic=order-17")
    last = audited.append(0, "orders", [{"message": "a"}, {"message": "b", "topic": "order-17"}])
    query = f"?from={first}&min_id={last}"
    canonical_json = '{"order":17,"at":[1.5]}'
    one, two, three = audited.read(f"{query}&with=by,json")
    assert one == {"id": first, "message": {"order": 17, "at": [1.5]}, "by": "orders"}
    assert (list(two), list(three)) == (["id", "message", "by"],) * 2
    of_topic = audited.read(f"{query}&topic=order-17&with=time")
    assert [list(entry) for entry in of_topic] == [["id", "message", "topic", "time"]] * 2
    assert of_topic[0]["message"] == canonical_json
    assert audited.read(query)[0] == {"id": first, "message": canonical_json}
    for leaf in audited.read(f"{query}&with=leaf"):
        assert [*leaf][-3:] == ["time", "by", "salt"]
        assert len(leaf["salt"]) == 32


def test_a_topic_limited_token_reads_and_follows_its_own_prefix_only(
    audited: AuditedCluster,
) -> None:
    batch = [{"message": "x", "topic": topic} for topic in ("order-a", "other", "order-b")]
    last = audited.append(0, "orders", batch)
    with Client(audited.cluster.urls, token=audited.tokens["shop"]) as client:
        found = client.read(last=2, topic="order-*", min_id=last)
        assert [entry.topic for entry in found] == ["order-a", "order-b"]
        assert next(client.follow(last - 1, topic="order-*")).id == last
        for too_wide in ("order*", "*"):
            with pytest.raises(NotAllowedError):
                list(client.read(topic=too_wide))


def test_a_search_combines_with_topics_metadata_and_paging(audited: AuditedCluster) -> None:
    batch = [
        {"message": f'say "hit" {n}' if n % 2 else "miss", "topic": f"s-{n % 3}"} for n in range(9)
    ]
    base = audited.append(0, "orders", batch) - 8
    last = audited.append(0, "web", batch)
    with Client(audited.cluster.urls, token=audited.tokens["orders"]) as client:

        def found(**options):
            return [one.id - base for one in client.read(min_id=last, contains='"hit"', **options)]

        assert found() == found(page=3) == found(details=False) == [1, 3, 5, 7, 10, 12, 14, 16]
        assert found(by="web", page=1) == [10, 12, 14, 16]
        assert found(topic="s-1") == [1, 7, 10, 16]
        assert found(topic="s-*", by="orders", last=3, page=2) == [3, 5, 7]
        assert found(topic="s-1*") == [1, 7, 10, 16]
        assert found(by="nobody") == found(until="2000-01-01") == []
    assert len(audited.read(f"?contains=%22hit&min_id={last}")) == 8
    assert len(audited.read("?contains=%22HIT&case=ignore")) == 8
    assert audited.read("?contains=%22HIT") == []
    filters = ["--by", "web", "--contains", '"hit" 3', "--url", audited.cluster.urls[0]]
    printed = replog("get", *filters, settings={"REPLOG_TOKEN": audited.tokens["orders"]})
    assert printed.stdout.count("hit") == 1, printed
    many = [{"message": f"dense {n}", "topic": f"d-{n % 2}-{n}"} for n in range(60)]
    last = audited.append(0, "web", many)
    odd = audited.read(f"?contains=dense&topic=d-1-*&min_id={last}")
    assert [one["message"] for one in odd] == [f"dense {n}" for n in range(1, 60, 2)]
    for query in ("contains=", "by=", "where=x"):
        assert audited.request(0, "orders", f"/logs?{query}").status_code == 400


def test_until_excludes_entries_at_or_after_the_time(audited: AuditedCluster) -> None:
    last = audited.append(0, "orders", {"message": "the last one before"})
    entry = audited.read(f"/{last}?with=time&min_id={last}")
    after = audited.append(0, "orders", {"message": "later"})
    query = f"min_id={after}&until={entry['time']}"
    before = audited.read(f"?{query}")
    assert all(one["id"] < last for one in before)
    assert audited.read(f"?{query}&last=1") == before[-1:]
    assert audited.read(f"?until=2020-01-01&min_id={after}") == []
    assert audited.read(f"?since=2020-01-01&until=2100-01-01&min_id={after}")[-1]["id"] == after


def test_topic_limited_token_is_refused_outside_its_topics(audited: AuditedCluster) -> None:
    url, token = audited.cluster.urls[1], audited.tokens["shop"]
    with Client(url, token=token) as client:
        stored = client.append("ours", topic="order-1")
        assert [one.id for one in client.read(topic="order-1")] == [stored.id]
        for refused in (
            lambda: client.append("x"),
            lambda: client.append("x", topic="invoice-1"),
            lambda: client.append_many(["x", "y"], topics=["order-1", None]),
            lambda: list(client.read(topic="*")),
            lambda: next(client.follow(1, topic="invoice-1")),
        ):
            with pytest.raises(NotAllowedError):
                refused()
        assert client.get(stored.id) == list(client.read())[-1]
        assert list(client.topics()) == list(client.topics("order-"))
        assert next(client.follow(1, topic="order-1")).id == stored.id


def test_a_client_gets_details_unless_it_declines_them(audited: AuditedCluster) -> None:
    with Client(audited.cluster.urls, token=audited.tokens["orders"]) as client:
        stored = client.append({"order": 17, "paid": True}, topic="json")
        entry = client.get(stored.id)
        assert (entry.json(), entry.by) == ({"order": 17, "paid": True}, "orders")
        assert entry.time is not None
        assert entry.time.utcoffset() == timedelta(0)
        assert [one.time for one in client.read(last=1)] == [entry.time]
        assert next(client.follow(stored.id)).time == entry.time
        assert client.get(stored.id, details=False) == Entry(stored.id, entry.message)
        assert [one.time for one in client.read(last=1, details=False)] == [None]
        until = entry.time.isoformat()
        assert stored.id not in [one.id for one in client.read(until=until)]


def test_each_batch_has_a_different_salt(audited: AuditedCluster) -> None:
    audited.append(0, "orders", {"message": "x"})
    audited.append(0, "orders", {"message": "y"})
    [path] = audited.cluster.node[MASTER].data.glob("segments/*")
    data = path.read_bytes()
    assert BatchWalker(data, GENESIS_BOUNDARY, log_id=None, strict=True).verify_all().fault is None
    trailers = [json.loads(line)["batch"] for line in data.splitlines() if line[2:7] == b"batch"]
    salts = [trailer["salt"] for trailer in trailers if trailer["first"] <= trailer["last"]]
    assert len(set(salts)) == len(salts) > 1
