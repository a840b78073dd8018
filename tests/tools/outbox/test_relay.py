"""`replog outbox` between real databases and real nodes."""

import re
import secrets
import shutil
import signal
import time
from contextlib import ExitStack

import pytest

from replog import Client
from replog.client.errors import Problem, TooLargeError
from replog.credentials.tokens import add_token
from replog.testing import free_ports
from replog.tools.outbox.limits import BatchLimits, fetch_limits
from tests.support.cluster import ProcessCluster, call, replog, wait_live
from tests.support.previous_release import extract_previous_release
from tests.support.signals import send_signal
from tests.support.waiting import DEADLINE_S, scaled, wait_until

pytestmark = pytest.mark.xdist_group("outbox")

BLOCK_DELETES = "CREATE TRIGGER block BEFORE DELETE ON {table} BEGIN SELECT RAISE(ABORT, 'no'); END"


def numbers(first, end):
    return [str(number) for number in range(first, end)]


@pytest.mark.parametrize("outbox", ["sqlite", "postgres", "mysql"], indirect=True)
def test_relay_moves_rows_to_the_log(outbox):
    outbox.insert("one", "two")
    outbox.drain()
    assert outbox.stored() == ["one", "two"]


@pytest.mark.slow
def test_relay_moves_a_backlog_of_several_batches_in_order(outbox):
    messages = [*numbers(0, 10_500), "é" * 500_000, "", '{"a": 1.0}']
    outbox.insert(*messages)
    outbox.drain()
    assert outbox.stored() == messages


@pytest.mark.slow
@pytest.mark.parametrize("outbox", ["postgres", "mysql"], indirect=True)
def test_late_commit_is_relayed_and_rollback_is_not(outbox):
    with outbox.connect() as late, outbox.connect() as undone, outbox.relay():
        late.execute("BEGIN")
        late.execute(outbox.insertion("lower id"))
        undone.execute("BEGIN")
        undone.execute(outbox.insertion("rolled back"))
        outbox.insert("higher id")
        outbox.wait_until_empty()
        undone.execute("ROLLBACK")
        late.execute("COMMIT")
        outbox.wait_until_empty()
    assert outbox.stored() == ["higher id", "lower id"]


def test_kill_between_append_and_delete_stores_the_batch_once(sqlite_outbox):
    outbox = sqlite_outbox
    outbox.execute(BLOCK_DELETES)
    outbox.insert("a", "b")
    with outbox.relay():
        outbox.wait_for_output("retrying")
    outbox.execute("DROP TRIGGER block")
    outbox.insert("c")
    outbox.drain()
    outbox.insert("a", "b")  # SQLite gives these new rows the ids of the first two.
    outbox.drain()
    assert outbox.stored() == ["a", "b", "c", "a", "b"]


def test_database_outage_longer_than_the_key_window_stores_the_batch_once(sqlite_outbox, tmp_path):
    outbox = sqlite_outbox
    with ProcessCluster(tmp_path, secondaries=0, master_options=["--key-window", "1"]) as cluster:
        outbox.node = cluster.start_all().master.url
        outbox.execute(BLOCK_DELETES)
        outbox.insert("once")
        with outbox.relay(), Client(outbox.node) as client:
            outbox.wait_for_output("retrying")
            for message in numbers(0, 5):
                client.append(message)
            outbox.execute("DROP TRIGGER block")
            outbox.wait_until_empty()
        assert outbox.stored() == ["once"]


def test_change_to_an_appended_batch_is_reported(sqlite_outbox):
    outbox = sqlite_outbox
    outbox.execute(BLOCK_DELETES)
    outbox.insert("original")
    assert outbox.run("--until-empty").exit_code == 1
    outbox.execute("DROP TRIGGER block")
    outbox.execute("UPDATE {table} SET message = 'edited'")
    result = outbox.run()
    assert (result.exit_code, outbox.count(), outbox.stored()) == (1, 1, ["original"])
    assert "row 1 is already in the log" in result.stderr


@pytest.mark.parametrize(
    "fault",
    [
        "topic = 'b*d'",
        "topic = ''",
        "message = hex(zeroblob(600000))",
        "message = CAST(x'ff' AS text)",
        "batch = ''",
    ],
)
def test_bad_row_is_named_and_holds_back_later_rows_until_corrected(sqlite_outbox, fault):
    outbox = sqlite_outbox
    outbox.remove_row_check()
    outbox.insert("one", "two", "three")
    outbox.execute(f"UPDATE {{table}} SET {fault} WHERE id = 2")
    result = outbox.run()
    assert result.exit_code == 1
    assert "row 2" in result.stderr
    assert "three" not in outbox.stored()
    correction = "topic = '{table}', message = 'two', batch = nullif(batch, '')"
    outbox.execute(f"UPDATE {{table}} SET {correction} WHERE id = 2")
    outbox.drain()
    assert outbox.stored() == ["one", "two", "three"]


