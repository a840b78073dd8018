"""`after` and `to`: a read returns all that was asked for, or raises."""

import pytest

from replog import Client, OtherLogError, TrimmedError, UnknownIdError
from replog.client.iterators import iterate_blocking
from replog.client.results import parse_cursor
from replog.credentials.tokens import add_token
from tests.client.both_clients import follow
from tests.client.fake_cluster import URLS, entries, line, messages, stream
from tests.support.certificates import Authority
from tests.support.cluster import MASTER, ProcessCluster
from tests.support.patched import patch
from tests.support.tools import needs
from tests.support.waiting import wait_until

FILTERS = [{}, {"topic": "*"}, {"contains": "m"}]


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    """A node with the entries m1 to m300. Those with even ids have the topic `even`."""
    with ProcessCluster(tmp_path_factory.mktemp("log"), secondaries=0) as cluster:
        with Client(cluster.start_all().urls) as client:
            client.append_many(messages(300), topics=150 * [None, "even"])
        yield cluster.urls[0]


def ids(found):
    return [entry.id for entry in found]


@pytest.mark.parametrize("filters", FILTERS)
@pytest.mark.parametrize("beginning", [0, ""])
def test_read_and_follow_resume_after_an_id_or_a_checkpoint(url, make_client, beginning, filters):
    with make_client(url) as client, make_client(url) as other:
        found = list(client.read(after=beginning, **filters))
        assert ids(found) == list(range(1, 301))
        assert follow(client, 1, after=beginning, **filters) == found[:1]
        assert list(other.read(after=found[-1].checkpoint, **filters)) == []
        for after in (298, found[297].checkpoint):
            assert ids(other.read(after=after, **filters)) == [299, 300]
            assert follow(other, 1, after=after, **filters)[0].checkpoint == found[298].checkpoint


def test_consumer_takes_over_from_a_read(url):
    with Client(url) as client:
        found = list(client.read(after=0, to=295, topic="even"))
        client.consume(
            "model", found.append, topic="even", after=lambda: found[-1].checkpoint, until_now=True
        )
        expected = [entry.checkpoint for entry in client.read(after=0, topic="even")]
    assert ids(found) == list(range(2, 301, 2))
    assert [entry.checkpoint for entry in found] == expected


@pytest.mark.parametrize("filters", FILTERS)
@pytest.mark.parametrize(
    ("bounds", "expected"),
    [
        ({"to": 250}, range(1, 251)),
        ({"to": 9, "from_": 3, "page": 2}, range(3, 10)),
        ({"to": 250, "last": 120}, range(131, 251)),
        ({"to": 999, "after": 298}, [299, 300]),
        ({"to": 5, "after": 7}, []),
        ({"to": 0}, []),
        ({"to": 0, "after": 0}, []),
        ({"limit": 0, "after": 7}, []),
        ({"limit": 2, "after": 7, "until": "2200-01-01"}, [8, 9]),
    ],
)
def test_read_ends_at_to_and_its_cursor_skips_nothing(url, bounds, expected, filters):
    with Client(url) as client:
        reading = client.read(**bounds, **filters)
        assert ids(reading) == list(expected)
        last_id = max(expected, default=bounds.get("after", 0))
        assert parse_cursor(reading.place)[0] == last_id + 1


@pytest.mark.parametrize("method", ["read", "follow"])
@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"after": "000000000000001-00000000"}, OtherLogError),
        ({"after": "000000000000301-00000000"}, OtherLogError),
        ({"after": 301}, UnknownIdError),
        ({"after": "2-1f3a9c2b"}, TypeError),
        ({"after": True}, TypeError),
        ({"after": -1}, ValueError),
        ({"after": 0, "from_": 1}, ValueError),
        ({"from_": "000000000000001-1f3a9c2b"}, ValueError),
        ({"to": "2-1f3a9c2b"}, TypeError),
    ],
)
def test_position_that_is_not_in_this_log_is_refused(url, make_client, method, arguments, error):
    with make_client(url) as client, pytest.raises(error):
        next(getattr(client, method)(**arguments))


