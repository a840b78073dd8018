"""Both clients, tested against a fake cluster."""

import random
from itertools import islice

import httpx2
import pytest

from replog.client import (
    Client,
    Entry,
    InDoubtError,
    KeyReusedError,
    NotANodeError,
    NotFreshError,
    NotTheMasterError,
    PreconditionFailedError,
    SupersededError,
    TrimmedError,
    UnreachableError,
)
from replog.client.arguments.urls import normalize_urls
from replog.client.reading import pagination
from tests.client.both_clients import follow
from tests.client.fake_cluster import (
    URLS,
    entries,
    internal_error,
    lose_response,
    messages,
    problem,
    refuse,
    respond_with,
)

A, B, C = URLS


def test_append_finds_the_master_and_remembers_it(harness):
    with harness.client(B, A) as client:
        assert client.append("m1").id == 1
        assert client.append("m2").id == 2
    assert harness.cluster.request_lines() == [
        "GET b/health", "POST b/logs", "GET a/health", "POST a/logs", "POST a/logs",
    ]  # fmt: skip


def test_append_finds_the_master_from_the_url_of_a_secondary(harness):
    with harness.client(B) as client:
        assert client.append("m1").id == 1
    assert harness.cluster.request_lines() == ["POST b/logs", "POST a/logs"]


def test_append_tries_the_given_urls_before_a_reported_master_url(harness):
    """Behind a proxy, the URLs that nodes report may be unreachable for the client."""
    harness.cluster.master = B
    harness.cluster.always[A] = respond_with(problem("not-the-master", master="http://inside"))
    with harness.client(A, B) as client:
        assert client.append("m1").id == 1
    assert not any("inside" in request for request in harness.cluster.request_lines())


def test_append_finds_the_new_master_after_the_old_one_fails(harness):
    with harness.client() as client:
        client.append("m1")
        harness.cluster.master = C
        harness.cluster.always[A] = refuse
        assert client.append("m2").id == 2
    appends = [
        request for request in harness.cluster.request_lines()[2:] if "health" not in request
    ]
    assert appends == ["POST a/logs", "POST b/logs", "POST c/logs"]


@pytest.mark.parametrize("fault", [lose_response, internal_error])
def test_append_is_resent_after_a_lost_response_and_stored_once(harness, fault):
    harness.cluster.fail(A, fault)
    with harness.client(A) as client:
        stored = client.append("m1")
    assert (stored.id, stored.is_replayed) == (1, True)
    assert harness.cluster.messages == ["m1"]


def test_batch_is_resent_after_a_lost_response_and_stored_once(harness):
    harness.cluster.fail(A, lose_response, respond_with(httpx2.Response(502, text="a proxy")))
    with harness.client(A) as client:
        stored = client.append_many(["m1", "m2"])
    assert (list(stored.ids), stored.is_replayed) == ([1, 2], True)
    assert harness.cluster.messages == ["m1", "m2"]


@pytest.mark.parametrize(
    "fault",
    [
        lose_response,
        internal_error,
        respond_with(httpx2.Response(500, text="a proxy")),
        respond_with(httpx2.Response(504, text="a proxy")),
    ],
)
def test_append_is_in_doubt_when_no_node_reports_its_outcome(harness, fault):
    harness.cluster.fail(A, fault)
    harness.cluster.always[A] = refuse
    with harness.client(A, retry_for=0.1) as client, pytest.raises(InDoubtError) as caught:
        client.append("m1")
    assert caught.value.key is not None
    harness.cluster.always.clear()
    with harness.client(A) as client:
        assert client.append("m1", key=caught.value.key).id == 1
    assert harness.cluster.messages == ["m1"]


def test_append_is_not_in_doubt_when_no_request_was_sent(harness):
    harness.cluster.always = dict.fromkeys(URLS, refuse)
    with harness.client(retry_for=0.1) as client, pytest.raises(UnreachableError):
        client.append("m1")


def test_client_leaves_the_global_random_state_unchanged(harness):
    before = random.getstate()
    harness.cluster.fail(A, refuse, refuse)
    with harness.client(A) as client:
        client.append("m1")
    assert harness.cluster.messages == ["m1"]
    assert random.getstate() == before


def test_append_succeeds_when_the_node_returns_within_the_retry_budget(harness):
    harness.cluster.fail(A, refuse, refuse, respond_with(problem("not-ready")))
    with harness.client(A) as client:
        assert client.append("m1").id == 1