def test_row_outside_the_topics_of_the_token_is_named(sqlite_outbox, tmp_path):
    outbox, tokens = sqlite_outbox, str(tmp_path / "tokens")
    add_token(tokens, "nodes", "node")
    settings = {"REPLOG_TOKEN": add_token(tokens, "relay", "append:order-")}
    outbox.insert("one", "two", "three", topic="order-1")
    with ProcessCluster(tmp_path, secondaries=0, master_options=["--tokens", tokens]) as cluster:
        options = ["--table", outbox.name, "--url", cluster.start_all().master.url, "--until-empty"]
        for topic, status in [("'user-1'", 1), ("NULL", 1), ("'order-2'", 0)]:
            outbox.execute(f"UPDATE {{table}} SET topic = {topic} WHERE id = 2")
            result = replog("outbox", outbox.database, *options, settings=settings)
            assert result.returncode == status, result.stderr
            assert ("refused row 2:" if status else "relayed 3 rows") in result.stderr


@pytest.mark.slow
def test_two_relays_store_each_row_once_while_they_and_the_master_are_killed(outbox, tmp_path):
    small_batches = ["--batch-entries-max", "500"]  # The kills must fall within a backlog.
    with (
        ProcessCluster(
            tmp_path,
            failover=True,
            master_options=small_batches,
            secondary_options=dict.fromkeys(["secondary-1", "secondary-2"], small_batches),
        ) as cluster,
        ExitStack() as stack,
    ):
        cluster.start_all().wait_voting()
        outbox.node = ",".join(cluster.urls)
        relays = [stack.enter_context(outbox.relay()) for _ in range(2)]
        for turn in range(4):
            outbox.insert(*numbers(3000 * turn, 3000 * (turn + 1)))
            backlog = outbox.count()
            wait_until(lambda b=backlog: outbox.count() < max(b, 1), "a batch is relayed")
            relays[turn % 2].kill()
            relays[turn % 2] = stack.enter_context(outbox.relay())
            if turn == 1:
                cluster.kill(cluster.current_master())
        outbox.wait_until_empty()
        assert outbox.stored() == numbers(0, 12_000)


@pytest.mark.slow
def test_rows_stay_until_the_write_concern_is_met(sqlite_outbox, tmp_path, monkeypatch):
    monkeypatch.setattr("replog.tools.outbox.relay.APPEND_TIMEOUT_S", scaled(2.0))
    outbox = sqlite_outbox
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        outbox.node = cluster.start_all().master.url
        outbox.insert("first")
        outbox.drain()
        cluster.kill("secondary-1")
        outbox.insert("second")
        assert outbox.run("--until-empty").exit_code == 4
        assert outbox.count() == 1
        assert outbox.run("--until-empty", "-w", "1").exit_code == 0
        assert outbox.stored() == ["first", "second"]


def test_relay_reconnects_to_postgres_and_exits_cleanly_on_sigterm(postgres_outbox):
    outbox = postgres_outbox
    with outbox.relay() as relay:
        outbox.insert("one")
        outbox.wait_until_empty()
        outbox.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
            "WHERE application_name = 'replog outbox'"
        )
        outbox.insert("two")
        outbox.wait_for_output("resumed")
        outbox.wait_until_empty()
        relay.send_signal(signal.SIGTERM)
        assert relay.wait(DEADLINE_S) == 0
    assert outbox.stored() == ["one", "two"]


def test_delete_without_effect_is_an_error(postgres_outbox):
    outbox = postgres_outbox
    outbox.insert("stays")
    outbox.execute("CREATE RULE keep AS ON DELETE TO {table} DO INSTEAD NOTHING")
    with outbox.relay():
        outbox.wait_for_output("had no effect")
        outbox.execute("DROP RULE keep ON {table}")
        outbox.wait_until_empty()
    assert outbox.stored() == ["stays"]


