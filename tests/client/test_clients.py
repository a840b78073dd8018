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
    pagination,
)
from replog.client.wire import normalize_urls
from tests.client.both import follow
from tests.client.fake_cluster import (
    URLS,
    break_off,
    entries,
    internal_error,
    messages,
    problem,
    refuse,
    respond_with,
)

A, B, C = URLS


def test_an_append_finds_the_master_and_stays_with_it(desk):
    with desk.client(B, A) as client:
        assert client.append("m1").id == 1
        assert client.append("m2").id == 2
    assert desk.cluster.asked() == [
        "GET b/health", "POST b/logs", "GET a/health", "POST a/logs", "POST a/logs",
    ]  # fmt: skip


def test_the_master_is_found_through_a_secondary_alone(desk):
    with desk.client(B) as client:
        assert client.append("m1").id == 1
    assert desk.cluster.asked() == ["POST b/logs", "POST a/logs"]


def test_a_master_is_looked_for_at_the_clients_own_urls_first(desk):
    """Behind a proxy, the URLs that nodes report may be unreachable for the client."""
    desk.cluster.master = B
    desk.cluster.always[A] = respond_with(problem("not-the-master", master="http://inside"))
    with desk.client(A, B) as client:
        assert client.append("m1").id == 1
    assert not any("inside" in asked for asked in desk.cluster.asked())


def test_a_new_master_is_found_after_the_old_one_went(desk):
    with desk.client() as client:
        client.append("m1")
        desk.cluster.master = C
        desk.cluster.always[A] = refuse
        assert client.append("m2").id == 2
    appends = [asked for asked in desk.cluster.asked()[2:] if "health" not in asked]
    assert appends == ["POST a/logs", "POST b/logs", "POST c/logs"]


@pytest.mark.parametrize("fault", [break_off, internal_error])
def test_an_append_without_an_answer_is_sent_again_and_stored_once(desk, fault):
    desk.cluster.fail(A, fault)
    with desk.client(A) as client:
        stored = client.append("m1")
    assert (stored.id, stored.is_replayed) == (1, True)
    assert desk.cluster.messages == ["m1"]


def test_a_batch_without_an_answer_is_sent_again_and_stored_once(desk):
    desk.cluster.fail(A, break_off, respond_with(httpx2.Response(502, text="a proxy")))
    with desk.client(A) as client:
        stored = client.append_many(["m1", "m2"])
    assert (list(stored.ids), stored.is_replayed) == ([1, 2], True)
    assert desk.cluster.messages == ["m1", "m2"]


@pytest.mark.parametrize(
    "fault",
    [
        break_off,
        internal_error,
        respond_with(httpx2.Response(500, text="a proxy")),
        respond_with(httpx2.Response(504, text="a proxy")),
    ],
)
def test_append_is_in_doubt_when_no_node_reports_its_outcome(desk, fault):
    desk.cluster.fail(A, fault)
    desk.cluster.always[A] = refuse
    with desk.client(A, retry_for=0.1) as client, pytest.raises(InDoubtError) as caught:
        client.append("m1")
    assert caught.value.key is not None
    desk.cluster.always.clear()
    with desk.client(A) as client:
        assert client.append("m1", key=caught.value.key).id == 1
    assert desk.cluster.messages == ["m1"]


def test_append_is_not_in_doubt_when_no_request_was_sent(desk):
    desk.cluster.always = dict.fromkeys(URLS, refuse)
    with desk.client(retry_for=0.1) as client, pytest.raises(UnreachableError):
        client.append("m1")


def test_client_leaves_the_global_random_state_unchanged(desk):
    before = random.getstate()
    desk.cluster.fail(A, refuse, refuse)
    with desk.client(A) as client:
        client.append("m1")
    assert desk.cluster.messages == ["m1"]
    assert random.getstate() == before


