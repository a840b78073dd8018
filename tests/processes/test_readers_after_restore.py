"""A reader that follows the advice after a restore, or whose cursor was kept, skips no entry."""

import re
import sqlite3
from contextlib import closing
from itertools import islice
from types import SimpleNamespace

import pytest

from replog import Client, OtherLogError, UnknownIdError
from replog.credentials.tokens import add_token
from tests.support.certificates import Authority
from tests.support.cluster import MASTER, S1, ProcessCluster, replog
from tests.support.lost_entries import advised_checkpoint
from tests.support.previous_release import MixedCluster
from tests.support.variants import BOTH_MODES
from tests.support.waiting import DEADLINE_S, scaled

RESTORED = [f"restored {entry_id}" for entry_id in range(1, 7)]
LOST = ["lost 7", "lost 8"]
NEW = ["new 7", "new 8", "new 9"]
BEHIND_ID, END_ID, AHEAD_ID = 3, 6, 8
REFUSAL_RETRY_S = scaled(1.0)
"""A client retries a refused position for this long, in case the failed node has the old log."""


class Inbox:
    """An exactly-once consumer's database."""

    def __init__(self, directory, name):
        self.name = name
        self._path = directory / f"{name}.db"
        self.execute("CREATE TABLE work (message TEXT)")

    def execute(self, statement):
        with closing(sqlite3.connect(self._path)) as database, database:
            return [row[0] for row in database.execute(statement)]

    @property
    def messages(self):
        return self.execute("SELECT message FROM work")

    def catch_up(self, client, **options):
        def handle(entry, database):
            database.execute("INSERT INTO work VALUES (?)", [entry.message])

        with closing(sqlite3.connect(self._path)) as database:
            client.consume_exactly_once(
                self.name, handle, transaction=lambda: database, until_now=True, **options
            )


class IdInbox:
    """An exactly-once consumer that stores a plain id, which does not name its log."""

    def __init__(self, name):
        self.name = name
        self.last_id = 0
        self.messages = []

    def catch_up(self, client):
        def handle(entry):
            self.last_id = entry.id
            self.messages.append(entry.message)

        client.consume(self.name, handle, after=lambda: self.last_id, until_now=True)


def restore_with_loss(cluster, connect, directory, *options, settings=None):
    """Lose the last entries in a restore, and return the positions of the old log's readers."""
    inboxes = {name: Inbox(directory, name) for name in ("behind", "quiet", "ahead")}
    inboxes |= {name: IdInbox(name) for name in ("id_behind", "id_at_end", "id_ahead", "id_moved")}
    with connect() as client:
        for message in RESTORED[:BEHIND_ID]:
            client.append(message, topic="early")
        inboxes["behind"].catch_up(client)
        inboxes["quiet"].catch_up(client, topic="early")
        for name in ("id_behind", "id_ahead", "id_moved"):
            inboxes[name].catch_up(client)
        for message in RESTORED[BEHIND_ID:]:
            client.append(message)
        inboxes["id_at_end"].catch_up(client)
        master_url = cluster.url(cluster.current_master())
        backup = replog("backup", directory / "backup", "--url", master_url, settings=settings)
        assert backup.returncode == 0, backup.stderr
        client.append_many(LOST)
        inboxes["ahead"].catch_up(client)
        inboxes["id_ahead"].catch_up(client)
        suffix = next(client.read(after=0)).checkpoint.partition("-")[2]
    for node in cluster.nodes:
        cluster.kill(node)
        cluster.empty(node)
    restored = replog("restore", "--from", directory / "backup", cluster.master.data, *options)
    assert restored.returncode == 0, restored.stderr
    cluster.start_all()
    with connect() as client:
        client.append_many(NEW, w="all")
    return SimpleNamespace(cluster=cluster, connect=connect, suffix=suffix, **inboxes)


def messages(entries, count=None):
    return [entry.message for entry in islice(entries, count)]


# --- with --keep-cursors --------------------------------------------------------------------------