@pytest.mark.parametrize(
    ("response", "kind"),
    [
        (problem("precondition-failed", last_id=7), PreconditionFailedError),
        (problem("idempotency-key-reused", id=7), KeyReusedError),
        (httpx2.Response(404, text="a web server"), NotANodeError),
    ],
)
def test_permanent_refusal_is_not_retried(harness, response, kind):
    harness.cluster.fail(A, respond_with(response))
    with harness.client(A) as client, pytest.raises(kind):
        client.append("m1")
    assert len(harness.cluster.requests) == 1


@pytest.mark.parametrize("status", [404, 200])
def test_client_skips_a_url_that_is_not_a_node(harness, status):
    harness.cluster.messages = ["m1"]
    harness.cluster.always[B] = respond_with(httpx2.Response(status, text="a web server"))
    with harness.client(B, A, reads_at=B) as client:
        assert client.append("m2").id == 2
        assert follow(client, 2, 1) == entries(1, 2)
    harness.cluster.always[B] = respond_with(httpx2.Response(404, text="a web server"))
    with harness.client(B, A, reads_at=B) as client:
        assert client.get(1) == Entry(1, "m1")
        assert list(client.read()) == entries(1, 2)


def test_not_a_node_error_is_raised_when_no_url_is_a_node(harness):
    harness.cluster.always = dict.fromkeys(
        (A, B), respond_with(httpx2.Response(404, text="a web server"))
    )
    with harness.client(A, B) as client:
        for call in (
            lambda: client.append("m1"),
            lambda: client.get(1),
            lambda: next(client.follow(1)),
        ):
            with pytest.raises(NotANodeError):
                call()


def test_client_waits_for_a_restarting_master_when_the_other_url_is_not_a_node(harness):
    def starts(cluster, request):
        is_up = len(cluster.requests) > 10
        return cluster.perform(request) if is_up else refuse(cluster, request)

    harness.cluster.always = {A: starts, B: respond_with(httpx2.Response(404, text="a web server"))}
    with harness.client(B, A) as client:
        assert client.append("m1").id == 1


def test_superseded_error_is_raised_only_without_another_master(harness):
    harness.cluster.always[B] = respond_with(problem("superseded"))
    with harness.client(B) as client, pytest.raises(SupersededError):
        client.append("m1")
    with harness.client(B, A) as client:
        assert client.append("m1").id == 1


def test_secondaries_that_redirect_to_each_other_are_tried_once_per_round(harness):
    harness.cluster.always[A] = respond_with(problem("not-the-master", master=B))
    harness.cluster.always[B] = respond_with(problem("not-the-master", master=A))
    with harness.client(A, B, retry_for=0) as client, pytest.raises(NotTheMasterError) as caught:
        client.append("m1")
    assert caught.value.master in {A, B}
    assert [request for request in harness.cluster.request_lines() if "health" not in request] == [
        "POST a/logs",
        "POST b/logs",
    ]


def test_read_fetches_pages_lazily(harness):
    harness.cluster.messages = messages(7)
    with harness.client(A) as client:
        pages = client.read(page=3)
        assert list(islice(pages, 4)) == entries(1, 2, 3, 4)
        assert len(limits_of(harness.cluster)) == 2
        harness.cluster.messages.append("m8")  # after the read began
        assert list(pages) == entries(5, 6, 7)
        assert list(client.read(3, 2)) == entries(3, 4)
        assert list(client.read(last=2)) == entries(7, 8)
        assert list(client.read(9)) == []


def limits_of(cluster):
    pages = [request for request in cluster.requests if request.url.path == "/logs"]
    limits = [int(request.url.params["limit"]) for request in pages]
    cluster.requests.clear()
    return limits