def test_append_succeeds_when_the_node_returns_within_the_retry_budget(desk):
    desk.cluster.fail(A, refuse, refuse, respond_with(problem("not-ready")))
    with desk.client(A) as client:
        assert client.append("m1").id == 1


@pytest.mark.parametrize(
    ("response", "kind"),
    [
        (problem("precondition-failed", last_id=7), PreconditionFailedError),
        (problem("idempotency-key-reused", id=7), KeyReusedError),
        (httpx2.Response(404, text="a web server"), NotANodeError),
    ],
)
def test_permanent_refusal_is_not_retried(desk, response, kind):
    desk.cluster.fail(A, respond_with(response))
    with desk.client(A) as client, pytest.raises(kind):
        client.append("m1")
    assert len(desk.cluster.requests) == 1


@pytest.mark.parametrize("status", [404, 200])
def test_client_skips_a_url_that_is_not_a_node(desk, status):
    desk.cluster.messages = ["m1"]
    desk.cluster.always[B] = respond_with(httpx2.Response(status, text="a web server"))
    with desk.client(B, A, reads_at=B) as client:
        assert client.append("m2").id == 2
        assert follow(client, 2, 1) == entries(1, 2)
    desk.cluster.always[B] = respond_with(httpx2.Response(404, text="a web server"))
    with desk.client(B, A, reads_at=B) as client:
        assert client.get(1) == Entry(1, "m1")
        assert list(client.read()) == entries(1, 2)


def test_not_a_node_error_is_raised_when_no_url_is_a_node(desk):
    desk.cluster.always = dict.fromkeys(
        (A, B), respond_with(httpx2.Response(404, text="a web server"))
    )
    with desk.client(A, B) as client:
        for call in (
            lambda: client.append("m1"),
            lambda: client.get(1),
            lambda: next(client.follow(1)),
        ):
            with pytest.raises(NotANodeError):
                call()


def test_client_waits_for_a_restarting_master_when_the_other_url_is_not_a_node(desk):
    def starts(cluster, request):
        is_there = len(cluster.requests) > 10
        return cluster.perform(request) if is_there else refuse(cluster, request)

    desk.cluster.always = {A: starts, B: respond_with(httpx2.Response(404, text="a web server"))}
    with desk.client(B, A) as client:
        assert client.append("m1").id == 1


def test_superseded_error_is_raised_only_without_another_master(desk):
    desk.cluster.always[B] = respond_with(problem("superseded"))
    with desk.client(B) as client, pytest.raises(SupersededError):
        client.append("m1")
    with desk.client(B, A) as client:
        assert client.append("m1").id == 1


def test_secondaries_that_redirect_to_each_other_are_tried_once_per_round(desk):
    desk.cluster.always[A] = respond_with(problem("not-the-master", master=B))
    desk.cluster.always[B] = respond_with(problem("not-the-master", master=A))
    with desk.client(A, B, retry_for=0) as client, pytest.raises(NotTheMasterError) as caught:
        client.append("m1")
    assert caught.value.master in {A, B}
    assert [asked for asked in desk.cluster.asked() if "health" not in asked] == [
        "POST a/logs",
        "POST b/logs",
    ]


def test_read_fetches_pages_lazily(desk):
    desk.cluster.messages = messages(7)
    with desk.client(A) as client:
        pages = client.read(page=3)
        assert list(islice(pages, 4)) == entries(1, 2, 3, 4)
        assert len(limits_of(desk.cluster)) == 2
        desk.cluster.messages.append("m8")  # after the read began
        assert list(pages) == entries(5, 6, 7)
        assert list(client.read(3, 2)) == entries(3, 4)
        assert list(client.read(last=2)) == entries(7, 8)
        assert list(client.read(9)) == []


def limits_of(cluster):
    pages = [request for request in cluster.requests if request.url.path == "/logs"]
    asked = [int(request.url.params["limit"]) for request in pages]
    cluster.requests.clear()
    return asked


