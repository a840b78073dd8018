"""Who may do what on real nodes that share a file of tokens."""

from __future__ import annotations

import signal
import threading
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from http.client import HTTPConnection
from itertools import product
from pathlib import Path

import httpx2
import pytest

from replog import Client, ClientError, NotAllowedError
from replog.tokens import add_token
from tests.cli.runner import invoke
from tests.support.cluster import S1, ProcessCluster, answers, call, wait_live
from tests.support.following import Stream, opened
from tests.support.waiting import wait_until

ROLES = ("read", "append", "consume", "monitor", "admin", "node")
ALL = frozenset(ROLES)
EVERYBODY = {*ALL, None}
ASKED = {
    "GET /": ALL,
    "GET /logs": ALL - {"append", "consume", "monitor"},
    "GET /logs/1": ALL - {"append", "consume", "monitor"},
    "GET /logs/stream?from=x": ALL - {"append", "consume", "monitor"},
    "GET /segments": ALL - {"append", "consume", "monitor"},
    "GET /segments/1": ALL - {"append", "consume", "monitor"},
    "GET /topics": ALL - {"append", "consume", "monitor"},
    "POST /logs": ALL - {"read", "consume", "monitor"},
    "POST /ingest/damaged": ALL - {"read", "consume", "monitor"},
    "GET /logs/1/acks": ALL - {"read", "consume", "monitor"},
    "GET /health": ALL,
    "GET /metrics": ALL,
    "GET /cluster": ALL,
    "GET /members": ALL,
    "GET /delay": ALL,
    "GET /consumers": ALL,
    "GET /consumers/damaged": ALL,
    "POST /consumers/damaged": ALL - {"read", "monitor"},
    "PUT /consumers/damaged": ALL - {"read", "monitor"},
    "DELETE /consumers/damaged": ALL - {"read", "monitor"},
    "POST /consumers/damaged/failed/1/retry": ALL - {"read", "monitor"},
    "DELETE /consumers/damaged/failed/1": ALL - {"read", "monitor"},
    "PUT /delay": {"admin", "node"},
    "POST /members": {"admin", "node"},
    "POST /trim": {"admin", "node"},
    "DELETE /members": {"admin", "node"},
    "PUT /members/master": {"admin", "node"},
    "GET /replication": {"node"},
    "GET /livez": EVERYBODY,
    "GET /readyz": EVERYBODY,
    "GET /console": EVERYBODY,
    "GET /docs": EVERYBODY,
    "GET /openapi.json": EVERYBODY,
    "GET /problems": EVERYBODY,
    "GET /problems/damaged": EVERYBODY,
}
"""The roles that may make each request. None means no token."""

JSON = {"Content-Type": "application/json"}

PAUSE_S = 0.01
"""The pause between background appends."""