def test_relay_that_was_paused_between_attempts_does_not_resend_a_finished_batch(
    sqlite_outbox, tmp_path, monkeypatch
):
    outbox, sleep = sqlite_outbox, time.sleep
    with ProcessCluster(tmp_path, secondaries=0, master_options=["--key-window", "1"]) as cluster:

        def pause_while_another_relay_works(seconds):
            monkeypatch.setattr(time, "sleep", sleep)
            cluster.start_all()
            outbox.insert("a", "b", "c")
            with outbox.relay():
                outbox.wait_until_empty()

        outbox.node = cluster.master.url
        outbox.insert("once")
        monkeypatch.setattr(time, "sleep", pause_while_another_relay_works)
        outbox.drain()
        assert outbox.stored() == ["once", "a", "b", "c"]


# --- a batch that waits for its write concern ---------------------------------------------------


@pytest.fixture
def pending(sqlite_outbox, tmp_path):
    """Return a cluster whose secondary is down, and a relay whose second row waits for it."""
    outbox = sqlite_outbox
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        outbox.node = cluster.start_all().master.url
        outbox.insert("first")
        outbox.drain()
        cluster.kill("secondary-1")
        outbox.insert("pending")
        with outbox.relay() as relay:
            outbox.wait_for_output("1 of the 2 required nodes")
            yield cluster, relay


@pytest.mark.slow
def test_pending_batch_is_sent_again_when_a_restored_master_reuses_its_ids(sqlite_outbox, pending):
    outbox, (cluster, relay) = sqlite_outbox, pending
    send_signal(relay, signal.SIGSTOP)
    cluster.kill("master")
    shutil.rmtree(cluster.master.data)
    cluster.start("secondary-1")
    # If it was killed before it stored its first commit index, it needs a master to become ready.
    wait_live(cluster, "secondary-1")
    restored = replog("restore", "--from", cluster.urls[1], cluster.master.data)
    assert restored.returncode == 0, restored.stderr
    cluster.start("master")
    with Client(outbox.node) as client:
        client.append_many(["another writer"] * 3)
    relay.send_signal(signal.SIGCONT)
    outbox.wait_until_empty()
    assert outbox.stored() == ["first", "pending"]


@pytest.mark.slow
def test_pending_batch_is_sent_again_when_it_is_trimmed(sqlite_outbox, pending):
    outbox, (cluster, _) = sqlite_outbox, pending
    with Client(outbox.node) as client:
        ids = [client.append("x" * 1_000_000, w=1).id for _ in range(20)]
    trimmed = replog("trim", "--to", ids[-1], "--yes", "--url", outbox.node)
    assert trimmed.returncode == 0, trimmed.stderr
    wait_until(lambda: outbox.stored() == ["pending"], "it is resent", explain=outbox.output)
    cluster.start("secondary-1")
    outbox.wait_until_empty()


@pytest.mark.slow
def test_pending_batch_is_finished_when_the_missing_node_is_removed(sqlite_outbox, pending):
    outbox, (cluster, _) = sqlite_outbox, pending
    cluster.kill("master")
    cluster.master.options = ()
    cluster.start("master")
    outbox.wait_until_empty()
    assert outbox.stored() == ["first", "pending"]


# --- size limits --------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def strict_node(tmp_path_factory):
    limits = [
        "--batch-entries-max",
        "7",
        "--batch-bytes-max",
        "1000",
        "--message-bytes-max",
        "2000",
    ]
    directory = tmp_path_factory.mktemp("strict")
    with ProcessCluster(directory, secondaries=0, master_options=limits) as cluster:
        yield cluster.start_all().master.url


def test_limits_come_from_the_first_node_that_responds(strict_node):
    with Client([f"http://127.0.0.1:{free_ports(1)[0]}", strict_node]) as client:
        assert fetch_limits(client) == BatchLimits(7, 1000, 2000)


@pytest.mark.slow
@pytest.mark.parametrize(
    "messages",
    [numbers(0, 30), ['"' * 100 + number for number in numbers(0, 30)], ["a", "b" * 2000, "c"]],
    ids=["many rows", "escapes exceed the body limit", "one message exceeds the body limit"],
)
def test_rows_arrive_once_and_in_order_under_low_limits(outbox, strict_node, messages):
    outbox.node = strict_node
    outbox.insert(*messages)
    outbox.drain()
    assert outbox.stored() == messages


