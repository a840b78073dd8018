"""`follow` against a fake cluster yields each entry once and prefers up-to-date nodes."""

import httpx2
import pytest

from replog.client import Entry, OtherLogError, UnreachableError
from replog.client.pagination import IDLE_HEARTBEATS_MAX
from tests.client.both import follow
from tests.client.fake_cluster import (
    URLS,
    entries,
    line,
    messages,
    problem,
    refuse,
    respond_with,
    stream,
)

A, B, C = URLS
BEATS = IDLE_HEARTBEATS_MAX * [b"\n"]


def streams(desk):
    return [asked for asked in desk.cluster.asked() if "stream" in asked]


def test_follow_fails_over_and_yields_each_entry_once(desk):
    desk.cluster.fail(A, stream(b"\n", line(1), line(2)[:7], None))
    desk.cluster.fail(B, stream(line(2), line(3)), respond_with(problem("stopping")))
    desk.cluster.fail(C, stream(line(3), line(4), line(5)))  # repeats entry 3
    desk.cluster.messages = messages(7)
    with desk.client() as client:
        assert follow(client, 7, 1) == entries(1, 2, 3, 4, 5, 6, 7)
    assert desk.cluster.open_streams == 0
    streams = [asked for asked in desk.cluster.asked() if "stream" in asked]
    assert streams[:4] == [
        "GET a/logs/stream?from=1",
        "GET b/logs/stream?from=2",
        "GET c/logs/stream?from=4",
        "GET a/logs/stream?from=6",
    ]


def test_follow_refuses_to_continue_in_another_log(desk):
    desk.cluster.log_ids = {A: None, C: "two"}
    desk.cluster.fail(A, stream(b"\n"))
    desk.cluster.fail(B, stream(line(1)))
    with desk.client() as client:
        following = client.follow(1)
        assert next(following) == Entry(1, "m1")
        with pytest.raises(OtherLogError):
            next(following)
    assert desk.cluster.asked()[-1] == "GET c/health"


def test_follow_discards_a_stream_with_a_gap(desk):
    desk.cluster.fail(A, stream(line(1) + line(3)))
    desk.cluster.fail(B, stream(line(1), line(2), line(3)))
    with desk.client() as client:
        assert follow(client, 3, 1) == entries(1, 2, 3)


def test_follow_keeps_its_start_position_across_failovers(desk):
    desk.cluster.messages = ["m1", "m2"]
    desk.cluster.fail(B, respond_with(problem("stopping")))
    with desk.client() as client:
        following = client.follow()
        desk.cluster.fail(
            A,
            lambda cluster, request: cluster.perform(request),  # where it ends: 2
            stream(b"\n", None),
        )
        desk.cluster.fail(C, stream(line(3)))
        assert next(following) == Entry(3, "m3")
        following.close()
    assert desk.cluster.asked()[0] == "GET a/logs?limit=0&level=master&timeout=0.25"
    assert {asked for asked in desk.cluster.asked() if "stream" in asked} == {
        "GET a/logs/stream?from=3",
        "GET b/logs/stream?from=3",
        "GET c/logs/stream?from=3",
    }


def perform(cluster, request):
    return cluster.perform(request)


def test_follow_from_now_starts_after_the_last_entry_of_the_master(desk):
    desk.cluster.messages = messages(5)
    desk.cluster.behind[A] = 3
    desk.cluster.statuses[A] = "no-master"
    desk.cluster.fail(B, perform, stream(line(6)))
    with desk.client(A, B) as client:
        assert follow(client, 1) == [Entry(6, "m6")]


def test_follow_from_now_uses_the_end_of_a_node_without_a_master(desk, monkeypatch):
    monkeypatch.setattr("replog.client.pagination.MASTER_CONFIRM_TIMEOUT_S", 0.0)
    desk.cluster.messages = messages(2)
    desk.cluster.statuses[A] = "no-master"
    desk.cluster.fail(A, perform, perform, stream(line(3)))
    with desk.client(A) as client:
        assert follow(client, 1) == [Entry(3, "m3")]


def test_follow_gives_up_when_no_node_was_ever_reached(desk):
    desk.cluster.always = dict.fromkeys(URLS, refuse)
    with desk.client(retry_for=0.1) as client, pytest.raises(UnreachableError):
        next(client.follow(1))


# --- nodes that receive no new entries ----------------------------------------------------------