def test_read_avoids_a_node_that_is_behind_the_caller(harness):
    harness.cluster.messages = messages(5)
    harness.cluster.behind[URLS[0]] = 4
    harness.cluster.statuses[URLS[0]] = "no-master"
    with harness.client() as client:
        assert list(client.read(after=3)) == entries(4, 5)


def test_follow_notices_a_trim_just_before_its_stream_opens(harness):
    def trim_and_stream(cluster, request):
        cluster.first_ids = dict.fromkeys(URLS, 3)
        return stream(line(3))(cluster, request)

    harness.cluster.fail(URLS[0], trim_and_stream)
    with harness.client() as client, pytest.raises(TrimmedError):
        follow(client, 1, after=0)
    assert harness.cluster.open_streams == 0


@pytest.mark.slow
def test_trim_overtakes_a_streamed_read_and_a_search_without_matches(tmp_path, monkeypatch):
    monkeypatch.setattr("replog.client.reading.read_ahead.PAUSE_S_MAX", float("inf"))
    monkeypatch.setattr("replog.client.reading.pagination.SCAN_FOR_S", 0)
    with ProcessCluster(tmp_path, secondaries=0) as cluster, Client(cluster.urls) as client:
        patch(cluster.master, "small_segments")
        cluster.start_all()
        for _ in range(40):  # This is more than the buffers of a connection hold.
            client.append_many(100 * ["x" * 10_000], topic="a")
        streamed = client.read(after=0, topic="a")
        found = [next(streamed) for _ in range(101)]  # The second page opens the stream.
        search = iterate_blocking(client.calls.read(after=0, contains="y"))
        assert next(page for page in search if page.progress).position < 3901
        assert cluster.request(MASTER, "POST", "/trim", body='{"to":3901}').is_success
        wait_until(lambda: client.status().master.first_id == 3901, "it is trimmed")
        with pytest.raises(TrimmedError):
            found.extend(streamed)
        assert ids(found) == list(range(1, len(found) + 1))
        with pytest.raises(TrimmedError):
            list(search)


@needs("openssl")
def test_limited_token_notices_a_trim_and_resumes_after_a_failover(tmp_path):
    authority, tokens = Authority(tmp_path / "tls"), str(tmp_path / "tokens")
    authority.certify("IP:127.0.0.1")
    add_token(tokens, "nodes", "node")
    admin, token = add_token(tokens, "ops", "admin"), add_token(tokens, "a", "read:a/,append:a/")
    options = ["--tokens", tokens]
    with (
        ProcessCluster(
            tmp_path,
            failover=True,
            master_options=options,
            secondary_options={"secondary-1": options, "secondary-2": options},
            token=admin,
            authority=authority,
        ) as cluster,
        Client(cluster.urls, token=token, ca=authority.file) as client,
        Client(cluster.urls, token=token, ca=authority.file) as other,
    ):
        for node in cluster.node.values():
            patch(node, "small_segments")
        cluster.start_all().wait_voting()
        for _ in range(6):
            client.append("x" * 100_000, topic="a/1", w="all")
        checkpoints = [entry.checkpoint for entry in client.read(after=0, topic="a/1")]
        overtaken = client.read(after=0, topic="a/1", page=1)
        assert next(overtaken).id == 1
        assert cluster.request(
            cluster.current_master(), "POST", "/trim", body='{"to":5}'
        ).is_success
        wait_until(lambda: {one.first_id for one in client.status().nodes} == {5}, "it is trimmed")

        with pytest.raises(TrimmedError):
            next(overtaken)
        for method in (client.read, client.follow):
            for filters in ({"topic": "a/1"}, {"topic": "a/2"}, {"topic": "a/*", "contains": "y"}):
                for after in (0, checkpoints[2]):
                    with pytest.raises(TrimmedError) as raised:
                        next(method(after=after, **filters))
                    assert raised.value.first_id == 5
        for until in ("2000-01-01", "2200-01-01"):
            with pytest.raises(TrimmedError):
                next(client.read(after=0, topic="a/1", until=until))
        assert ids(client.read(1, topic="a/1")) == [5, 6]

        cluster.kill(cluster.current_master())
        assert ids(follow(other, 2, after=checkpoints[3], topic="a/1")) == [5, 6]
        assert ids(other.read(after=checkpoints[3], topic="a/1")) == [5, 6]
