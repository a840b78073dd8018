"""Recoveries that lose entries, and the readers that may have processed them."""

from __future__ import annotations

import re
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from replog import Client, OtherLogError, UnknownIdError
from tests.support.cluster import MASTER, S1, ProcessCluster, replog, wait_live

Refusal = OtherLogError | UnknownIdError


class Ledger:
    """An exactly-once consumer that stores each message in its own SQLite database."""

    def __init__(self, directory: Path, name: str) -> None:
        self.name = name
        self._path = directory / f"{name}.db"
        self.execute("CREATE TABLE work (message TEXT)")

    def execute(self, statement: str, *values: str) -> list[tuple]:
        with closing(sqlite3.connect(self._path)) as database, database:
            return database.execute(statement, values).fetchall()

    @property
    def messages(self) -> list[str]:
        return [message for (message,) in self.execute("SELECT message FROM work ORDER BY rowid")]

    def catch_up(self, client: Client) -> Refusal | None:
        """Process the log up to its present end. Return the master's refusal, if there is one."""

        def handle(entry, database):
            database.execute("INSERT INTO work VALUES (?)", [entry.message])

        with closing(sqlite3.connect(self._path)) as database:
            # With a sync for each entry, a busy disk lets a drill's writers outrun the consumer.
            database.execute("PRAGMA synchronous = OFF")
            try:
                client.consume_exactly_once(
                    self.name, handle, transaction=lambda: database, until_now=True
                )
            except (OtherLogError, UnknownIdError) as refusal:
                return refusal
        return None

    def follow_advice(self, refusal: Refusal) -> None:
        self.execute("UPDATE replog_checkpoints SET checkpoint = ?", advised_checkpoint(refusal))


def advised_checkpoint(refusal: Refusal) -> str:
    [checkpoint] = re.findall(r"the checkpoint '?(\d{15}-\w{8})", str(refusal))
    return checkpoint


def read_on(client: Client, cursor: str) -> tuple[list[str], bool]:
    """Return the messages from `cursor` on, and whether the reader first had to go back."""
    try:
        return [entry.message for entry in client.read(cursor)], False
    except OtherLogError as refusal:
        return [entry.message for entry in client.read(refusal.resume)], True


def cursor_at_end(client: Client) -> str:
    reading = client.read(level="master")
    list(reading)
    return reading.place


def append(client: Client, word: str, count: int, *, w: int | str) -> list[str]:
    messages = [f"{word} {number}" for number in range(count)]
    for message in messages:
        client.append(message, w=w)
    return messages


def _kill_all(cluster: ProcessCluster) -> None:
    for name, node in cluster.node.items():
        if node.is_running:
            cluster.kill(name)


@contextmanager
def take_over(cluster: ProcessCluster) -> Iterator[None]:
    """Lose what the block appends, by a take-over of a secondary that was down meanwhile."""
    master = cluster.current_master()
    survivor = next(name for name in reversed(cluster.nodes) if name != master)
    cluster.kill(survivor)
    yield
    _kill_all(cluster)
    (cluster.node[survivor].data / "take-over").touch()
    cluster.start(survivor)


@contextmanager
def accept_loss(cluster: ProcessCluster) -> Iterator[None]:
    """Lose what the block appends, by starting a fixed master alone on an earlier copy."""
    data = cluster.master.data
    copy = data.with_name("copy")
    cluster.kill(MASTER)
    shutil.copytree(data, copy)
    cluster.start(MASTER)
    cluster.wait_ready(MASTER)
    yield
    _kill_all(cluster)
    cluster.empty(MASTER)
    copy.rename(data)
    (data / "accept-loss").touch()
    cluster.start(MASTER)


@contextmanager
def restore_from_secondaries(cluster: ProcessCluster) -> Iterator[None]:
    """Lose what the block appends, with the disk of a fixed master whose secondaries were down."""
    secondaries = cluster.nodes[1:]
    for name in secondaries:
        cluster.kill(name)
    yield
    cluster.kill(MASTER)
    cluster.empty(MASTER)
    for name in secondaries:
        cluster.start(name)
        wait_live(cluster, name)
    restored = replog("restore", "--from", cluster.url(S1), cluster.master.data)
    assert restored.returncode == 0, restored.stderr
    cluster.start(MASTER)


def lose_and_resume(
    cluster: ProcessCluster,
    directory: Path,
    recovery: Callable,
    *,
    lost_count: int,
    new_count: int,
    is_restarted: bool = False,
) -> int:
    """Recover a running cluster, and check that its readers process each new entry once.

    Only those that have processed lost entries may be refused. They follow the advice.

    Args:
        is_restarted: the new master is killed once before the consumers return.

    Returns:
        The number of refusals.
    """
    behind, at_end, ahead = (Ledger(directory, name) for name in ("behind", "at-end", "ahead"))
    with Client(cluster.urls, retry_for=120) as client:
        kept = append(client, "early", 2, w="all")
        for ledger in (behind, at_end, ahead):
            assert ledger.catch_up(client) is None
        kept += append(client, "late", 2, w="all")
        assert at_end.catch_up(client) is None
        kept_cursor = cursor_at_end(client)
        with recovery(cluster):
            lost = append(client, "lost", lost_count, w=1)
            assert ahead.catch_up(client) is None
            assert ahead.messages == kept + lost
            lost_cursor = cursor_at_end(client)

    # Programs restart after a loss. The old client's reads would wait for the last id that it saw.
    with Client(cluster.urls, retry_for=120) as client:
        master = cluster.wait_for_master()
        new = append(client, "new", new_count, w=1)
        if is_restarted:
            cluster.kill(master)
            cluster.node[master].start("--role", "master")
            cluster.wait_for_master()
        assert [entry.message for entry in client.read()] == kept + new

        for ledger in (behind, at_end):
            assert ledger.catch_up(client) is None
            assert ledger.messages == kept + new
        assert read_on(client, kept_cursor) == (new, False)
        assert read_on(client, lost_cursor) == (new, bool(lost))
        refusal = ahead.catch_up(client)
        assert (refusal is not None) == bool(lost), (refusal, ahead.messages)
        if refusal is not None:
            assert all(consumer.holder is None for consumer in client.consumers())
            ahead.follow_advice(refusal)
            assert ahead.catch_up(client) is None
        assert ahead.messages == kept + lost + new
    return int(refusal is not None)