class Guarded:
    """Two nodes that require tokens, and one token for each role."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / "tokens"
        self.tokens = {role: add_token(str(self.file), role, role) for role in ROLES}
        options = ["--tokens", str(self.file)]
        self.cluster = ProcessCluster(
            directory, secondaries=1, master_options=options, secondary_options={S1: options}
        )

    def reload(self) -> None:
        for node in self.cluster.node.values():
            node.send(signal.SIGHUP)


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guarded]:
    guarded = Guarded(tmp_path_factory.mktemp("guarded"))
    with guarded.cluster:
        guarded.cluster.start_all()
        yield guarded


def status_of(
    url: str, asked: str, authorization: str | None, headers: Mapping[str, str] = JSON
) -> int:
    method, path = asked.split()
    body = b"{}" if method in {"POST", "PUT", "DELETE"} else None  # requests no change
    shown = {} if authorization is None else {"Authorization": authorization}
    connection = HTTPConnection(url.removeprefix("http://"), timeout=30)
    try:
        connection.request(method, path, body, {**headers, **shown})
        return connection.getresponse().status
    finally:
        connection.close()


def test_every_node_enforces_the_rights_of_each_role(guarded: Guarded) -> None:
    for url, asked, role in product(guarded.cluster.urls, ASKED, (None, *ROLES)):
        status = status_of(url, asked, None if role is None else f"Bearer {guarded.tokens[role]}")
        refused = 401 if role is None else 403
        assert (status != refused) is (role in ASKED[asked]), (url, asked, role, status)
        assert status not in {401, 403} or role not in ASKED[asked]


def test_console_reveals_no_other_node_without_a_token(guarded: Guarded) -> None:
    asked, other = guarded.cluster.urls
    page = call("GET", f"{asked}/console")
    assert other not in f"{page.headers}{page.text}"


def test_cluster_view_includes_messages_only_with_the_read_right(guarded: Guarded) -> None:
    url = guarded.cluster.urls[0]
    with Client(url, token=guarded.tokens["append"]) as client:
        client.append("a secret", w="all")
    for role, token in guarded.tokens.items():
        told = httpx2.get(f"{url}/cluster", headers={"Authorization": f"Bearer {token}"})
        assert ("a secret" in told.text) is (role in {"read", "admin", "node"}), role
        assert role in told.json()["rights"]


@pytest.mark.parametrize("role", ["monitor", "append"])
def test_no_response_leaks_entry_data_without_the_read_right(guarded: Guarded, role: str) -> None:
    with Client(guarded.cluster.urls, token=guarded.tokens["append"]) as client:
        stored = client.append(
            "what nobody is to see", topic="a topic that nobody is to see", w="all"
        )
    headers = {"Authorization": f"Bearer {guarded.tokens['append']}"}
    failed = {"handled_id": stored.id, "failed": {stored.id: "KeyError: 'what nobody is to see'"}}
    told = httpx2.put(f"{guarded.cluster.urls[0]}/consumers/damaged", json=failed, headers=headers)
    assert told.status_code == 200, told.text

    asked = [one.split()[1] for one, roles in ASKED.items() if one[:3] == "GET" and role in roles]
    asked += ["/cluster?self=1", "/cluster?from=1&last=100", "/cluster?last=100&cut=1000"]
    for url, path in product(guarded.cluster.urls, asked):
        told = call("GET", url.replace("//", f"//:{guarded.tokens[role]}@") + path)
        assert "nobody is to see" not in told.text, path


def test_every_route_is_covered_by_the_role_table(guarded: Guarded) -> None:
    paths = call("GET", f"{guarded.cluster.urls[0]}/openapi.json").json()["paths"]
    known = {asked.partition("?")[0] for asked in ASKED}
    for path, methods in paths.items():
        named = path.replace("{id}", "1").replace("{name}", "damaged").replace("{file}", "")
        named = named.replace("{topic}", "damaged")
        assert {f"{method.upper()} {named}" for method in methods if method != "head"} <= known


def test_token_works_as_a_basic_password_and_invalid_tokens_are_refused(guarded: Guarded) -> None:
    url, token = guarded.cluster.urls[0], guarded.tokens["read"]
    basic = b64encode(f"me:{token}".encode()).decode()
    assert status_of(url, "GET /logs", f"Basic {basic}") == 200
    for wrong in ("Bearer x", f"Bearer {token}x", "Basic !", f"Digest {token}", token):
        assert status_of(url, "GET /logs", wrong) == 401, wrong


def test_cross_site_request_cannot_write_with_browser_credentials(guarded: Guarded) -> None:
    basic = b64encode(b":" + guarded.tokens["admin"].encode()).decode()
    foreign = {"Content-Type": "text/plain", "Origin": "http://other.example"}
    for asked in ASKED:
        if asked.startswith(("POST", "PUT", "DELETE")):
            url = guarded.cluster.urls[0]
            assert status_of(url, asked, f"Basic {basic}", foreign) == 415, asked


def test_a_refused_token_is_logged_once_a_minute_for_each_address(guarded: Guarded) -> None:
    wrong, node = "a-token-that-is-none", guarded.cluster.node[S1]
    for address in ("127.0.0.2", "127.0.0.2", "127.0.0.3"):
        connection = HTTPConnection("127.0.0.1", node.port, source_address=(address, 0))
        connection.request("GET", "/logs", headers={"Authorization": f"Bearer {wrong}"})
        assert connection.getresponse().status == 401
        connection.close()
    last = "refused a token from 127.0.0.3: it is unknown"
    wait_until(lambda: last in node.said(), "all of it is written")
    assert node.said().count("refused a token from 127.0.0.2: it is unknown") == 1
    assert node.said().count(last) == 1
    assert wrong not in node.said()


@pytest.mark.parametrize("is_guarded", [False, True])
def test_doctor_says_which_nodes_are_open_to_a_network(tmp_path: Path, is_guarded: bool) -> None:
    token = add_token(str(tmp_path / "tokens"), "me", "monitor")
    options = ["--advertise-url", "http://a.example:8000"]
    options += ["--tokens", str(tmp_path / "tokens")] if is_guarded else []
    with ProcessCluster(tmp_path, secondaries=0, master_options=options) as cluster:
        [url] = cluster.start_all().urls
        wait_until(lambda: answers(f"{url}/readyz"), "the node is ready", explain=cluster.explain)
        told = invoke("doctor", "--url", url, env={"REPLOG_TOKEN": token})
    assert told.exit_code == 0, told.output
    assert ("anyone who can reach it has full access" in told.stdout) is not is_guarded


def test_client_sends_its_token_and_reports_the_missing_role(
    guarded: Guarded, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = guarded.cluster.urls[0]
    tries: list[ClientError] = []
    with Client(url, token=guarded.tokens["append"], on_retry=tries.append) as client:
        stored = client.append("by token")
        with pytest.raises(NotAllowedError) as refused:
            client.get(stored.id)
    assert refused.value.role == "read"
    assert not tries, "each node is asked once"
    monkeypatch.setenv("REPLOG_TOKEN", guarded.tokens["read"])
    with Client(url) as client:
        assert client.get(stored.id).message == "by token"


def test_backup_requires_a_read_token(guarded: Guarded, tmp_path: Path) -> None:
    url = guarded.cluster.urls[1]
    for role, status in ((None, 1), ("append", 1), ("read", 0)):
        settings = {} if role is None else {"REPLOG_TOKEN": guarded.tokens[role]}
        done = invoke("backup", tmp_path / "backup", "--url", url, env=settings)
        assert done.exit_code == status, done.stderr


@contextmanager
def appending(*urls: str, token: str, **how: str) -> Iterator[Callable[[], None]]:
    """Append continuously on a thread. The yielded function waits for more appends."""
    stop, appended = threading.Event(), list[int]()

    def append() -> None:
        with Client(urls, token=token) as client:
            while not stop.wait(PAUSE_S):
                appended.append(client.append("goes on", **how).id)

    def go_on() -> None:
        before = len(appended)
        wait_until(lambda: len(appended) > before + 5, "appends go on")

    thread = threading.Thread(target=append)
    thread.start()
    try:
        yield go_on
    finally:
        stop.set()
        thread.join()
    assert appended == list(range(appended[0], appended[-1] + 1))


def test_tokens_are_rotated_without_interrupting_appends(guarded: Guarded) -> None:
    """The node token is rotated too: add the new one last, move it first, remove the old."""
    url, follows = guarded.cluster.urls
    old = add_token(str(guarded.file), "old", "read")
    guarded.reload()
    wait_until(lambda: status_of(follows, "GET /logs", f"Bearer {old}") == 200, "it counts")
    headers = {"Authorization": f"Bearer {old}"}
    with (
        opened(lambda: Stream(guarded.cluster.node[S1].port, headers=headers)) as follower,
        appending(url, token=guarded.tokens["append"], w="all") as go_on,
    ):
        add_token(str(guarded.file), "new-node", "node")
        *others, new = guarded.file.read_text().splitlines()
        kept = [line for line in others if not line.startswith(("node ", "old "))]
        for lines in ([*others, new], [new, *others], [new, *kept]):
            guarded.file.write_text("\n".join(lines) + "\n")
            guarded.reload()
            go_on()
        follower.rest()  # the stream of the removed token ends
    assert status_of(url, "GET /logs", f"Bearer {old}") == 401


@pytest.mark.slow
def test_tokens_are_enabled_node_by_node_without_interrupting_appends(tmp_path: Path) -> None:
    """Clients get their tokens first. The `open` line stays until all nodes have the file."""
    file = tmp_path / "tokens"
    add_token(str(file), "nodes", "node")
    token = add_token(str(file), "me", "append")
    wanted = file.read_text()
    file.write_text(f"open\n{wanted}")
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.start_all().wait_voting()
        with appending(*cluster.urls, token=token) as go_on:
            for name in reversed(cluster.nodes):  # the master last
                go_on()
                cluster.stop(name)
                cluster.node[name].options += ("--tokens", str(file))
                cluster.start(name)
                wait_live(cluster, name)
            go_on()
            assert status_of(cluster.urls[1], "GET /logs", None) == 200
            file.write_text(wanted)
            for url in cluster.urls:
                wait_until(lambda url=url: status_of(url, "GET /logs", None) == 401, "it is closed")  # type: ignore[misc]
            go_on()
