"""`consume` in both clients and the CLI, against one cluster with failover and tokens."""

import asyncio
import json
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from itertools import count

import httpx2
import msgspec
import pytest

from replog import AsyncClient, Client, ClosedError, NotAllowedError, OtherLogError, RequestError
from replog.credentials.tokens import add_token
from tests.cli.runner import invoke
from tests.support.cluster import S1, S2, ProcessCluster, call, clean_environment
from tests.support.waiting import DEADLINE_S, wait_until

ROLES = {"node": "node", "admin": "admin", "shop": "read:t,consume", "other": "read:t,append:t"}
NUMBERS = count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("consumers")
    tokens = {name: add_token(str(directory / "tokens"), name, ROLES[name]) for name in ROLES}
    options = ["--tokens", str(directory / "tokens")]
    secondaries = {S1: options, S2: options}
    with ProcessCluster(
        directory,
        failover=True,
        master_options=options,
        secondary_options=secondaries,
        token=tokens["admin"],
    ) as started:
        started.start_all().wait_voting()
        started.tokens = tokens
        yield started


@pytest.fixture
def client(cluster):
    with Client(cluster.urls, token=cluster.tokens["admin"]) as connected:
        yield connected


@pytest.fixture
def environment(cluster):
    return {"REPLOG_TOKEN": cluster.tokens["admin"], "REPLOG_URL": ",".join(cluster.urls)}


@pytest.fixture
def name(client):
    """The name of a new consumer, and of a topic with the entries a, b and c."""
    consumer_name = f"t{next(NUMBERS)}."
    client.append_many(list("abc"), topic=consumer_name, w="majority")
    return consumer_name


def consumer_state(client, name):
    return next((one for one in client.consumers() if one.name == name), None)


@contextmanager
def running(client, name, handle, **options):
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        try:
            yield pool.submit(client.consume, name, handle, topic=name, stop=stop, **options)
        finally:
            stop.set()


async def async_handler(entry):
    pass


def generator_handler(entry):
    yield entry


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"handle": async_handler}, "async"),
        ({"handle": generator_handler}, "yield"),
        ({"handle": lambda: None}, "cannot call handle"),
        ({"topic": "*.paid"}, "topic"),
        ({"after": lambda: "3"}, "after"),
        *(({"if_new": bad}, "if_new") for bad in (-1, True, 1.5, "soon", "2026-99-99")),
    ],
)
def test_invalid_argument_is_refused_before_the_consumer_exists(client, options, cause):
    with pytest.raises((TypeError, ValueError), match=cause):
        client.consume("refused", **{"handle": print, "until_now": True, **options})
    assert consumer_state(client, "refused") is None


def test_client_refuses_a_future_time_only_where_it_would_set_an_offset(client, name):
    start = datetime.now(UTC) + timedelta(days=2)
    seen = []
    with pytest.raises(ValueError, match=r"if_new: \S+ is in the future"):
        client.consume(name, seen.append, topic=name, if_new=start, until_now=True)
    assert consumer_state(client, name) is None
    client.set_consumer(name, timedelta(days=2))
    with pytest.raises(ValueError, match=r"from_: \S+ is in the future"):
        client.set_consumer(name, start)
    client.consume(name, seen.append, topic=name, if_new=start, until_now=True)
    assert [entry.message for entry in seen] == list("abc")


@pytest.mark.parametrize(
    ("start", "exit_code"),
    [("2999-12-20", 2), ("2999-12-20T08:00:00+02:00", 2), ("now", 0), ("0s", 0)],
)
def test_commands_refuse_a_future_time_only_where_it_would_set_an_offset(
    client, environment, name, start, exit_code
):
    job = ["consume", name, "--topic", name, "--if-new", start, "--until-now", "--", "true"]
    for command in (job, ["consumers", "set", name, "--from", start]):
        assert invoke(*command, env=environment).exit_code == exit_code
        assert (consumer_state(client, name) is None) is bool(exit_code)
    client.set_consumer(name, "start")
    assert invoke(*job, env=environment).exit_code == 0
    assert consumer_state(client, name).lag == 0


@pytest.mark.slow
@pytest.mark.parametrize("is_time", [False, True])
def test_reset_passes_the_entries_that_the_listed_node_lacks(tmp_path, is_time):
    with ProcessCluster(tmp_path, secondaries=2) as cluster:
        master, lagging, _ = cluster.start_all().urls
        with Client(master) as client:
            client.append("first", w="all")
            assert call("PUT", f"{lagging}/delay", body='{"seconds": 600}').is_success
            last = client.get(client.append("second", w="majority").id, details=True)
            start = (last.time + timedelta(milliseconds=1)).isoformat() if is_time else "now"
            reset = ["consumers", "set", "mailer", "--from", start]
            assert invoke(*reset, env={"REPLOG_URL": f"{lagging},{master}"}).exit_code == 0
            assert consumer_state(client, "mailer").handled_id == last.id


