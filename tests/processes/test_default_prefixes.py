"""A token with some prefixes reads all of them, and no others, without naming them."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import islice

import httpx2
import pytest

from replog import AsyncClient, Client, NotAllowedError, UnknownIdError
from replog.credentials.tokens import add_token
from replog.query.topic_filter import TOPIC_PATTERNS_MAX
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster
from tests.support.waiting import DEADLINE_S, wait_until

TOPICS = ["acme/a", "beta/a", "news/x", None, "acme/b", "acme-labs/a", "news/x", "beta/a"]
OWN_IDS = [1, 3, 5, 7]
ROLES = {
    "nodes": "node",
    "admin": "admin",
    "acme": "read:news/,read:acme/,read:acme/b",
    "many": ",".join([*(f"read:t{n}/" for n in range(TOPIC_PATTERNS_MAX)), "read:beta/"]),
    "live": "read:live/",
}


class SharedNode:
    """A node that starts with an entry for each of `TOPICS`."""

    def __init__(self, cluster, tokens):
        self.url = cluster.master.url
        self.tokens = tokens

    def client(self, name):
        return Client(self.url, token=self.tokens[name])

    def get(self, name, target, method="GET"):
        headers = {"Authorization": f"Bearer {self.tokens[name]}"}
        return httpx2.request(method, f"{self.url}/{target}", headers=headers, timeout=DEADLINE_S)

    def pages(self, name, target):
        """Return the items of a page and of all pages that follow it."""
        response = self.get(name, target)
        assert response.status_code == 200, response.text
        following = response.links.get("next")
        return response.json() + (self.pages(name, following["url"]) if following else [])

    def run(self, *arguments):
        return invoke(*arguments, "--url", self.url, env={"REPLOG_TOKEN": self.tokens["acme"]})


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("default-prefixes")
    file = str(directory / "tokens")
    tokens = {name: add_token(file, name, roles) for name, roles in ROLES.items()}
    with ProcessCluster(directory, secondaries=0, token=tokens["admin"]) as cluster:
        cluster.master.options += ("--tokens", file)
        shared = SharedNode(cluster.start_all(), tokens)
        with shared.client("admin") as admin:
            admin.append_many([{"n": n} for n in range(1, 9)], topics=TOPICS)
        yield shared


def ids(entries):
    return [entry.id for entry in entries]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", OWN_IDS),
        ("limit=1", OWN_IDS),
        ("from=2&limit=2", [3, 5, 7]),
        ("from=2&limit=1&with=time", [3, 5, 7]),
        ("last=2", [5, 7]),
        ("last=3&from=4", [5, 7]),
        ("last=1&to=4&since=2020-01-01", [3]),
        ("from=2&wait=5", [3, 5, 7]),
        ("where=n>1&limit=1&scan_for=0", [3, 5, 7]),
        ("where=n=2", []),
        ("where=n=2&from=1&wait=0", []),
        ("by=admin&last=1", [7]),
        ("topic=news/*", [3, 7]),
    ],
)
def test_read_without_a_topic_returns_the_entries_of_all_prefixes(node, query, expected):
    entries = node.pages("acme", f"logs?{query}")
    assert [(one["id"], one["topic"]) for one in entries] == [(n, TOPICS[n - 1]) for n in expected]


def test_token_with_more_prefixes_than_a_read_may_name_follows_links(node):
    assert [entry["id"] for entry in node.pages("many", "logs?limit=1")] == [2, 8]


def test_empty_page_of_a_search_does_not_point_at_a_match_of_another_customer(node):
    hit, miss = (node.get("acme", f"logs?limit=0&to=8&where=n={n}") for n in (2, 99))
    assert hit.headers["log-next"] == miss.headers["log-next"]


@pytest.mark.parametrize("query", ["topic=*", "topic=beta/a", "with=leaf"])
@pytest.mark.parametrize("path", ["logs", "logs/stream"])
def test_request_that_asks_for_more_is_refused_and_not_narrowed(node, path, query):
    assert node.get("acme", f"{path}?{query}").status_code == 403


@pytest.mark.parametrize("query", ["", "?with=all", "?with=leaf"])
def test_entry_of_another_customer_looks_like_a_missing_one(node, query):
    def outcome(entry_id):
        response = node.get("acme", f"logs/{entry_id}{query}")
        return response.status_code, sorted(response.headers), response.text.replace(entry_id, "N")

    assert outcome("2") == outcome("6") == outcome("99999")
    assert outcome("2")[0] == node.get("acme", f"logs/4{query}", "HEAD").status_code == 404
    own = node.get("acme", f"logs/3{query}")
    assert (own.json()["message"], own.json()["topic"]) == ('{"n":3}', "news/x")
    assert "etag" not in own.headers, "it holds a hash of the whole log"


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", ["acme/a", "acme/b", "news/x"]),
        ("limit=1", ["acme/a", "acme/b", "news/x"]),
        ("after=acme/b", ["news/x"]),
        ("prefix=acme", ["acme/a", "acme/b"]),
        ("prefix=acme/b", ["acme/b"]),
        ("prefix=beta/", []),
        ("sort=count&limit=2", ["news/x", "acme/a"]),
    ],
)
def test_list_of_topics_has_only_those_of_the_prefixes(node, query, expected):
    assert [item["topic"] for item in node.pages("acme", f"topics?{query}")] == expected


@pytest.mark.parametrize(
    ("query", "total", "groups"),
    [
        ("", 4, {}),
        ("where=n<3", 1, {}),
        ("per=topic", 4, {"news/x": 2, "acme/a": 1, "acme/b": 1}),
        ("per=topic&limit=0", 4, {}),
        ("per=by", 4, {"admin": 4}),
        ("field=n", 4, dict.fromkeys(OWN_IDS, 1)),
    ],
)
def test_count_without_a_topic_covers_only_the_prefixes(node, query, total, groups):
    assert node.get("admin", f"logs/counts?{query}").json()["total"] > total
    counts = node.get("acme", f"logs/counts?{query}").json()
    assert counts["total"] == total
    assert {group["value"]: group["count"] for group in counts["groups"]} == groups


@pytest.mark.parametrize("search", ["", "&contains=ping"])
def test_long_poll_waits_for_an_entry_of_the_prefixes(node, search):
    with node.client("admin") as admin, ThreadPoolExecutor() as threads:
        first = admin.append("ping", topic="other").id
        poll = threads.submit(node.get, "live", f"logs?from={first}&wait={DEADLINE_S:.0f}{search}")
        wait_until(lambda: "replog_followers 1" in node.get("admin", "metrics").text, "a wait")
        admin.append("ping", topic="other")
        own = admin.append("ping", topic="live/a")
        assert [entry["id"] for entry in poll.result().json()] == [own.id]


def test_client_reads_gets_and_follows_across_the_entries_of_others(node):
    with node.client("acme") as client:
        assert ids(client.read(page=1)) == ids(client.read(after=0, details=False)) == OWN_IDS
        assert ids(client.read(last=3)) == OWN_IDS[1:]
        assert [item.topic for item in client.topics()] == ["acme/a", "acme/b", "news/x"]
        assert client.count().total == len(OWN_IDS)
        assert client.get(5).topic == "acme/b"
        with pytest.raises(UnknownIdError):
            client.get(2)
        with closing(client.follow(2)) as entries:
            assert ids(islice(entries, 3)) == OWN_IDS[1:]
        with pytest.raises(NotAllowedError):
            next(client.read(topic="*"))


async def test_asynchronous_client_reads_the_prefixes(node):
    async with AsyncClient(node.url, token=node.tokens["acme"]) as client:
        assert [entry.id async for entry in client.read()] == OWN_IDS
        assert (await client.get(7)).topic == "news/x"


def test_commands_print_the_prefixes(node):
    def printed_ids(*arguments):
        result = node.run(*arguments, "--json")
        assert result.exit_code == 0, result.output
        return [json.loads(line)["id"] for line in result.stdout.splitlines()]

    assert printed_ids("get") == OWN_IDS
    assert printed_ids("get", 3) == [3]
    assert printed_ids("tail", "-n", 3, "--limit", 3) == OWN_IDS[1:]
    assert "beta" not in node.run("topics").stdout
    foreign = node.run("get", 2)
    assert (foreign.exit_code, "in the topics that the token may" in foreign.stderr) == (3, True)
    assert json.loads(node.run("count", "--json").stdout)["total"] == len(OWN_IDS)


def test_doctor_does_not_take_the_entries_of_a_token_for_the_whole_log(tmp_path):
    file = str(tmp_path / "tokens")
    tokens = {name: add_token(file, name, roles) for name, roles in ROLES.items()}
    with ProcessCluster(tmp_path, secondaries=1, token=tokens["admin"]) as cluster:
        for member in cluster.node.values():
            member.options += ("--tokens", file)
        shared = SharedNode(cluster.start_all(), tokens)
        with shared.client("admin") as admin:
            admin.append("x", topic="acme/a", w="all")
        wait_until(lambda: "not compared" in shared.run("doctor").output, "a refusal")
