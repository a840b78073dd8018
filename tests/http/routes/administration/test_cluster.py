"""`GET /cluster`: a node's own report, and how the reports of several nodes are merged."""

import json
import os
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler

import pytest
from msgspec import UNSET

from replog.credentials.tokens import Right, TokenIdentity, parse_roles
from replog.http.routes.administration.cluster import (
    ClusterView,
    EntryPreview,
    NodeView,
    StorageView,
    merge_views,
    redact_view,
)
from replog.node.monitoring.status import NodeEvent, Role
from tests.http.fake_node import TIME
from tests.http.schema_check import api_schemas, schema_violations
from tests.support.quiet_server import QuietServer
from tests.support.waiting import DEADLINE_S, wait_until

SCHEMAS = api_schemas()


def get_cluster(server, query=""):
    response = server.request("GET", f"/cluster{query}")
    assert response.status == 200, response.body
    value = json.loads(response.body)
    assert schema_violations(value, {"$ref": "#/components/schemas/ClusterView"}, SCHEMAS) == []
    return value


def entries(server, query):
    return get_cluster(server, f"?self=1&{query}")["nodes"][0]["entries"]


def entry_view(id, message, *, is_cut=False, topic=None):
    return {"id": id, "message": message, "is_cut": is_cut, "topic": topic, "time": TIME}


def test_cluster_returns_truncated_entries_from_the_end_or_from_an_id(master):
    with master.connect() as connection:
        for message in ("one", "<b>two</b>", "žluťoučký", "x" * 5000):
            body = json.dumps({"message": message}).encode()
            assert connection.request("POST", "/logs", body).status == 200
    master.node.topic_index.by_id[3] = "letters"
    assert entries(master, "last=0") == []
    assert entries(master, "last=2&cut=3") == [
        entry_view(3, "žlu", is_cut=True, topic="letters"),
        entry_view(4, "xxx", is_cut=True),
    ]
    assert entries(master, "last=2&from=1") == [entry_view(1, "one"), entry_view(2, "<b>two</b>")]
    assert entries(master, "last=9&from=4&cut=1000") == [entry_view(4, "x" * 1000, is_cut=True)]
    read = master.node.chunks_read
    assert entries(master, "from=4&cut=1") == [entry_view(4, "x", is_cut=True)]
    assert master.node.chunks_read == read, "long entries are read once"
    assert entries(master, "from=5") == []
    master.node.damaged_id = 2
    assert entries(master, "last=3") is None


@pytest.mark.parametrize("query", ["last=101", "cut=1001", "from=0", "self=2", "after=x", "url=1"])
def test_invalid_cluster_parameter_is_named_in_the_error(master, query):
    response = master.request("GET", f"/cluster?{query}")
    assert (response.status, response.problem()["parameter"]) == (400, query.partition("=")[0])


@contextmanager
def fixed_response_server(status, headers):
    """Serve a fixed response, and yield the server's URL and the paths requested from it."""
    paths = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            paths.append(self.path)
            self.send_response(status)
            for header in headers.items():
                self.send_header(*header)
            self.send_header("Content-Length", "2")
            self.end_headers()
            self.wfile.write(b"{}")

        def log_message(self, *arguments):
            pass

    with QuietServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", paths
        finally:
            server.shutdown()
            thread.join()


def test_node_is_up_if_it_sends_any_response(master, secondary):
    """An older version lacks the route, and redirects are not followed."""
    with (
        fixed_response_server(404, {}) as (old, old_paths),
        fixed_response_server(200, {}) as (elsewhere, elsewhere_paths),
        fixed_response_server(302, {"Location": f"{elsewhere}/cluster"}) as (moved, moved_paths),
    ):
        master.set_secondaries(secondary.url, old, moved)
        nodes = get_cluster(master, "?last=3")["nodes"]
    assert [node["url"] for node in nodes] == [master.url, secondary.url, old, moved]
    assert [node["self"] for node in nodes] == [True, False, False, False]
    assert all(node["is_up"] for node in nodes)
    assert [node["status"] for node in nodes] == ["ok", "ok", None, None]
    assert [node["role"] for node in nodes] == ["master", *["secondary"] * 3]
    [path] = old_paths
    assert path.endswith("self=1")
    assert moved_paths == [path]
    assert elsewhere_paths == []