def test_handler_that_returns_a_coroutine_is_refused_at_the_first_entry(client, name):
    with pytest.raises(TypeError, match="awaitable"):
        client.consume(name, lambda entry: async_handler(entry), until_now=True)  # noqa: PLW0108
    assert consumer_state(client, name).handled_id == 0


@pytest.mark.slow
def test_limited_token_consumes_its_prefix_through_a_secondary_and_owns_the_consumer(cluster, name):
    seen, url, tokens = [], cluster.urls[1], cluster.tokens
    with Client(url, token=tokens["shop"]) as shop:
        start = datetime(2020, 1, 1, tzinfo=UTC)
        shop.consume(name, seen.append, topic=f"{name}*", if_new=start, until_now=True)
        assert [(one.message, one.by) for one in seen] == [(text, "admin") for text in "abc"]
        assert seen[0].time > start
        shop.set_consumer(name, "start")
        with pytest.raises(NotAllowedError):
            shop.consume("everything", print, until_now=True)
    headers = {"Authorization": f"Bearer {tokens['other']}", "Replog-Caller": "unlimited:shop"}
    for url in cluster.urls:
        moved = httpx2.put(f"{url}/consumers/{name}", json={"handled_id": 1}, headers=headers)
        assert moved.status_code == 403
        assert httpx2.get(f"{url}/logs?topic=*&limit=1", headers=headers).status_code == 403


def test_after_that_returns_none_starts_from_the_beginning(client, name):
    seen = []
    for _ in range(2):
        client.consume(name, seen.append, topic=name, after=lambda: None, until_now=True)
    assert [one.message for one in seen] == list("abcabc")


def test_after_resumes_from_a_checkpoint_or_its_id(client, name):
    client.append_many(list("defghijkl"), topic=name)
    seen = []
    client.consume(name, seen.append, topic=name, after=lambda: "", until_now=True)
    checkpoints = [entry.checkpoint for entry in seen]
    assert checkpoints == sorted(set(checkpoints))
    for value in (seen[9].checkpoint, seen[9].id):
        rest = []
        client.consume(name, rest.append, topic=name, after=lambda v=value: v, until_now=True)
        assert [entry.message for entry in rest] == ["k", "l"]
    plain = client.get(seen[0].id, details=True)
    assert (seen[0], msgspec.json.encode(seen[0])) == (plain, msgspec.json.encode(plain))
    assert not hasattr(plain, "checkpoint")


def test_checkpoint_of_another_log_is_refused_until_it_is_corrected(client, name):
    first, seen = next(client.read(topic=name)), []
    checkpoint = f"{first.id:015}-00000000"
    with pytest.raises(OtherLogError) as raised:
        client.consume(name, seen.append, topic=name, after=lambda: checkpoint, until_now=True)
    assert (seen, consumer_state(client, name)) == ([], None)
    checkpoint = re.search(r"the checkpoint (\S+)", str(raised.value))[1]
    client.consume(name, seen.append, topic=name, after=lambda: checkpoint, until_now=True)
    assert [entry.message for entry in seen] == ["a", "b", "c"]


@pytest.mark.parametrize("value", ["2", "2-1f3a9c2b", b"", 2.0, True])
def test_after_refuses_a_value_that_is_neither_a_checkpoint_nor_an_id(client, value):
    with pytest.raises(TypeError):
        client.consume("refused", print, after=lambda: value, until_now=True)


def test_failed_entries_are_retried_and_dismissed_while_the_consumer_runs(
    environment, client, name, caplog
):
    # pytest-xdist crashes when it sends a captured log that contains a lone surrogate.
    caplog.set_level("CRITICAL", "replog.consume")
    seen = []

    def handle(entry):
        seen.append(entry.message)
        if len(seen) <= 3:
            raise BaseException("\ud83d")  # noqa: TRY002 - not even an Exception, nor UTF-8

    with running(client, name, handle, tries=1):
        wait_until(
            lambda: len(getattr(consumer_state(client, name), "failed", ())) == 3, "three failures"
        )
        first, second, third = consumer_state(client, name).failed
        assert invoke("consumers", "dismiss", name, first, env=environment).exit_code == 0
        assert invoke("consumers", "retry", name, second, env=environment).exit_code == 0
        wait_until(
            lambda: consumer_state(client, name).failed.keys() == {third}, "the retry succeeds"
        )
    assert seen == list("abcb")
    client.set_consumer(name, "start")
    client.consume(name, handle, topic=name, until_now=True)
    assert (seen[4:], consumer_state(client, name).failed) == (list("abc"), {})


def test_deleting_the_consumer_stops_it(client, name):
    seen = []
    with running(client, name, seen.append) as call:
        wait_until(lambda: len(seen) == 3, "the consumer has processed the entries")
        client.delete_consumer(name)
        with pytest.raises(RequestError, match="was deleted"):
            call.result(DEADLINE_S)
    assert consumer_state(client, name) is None