@pytest.fixture
def _small_pages(monkeypatch):
    """Scale the page size limits down to a sixteenth."""
    for name in ("PAGE_BYTES_TARGET", "PAGE_BYTES_MAX"):
        monkeypatch.setattr(pagination, name, getattr(pagination, name) // 16)
    monkeypatch.setattr(pagination, "PAGE_ENTRIES_MAX", 1_000)


@pytest.mark.usefixtures("_small_pages")
def test_page_size_grows_up_to_a_limit(harness):
    harness.cluster.messages = messages(1_200)
    with harness.client(A) as client:
        assert [entry.id for entry in client.read()] == list(range(1, 1_201))
    assert limits_of(harness.cluster) == [100, 1_000, 100]


@pytest.mark.usefixtures("_small_pages")
def test_page_size_shrinks_for_large_entries(harness):
    with harness.client(A) as client:
        harness.cluster.messages = 110 * ["x" * 31_250]
        assert [entry.id for entry in client.read(91)] == list(range(91, 111))
        assert limits_of(harness.cluster) == [100, 3, 1]  # the first page was cut off after 512 KiB
        assert [entry.id for entry in client.read(page=108)] == list(range(1, 111))
        assert limits_of(harness.cluster)[:2] == [108, 94]


@pytest.mark.usefixtures("_small_pages")
def test_entry_larger_than_a_page_gets_its_own_request(harness):
    huge = "x" * 560_000
    harness.cluster.messages = [huge, "small", huge]
    with harness.client(A) as client:
        assert [entry.message for entry in client.read()] == [huge, "small", huge]
    assert limits_of(harness.cluster) == [100, 1, 1, 1]


def test_read_fails_over_without_missing_entries(harness):
    harness.cluster.messages = messages(6)
    harness.cluster.behind[B] = 4
    with harness.client() as client:
        pages = client.read(page=2, timeout=0)
        assert list(islice(pages, 2)) == entries(1, 2)
        harness.cluster.always[A] = refuse
        assert list(pages) == entries(3, 4, 5, 6)
    assert harness.cluster.request_lines()[-1].startswith("GET c/logs?from=5")


def test_a_client_reads_what_it_wrote_at_a_node_that_is_behind(harness):
    harness.cluster.behind[B] = 1
    with harness.client(B, A, reads_at=B) as client:
        client.append("m1")
        assert list(client.read(level="committed", details=False, timeout=0)) == entries(1)
        assert client.get(1, timeout=0) == Entry(1, "m1")
    assert harness.cluster.request_lines()[4:6] == [
        "GET b/logs?limit=100&min_id=1&timeout=0.0",
        "GET a/logs?limit=100&min_id=1&timeout=0.0",
    ]


def test_a_client_gets_what_it_wrote_at_a_node_that_is_behind(harness):
    harness.cluster.messages = ["m1", "m2"]
    harness.cluster.behind[B] = 1
    with harness.client(B, A, reads_at=B) as client:
        client.append("m3")
        assert client.get(3, timeout=0) == Entry(3, "m3")
        harness.cluster.behind[A] = 3
        assert client.get(1, timeout=0) == Entry(1, "m1")


def test_read_raises_not_fresh_when_every_node_is_behind(harness):
    harness.cluster.messages = ["m1"]
    with harness.client() as client, pytest.raises(NotFreshError) as caught:
        client.get(1, min_id=9, timeout=0)
    assert caught.value.committed_id == 1


def test_read_of_trimmed_entries_raises_instead_of_skipping_them(harness):
    harness.cluster.messages = [f"m{number}" for number in range(1, 6)]
    harness.cluster.first_ids = {A: 3, B: 3}
    with harness.client(A, B) as client:
        reads = (
            lambda: client.get(2),
            lambda: next(client.read(1)),
            lambda: next(client.follow(1)),
        )
        for read in reads:
            with pytest.raises(TrimmedError) as caught:
                read()
            assert caught.value.first_id == 3
        for reading in (client.read(), client.read(last=9), client.read(3)):
            assert [entry.id for entry in reading] == [3, 4, 5]
    with harness.client(A, B, C) as client:
        assert client.get(2) == Entry(2, "m2"), "the entry comes from the node that still has it"


def test_acks_and_wait_for_are_sent_to_the_master(harness):
    with harness.client(B) as client:
        client.append("m1", key="k")
        assert client.acks(1).is_met
        assert [ack.url for ack in client.wait_for(1, w=3, timeout=5).nodes] == list(URLS)
    request = [one.partition("&wait=")[0] for one in harness.cluster.request_lines()[2:]]
    assert request == ["GET a/logs/1/acks?key=k", "GET a/logs/1/acks?w=3"]


def test_status_includes_nodes_discovered_through_the_master(harness):
    harness.cluster.always[C] = refuse
    with harness.client(A) as client:
        status = client.status()
    assert [node.url for node in status.nodes] == [A, B]
    assert status.master is not None
    assert status.master.url == A
    assert list(status.unreachable) == [C]


def test_a_node_with_two_urls_is_one_node(harness):
    with harness.client("http://a:80", A) as client:
        assert [node.node_id for node in client.status().nodes] == [A, B, C]


@pytest.mark.parametrize(
    "urls",
    [
        *("a:8000", "ftp://a", "http://", "http://a?x", "http://a b", "http://a\0", "http://[::1"),
        *("http://a:b", "http://a:99999", "http://a:0", "http://a:-1", []),
    ],
)
def test_constructor_rejects_an_invalid_url(urls):
    with pytest.raises(ValueError, match="node URL"):
        Client(urls)


def test_urls_are_normalized():
    assert normalize_urls(["HTTP://a:1/", "https://[::1]:2/log//"]) == (
        "http://a:1",
        "https://[::1]:2/log",
    )


def test_wrong_arguments_are_refused_before_anything_is_sent(harness):
    with harness.client() as client:
        with pytest.raises(TypeError, match="got bytes"):
            client.append(b"not text")
        with pytest.raises(TypeError, match="got int"):
            client.append_many(["a", 7])
        with pytest.raises(ValueError, match="at least one message"):
            client.append_many([])
        with pytest.raises(ValueError, match="as many keys"):
            client.append_many(["a", "b"], keys=["k"])
        with pytest.raises(ValueError, match="1 to 255"):
            client.append_many(["a"], key="")
        with pytest.raises(ValueError, match="1 to 255"):
            client.append("a", key=256 * "k")
        with pytest.raises(ValueError, match="either from_ or since"):
            client.read(1, since="1h")
    assert harness.cluster.requests == []


def test_read_of_the_last_entries_raises_not_fresh_when_nodes_are_behind(harness):
    behind = respond_with(problem("not-fresh", committed=1))
    harness.cluster.always = dict.fromkeys((A, B, C), behind)
    with harness.client() as client, pytest.raises(NotFreshError):
        list(client.read(last=1, min_id=9, timeout=0))


# --- the client discovers the other nodes from one URL --------------------------------------------


def posts(harness):
    """Return which nodes were sent an append."""
    return [request[5] for request in harness.cluster.request_lines() if request.startswith("POST")]


@pytest.mark.parametrize("master", [A, B])
def test_append_fails_over_and_is_stored_once(harness, master):
    harness.cluster.master, harness.cluster.forwards_appends = master, True
    with harness.client(A, is_fresh=True) as client:
        first = client.append("m1")
        harness.cluster.fail(A, lose_response)
        harness.cluster.always[A] = refuse
        harness.cluster.master = C
        second = client.append("m2")
        assert (first.id, second.id, second.is_replayed) == (1, 2, True)
    assert harness.cluster.messages == ["m1", "m2"]


def test_read_fails_over_to_a_discovered_node(harness):
    harness.cluster.messages = ["m1"]
    with harness.client(A, is_fresh=True) as client:
        assert client.get(1).message == "m1"
        harness.cluster.always[A] = refuse
        assert client.get(1).message == "m1"


def test_follow_fails_over_to_a_discovered_node(harness):
    harness.cluster.messages = ["m1"]
    with harness.client(A, is_fresh=True) as client:
        entries = client.follow(1)
        assert next(entries).id == 1
        harness.cluster.always[A] = refuse
        harness.cluster.messages.append("m2")
        assert next(entries).id == 2
        entries.close()


def test_discovered_url_is_not_used_when_it_serves_another_log(harness):
    """A node's advertised address may lead to a different machine from the client."""
    harness.cluster.forwards_appends = True
    with harness.client(A, retry_for=0, is_fresh=True) as client:
        client.append("m1")
        harness.cluster.always[A] = refuse
        harness.cluster.log_ids = {B: "another", C: "another"}
        with pytest.raises(UnreachableError):
            client.append("m2")
    assert posts(harness) == ["a", "a"]


def test_later_appends_go_directly_to_the_master(harness):
    harness.cluster.master, harness.cluster.forwards_appends = B, True
    with harness.client(A, B) as client:
        for number in range(3):
            client.append(f"m{number}")
    assert posts(harness) == ["a", "b", "b"]


def test_append_leaves_a_stopping_node_immediately(harness):
    harness.cluster.forwards_appends = True
    with harness.client(A, is_fresh=True) as client:
        client.append("m1")
        harness.cluster.always[A] = respond_with(problem("stopping"))
        client.append("m2")
    assert posts(harness) == ["a", "a", "b"]