@pytest.mark.slow
@pytest.mark.parametrize("outbox", ["sqlite", "postgres"], indirect=True)
def test_relay_shares_its_table_with_one_of_the_previous_release(outbox, strict_node):
    outbox.node = strict_node
    messages = ['"' * 100 + number for number in numbers(0, 400)]  # The escapes cause splits.
    with outbox.relay(source=extract_previous_release()) as old, outbox.relay() as new:
        wait_until(lambda: outbox.output().count("relaying from") == 2, "both relays have started")
        outbox.insert(*messages)
        outbox.wait_until_empty()
        assert (old.poll(), new.poll()) == (None, None), outbox.output()
    assert outbox.stored() == messages


def test_batch_that_was_claimed_under_higher_limits_is_split(outbox, strict_node):
    outbox.node = strict_node
    outbox.insert(*numbers(0, 50))
    outbox.execute(f"UPDATE {{table}} SET batch = 'outbox-{secrets.token_hex(12)}'")
    outbox.drain()
    assert outbox.stored() == numbers(0, 50)


def test_rows_before_an_oversized_message_are_delivered(sqlite_outbox, strict_node):
    outbox = sqlite_outbox
    outbox.node = strict_node
    outbox.insert("before", "x" * 2001, "after")
    result = outbox.run()
    assert (result.exit_code, outbox.stored()) == (1, ["before"])
    assert "refused row 2:" in result.stderr


def test_stored_batch_is_not_stored_again_in_parts_after_a_limit_is_lowered(
    sqlite_outbox, node, monkeypatch
):
    outbox, append_many = sqlite_outbox, Client.append_many

    def append_at_most_two(client, messages, **options):
        if len(messages) > 2:
            raise TooLargeError(Problem("too-large", 413, "", "", is_retryable=False, url=node))
        return append_many(client, messages, **options)

    outbox.execute(BLOCK_DELETES)
    outbox.insert(*numbers(0, 8))
    assert outbox.run("--until-empty").exit_code == 1
    outbox.execute("DROP TRIGGER block")
    with monkeypatch.context() as lowered:
        lowered.setattr(Client, "append_many", append_at_most_two)
        result = outbox.run("--until-empty")
    assert (result.exit_code, "raise the limit" in result.stderr) == (1, True), result.stderr
    outbox.drain()
    assert outbox.stored() == numbers(0, 8)


# --- stalls and metrics -------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("lock", ["UPDATE {} SET topic = topic", "ALTER TABLE {} ADD extra text"])
def test_lock_of_another_transaction_is_reported(outbox, short_timeouts, lock):
    if outbox.is_mysql and lock.startswith("ALTER"):
        lock = "LOCK TABLES {} READ"  # As mysqldump does. An ALTER would commit at once.
    outbox.insert("waits")
    with outbox.connect() as other:
        other.execute("BEGIN")
        other.execute(lock.format(outbox.name))
        result = outbox.run("--until-empty")
        other.execute("ROLLBACK")
    assert result.exit_code == 1
    assert re.search("(holds a lock|is locked).*; retrying", result.stderr), result.stderr


def test_relay_follows_a_replaced_sqlite_file_and_says_so(sqlite_outbox, tmp_path):
    outbox, restored = sqlite_outbox, tmp_path / "restored.db"
    outbox.insert("restored")
    outbox.execute(f"VACUUM INTO '{restored}'")
    outbox.execute("DELETE FROM {table}")
    with outbox.relay():
        outbox.wait_for_output("relaying from")
        restored.replace(outbox.database.removeprefix("sqlite:"))
        outbox.wait_for_output("was replaced")
        outbox.wait_until_empty()
    assert outbox.stored() == ["restored"]


def test_metrics_show_the_backlog_during_an_outage_and_the_recovery(sqlite_outbox, tmp_path):
    outbox, [port] = sqlite_outbox, free_ports(1)
    url = f"http://127.0.0.1:{port}/metrics"

    def metrics():
        lines = re.findall(r"^replog_outbox_(\w+) (.*)", call("GET", url).text, re.MULTILINE)
        return {name: float(value) for name, value in lines}

    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        outbox.node = cluster.master.url
        outbox.insert("a", "b")
        with outbox.relay("--metrics-port", str(port)):
            outbox.wait_for_output("retrying")
            assert metrics()["oldest_row_age_seconds"] > 0
            assert (
                metrics().items()
                >= {"backlog_rows": 2, "up": 0, "last_poll_timestamp_seconds": 0}.items()
            )
            recovery_time = time.time()
            cluster.start_all()
            healthy = {"backlog_rows": 0, "oldest_row_age_seconds": 0, "up": 1}
            wait_until(lambda: metrics().items() >= healthy.items(), "the relay has recovered")
            assert recovery_time <= metrics()["last_poll_timestamp_seconds"] <= time.time()