def test_closing_the_client_commits_the_running_entry_and_releases(cluster, client, name):
    own_client, seen = Client(cluster.urls, token=cluster.tokens["admin"]), []
    with pytest.raises(ClosedError):
        own_client.consume(
            name, lambda entry: (seen.append(entry.id), own_client.close()), topic=name
        )
    assert ([consumer_state(client, name).handled_id], consumer_state(client, name).holder) == (
        seen,
        None,
    )


def test_offset_is_committed_while_a_handler_blocks_the_event_loop(cluster, client, name):
    async def handle(entry):
        if entry.message == "b":
            wait_until(
                lambda: consumer_state(client, name).handled_id == entry.id - 1, "a is committed"
            )
            stop.set()

    async def main():
        async with AsyncClient(cluster.urls, token=cluster.tokens["admin"]) as own_client:
            await own_client.consume(name, handle, topic=name, stop=stop)

    stop = asyncio.Event()
    asyncio.run(main())
    assert (consumer_state(client, name).lag, consumer_state(client, name).holder) == (1, None)


@pytest.mark.parametrize("workers", [1, 2])
def test_cancelled_consumer_keeps_the_lease_during_cleanup_and_then_releases(
    cluster, client, name, workers
):
    async def main():
        started, holders = asyncio.Event(), []

        async def handle(entry):
            try:
                started.set()
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0.3)  # Longer than the consumer's polling interval.
                holders.append(consumer_state(client, name).holder)

        async with AsyncClient(cluster.urls, token=cluster.tokens["admin"]) as own_client:
            task = asyncio.create_task(
                own_client.consume(name, handle, topic=name, workers=workers)
            )
            await started.wait()
            task.cancel()
            await asyncio.wait([task])
        assert task.cancelled()
        return holders

    [holder] = asyncio.run(main())
    assert holder is not None
    assert (consumer_state(client, name).holder, consumer_state(client, name).failed) == (None, {})


FORKING_CONSUMER = """
import os, sys
from replog import Client

client = Client(sys.argv[1])

def handle(entry):
    if (child := os.fork()) == 0:
        sys.exit()
    os.waitpid(child, 0)
    print([one.holder is not None for one in client.consumers() if one.name == sys.argv[2]])

client.consume(sys.argv[2], handle, topic=sys.argv[2], until_now=True)
"""


def run(cluster, *arguments):
    environment = clean_environment() | {"REPLOG_TOKEN": cluster.tokens["admin"]}
    environment |= {"REPLOG_URL": cluster.urls[0], "PYTHONUNBUFFERED": "1"}
    command = [sys.executable, *arguments]
    return subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=60, check=False
    )


@pytest.mark.slow
def test_forked_child_that_exits_leaves_the_lease_alone(cluster, name):
    assert run(cluster, "-c", FORKING_CONSUMER, cluster.urls[0], name).stdout == "[True]\n" * 3


def test_command_gets_each_entry_and_its_failures_are_recorded(environment, client, name, tmp_path):
    a, b, c = (entry.id for entry in client.read(topic=name, level="master"))
    script = 'echo "$REPLOG_ID $REPLOG_TOPIC $(cat)" >> "$0"; exit 1'
    words = ["consume", name, "--topic", name, "--tries", "1", "--until-now", "--", "sh", "-c"]

    assert invoke(*words, script, tmp_path / "seen", env=environment).exit_code == 8

    assert (tmp_path / "seen").read_text() == f"{a} {name} a\n{b} {name} b\n{c} {name} c\n"
    assert consumer_state(client, name).failed.keys() == {a, b, c}


def test_sigterm_lets_the_command_finish_then_commits_and_releases(cluster, client, name):
    script = 'kill $PPID; echo "$(cat) $REPLOG_BY"'
    done = run(cluster, "-m", "replog", "consume", name, "--topic", name, "--", "sh", "-c", script)
    assert (done.returncode, done.stdout) == (143, "a admin\n")
    assert (consumer_state(client, name).lag, consumer_state(client, name).holder) == (2, None)


@pytest.mark.slow
def test_command_that_ctrl_c_kills_is_not_marked_as_failed(cluster, client, name, tmp_path):
    script = tmp_path / "handle"
    script.write_text("#! /bin/sh -e\nkill -INT $PPID $$\n")
    script.chmod(0o755)
    options = ["--topic", name, "--tries", "1"]
    done = run(cluster, "-m", "replog", "consume", name, *options, "--", str(script))
    assert (done.returncode, "killed by signal 2" in done.stderr) == (130, True)
    assert (consumer_state(client, name).lag, consumer_state(client, name).failed) == (3, {})


@pytest.mark.slow
def test_members_prints_one_node_per_line_as_jsonl(cluster):
    lines = run(cluster, "-m", "replog", "members", "-o", "jsonl").stdout.splitlines()
    assert {json.loads(line)["url"] for line in lines} == set(cluster.urls)