@pytest.fixture(scope="module")
def kept(tmp_path_factory):
    """A restored cluster with TLS and tokens, whose first master has failed since."""
    directory = tmp_path_factory.mktemp("kept")
    authority = Authority(directory / "tls")
    authority.certify("IP:127.0.0.1")
    tokens = str(directory / "tokens")
    add_token(tokens, "nodes", "node")
    token = add_token(tokens, "tester", "admin")
    limited_token = add_token(tokens, "limited", "read:early")
    with ProcessCluster(directory, failover=True, token=token, authority=authority) as cluster:
        for node in cluster.node.values():
            node.options += ("--tokens", tokens)
        cluster.start_all().wait_voting()

        def connect(retry_for=DEADLINE_S, token=token):
            return Client(cluster.urls, token=token, ca=authority.file, retry_for=retry_for)

        settings = {"REPLOG_TOKEN": token, "SSL_CERT_FILE": str(authority.file)}
        log = restore_with_loss(cluster, connect, directory, "--keep-cursors", settings=settings)
        cluster.wait_voting()
        cluster.kill(cluster.current_master())
        cluster.wait_for_master()
        log.limited_token = limited_token
        log.settings = settings
        yield log


@pytest.mark.parametrize("method", [Client.read, Client.follow])
def test_token_for_one_topic_continues_from_a_kept_checkpoint(kept, method):
    with kept.connect(token=kept.limited_token) as client:
        entries = method(client, after=f"{1:015}-{kept.suffix}", topic="early")
        assert next(entries).message == RESTORED[1]


@pytest.mark.parametrize("last_id", [0, BEHIND_ID, END_ID])
def test_kept_position_continues_with_the_next_entry(kept, last_id):
    expected = [*RESTORED, *NEW][last_id:]
    cursor = f"{last_id + 1}-{kept.suffix}"
    checkpoint = f"{last_id:015}-{kept.suffix}"
    with kept.connect() as client:
        assert messages(client.read(cursor)) == expected
        assert messages(client.read(after=checkpoint)) == expected
        assert messages(client.follow(cursor), len(expected)) == expected
        assert messages(client.follow(after=checkpoint), len(expected)) == expected


@pytest.mark.parametrize("method", [Client.read, Client.follow])
def test_position_after_a_lost_entry_is_refused_although_its_id_exists_again(kept, method):
    lost_id = END_ID + 1
    with kept.connect(REFUSAL_RETRY_S) as client:
        with pytest.raises(OtherLogError):
            next(method(client, f"{lost_id + 1}-{kept.suffix}"))
        with pytest.raises(OtherLogError):
            next(method(client, after=f"{lost_id:015}-{kept.suffix}"))


def test_consumer_starts_at_a_kept_cursor_but_not_after_a_lost_entry(kept):
    entries = []
    with kept.connect(REFUSAL_RETRY_S) as client, pytest.raises(OtherLogError):
        client.consume("new", entries.append, if_new=f"{END_ID + 2}-{kept.suffix}", until_now=True)
    with kept.connect() as client:
        client.consume("new", entries.append, if_new=f"{END_ID + 1}-{kept.suffix}", until_now=True)
    assert messages(entries) == NEW


def test_exactly_once_consumer_that_was_behind_needs_only_a_restart(kept):
    with kept.connect() as client:
        kept.behind.catch_up(client)
    assert kept.behind.messages == [*RESTORED, *NEW]


def test_exactly_once_consumer_that_has_processed_lost_entries_stops(kept):
    with kept.connect(REFUSAL_RETRY_S) as client, pytest.raises(OtherLogError):
        kept.ahead.catch_up(client)
    assert kept.ahead.messages == [*RESTORED, *LOST]


@pytest.mark.parametrize("name", ["id_behind", "id_at_end"])
def test_consumer_with_the_plain_id_of_a_restored_entry_continues(kept, name):
    inbox = getattr(kept, name)
    with kept.connect() as client:
        inbox.catch_up(client)
    assert inbox.messages == [*RESTORED, *NEW]


def test_consumer_with_the_plain_id_of_a_lost_entry_stops_until_it_goes_back(kept):
    inbox = kept.id_ahead
    with kept.connect() as client:
        with pytest.raises(UnknownIdError, match="may have been lost") as refusal:
            inbox.catch_up(client)
        advice = re.search(r"stored before the recovery.* or (\d+) if", str(refusal.value))
        inbox.last_id = int(advice[1])
        inbox.catch_up(client)
    assert inbox.messages == [*RESTORED, *LOST, *NEW]