@pytest.mark.parametrize(
    "status", ["no-master", "superseded", "log-found-elsewhere", "disk-full", "disk-hangs"]
)
def test_follow_prefers_a_node_that_receives_new_entries(desk, status):
    desk.cluster.messages = messages(3)
    desk.cluster.statuses[A] = status
    with desk.client() as client:
        assert follow(client, 3, 1) == entries(1, 2, 3)
    assert streams(desk) == ["GET b/logs/stream?from=1"]


def test_follow_reads_existing_entries_when_no_node_has_a_master(desk):
    desk.cluster.messages = messages(3)
    desk.cluster.statuses = {A: "no-master", B: "superseded"}
    desk.cluster.always[C] = refuse
    with desk.client() as client:
        assert follow(client, 3, 1) == entries(1, 2, 3)
    assert streams(desk) == ["GET a/logs/stream?from=1"]


def test_follow_leaves_a_node_that_lost_its_master(desk):
    def loses_its_master(cluster, request):
        cluster.statuses[A] = "no-master"
        return stream(line(1), *BEATS, line(2))(cluster, request)

    desk.cluster.messages = messages(3)
    desk.cluster.fail(A, loses_its_master)
    with desk.client() as client:
        assert follow(client, 3, 1) == entries(1, 2, 3)
    assert streams(desk) == ["GET a/logs/stream?from=1", "GET b/logs/stream?from=2"]
    assert desk.cluster.open_streams == 0


@pytest.mark.parametrize("status", ["ok", "disk-full", "damaged"])
def test_follow_leaves_an_idle_stream_for_a_node_with_more_entries(desk, status):
    def stands_still(cluster, request):
        cluster.messages, cluster.behind[A], cluster.statuses[A] = messages(3), 2, status
        return stream(line(1), *BEATS, None)(cluster, request)

    desk.cluster.fail(A, stands_still, stream(*BEATS, None))
    with desk.client(A, B) as client:
        assert follow(client, 3, 1) == entries(1, 2, 3)
    assert streams(desk) == ["GET a/logs/stream?from=1", "GET b/logs/stream?from=2"]


@pytest.mark.parametrize(
    ("statuses", "log_ids"),
    [
        ({}, {}),  # a healthy but idle cluster
        (dict.fromkeys(URLS, "no-master"), {}),
        ({A: "no-master"}, {B: None, C: "two"}),
    ],
)
def test_follow_keeps_an_idle_stream_when_no_node_has_more_entries(desk, statuses, log_ids):
    def is_silent(cluster, request):
        cluster.statuses, cluster.log_ids = statuses, log_ids
        return stream(*BEATS, *BEATS, line(1))(cluster, request)

    desk.cluster.fail(A, is_silent)
    with desk.client() as client:
        assert follow(client, 1, 1) == [Entry(1, "m1")]
    assert streams(desk) == ["GET a/logs/stream?from=1"]


def test_follow_keeps_an_idle_stream_when_other_urls_are_not_nodes(desk):
    def loses_its_master(cluster, request):
        cluster.statuses[A] = "no-master"
        cluster.always[B] = respond_with(httpx2.Response(404, text="a web server"))
        cluster.always[C] = respond_with(httpx2.Response(200, text="a web server"))
        return stream(*BEATS, line(1))(cluster, request)

    desk.cluster.fail(A, loses_its_master)
    with desk.client() as client:
        assert follow(client, 1, 1) == [Entry(1, "m1")]


def test_entries_between_heartbeats_reset_the_idle_count(desk):
    desk.cluster.fail(A, stream(*BEATS[1:], line(1), *BEATS[1:], line(2)))
    with desk.client() as client:
        assert follow(client, 2, 1) == entries(1, 2)
    assert desk.cluster.asked() == ["GET a/health", "GET a/logs/stream?from=1"]


# --- nodes without a log ------------------------------------------------------------------------


def test_no_stream_is_opened_at_a_node_without_a_log(desk):
    desk.cluster.log_ids = {A: None, B: "two", C: "two"}
    desk.cluster.messages = messages(2)
    desk.cluster.fail(A, stream(line(1)))  # from a different log than the others have
    with desk.client() as client:
        assert follow(client, 2, 1) == entries(1, 2)
    assert streams(desk) == ["GET b/logs/stream?from=1"]


def test_follow_waits_for_a_node_that_has_no_log_yet(desk):
    def health(cluster, request):
        if cluster.asked().count("GET a/health") == 4:
            cluster.messages = messages(1)
            cluster.log_ids.clear()
        return cluster.perform(request)

    desk.cluster.log_ids[A] = None
    desk.cluster.always[A] = health
    # a reachable node does not use up the retry budget
    with desk.client(A, retry_for=0.01) as client:
        assert follow(client, 1, 1) == [Entry(1, "m1")]
