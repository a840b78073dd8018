"""Tests of the service against a real node: `.venv/bin/pytest examples/wallets`."""

import asyncio
import sqlite3
from contextlib import closing
from uuid import uuid4

import httpx2
import pytest
import wallets

from replog import Client
from replog.testing import LocalCluster

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture(scope="module")
def log():
    """A node takes a second to start, so the tests share one, and each uses its own names."""
    with LocalCluster(secondaries=0) as cluster, Client(cluster.urls) as client:
        yield client


@pytest.fixture
async def http(log, tmp_path, monkeypatch):
    monkeypatch.setenv("REPLOG_URL", ",".join(log.urls))
    monkeypatch.setenv("WALLETS_DB", str(tmp_path / "wallets.db"))
    transport = httpx2.ASGITransport(wallets.app)
    async with (
        wallets.lifespan(wallets.app),
        httpx2.AsyncClient(transport=transport, base_url="http://localhost/wallets") as client,
    ):
        yield client


@pytest.fixture
async def wallet(http):
    """The name of a new wallet with 100 cents."""
    name = str(uuid4())
    await submit(http, name, "open", type="opening", username=name)
    await submit(http, name, "fill", type="deposit", cents=100)
    return name


async def submit(http, wallet, command_id, **change):
    return await http.put(f"/{wallet}/commands/{command_id}", json=change)


async def balance_after(http, wallet, response):
    return (await http.get(f"/{wallet}?min_id={response.json()['id']}")).json()["cents"]


async def test_repeated_command_takes_effect_once(http, wallet):
    copies = [submit(http, wallet, "pay", type="withdrawal", cents=80) for _ in range(3)]
    responses = await asyncio.gather(*copies)
    assert len({response.json()["id"] for response in responses}) == 1
    assert await balance_after(http, wallet, responses[0]) == 20
    assert (await submit(http, wallet, "pay", type="withdrawal", cents=1)).status_code == 422


async def test_concurrent_withdrawals_never_overdraw(http, wallet):
    commands = [submit(http, wallet, number, type="withdrawal", cents=40) for number in range(4)]
    responses = await asyncio.gather(*commands)
    assert sorted(response.status_code for response in responses) == [200, 200, 409, 409]


async def test_conflict_ends_the_last_attempt(http, log, wallet, monkeypatch):
    monkeypatch.setattr(wallets, "ATTEMPTS_MAX", 2)
    (deposit,) = log.read(topic=f"wallet/{wallet}", last=1)
    monkeypatch.setattr(
        wallets.Wallet, "check", lambda *_: log.append(deposit.message, topic=deposit.topic)
    )
    assert (await submit(http, wallet, "pay", type="withdrawal", cents=1)).status_code == 503


async def test_only_one_wallet_gets_a_username(http):
    commands = [submit(http, name, "open", type="opening", username="shop") for name in "abc"]
    responses = await asyncio.gather(*commands)
    assert sorted(response.status_code for response in responses) == [200, 409, 409]


async def test_snapshot_changes_no_result(http, log, wallet, monkeypatch):
    monkeypatch.setattr(wallets, "EVENTS_PER_SNAPSHOT", 2)
    for number in (1, 2, 3, 1):
        await submit(http, wallet, number, type="withdrawal", cents=30)
    snapshots = log.read(topic=f"snapshot/wallet/{wallet}")
    assert [snapshot.json()["cents"] for snapshot in snapshots] == [100, 40]
    assert (await submit(http, wallet, 4, type="withdrawal", cents=11)).status_code == 409
    emptied = await submit(http, wallet, 5, type="withdrawal", cents=10)
    assert await balance_after(http, wallet, emptied) == 0


async def test_query_fails_rather_than_miss_the_write(http, wallet, monkeypatch):
    monkeypatch.setattr(wallets, "READ_TIMEOUT_S", 0)
    assert (await http.get(f"/{wallet}?min_id=1000000")).status_code == 503


async def test_events_that_another_worker_has_applied_count_once(log, wallet):
    entries = list(log.read(topic=f"wallet/{wallet}", after=0))
    with closing(sqlite3.connect(":memory:")) as db:
        wallets.create_tables(db)
        for page in (entries, entries[:1], entries):
            wallets.store(db, page, after="")
        assert db.execute("SELECT cents FROM balances").fetchall() == [(100,)]


async def test_file_with_an_unnamed_checkpoint_continues(log, wallet):
    opening, deposit = log.read(topic=f"wallet/{wallet}", after=0)
    with closing(sqlite3.connect(":memory:")) as db:
        with db:
            db.execute("CREATE TABLE balances (topic TEXT PRIMARY KEY, cents INTEGER)")
            db.execute("CREATE TABLE progress (checkpoint, id)")
            db.execute("INSERT INTO balances VALUES (?, 100)", [deposit.topic])
            db.execute("INSERT INTO progress VALUES (?, ?)", [deposit.checkpoint, deposit.id])
        for _ in range(2):
            wallets.create_tables(db)
            wallets.store(db, [opening, deposit], after="")
        assert db.execute("SELECT cents FROM balances").fetchall() == [(100,)]
        assert wallets.applied_id(db) == deposit.id


async def test_events_that_the_read_model_has_lost_are_applied_again(http, wallet):
    first = await submit(http, wallet, "first", type="deposit", cents=1)
    assert await balance_after(http, wallet, first) == 101
    with closing(sqlite3.connect(":memory:")) as earlier_state:
        wallets.app.state.db.backup(earlier_state)
        lost = await submit(http, wallet, "lost", type="deposit", cents=10)
        assert await balance_after(http, wallet, lost) == 111
        earlier_state.backup(wallets.app.state.db)
    later = await submit(http, wallet, "later", type="deposit", cents=1000)
    assert await balance_after(http, wallet, later) == 1111


def test_worker_waits_while_another_creates_the_database(tmp_path, monkeypatch):
    path = tmp_path / "wallets.db"
    with closing(sqlite3.connect(path)) as db, closing(sqlite3.connect(path)) as other:
        other.execute("BEGIN IMMEDIATE")
        monkeypatch.setattr(wallets.time, "sleep", lambda _: other.commit())
        wallets.create_tables(db)
        assert not other.in_transaction
        assert wallets.checkpoint(db) == ""


@pytest.mark.parametrize(
    ("name", "cents", "status"), [("*", 1, 422), ("x", -1, 422), ("x", 1, 404)]
)
async def test_invalid_command_is_refused(http, name, cents, status):
    assert (await submit(http, name, "pay", type="deposit", cents=cents)).status_code == status