def test_consumer_whose_plain_id_was_moved_to_a_new_entry_can_keep_that_id(kept):
    inbox = kept.id_moved
    inbox.last_id = AHEAD_ID
    with kept.connect() as client:
        with pytest.raises(UnknownIdError) as refusal:
            inbox.catch_up(client)
        advice = re.search(r"from after the recovery.* `replog (.*)`", str(refusal.value))
        url = kept.cluster.url(kept.cluster.current_master())
        deleted = replog(*advice[1].split(), "--url", url, settings=kept.settings)
        assert deleted.returncode == 0, deleted.stderr
        inbox.catch_up(client)
    assert inbox.messages == [*RESTORED[:BEHIND_ID], "new 9"]


def test_consumer_with_a_plain_id_continues_after_an_erasure(tmp_path):
    inbox = IdInbox("mailer")
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        cluster.start_all()
        with Client(cluster.urls) as client:
            client.append_many(["secret", "public"])
            inbox.catch_up(client)
        cluster.stop(MASTER)
        erase = ("erase", cluster.master.data, tmp_path / "archive", "--contains", "secret")
        code = re.search(r"--confirm (\w+)", replog(*erase).stderr)[1]
        assert replog(*erase, "--confirm", code).returncode == 0
        cluster.empty(MASTER)
        assert (
            replog("restore", "--from", tmp_path / "archive", cluster.master.data).returncode == 0
        )
        cluster.start_all()
        with Client(cluster.urls) as client:
            client.append("new")
            inbox.catch_up(client)
    assert inbox.messages == ["secret", "public", "new"]


def test_quiet_consumer_renews_its_checkpoint_before_a_trim_can_expire_it(kept):
    with kept.connect() as client:
        kept.quiet.catch_up(client, topic="early")
        suffix = next(client.read(after=0)).checkpoint.partition("-")[2]
    stored = kept.quiet.execute("SELECT checkpoint FROM replog_checkpoints")
    assert stored == [f"{BEHIND_ID:015}-{suffix}"]
    assert suffix != kept.suffix


@pytest.mark.slow
@BOTH_MODES
def test_previous_release_serves_a_kept_log_and_lets_no_reader_skip(tmp_path, failover):
    with MixedCluster(tmp_path, previous=[S1], failover=failover) as cluster:
        cluster.start_all()
        settings = cluster.client_settings
        log = restore_with_loss(
            cluster, cluster.client, tmp_path, "--keep-cursors", settings=settings
        )
        cluster.wait_for_equal_logs()
        for node in cluster.nodes:
            kept = cluster.request(node, "GET", f"/logs?from={BEHIND_ID + 1}-{log.suffix}")
            assert [entry["message"] for entry in kept.json()] == [*RESTORED, *NEW][BEHIND_ID:]
            lost = cluster.request(node, "GET", f"/logs?from={AHEAD_ID + 1}-{log.suffix}")
            assert lost.status_code == 409


# --- without the option ---------------------------------------------------------------------------


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    directory = tmp_path_factory.mktemp("plain")
    with ProcessCluster(directory, secondaries=0) as cluster:
        cluster.start_all()
        yield restore_with_loss(cluster, lambda: Client(cluster.urls), directory)


@pytest.mark.parametrize("method", [Client.read, Client.follow])
@pytest.mark.parametrize("last_id", [BEHIND_ID, END_ID, AHEAD_ID])
def test_every_reader_is_refused_and_continues_at_the_named_position(plain, method, last_id):
    expected = [*RESTORED[last_id:], *NEW]
    with plain.connect() as client:
        with pytest.raises(OtherLogError, match="replog restore") as raised:
            next(method(client, f"{last_id + 1}-{plain.suffix}"))
        assert messages(client.read(raised.value.resume)) == expected
        assert messages(client.read(after=advised_checkpoint(raised.value))) == expected


@pytest.mark.parametrize(
    ("name", "expected"), [("behind", [*RESTORED, *NEW]), ("ahead", [*RESTORED, *LOST, *NEW])]
)
def test_exactly_once_consumer_continues_with_the_checkpoint_that_its_error_advises(
    plain, name, expected
):
    inbox = getattr(plain, name)
    with plain.connect() as client:
        with pytest.raises(OtherLogError) as raised:
            inbox.catch_up(client)
        statement = raised.value.consequence.partition(": ")[2]
        assert f"SET checkpoint = '{advised_checkpoint(raised.value)}'" in statement
        inbox.execute(statement)
        inbox.catch_up(client)
    assert inbox.messages == expected