def test_unreachable_node_is_not_up_and_shown_as_the_master_sees_it(master):
    [own, *others] = get_cluster(master)["nodes"]
    assert own["is_up"]
    assert [node["is_up"] for node in others] == [False, False]
    assert [node["link"] for node in others] == ["streaming", "down"]


def test_master_with_the_higher_epoch_reports_the_replication_state():
    def master(url, epoch, lag):
        own = NodeView(url, role=Role.MASTER, epoch=epoch, is_up=True)
        return ClusterView((own, NodeView("c", lag=lag)))

    third = ClusterView((NodeView("elsewhere", role=Role.SECONDARY, last_id=7, lag=None),))
    views = {"a": master("a", 1, 100), "b": master("b", 2, 3), "c": third}
    [*_, follower] = merge_views(("b", "a", "c"), views, own_url="c").nodes
    assert (follower.url, follower.last_id, follower.lag, follower.is_self) == ("c", 7, 3, True)


def test_events_include_full_disks_and_elections_of_every_node():
    def report(url, role, *kinds):
        events = tuple(NodeEvent(seq, "", f"{url} to itself", kind) for seq, kind in kinds)
        return ClusterView((NodeView(url, role=role),), events=events)

    views = {
        "a": report("a", Role.MASTER, (1, "started"), (5, "behind")),
        "b": report("b", Role.SECONDARY, (2, "started"), (3, "elected"), (4, "disk-full")),
    }
    events = merge_views(("a", "b"), views, own_url="b").events
    assert [(item.node, item.kind) for item in events] == [
        ("a to itself", "started"),
        ("b", "elected"),
        ("b", "disk-full"),
        ("a to itself", "behind"),
    ]


@pytest.mark.parametrize(
    ("roles", "sees_storage", "owner"),
    [
        ("monitor", True, UNSET),
        ("admin", True, UNSET),
        ("read,consume:acme/", True, "acme"),
        ("read:acme/,consume:acme/", False, "acme"),
    ],
)
def test_roles_decide_who_sees_storage_and_whose_consumers_may_change(roles, sees_storage, owner):
    view = ClusterView((NodeView("a", storage=StorageView(1, 2, "every entry is kept")),))
    redacted = redact_view(TokenIdentity("acme", parse_roles(roles)), view)
    assert (redacted.nodes[0].storage is not UNSET) is sees_storage
    assert redacted.consumer_owner == owner


def test_report_neither_waits_for_a_hanging_disk_nor_fails_with_a_broken_one(master, monkeypatch):
    calls, is_released = [], threading.Event()

    def hang_and_fail(path):
        calls.append(path)
        is_released.wait(DEADLINE_S)
        raise OSError("Input/output error")

    def free_bytes():
        return get_cluster(master, "?self=1")["nodes"][0]["storage"]["free_bytes"]

    monkeypatch.setattr("replog.node.monitoring.disk_usage.MEASUREMENT_INTERVAL_S", 0)
    wait_until(free_bytes, "the free space is measured")
    monkeypatch.setattr(os, "statvfs", hang_and_fail)
    try:
        wait_until(lambda: free_bytes() and calls, "a measurement hangs")
        assert all(free_bytes() for _ in range(3))
        assert len(calls) == 1
    finally:
        is_released.set()
    wait_until(lambda: free_bytes() is None, "the free space is unknown")


def test_topic_limited_token_sees_only_entries_of_its_topics():
    entries = (
        EntryPreview(1, "a", topic="order-1"),
        EntryPreview(2, "b", topic="pay"),
        EntryPreview(3, "c"),
    )
    view = ClusterView((NodeView("a", entries=entries), NodeView("b")))
    holder = TokenIdentity("orders", {Right.READ: ("order-",), Right.MONITOR: ("",)})
    redacted = redact_view(holder, view)
    assert [node.entries for node in redacted.nodes] == [entries[:1], None]
    assert redacted.rights == ("read", "monitor")