@pytest.fixture
def _small_pages(monkeypatch):
    """Scale the page size limits down to a sixteenth."""
    for name in ("PAGE_BYTES_TARGET", "PAGE_BYTES_MAX"):
        monkeypatch.setattr(pagination, name, getattr(pagination, name) // 16)
    monkeypatch.setattr(pagination, "PAGE_ENTRIES_MAX", 1_000)


@pytest.mark.usefixtures("_small_pages")
def test_page_size_grows_up_to_a_limit(desk):
    desk.cluster.messages = messages(1_200)
    with desk.client(A) as client:
        assert [entry.id for entry in client.read()] == list(range(1, 1_201))
    assert limits_of(desk.cluster) == [100, 1_000, 100]


@pytest.mark.usefixtures("_small_pages")
def test_page_size_shrinks_for_large_entries(desk):
    with desk.client(A) as client:
        desk.cluster.messages = 110 * ["x" * 31_250]
        assert [entry.id for entry in client.read(91)] == list(range(91, 111))
        assert limits_of(desk.cluster) == [100, 3, 1]  # the first page was cut off after 512 KiB
        assert [entry.id for entry in client.read(page=108)] == list(range(1, 111))
        assert limits_of(desk.cluster)[:2] == [108, 94]


@pytest.mark.usefixtures("_small_pages")
def test_an_entry_that_is_larger_than_a_page_is_read_alone(desk):
    huge = "x" * 560_000
    desk.cluster.messages = [huge, "small", huge]
    with desk.client(A) as client:
        assert [entry.message for entry in client.read()] == [huge, "small", huge]
    assert limits_of(desk.cluster) == [100, 1, 1, 1]


def test_read_fails_over_without_missing_entries(desk):
    desk.cluster.messages = messages(6)
    desk.cluster.behind[B] = 4
    with desk.client() as client:
        pages = client.read(page=2, timeout=0)
        assert list(islice(pages, 2)) == entries(1, 2)
        desk.cluster.always[A] = refuse
        assert list(pages) == entries(3, 4, 5, 6)
    assert desk.cluster.asked()[-1].startswith("GET c/logs?from=5")


def test_a_client_reads_what_it_wrote_at_a_node_that_is_behind(desk):
    desk.cluster.behind[B] = 1
    with desk.client(B, A, reads_at=B) as client:
        client.append("m1")
        assert list(client.read(timeout=0)) == entries(1)
        assert client.get(1, timeout=0) == Entry(1, "m1")
    assert desk.cluster.asked()[4:6] == [
        "GET b/logs?limit=100&min_id=1&timeout=0.0",
        "GET a/logs?limit=100&min_id=1&timeout=0.0",
    ]


def test_a_client_gets_what_it_wrote_at_a_node_that_is_behind(desk):
    desk.cluster.messages = ["m1", "m2"]
    desk.cluster.behind[B] = 1
    with desk.client(B, A, reads_at=B) as client:
        client.append("m3")
        assert client.get(3, timeout=0) == Entry(3, "m3")
        desk.cluster.behind[A] = 3
        assert client.get(1, timeout=0) == Entry(1, "m1")


def test_read_raises_not_fresh_when_every_node_is_behind(desk):
    desk.cluster.messages = ["m1"]
    with desk.client() as client, pytest.raises(NotFreshError) as caught:
        client.get(1, min_id=9, timeout=0)
    assert caught.value.committed_id == 1


def test_read_of_trimmed_entries_raises_instead_of_skipping_them(desk):
    desk.cluster.messages = [f"m{number}" for number in range(1, 6)]
    desk.cluster.first_ids = {A: 3, B: 3}
    with desk.client(A, B) as client:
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
    with desk.client(A, B, C) as client:
        assert client.get(2) == Entry(2, "m2"), "of the node that has it"


def test_acks_and_wait_for_are_sent_to_the_master(desk):
    with desk.client(B) as client:
        client.append("m1")
        assert client.acks(1).is_met
        assert [ack.url for ack in client.wait_for(1, w=3, timeout=5).nodes] == list(URLS)
    asked = [one.partition("&wait=")[0] for one in desk.cluster.asked()[2:]]
    assert asked == ["GET a/logs/1/acks", "GET a/logs/1/acks?w=3"]


def test_status_includes_nodes_discovered_through_the_master(desk):
    desk.cluster.always[C] = refuse
    with desk.client(A) as client:
        status = client.status()
    assert [node.url for node in status.nodes] == [A, B]
    assert status.master is not None
    assert status.master.url == A
    assert list(status.unreachable) == [C]


def test_a_node_with_two_urls_is_one_node(desk):
    with desk.client("http://a:80", A) as client:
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


def test_wrong_arguments_are_refused_before_anything_is_sent(desk):
    with desk.client() as client:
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
        with pytest.raises(ValueError, match="one of from_, last and since"):
            client.read(1, last=2)
    assert desk.cluster.requests == []


def test_read_of_the_last_entries_raises_not_fresh_when_nodes_are_behind(desk):
    behind = respond_with(problem("not-fresh", committed=1))
    desk.cluster.always = dict.fromkeys((A, B, C), behind)
    with desk.client() as client, pytest.raises(NotFreshError):
        list(client.read(last=1, min_id=9, timeout=0))


# --- the client discovers the other nodes from one URL --------------------------------------------


def posts(desk):
    """Return which nodes were sent an append."""
    return [asked[5] for asked in desk.cluster.asked() if asked.startswith("POST")]


@pytest.mark.parametrize("master", [A, B])
def test_append_fails_over_and_is_stored_once(desk, master):
    desk.cluster.master, desk.cluster.is_elected = master, True
    with desk.client(A, is_fresh=True) as client:
        first = client.append("m1")
        desk.cluster.fail(A, break_off)
        desk.cluster.always[A] = refuse
        desk.cluster.master = C
        second = client.append("m2")
        assert (first.id, second.id, second.is_replayed) == (1, 2, True)
    assert desk.cluster.messages == ["m1", "m2"]


def test_read_fails_over_to_a_discovered_node(desk):
    desk.cluster.messages = ["m1"]
    with desk.client(A, is_fresh=True) as client:
        assert client.get(1).message == "m1"
        desk.cluster.always[A] = refuse
        assert client.get(1).message == "m1"


def test_follow_fails_over_to_a_discovered_node(desk):
    desk.cluster.messages = ["m1"]
    with desk.client(A, is_fresh=True) as client:
        entries = client.follow(1)
        assert next(entries).id == 1
        desk.cluster.always[A] = refuse
        desk.cluster.messages.append("m2")
        assert next(entries).id == 2
        entries.close()


def test_discovered_url_is_not_used_when_it_serves_another_log(desk):
    """A node's advertised address may lead to a different machine from the client."""
    desk.cluster.is_elected = True
    with desk.client(A, retry_for=0, is_fresh=True) as client:
        client.append("m1")
        desk.cluster.always[A] = refuse
        desk.cluster.log_ids = {B: "another", C: "another"}
        with pytest.raises(UnreachableError):
            client.append("m2")
    assert posts(desk) == ["a", "a"]


def test_later_appends_go_directly_to_the_master(desk):
    desk.cluster.master, desk.cluster.is_elected = B, True
    with desk.client(A, B) as client:
        for number in range(3):
            client.append(f"m{number}")
    assert posts(desk) == ["a", "b", "b"]


def test_append_leaves_a_stopping_node_immediately(desk):
    desk.cluster.is_elected = True
    with desk.client(A, is_fresh=True) as client:
        client.append("m1")
        desk.cluster.always[A] = respond_with(problem("stopping"))
        client.append("m2")
    assert posts(desk) == ["a", "a", "b"]
